//! Translates the shell pipeline's spellings of the pool commands into ours, before the command
//! line is parsed. They do not appear in `--help`.

use clap::Command;
use std::ffi::OsString;

/// Flags of `wallet` that are subcommands here.
const WALLET_FLAGS: [(&str, &str); 2] = [("--create", "create"), ("--info", "info")];

/// Rewrites `pool-status`, `wallet --create` and `wallet --info`. `root` tells which global options
/// take a value, so that a value is never mistaken for a command.
pub fn translate(root: &Command, mut words: Vec<OsString>) -> Vec<OsString> {
    let takes_value = |word: &OsString| {
        root.get_arguments().any(|arg| {
            arg.get_action().takes_values()
                && arg
                    .get_long()
                    .is_some_and(|long| *word == *format!("--{long}"))
        })
    };
    // The first word is the program's name.
    let mut command = 1;
    while let Some(word) = words
        .get(command)
        .filter(|word| word.as_encoded_bytes().starts_with(b"-"))
    {
        command += 1 + usize::from(takes_value(word));
    }
    match words.get(command).and_then(|word| word.to_str()) {
        Some("pool-status") => {
            words[command] = "pool".into();
            words.insert(command + 1, "status".into());
        }
        Some("wallet") => {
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
        _ => {}
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_command_is_translated() {
        let root = crate::cli::help::command();
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        for (old, new) in [
            (
                "obelysk pool-status --network devnet",
                "obelysk pool status --network devnet",
            ),
            (
                "obelysk --json --home h pool-status",
                "obelysk --json --home h pool status",
            ),
            (
                "obelysk wallet --wallet w --create",
                "obelysk wallet create --wallet w",
            ),
            (
                "obelysk --home=h wallet --info",
                "obelysk --home=h wallet info",
            ),
        ] {
            assert_eq!(translate(&root, words(old)), words(new));
        }
        for line in [
            "obelysk",
            "obelysk --home",
            "obelysk --home pool-status status",
            "obelysk prove --prompt pool-status",
            "obelysk prove --model wallet --info",
            "obelysk wallet info",
        ] {
            assert_eq!(translate(&root, words(line)), words(line));
        }
    }
}
