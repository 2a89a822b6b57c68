//! Checks backward compatibility of the commands, flags, positional arguments, enumerated values
//! and defaults that `--help` lists. A renamed one must be listed under its new name, and still be
//! accepted under its old name. A hidden one must still be accepted.

use super::session::Surface;
use crate::manual::COMMANDS;
use crate::toy::{RunOutput, TestHome};
use std::collections::BTreeSet;

/// Name of the snapshot file that lists the commands and flags.
const SNAPSHOT: &str = "commands.txt";
/// Separator in a snapshot line between a command and an argument that it requires.
const REQUIRES: &str = " requires ";

/// The released spellings that are now hidden aliases: the command (with the flag, for a value),
/// the old spelling and the new one.
const RENAMED_SPELLINGS: [(&str, &str, &str); 11] = [
    ("audit", "--for-ever", "--permanent"),
    ("bench", "brain", "scheduler"),
    ("bench layer", "--card-gib", "--gpu-gib"),
    ("bench layer --codewords", "kept", "cached"),
    ("coordinator evidence", "--judge", "--recheck"),
    ("model register --codewords", "kept", "cached"),
    ("pool register", "--least", "--min-deposit"),
    ("run", "--for-ever", "--permanent"),
    ("serve --prove", "asked", "requested"),
    ("serve --sampling", "drawn", "sampled"),
    ("verify", "--drawn", "--sampled"),
];

/// The released top-level commands that are now listed in a group.
const MOVED_COMMANDS: [(&str, &str); 2] = [
    ("cluster", "admin autoscale client job status token top"),
    ("pool", "batch deposit scan transfer wallet withdraw"),
];

/// The released flags that help no longer lists.
const HIDDEN_FLAGS: [&str; 7] = [
    "--codewords",
    "--format",
    "--mode",
    "--row-log",
    "--strict-parameters",
    "--test-text",
    "--trees",
];

/// The released defaults of devices and resource limits that have since changed. Explicit values keep
/// their meaning.
const CHANGED_DEFAULTS: [&str; 5] = [
    "obelysk node join --device defaults to cpu",
    "obelysk serve --device defaults to cpu",
    "obelysk serve --max-tokens defaults to 1024",
    "obelysk serve --max-proving defaults to 4",
    "obelysk cluster autoscale --nodes-per-machine defaults to 1",
];

/// Rewrites a snapshot's line in today's spelling.
fn update_spelling(line: &str) -> String {
    if let Some(moved) = move_into_group(line) {
        return moved;
    }
    for (context, old, new) in RENAMED_SPELLINGS {
        for separator in [" ", " = ", REQUIRES] {
            let start = format!("obelysk {context}{separator}");
            let rest = line
                .strip_prefix(&start)
                .and_then(|rest| rest.strip_prefix(old));
            if let Some(rest) = rest.filter(|rest| rest.is_empty() || rest.starts_with(' ')) {
                return format!("{start}{new}{rest}");
            }
        }
    }
    line.to_owned()
}

/// Rewrites a line that begins with `obelysk` and a moved command.
fn move_into_group(line: &str) -> Option<String> {
    let rest = line.strip_prefix("obelysk ")?;
    let name = rest.split(' ').next()?;
    let (group, _) = MOVED_COMMANDS
        .iter()
        .find(|(_, names)| names.split(' ').any(|moved| moved == name))?;
    Some(format!("obelysk {group} {rest}"))
}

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
        // The default contract is each release's own, and falls back to the earlier ones.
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
fn old_spellings_are_accepted_but_not_listed() {
    let sandbox = TestHome::empty();
    for (context, old, new) in RENAMED_SPELLINGS {
        // Arguments are parsed in order, so `--help` is reached only if all before it are valid.
        // Some of the flags take a value.
        let takes_value = ["--card-gib", "--judge", "--least"].contains(&old);
        let help_after = |spelling: &str| {
            let words = context
                .split(' ')
                .chain([spelling])
                .chain(takes_value.then_some("1"));
            sandbox.run(&words.chain(["--help"]).collect::<Vec<_>>())
        };
        let help = help_after(old).expect(0).stdout;
        assert_eq!(help, help_after(new).expect(0).stdout, "{context} {old}");
        let unknown = format!("{old}x");
        help_after(&unknown).expect(2);

        let command: Vec<&str> = context
            .split(' ')
            .filter(|word| !word.starts_with('-'))
            .collect();
        let listing = sandbox
            .run(&[&command[..], &["--help"]].concat())
            .expect(0)
            .stdout;
        let mut words = listing.split([' ', '\n', ':', ',']);
        assert!(!words.any(|word| word == old), "{context} lists {old}");
    }
}

#[test]
#[cfg_attr(not(feature = "heavy-tests"), ignore = "slow")]
fn moved_commands_behave_the_same_under_their_released_names() {
    let sandbox = TestHome::empty();
    let mut count = 0;
    for line in released_lines() {
        let Some(old) = line.strip_suffix(" --help") else {
            continue;
        };
        let Some(new) = move_into_group(old) else {
            continue;
        };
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
    assert!(count >= 30, "{count}");
    let help = run(&sandbox, "obelysk help job show").expect(0).stdout;
    assert_eq!(help, COMMANDS["cluster job show"]);
}

#[test]
#[cfg_attr(not(feature = "heavy-tests"), ignore = "slow")]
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
    assert!(count >= 30, "{count}");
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
    let snapshot: String = super::snapshot(SNAPSHOT, &current_surface)
        .lines()
        .map(|line| update_spelling(line) + "\n")
        .collect();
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
