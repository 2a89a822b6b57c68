//! Checks backward compatibility of the commands, flags, positional arguments, enumerated values
//! and defaults that `--help` lists. A hidden one must still be accepted.

use super::session::Surface;
use crate::manual::COMMANDS;
use crate::toy::{RunOutput, TestHome};
use std::collections::BTreeSet;

/// Name of the snapshot file that lists the commands and flags.
const SNAPSHOT: &str = "commands.txt";
/// Separator in a snapshot line between a command and an argument that it requires.
const REQUIRES: &str = " requires ";

/// The released flags that help no longer lists.
const HIDDEN_FLAGS: [&str; 4] = ["--mode", "--row-log", "--strict-parameters", "--test-text"];

/// The released defaults of devices and resource limits that have since changed. Explicit values keep
/// their meaning.
const CHANGED_DEFAULTS: [&str; 5] = [
    "obelysk node join --device defaults to cpu",
    "obelysk serve --device defaults to cpu",
    "obelysk serve --max-tokens defaults to 1024",
    "obelysk serve --max-proving defaults to 4",
    "obelysk cluster autoscale --nodes-per-machine defaults to 1",
];

fn has_hidden_flag(line: &str) -> bool {
    line.split(' ').any(|word| HIDDEN_FLAGS.contains(&word))
}

/// Returns the spellings that the manual documents, but help does not list.
fn released_lines() -> BTreeSet<String> {
    let snapshot =
        std::fs::read_to_string(super::snapshot_path("unlisted.txt")).expect("a snapshot");
    snapshot.lines().map(str::to_owned).collect()
}

/// Runs a line that begins with `obelysk`.
fn run(sandbox: &TestHome, line: &str) -> RunOutput {
    sandbox.run(&line.split(' ').skip(1).collect::<Vec<_>>())
}

/// Adds the flags that the usage line marks as required. Alternatives, such as
/// `<--text <TEXT>|--ids <IDS>>`, are left out.
fn add_requirements(surface: &mut Surface, command: &str, help: &str) {
    let usage = help
        .lines()
        .find(|line| line.starts_with("Usage: "))
        .expect("a usage line");
    for flag in usage.split(' ').filter(|word| word.starts_with("--")) {
        surface.add(format!("{command}{REQUIRES}{flag}"));
    }
}

/// Returns the default that a line of help states, if it is a word or a list of numbers. Longer
/// descriptions may be reworded, so the sessions record their effect instead.
fn literal_default(line: &str) -> Option<&str> {
    let (default, _) = line.split_once("[default: ")?.1.split_once(']')?;
    let default = default.split(", ").next()?.split("; ").next()?;
    let is_numbers = default.split(' ').all(|word| word.parse::<f64>().is_ok());
    let is_word = !default.contains(' ') && !default.contains("OBELYSK_");
    (is_numbers || is_word).then_some(default)
}

/// Adds the arguments and options of one command.
fn add_arguments(surface: &mut Surface, command: &str, help: &str) {
    let mut current_argument = String::new();
    let mut positional_count = 0;
    for line in help.lines().filter(|line| line.starts_with("  ")) {
        let entry = line.trim_start();
        // Descriptions are indented further than what they describe.
        let is_heading = line.len() - entry.len() <= 6;
        if is_heading && entry.starts_with('-') {
            let declaration = entry.split("  ").next().unwrap_or_default();
            let value = match (declaration.contains('<'), declaration.contains('[')) {
                (false, _) => "",
                (true, false) => " VALUE",
                (true, true) => " [VALUE]",
            };
            for flag in declaration
                .split([' ', ',', '[', '='])
                .filter(|word| word.starts_with('-'))
            {
                current_argument = format!("{command} {flag}");
                surface.add(format!("{current_argument}{value}"));
            }
        } else if is_heading && entry.starts_with(['<', '[']) {
            positional_count += 1;
            current_argument = format!("{command} ARGUMENT{positional_count}");
            surface.add(current_argument.clone());
            if entry.starts_with('<') {
                surface.add(format!("{command}{REQUIRES}ARGUMENT{positional_count}"));
            }
        } else if let Some(value) = entry.strip_prefix("- ") {
            surface.add(format!(
                "{current_argument} = {}",
                value.split(':').next().unwrap_or_default()
            ));
        }
        // The default contract is each release's own.
        if let Some(default) = literal_default(entry)
            && !current_argument.ends_with("--contract")
        {
            surface.add(format!("{current_argument} defaults to {default}"));
        }
        let values = entry
            .split_once("[possible values: ")
            .and_then(|(_, rest)| rest.split_once(']'));
        for value in values
            .into_iter()
            .flat_map(|(values, _)| values.split(", "))
        {
            surface.add(format!("{current_argument} = {value}"));
        }
    }
}

#[test]
fn the_shell_pipelines_commands_behave_like_those_of_the_pool() {
    let sandbox = TestHome::empty();
    let mut count = 0;
    for line in released_lines() {
        let Some(old) = line.strip_suffix(" --help") else {
            continue;
        };
        let new = old.replacen("obelysk", "obelysk pool", 1);
        let help = run(&sandbox, &line).expect(0).stdout;
        assert_eq!(help, COMMANDS[new.trim_start_matches("obelysk ")], "{old}");
        // Without credentials, a wallet or a network, each stops with a message of its own.
        let [before, after] = [old, &new].map(|command| {
            let output = run(&sandbox, &format!("{command} --json"));
            (output.code, output.stdout, output.stderr)
        });
        assert_eq!(before, after, "{old}");
        assert!(!COMMANDS.contains_key(old.trim_start_matches("obelysk ")));
        count += 1;
    }
    assert!(count >= 10, "{count}");
    let help = run(&sandbox, "obelysk help wallet info").expect(0).stdout;
    assert_eq!(help, COMMANDS["pool wallet info"]);
}

#[test]
fn hidden_flags_accept_their_released_values_but_are_not_listed() {
    let sandbox = TestHome::empty();
    let released = released_lines();
    let mut count = 0;
    for line in released.iter().filter(|line| has_hidden_flag(line)) {
        // A flag without enumerated values takes a number.
        let numeric = line.strip_suffix(" VALUE").filter(|flag| {
            let start = format!("{flag} = ");
            !released.iter().any(|other| other.starts_with(&start))
        });
        if let Some((flag, value)) = line.split_once(" = ").or(numeric.zip(Some("2"))) {
            run(&sandbox, &format!("{flag} {value} --help")).expect(0);
            run(&sandbox, &format!("{flag} {value}x --help")).expect(2);
            count += 1;
        }
    }
    assert!(count >= 10, "{count}");
    for (name, help) in &*COMMANDS {
        let words = help.replace(['`', '\n'], " ");
        assert!(!has_hidden_flag(&words), "`{name}` names a hidden flag");
    }
}

#[test]
fn commands_and_flags_are_backward_compatible() {
    let mut current_surface = Surface::default();
    for (name, help) in &*COMMANDS {
        let command = format!("obelysk {name}").trim().to_owned();
        add_requirements(&mut current_surface, &command, help);
        add_arguments(&mut current_surface, &command, help);
        current_surface.add(command);
    }
    let lines = current_surface.text();
    // For required arguments the rule is reversed: a requirement may be dropped, but a released
    // command must not gain a new requirement.
    let snapshot = super::snapshot(SNAPSHOT, &current_surface);
    let was_released = |line: &str| snapshot.lines().any(|released| released == line);
    let removed = snapshot
        .lines()
        .filter(|line| !CHANGED_DEFAULTS.contains(line) && !has_hidden_flag(line))
        .filter(|line| !line.contains(REQUIRES) && !current_surface.satisfies(line));
    let newly_required = lines.lines().filter(|line| {
        line.split_once(REQUIRES)
            .is_some_and(|(command, _)| was_released(command) && !was_released(line))
    });
    let breaking_changes: Vec<_> = removed.chain(newly_required).collect();
    assert!(
        breaking_changes.is_empty(),
        "gone or newly required:\n{}",
        breaking_changes.join("\n")
    );
}
