//! Lays out `--help`: groups the commands, puts long option lists under headings, and ends each
//! page with examples and the exit codes.
//!
//! The layout is applied to the finished clap command tree, so that it also covers the commands
//! that the Starknet and pool crates define.

mod examples;
mod headings;
#[cfg(test)]
mod tests;

use crate::cli::args::{self, Cli};
use crate::cli::common::exit::EXIT_CODES;
use crate::cli::output_files::CommandFiles;
use crate::cli::{features, pipeline_spellings};
use clap::builder::{StyledStr, Styles};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, CommandFactory as _, FromArgMatches as _};
pub(crate) use examples::examples;
use std::fmt::Write as _;

/// The top-level commands by heading, in the order in which `obelysk --help` lists them.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Get started", &["demo", "model"]),
    (
        "Prove and verify",
        &[
            "prove", "verify", "compress", "inspect", "score", "generate", "tokenize",
        ],
    ),
    (
        "Serve and audit",
        &[
            "serve", "proxy", "export", "key", "log", "audit", "relay", "run",
        ],
    ),
    ("Run a cluster", &["coordinator", "node", "cluster"]),
    ("Starknet", &["chain", "submit", "pool"]),
    ("Tools", &["bench", "secrets", "completions", "manual"]),
];

/// Parses the process's arguments, and also returns the paths among them. Exits with 0 after printing
/// help, and with 2 for bad usage.
pub(crate) fn parse() -> (Cli, CommandFiles) {
    let mut command = command();
    let words = pipeline_spellings::translate(&command, std::env::args_os().collect());
    let mut matches = command
        .try_get_matches_from_mut(words)
        .unwrap_or_else(|error| error.exit());
    if let Some(refusal) =
        features::missing().find_map(|feature| feature.refuse(&command, &matches, ""))
    {
        clap::Error::raw(ErrorKind::InvalidSubcommand, refusal + "\n").exit();
    }
    let files = CommandFiles::new(&command, &matches);
    let verify_flags = given_flags(&command, &matches, "verify");
    let mut cli = Cli::from_arg_matches_mut(&mut matches)
        .unwrap_or_else(|error| error.format(&mut command).exit());
    if let args::Command::Verify(args) = &mut cli.command {
        args.given_flags = verify_flags.unwrap_or_default();
    }
    (cli, files)
}

/// Returns the long flags on the command line of a subcommand. Only a file can tell which apply to it.
fn given_flags(root: &Command, matches: &ArgMatches, name: &str) -> Option<Vec<String>> {
    let matches = matches.subcommand_matches(name)?;
    let is_given = |arg: &&Arg| {
        let id = arg.get_id().as_str();
        matches.try_contains_id(id).unwrap_or(false)
            && matches.value_source(id) == Some(ValueSource::CommandLine)
    };
    let given = root.find_subcommand(name)?.get_arguments().filter(is_given);
    Some(given.filter_map(Arg::get_long).map(str::to_owned).collect())
}

/// Returns the command tree with its help layout.
pub(crate) fn command() -> Command {
    let root = lay_out(Cli::command(), "");
    let root = features::missing().fold(root, |root, feature| feature.add_placeholders(root, ""));
    let template = root_template(&root);
    root.help_template(template)
}

/// Adds headings, examples and exit codes to a command and its subcommands. `path` is the command
/// as typed after `obelysk`, such as `model register`.
fn lay_out(command: Command, path: &str) -> Command {
    command
        .mut_args(|arg| {
            match arg
                .get_long()
                .and_then(|flag| headings::heading(path, flag))
            {
                Some(heading) => arg.help_heading(heading),
                None => arg,
            }
        })
        .after_help(footer(path))
        .mut_subcommands(|subcommand| {
            let path = format!("{path} {}", subcommand.get_name());
            lay_out(subcommand, path.trim_start())
        })
}

/// Returns the text below a command's options.
fn footer(path: &str) -> StyledStr {
    let header = *Styles::default().get_header();
    let lines: String = examples(path).map(|line| format!("  {line}\n")).collect();
    if lines.is_empty() {
        return EXIT_CODES.into();
    }
    format!("{header}Examples:{header:#}\n{lines}\n{EXIT_CODES}").into()
}

/// Returns the template of `obelysk --help`. It is written out because clap lists all subcommands
/// under a single heading.
fn root_template(root: &Command) -> StyledStr {
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    // Writing to a string cannot fail.
    for (heading, names) in GROUPS {
        let _ = writeln!(text, "\n{header}{heading}:{header:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().cloned().unwrap_or_default();
            let _ = writeln!(text, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }
    let _ = write!(
        text,
        "\n{header}{}:{header:#}\n{{options}}{{after-help}}",
        headings::GLOBAL
    );
    text.into()
}
