//! Translates the shell pipeline's spellings of the pool's commands, before the command line is parsed.
//! Each command therefore has one definition, and help, completions and man pages show only that one.

use clap::Command;
use std::ffi::OsString;

/// The commands of `pool` that the shell pipeline has at the top level.
const POOL_COMMANDS: [&str; 5] = ["wallet", "deposit", "transfer", "withdraw", "scan"];

/// Flags of the shell pipeline's `wallet` that are subcommands here.
const WALLET_FLAGS: [(&str, &str); 2] = [("--create", "create"), ("--info", "info")];

/// Puts a command of the pool under `pool`, also after `help`, and rewrites
/// `pool-status`, `wallet --create` and `wallet --info`.
pub(crate) fn translate(root: &Command, mut words: Vec<OsString>) -> Vec<OsString> {
    let mut command = command_position(root, &words);
    if words.get(command).is_some_and(|word| word == "help") {
        command += 1;
    }
    let Some(name) = words.get(command).cloned() else {
        return words;
    };
    if name == "pool-status" {
        words[command] = "pool".into();
        words.insert(command + 1, "status".into());
    }
    if name == "wallet" {
        for (flag, subcommand) in WALLET_FLAGS {
            if let Some(index) = words
                .iter()
                .rposition(|word| word == flag)
                .filter(|&index| index > command)
            {
                words.remove(index);
                words.insert(command + 1, subcommand.into());
            }
        }
    }
    if POOL_COMMANDS.iter().any(|known| name == *known) {
        words.insert(command, "pool".into());
    }
    words
}

/// Returns the index of the first word after the program's name and the global options. `root`
/// tells which options take a value, so that a value is never mistaken for a command.
fn command_position(root: &Command, words: &[OsString]) -> usize {
    let takes_value = |word: &OsString| {
        root.get_arguments().any(|arg| {
            arg.get_action().takes_values()
                && arg
                    .get_long()
                    .is_some_and(|long| *word == *format!("--{long}"))
        })
    };
    let mut position = 1;
    while let Some(word) = words
        .get(position)
        .filter(|word| word.as_encoded_bytes().starts_with(b"-"))
    {
        position += 1 + usize::from(takes_value(word));
    }
    position
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_command_is_translated() {
        let root = crate::cli::help::command();
        let words = |line: &str| {
            let words = ["obelysk"].into_iter().chain(line.split_whitespace());
            words.map(OsString::from).collect::<Vec<_>>()
        };
        for (old, new) in [
            ("-v --home scan scan", "-v --home scan pool scan"),
            ("help deposit", "help pool deposit"),
            (
                "pool-status --network devnet",
                "pool status --network devnet",
            ),
            ("--json --home h pool-status", "--json --home h pool status"),
            (
                "wallet --wallet w --create",
                "pool wallet create --wallet w",
            ),
            ("--home=h wallet --info", "--home=h pool wallet info"),
        ] {
            assert_eq!(translate(&root, words(old)), words(new));
        }
        for line in [
            "",
            "help",
            "--home",
            "--home pool-status demo",
            "prove --prompt pool-status",
            "prove --model wallet --info",
            "coordinator transfer status",
            "model withdraw 3f",
            "cluster status",
            "pool wallet info",
        ] {
            assert_eq!(translate(&root, words(line)), words(line));
        }
    }

    #[test]
    fn each_command_is_in_the_pool_and_hides_no_other() {
        let root = crate::cli::help::command();
        let pool = root.find_subcommand("pool").unwrap();
        for name in POOL_COMMANDS {
            assert!(pool.find_subcommand(name).is_some(), "{name}");
            assert!(root.find_subcommand(name).is_none(), "{name}");
        }
    }
}
