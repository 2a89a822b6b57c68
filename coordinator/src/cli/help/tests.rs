//! Checks that the help layout covers the whole command tree, and that its examples are valid.

use super::*;

const LOG_KEY: &str =
    "obelysk.log/8ef516a8df070cbd+ad76ae5d+AXwO1Q2b5QgoeLKidMiCIp9/kzaI0k9kgcgSX7PZLza1";

/// Returns every visible command below `command`, with its path.
fn descendants(command: &Command, path: &str) -> Vec<(String, Command)> {
    let mut found = Vec::new();
    for subcommand in command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set())
    {
        let path = format!("{path} {}", subcommand.get_name())
            .trim_start()
            .to_owned();
        found.extend(descendants(subcommand, &path));
        found.push((path, subcommand.clone()));
    }
    found
}

/// Splits an example into arguments as a shell would, with a valid value for each variable.
fn arguments(example: &str) -> Vec<String> {
    let command = example.split(" > ").next().unwrap();
    let expand = |word: &str| match word {
        "$ROOT" => format!("4:{}", "ab".repeat(32)),
        "$RANDOMNESS" => "ab".repeat(16),
        "$LOG_KEY" => LOG_KEY.to_owned(),
        _ if word.starts_with('$') => "0x1".to_owned(),
        _ => word.to_owned(),
    };
    let mut words = Vec::new();
    for (index, part) in command.split('"').enumerate() {
        if index % 2 == 1 {
            words.push(part.to_owned());
        } else {
            words.extend(part.split_whitespace().map(expand));
        }
    }
    words
}

#[test]
fn the_command_tree_is_consistent() {
    command().debug_assert();
}

#[test]
fn every_command_is_in_exactly_one_group() {
    let root = command();
    let mut grouped: Vec<&str> = GROUPS
        .iter()
        .flat_map(|(_, names)| *names)
        .copied()
        .collect();
    let visible = root
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set());
    let mut defined: Vec<&str> = visible.map(Command::get_name).collect();
    grouped.sort_unstable();
    defined.sort_unstable();
    assert_eq!(grouped, defined);
}

#[test]
fn every_runnable_command_has_examples_that_invoke_it() {
    let mut examples_seen = examples("").count();
    for (path, subcommand) in descendants(&command(), "") {
        let count = examples(&path).count();
        assert!(
            count > 0 || subcommand.is_subcommand_required_set(),
            "`{path}` has no example"
        );
        examples_seen += count;
        for example in examples(&path) {
            let matches = command()
                .try_get_matches_from(arguments(example))
                .unwrap_or_else(|error| panic!("{example}: {error}"));
            Cli::from_arg_matches(&matches).unwrap();
            let invoked: Vec<&str> =
                std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand())
                    .map(|(name, _)| name)
                    .collect();
            assert_eq!(invoked.join(" "), path, "{example}");
        }
    }
    let listed = examples::TABLE
        .lines()
        .filter(|line| line.starts_with("obelysk"));
    assert_eq!(
        examples_seen,
        listed.count(),
        "an example belongs to no command"
    );
}

#[test]
fn the_top_level_examples_parse() {
    for example in examples("") {
        if let Err(error) = command().try_get_matches_from(arguments(example)) {
            assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{example}: {error}");
        }
    }
}

#[test]
fn long_option_lists_have_headings() {
    const MAX_UNGROUPED: usize = 10;
    for (path, command) in descendants(&command(), "") {
        let options = command
            .get_arguments()
            .filter(|arg| !arg.is_positional() && !arg.is_hide_set());
        let ungrouped = options
            .filter(|arg| arg.get_help_heading().is_none())
            .count();
        assert!(
            ungrouped <= MAX_UNGROUPED,
            "`{path}` has {ungrouped} options without a heading"
        );
    }
    for arg in command().get_arguments() {
        assert_eq!(
            arg.get_help_heading(),
            Some(headings::GLOBAL),
            "{}",
            arg.get_id()
        );
    }
}

#[test]
fn headings_name_commands_and_flags_that_exist() {
    let all_commands = descendants(&command(), "");
    let flags: Vec<&str> = all_commands
        .iter()
        .flat_map(|(_, command)| command.get_arguments())
        .filter_map(clap::Arg::get_long)
        .collect();
    for (commands, sections) in headings::SECTIONS {
        for name in *commands {
            assert!(all_commands.iter().any(|(path, _)| path == name), "{name}");
        }
        for flag in sections.iter().flat_map(|(_, flags)| flags.split(' ')) {
            assert!(flags.contains(&flag), "--{flag}");
        }
    }
}

#[test]
fn mistyped_names_get_a_suggestion() {
    for (line, suggestion) in [
        ("obelysk verfy", "'verify'"),
        ("obelysk model lst", "'list'"),
        ("obelysk serve --modle m", "'--model'"),
        ("obelysk serve --prove requestd", "'requested'"),
    ] {
        let error = command()
            .try_get_matches_from(line.split(' '))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("similar") && error.contains(suggestion),
            "{error}"
        );
    }
}
