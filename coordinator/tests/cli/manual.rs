//! Tests that the shell completions and manual pages cover every command and option in `--help`.

use crate::toy::{TestHome, folder_contents};
use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

const SHELLS: [&str; 5] = ["bash", "elvish", "fish", "powershell", "zsh"];

/// The result of [`commands`], which starts the binary once per command.
pub static COMMANDS: LazyLock<BTreeMap<String, String>> =
    LazyLock::new(|| commands(&TestHome::empty()));

/// Returns the help text of every command that `--help` lists, by command name. The top-level
/// command has the empty name.
fn commands(sandbox: &TestHome) -> BTreeMap<String, String> {
    let mut help_texts = BTreeMap::new();
    let mut pending = vec![String::new()];
    while let Some(name) = pending.pop() {
        let args: Vec<&str> = name.split_whitespace().chain(["--help"]).collect();
        let help = sandbox.run(&args).expect(0).stdout;
        let listed = if name.is_empty() {
            // The top-level commands are listed under several headings.
            help.split("\nGlobal options:\n").next()
        } else {
            help.split("\nCommands:\n")
                .nth(1)
                .and_then(|list| list.split("\n\n").next())
        };
        let listed = listed.unwrap_or_default();
        // Continuation lines of a description are indented further.
        let names = listed
            .lines()
            .filter_map(|line| line.strip_prefix("  "))
            .filter(|line| !line.starts_with(' '));
        let subcommands = names
            .filter_map(|line| line.split_whitespace().next())
            .filter(|subcommand| *subcommand != "help");
        pending
            .extend(subcommands.map(|subcommand| format!("{name} {subcommand}").trim().to_owned()));
        help_texts.insert(name, help);
    }
    assert!(
        help_texts.len() > 40 && help_texts.contains_key("model register"),
        "{:?}",
        help_texts.keys()
    );
    help_texts
}

/// Returns the options that begin a line of a help text, such as `--model`.
fn options(help: &str) -> Vec<&str> {
    let lines = help.lines().filter_map(|line| {
        line.trim_start()
            .strip_prefix("-h, ")
            .or(line.trim_start().strip_prefix("-v, "))
            .or(Some(line.trim_start()))
    });
    lines
        .filter(|line| line.starts_with("--"))
        .filter_map(|line| line.split([' ', '=', '[']).next())
        .collect()
}

#[test]
fn every_command_has_a_page_with_all_its_options() {
    let sandbox = TestHome::empty();
    let result = sandbox
        .run(&["manual", "new/man1", "--json"])
        .expect(0)
        .json();
    let pages: BTreeMap<String, Vec<u8>> = folder_contents(&sandbox.path("new/man1"))
        .into_iter()
        .collect();
    assert_eq!(
        result["pages"].as_array().expect("a list").len(),
        pages.len()
    );
    let all_commands = &*COMMANDS;
    assert_eq!(pages.len(), all_commands.len(), "{:?}", pages.keys());
    for (name, help) in all_commands {
        let file = format!("obelysk {name}").trim().replace(' ', "-") + ".1";
        let page = String::from_utf8(
            pages
                .get(&file)
                .unwrap_or_else(|| panic!("no {file}"))
                .clone(),
        )
        .expect("UTF-8");
        // In roff, a literal hyphen is escaped.
        let page = page.replace("\\-", "-");
        let title = format!(
            ".TH {} 1 \" \" \"obelysk {}\" \"User Commands\"\n",
            &file[..file.len() - 2],
            env!("CARGO_PKG_VERSION")
        );
        assert!(
            page.contains(&title) && !page.contains(".SH EXTRA"),
            "{file}"
        );
        assert_eq!(
            page.contains("EXIT STATUS"),
            help.contains("Exit codes"),
            "{file}"
        );
        assert_eq!(
            page.contains(".SH EXAMPLES"),
            help.contains("\nExamples:\n"),
            "{file}"
        );
        let missing: Vec<&str> = options(help)
            .into_iter()
            .filter(|option| !page.contains(option))
            .collect();
        assert!(missing.is_empty(), "{file} lacks {missing:?}");
    }
}

#[test]
#[ignore = "slow"]
fn every_shell_completes_every_command_and_option() {
    let sandbox = TestHome::empty();
    // Most options belong to several commands, and a script is searched only once for each.
    let all_options: BTreeSet<&str> = COMMANDS.values().flat_map(|help| options(help)).collect();
    for shell in SHELLS {
        let script = sandbox.run(&["completions", shell]).expect(0).stdout;
        for name in COMMANDS.keys() {
            let last_word = name.rsplit(' ').next().unwrap_or_default();
            assert!(script.contains(last_word), "{shell}: {name}");
        }
        for option in &all_options {
            // Fish writes options without their hyphens.
            let written = if shell == "fish" {
                &option[2..]
            } else {
                option
            };
            assert!(script.contains(written), "{shell}: {option}");
        }
        assert_eq!(
            sandbox
                .run(&["completions", shell, "--json"])
                .expect(0)
                .json()["script"],
            script.as_str()
        );
    }
}

#[test]
fn bash_completes_prefixes() {
    let sandbox = TestHome::empty();
    let script = sandbox.run(&["completions", "bash"]).expect(0).stdout;
    sandbox.write("obelysk.bash", script.as_bytes());
    let complete = |words: &[&str]| {
        let call = r#"source obelysk.bash; COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1)); _obelysk obelysk "${!#}" "${COMP_WORDS[$# - 2]}"; echo "${COMPREPLY[*]}""#;
        let mut bash = Command::new("bash");
        bash.current_dir(sandbox.path(""))
            .args(["--norc", "-c", call, "bash"])
            .args(words)
            .stdin(Stdio::null());
        let output = bash.output().expect("bash is there");
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout)
            .expect("UTF-8")
            .trim()
            .to_owned()
    };
    assert_eq!(complete(&["obelysk", "ver"]), "verify");
    assert_eq!(complete(&["obelysk", "model", "reg"]), "register");
    assert_eq!(complete(&["obelysk", "verify", "--model-"]), "--model-id");
    assert_eq!(
        complete(&["obelysk", "model", "register", "x", "--suite", "p"]),
        "poseidon252"
    );
}

#[test]
fn unknown_shells_and_invalid_folders_are_refused() {
    let sandbox = TestHome::empty();
    let refused = sandbox.run(&["completions", "tcsh"]).expect(2).stderr;
    assert!(
        refused.contains("'tcsh'") && SHELLS.iter().all(|shell| refused.contains(shell)),
        "{refused}"
    );
    sandbox.write("file", b"");
    let refused = sandbox.run(&["manual", "file/man1"]).expect(2).stderr;
    assert!(refused.contains("cannot create file/man1"), "{refused}");
}
