//! Runs the commands of the guides, and parses those of the whole manual.
//!
//! The shell blocks of a guide run in order, in a home folder of their own. Every command must
//! print the lines shown below it, where `...` matches anything, and must succeed unless those show
//! a rejection. A toy checkpoint stands in for `smollm2` and `./checkpoint`, so the values in
//! [`VARYING_VALUES`] are not compared. Servers listen on free loopback ports.
//!
//! A block that cannot run has `<!-- needs: WHAT -->` on the line before it. Its subcommands,
//! options and values are still parsed, but a missing required option goes unnoticed.

mod gpu_machine;

use crate::nodes::Running;
use crate::toy::{Snapshot, TestHome};
use obelysk_test_models::tiny::{self, Family, Options};
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Commands that keep running until the end of their page.
const SERVICES: [&str; 4] = [
    "obelysk serve",
    "obelysk proxy",
    "obelysk coordinator serve",
    "obelysk node join",
];
/// Text that stands for a value from an earlier output, and what precedes that value there.
const PLACEHOLDERS: [(&str, &str); 8] = [
    ("ADDRESS", "\naddress "),
    ("TOKEN", "\nobelysk node join "),
    ("JOB", "obelysk cluster job wait "),
    ("FOLDER", ".obk --model "),
    ("ROOT", "\nroot "),
    ("ID", "\"id\":\""),
    ("http://127.0.0.1:8000/v1", "\nAPI base URL "),
    ("http://127.0.0.1:8100/v1", "\nAPI base URL "),
];
/// The beginnings of lines whose rest depends on the model or the port. The guides show what a
/// reader gets with the published model, which the toy cannot print.
const VARYING_VALUES: [&str; 15] = [
    "completion       \"",
    "divergence ",
    "end  ",
    "likeliest ",
    "logprob ",
    "model  ",
    "model id ",
    "next token ",
    "nodes can now download ",
    "passed   config and headers ",
    "perplexity ",
    "prompt           \"<",
    "security ",
    "web page ",
    "{\"choices\":[",
];
/// The guide whose commands need GPUs or a long simulation. [`gpu_machine`] follows it.
const LARGE_MODELS: &str = "large-models.md";
const RANDOMNESS: &str = "00112233445566778899aabbccddeeff";
/// Time for one command, which is generous because other tests share the cores.
const TIMEOUT: Duration = Duration::from_secs(600);

static MODELS: LazyLock<Snapshot> = LazyLock::new(|| {
    let home = TestHome::empty();
    let folder = home.path("checkpoint");
    std::fs::create_dir_all(&folder).unwrap();
    let options = Options {
        vocab: tiny::MIN_VOCAB,
        layers: 1,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &folder, 7, &options).unwrap();
    home.write_short_texts("checkpoint");
    home.run(&["model", "register", "checkpoint", "--name", "smollm2"])
        .expect(0);
    Snapshot::of(&home)
});

/// A command of the manual.
struct Step {
    command: String,
    expected_lines: Vec<String>,
    can_run: bool,
}

impl Step {
    fn expected_exit_code(&self) -> i32 {
        let mut lines = self.expected_lines.iter();
        lines.any(|line| line.starts_with("rejected")).into()
    }
}

/// Returns the pattern for a line of output that a guide shows.
fn pattern_for(line: &str) -> String {
    let start = VARYING_VALUES.iter().find(|start| line.starts_with(*start));
    start.map_or_else(|| line.to_owned(), |start| format!("{start}..."))
}

fn pages(folder: &str) -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut pages: Vec<PathBuf> = std::fs::read_dir(root.join(folder))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .collect();
    pages.sort();
    pages
}

/// Returns the commands in a page's `console` and `sh` blocks.
fn steps(page: &Path) -> Vec<Step> {
    let text = std::fs::read_to_string(page).unwrap().replace("\\\n", "");
    let parts: Vec<&str> = text.split("```").collect();
    let mut steps: Vec<Step> = Vec::new();
    for pair in parts.as_chunks::<2>().0 {
        let line_before = pair[0].trim_end().lines().last().unwrap_or_default();
        let mut lines = pair[1].lines().map(str::trim);
        let prompt = match lines.next() {
            Some("console") => "$ ",
            Some("sh") => "",
            _ => continue,
        };
        for line in lines.filter(|line| !line.is_empty()) {
            if let Some(command) = line.strip_prefix(prompt) {
                steps.push(Step {
                    command: command.to_owned(),
                    expected_lines: Vec::new(),
                    can_run: !line_before.contains("<!-- needs: ") && !page.ends_with(LARGE_MODELS),
                });
            } else if let Some(step) = steps.last_mut() {
                step.expected_lines.push(pattern_for(line));
            }
        }
    }
    steps
}

/// Returns whether a whole line fits a pattern in which `...` matches anything.
fn matches(pattern: &str, line: &str) -> bool {
    let Some((start, rest)) = pattern.split_once("...") else {
        return pattern == line;
    };
    line.strip_prefix(start).is_some_and(|tail| {
        (0..=tail.len()).any(|at| tail.get(at..).is_some_and(|end| matches(rest, end)))
    })
}

/// The state of a reader who follows one guide.
struct Session {
    services: Vec<Running>,
    values: BTreeMap<&'static str, String>,
    home: TestHome,
    /// A command whose environment variables all commands get.
    environment: Option<Command>,
}

impl Session {
    fn in_home(home: TestHome) -> Self {
        let values = [
            ("HEX", RANDOMNESS),
            ("0.0.0.0:7450", "127.0.0.1:0 --config quiet.toml"),
            ("c1.example", "127.0.0.1"),
            ("obelysk proxy", "obelysk proxy --listen 127.0.0.1:0"),
            ("obelysk serve", "obelysk serve --port 0 --batch-wait 1s"),
            ("~/.local/share/obelysk", "home"),
        ];
        home.write("quiet.toml", b"metrics_listen = \"\"\n");
        Self {
            services: Vec::new(),
            values: values.map(|(name, value)| (name, value.to_owned())).into(),
            home,
            environment: None,
        }
    }

    fn substitute(&self, text: &str) -> String {
        self.values
            .iter()
            .fold(text.to_owned(), |text, (name, value)| {
                text.replace(name, value)
            })
    }

    /// Starts a command in a shell, with both of its outputs going to `log`.
    fn start(&self, line: &str, log: &Path) -> Running {
        let binary = PathBuf::from(self.home.command(&[]).get_program());
        let folder = binary.parent().unwrap().display();
        let output = File::create(log).unwrap();
        let variables = self.environment.iter().flat_map(Command::get_envs);
        let child = Command::new("sh")
            .args(["-c", &format!("exec {}", self.substitute(line))])
            .current_dir(self.home.path(""))
            .env_clear()
            .env(
                "PATH",
                format!("{folder}:{}", std::env::var("PATH").unwrap()),
            )
            .env("HOME", self.home.path(""))
            .env("OBELYSK_HOME", self.home.path("home"))
            .env("HF_HUB_OFFLINE", "1")
            .envs(variables.filter_map(|(name, value)| Some((name, value?))))
            .stdin(Stdio::null())
            .stdout(output.try_clone().unwrap())
            .stderr(output)
            .spawn();
        Running::new(child.unwrap())
    }

    /// Records the values of placeholders that an output contains.
    fn learn(&mut self, output: &str, is_proxy: bool) {
        for (name, prefix) in PLACEHOLDERS {
            // A proxy prints its URL as its server does.
            let is_other_url = name.starts_with("http") && name.contains(":8100") != is_proxy;
            if !is_other_url
                && let Some((_, rest)) = output.split_once(prefix)
                && let Some((value, _)) = rest.trim_start().split_once([' ', '"', '\n'])
            {
                self.values.insert(name, value.to_owned());
            }
        }
    }

    /// Runs a command to its end, or a service until it has printed the expected lines.
    fn run(&mut self, step: &Step) {
        let is_service = SERVICES.iter().any(|name| step.command.starts_with(name));
        let log = self.home.path(&format!("{}.log", self.services.len()));
        let mut process = self.start(&step.command, &log);
        let started = Instant::now();
        loop {
            let is_running = process.is_running();
            let output = format!(
                "\n{}",
                String::from_utf8_lossy(&std::fs::read(&log).unwrap())
            );
            self.learn(&output, step.command.starts_with("obelysk proxy"));
            let mut lines = output.lines();
            let missing = step.expected_lines.iter().find(|expected| {
                let pattern = self.substitute(expected);
                pattern != "..." && !lines.any(|line| matches(&pattern, line.trim()))
            });
            if !is_running {
                let code = Some(step.expected_exit_code());
                assert_eq!(process.exit_code(), code, "{}{output}", step.command);
                assert_eq!(missing, None, "{}{output}", step.command);
                return;
            }
            if is_service && missing.is_none() {
                self.services.push(process);
                return;
            }
            assert!(started.elapsed() < TIMEOUT, "{}{output}", step.command);
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Follows the guides that register the built-in model, or all the others.
fn follow_guides(with_pocket: bool) {
    let mut count = 0;
    for page in pages("docs/guides") {
        let mut steps = steps(&page);
        steps.retain(|step| step.can_run);
        let uses_pocket = steps
            .iter()
            .any(|step| step.command.contains("pocket") || step.command == "obelysk demo");
        if uses_pocket == with_pocket {
            println!("{}", page.display());
            let mut session = Session::in_home(MODELS.restore());
            for step in &steps {
                session.run(step);
            }
            count += steps.len();
        }
    }
    let minimum = if with_pocket { 1 } else { 50 };
    assert!(count >= minimum, "only {count} commands ran");
}

#[test]
fn the_guides_work_with_a_toy_model() {
    follow_guides(false);
}

#[test]
#[ignore = "long: registers the built-in model for each page"]
fn the_guides_work_with_the_built_in_model() {
    follow_guides(true);
}

/// Splits a command into words, up to a comment or a shell operator, with valid placeholders.
fn arguments(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() && !rest.starts_with(['#', '&', '|', '>']) {
        let end = rest
            .chars()
            .next()
            .filter(|c| ['"', '\''].contains(c))
            .unwrap_or(' ');
        let inner = rest.strip_prefix(end).unwrap_or(rest);
        let (word, tail) = inner.split_once(end).unwrap_or((inner, ""));
        words.push(match word {
            "ROOT" => format!("1:{RANDOMNESS}{RANDOMNESS}"),
            "HEX" => RANDOMNESS.to_owned(),
            "MODEL_ID" => RANDOMNESS.repeat(2),
            "LOG_KEY" => obelysk_sdk::LogKey::from_bytes([7; 32]).to_string(),
            "N" => "2".to_owned(),
            // The shell expands a variable. A number suits every other argument that the manual gives so.
            "$KEY" => "0x2".to_owned(),
            "$PAY" => "--network=devnet".to_owned(),
            _ if word.starts_with('$') && !word.contains('/') => "2".to_owned(),
            _ => word.to_owned(),
        });
        rest = tail.trim_start();
    }
    words
}

#[test]
fn the_commands_of_the_manual_parse() {
    let home = TestHome::empty();
    // The parser reads from left to right, so it reports a bad argument before it prints the help.
    let parse = |line: &str| {
        home.command(&[])
            .args(arguments(line))
            .arg("--help")
            .output()
            .unwrap()
    };
    for wrong in [
        "prove --tolerance 1",
        "prove --max-tokens many",
        "model prove",
    ] {
        assert!(!parse(wrong).status.success(), "{wrong}");
    }
    let mut errors = Vec::new();
    let folders = ["", "docs/guides", "docs/reference", "deploy/starknet"];
    for page in folders.map(pages).concat() {
        for step in steps(&page) {
            if let Some(output) = step.command.strip_prefix("obelysk ").map(parse)
                && !output.status.success()
            {
                errors.push(format!(
                    "{}\n{}",
                    step.command,
                    String::from_utf8_lossy(&output.stderr)
                ));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}
