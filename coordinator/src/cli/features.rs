//! Lists the commands and flags of each Cargo feature, and refuses those that this build lacks.
//!
//! A missing command or flag gets a placeholder in the command tree, so that the user learns which
//! feature to turn on instead of being told that the name is unknown.

use clap::{Arg, ArgMatches, Command, value_parser};
use std::ffi::OsString;

/// A feature in this package's `Cargo.toml`.
pub(crate) struct Feature {
    name: &'static str,
    is_built: bool,
    /// Commands as typed after `obelysk`.
    commands: &'static [&'static str],
    flags: &'static [Flags],
}

/// Flags of commands that also run without the feature.
struct Flags {
    commands: &'static [&'static str],
    /// Long flags, separated by spaces.
    names: &'static str,
    /// The one value that needs the feature, if the others do not.
    value: Option<&'static str>,
}

const COORDINATOR: &[&str] = &["coordinator serve", "coordinator join"];

const FEATURES: [Feature; 3] = [
    Feature {
        name: "serve",
        is_built: cfg!(feature = "serve"),
        commands: &[
            "serve",
            "proxy",
            "export",
            "key",
            "log",
            "audit",
            "relay",
            "run",
            "secrets",
            "model calibrate",
        ],
        flags: &[Flags {
            commands: COORDINATOR,
            names: "relay relay-config",
            value: None,
        }],
    },
    Feature {
        name: "starknet",
        is_built: cfg!(feature = "starknet"),
        commands: &["chain", "submit", "pool"],
        flags: &[
            Flags {
                commands: &["prove", "model register", "model validate"],
                names: "for",
                value: Some("starknet"),
            },
            Flags {
                commands: COORDINATOR,
                names: "submit submit-compressed contract network rpc max-fee paymaster account account-name \
                        keystore password-file address tip gas-margin price-margin",
                value: None,
            },
            Flags {
                commands: &["run"],
                names: "submit",
                value: None,
            },
        ],
    },
    Feature {
        name: "tools",
        is_built: cfg!(feature = "tools"),
        commands: &["bench", "cluster top", "completions", "manual"],
        flags: &[],
    },
];

/// Returns the features that this build lacks.
pub(crate) fn missing() -> impl Iterator<Item = &'static Feature> {
    FEATURES.iter().filter(|feature| !feature.is_built)
}

/// Returns the message that `what` cannot be used without a feature.
pub(crate) fn refusal(what: &str, feature: &str) -> String {
    format!(
        "{what} needs the Cargo feature `{feature}`, which this build lacks: build with \
         `--features {feature}`, or without `--no-default-features`"
    )
}

impl Feature {
    /// Adds the feature's commands and flags to `command` and its subcommands, as placeholders that
    /// accept any value. `path` is the command as typed after `obelysk`.
    pub(crate) fn add_placeholders(&self, mut command: Command, path: &str) -> Command {
        for (flag, _) in self.flags_of(path) {
            if find_flag(&command, flag).is_none() {
                command = command.arg(Arg::new(flag).long(flag).num_args(0..=1).hide(true));
            }
        }
        let names = self.commands.iter().filter_map(|command| {
            let (parent, name) = command.rsplit_once(' ').unwrap_or(("", command));
            (parent == path).then_some(name)
        });
        command
            .mut_subcommands(|subcommand| {
                let path = subcommand_path(path, subcommand.get_name());
                self.add_placeholders(subcommand, &path)
            })
            .subcommands(names.map(|name| self.placeholder(name)))
    }

    fn placeholder(&self, name: &'static str) -> Command {
        let arguments = Arg::new("arguments")
            .value_parser(value_parser!(OsString))
            .num_args(1..)
            .allow_hyphen_values(true)
            .trailing_var_arg(true)
            .hide(true);
        Command::new(name)
            .about(format!("Needs the Cargo feature `{}`", self.name))
            .disable_help_flag(true)
            .arg(arguments)
    }

    /// Returns the refusal of a parsed command line, if it needs this feature.
    pub(crate) fn refuse(
        &self,
        command: &Command,
        matches: &ArgMatches,
        path: &str,
    ) -> Option<String> {
        if self.commands.contains(&path) {
            return Some(refusal(&format!("`obelysk {path}`"), self.name));
        }
        for (flag, value) in self.flags_of(path) {
            if find_flag(command, flag).is_some_and(|arg| is_given(matches, arg, value)) {
                let what = match value {
                    Some(value) => format!("`--{flag} {value}`"),
                    None => format!("`--{flag}`"),
                };
                return Some(refusal(&what, self.name));
            }
        }
        let (name, matches) = matches.subcommand()?;
        self.refuse(
            command.find_subcommand(name)?,
            matches,
            &subcommand_path(path, name),
        )
    }

    /// Returns each flag of the command at `path` that needs this feature, with its value.
    fn flags_of(&self, path: &str) -> impl Iterator<Item = (&'static str, Option<&'static str>)> {
        self.flags
            .iter()
            .filter(move |flags| flags.commands.contains(&path))
            .flat_map(|flags| flags.names.split(' ').map(|name| (name, flags.value)))
    }
}

fn subcommand_path(path: &str, name: &str) -> String {
    format!("{path} {name}").trim_start().to_owned()
}

fn find_flag<'a>(command: &'a Command, flag: &str) -> Option<&'a Arg> {
    command
        .get_arguments()
        .find(|arg| arg.get_long() == Some(flag))
}

/// Returns whether the user typed a flag, with `value` among its values if one is given.
fn is_given(matches: &ArgMatches, arg: &Arg, value: Option<&str>) -> bool {
    let id = arg.get_id().as_str();
    let mut values = matches.get_raw(id).into_iter().flatten();
    matches.value_source(id) == Some(clap::parser::ValueSource::CommandLine)
        && value.is_none_or(|value| values.any(|given| given == value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::help;

    /// Returns the first refusal of a command line by a build without any feature.
    fn refusal_of(root: &Command, line: &str) -> Option<String> {
        let words = ["obelysk"].into_iter().chain(line.split(' '));
        let matches = root
            .clone()
            .try_get_matches_from(words)
            .unwrap_or_else(|error| panic!("{line}: {error}"));
        FEATURES
            .iter()
            .find_map(|feature| feature.refuse(root, &matches, ""))
    }

    #[test]
    fn the_table_has_the_default_features() {
        let manifest: toml::Table = toml::from_str(include_str!("../../Cargo.toml")).unwrap();
        let names = FEATURES.map(|feature| feature.name).to_vec();
        assert_eq!(manifest["features"]["default"], toml::Value::from(names));
    }

    #[test]
    fn the_table_names_commands_and_flags_that_exist() {
        let root = help::command();
        let find = |path: &str| {
            path.split(' ')
                .try_fold(&root, |command, name| command.find_subcommand(name))
                .unwrap_or_else(|| panic!("there is no command `{path}`"))
        };
        for feature in &FEATURES {
            let with_flags = feature.flags.iter().flat_map(|flags| flags.commands);
            for path in feature.commands.iter().chain(with_flags) {
                let command = find(path);
                for (flag, _) in feature.flags_of(path) {
                    assert!(find_flag(command, flag).is_some(), "{path} --{flag}");
                }
            }
        }
    }

    #[test]
    fn every_other_command_needs_no_feature() {
        let root = help::command();
        let has_feature = |name: &&str| FEATURES.iter().any(|f| f.commands.contains(name));
        let names = root.get_subcommands().map(Command::get_name);
        assert_eq!(
            Vec::from_iter(names.filter(|name| !has_feature(name))).join(" "),
            "demo model prove score generate tokenize verify compress inspect coordinator node cluster"
        );
    }

    #[test]
    fn only_what_needs_a_feature_is_refused() {
        let root = help::command();
        for line in [
            "demo",
            "prove --model serve --prompt starknet --out p",
            "model register m --for private",
            "coordinator serve",
        ] {
            assert_eq!(refusal_of(&root, line), None, "{line}");
        }
        for (line, what, feature) in [
            ("key list", "`obelysk key`", "serve"),
            ("coordinator join --relay", "`--relay`", "serve"),
            ("coordinator serve --submit", "`--submit`", "starknet"),
            (
                "model register m --for private,starknet",
                "`--for starknet`",
                "starknet",
            ),
        ] {
            assert_eq!(refusal_of(&root, line), Some(refusal(what, feature)));
        }
    }

    #[test]
    fn placeholders_accept_any_arguments_and_name_the_feature() {
        let bare = Command::new("obelysk")
            .subcommand(Command::new("model").subcommand(Command::new("list")))
            .subcommand(Command::new("cluster"))
            .subcommand(Command::new("coordinator").subcommand(Command::new("serve")));
        let root = FEATURES
            .iter()
            .fold(bare, |root, feature| feature.add_placeholders(root, ""));
        for line in ["model list", "coordinator serve"] {
            assert_eq!(refusal_of(&root, line), None, "{line}");
        }
        for (line, what, feature) in [
            ("cluster top", "`obelysk cluster top`", "tools"),
            ("serve --help", "`obelysk serve`", "serve"),
            ("pool status --network devnet", "`obelysk pool`", "starknet"),
            ("model calibrate m", "`obelysk model calibrate`", "serve"),
            ("coordinator serve --relay", "`--relay`", "serve"),
            ("coordinator serve --account a", "`--account`", "starknet"),
        ] {
            assert_eq!(refusal_of(&root, line), Some(refusal(what, feature)));
        }
    }
}
