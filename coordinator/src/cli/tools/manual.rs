//! Generates shell completions and man pages from the clap definitions, so that they contain the
//! same text as `--help`.

use crate::cli::common::exit::{Code, EXIT_CODES, ExitCodeExt as _, Failure};
use crate::cli::common::home::write_atomic;
use crate::cli::common::output::Out;
use crate::cli::help;
use clap::{Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;
use std::path::PathBuf;

/// Name of the installed binary.
const BINARY_NAME: &str = "obelysk";

/// Arguments of `completions`.
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate the completion script for.
    #[arg(value_enum)]
    pub shell: Shell,
}

/// Arguments of `manual`.
#[derive(Debug, Args)]
pub(crate) struct ManualArgs {
    /// Output folder, such as ~/.local/share/man/man1. Created if it does not exist.
    #[arg(value_name = "DIR")]
    pub folder: PathBuf,
}

/// Prints a script that completes commands, options and their values.
pub(crate) fn print_completions(out: &Out, args: &CompletionsArgs) -> Result<(), Failure> {
    let mut root_command = help::command();
    let mut script = completion_script(args.shell, &mut root_command)?;
    if args.shell == Shell::Fish {
        let groups = root_command.get_subcommands_mut();
        for group in groups.filter(|group| group.get_name() != "help") {
            script += &nested_fish_completions(group)?;
        }
    }
    out.line(script.trim_end());
    out.json(&serde_json::json!({ "script": script }));
    Ok(())
}

fn completion_script(shell: Shell, command: &mut clap::Command) -> Result<String, Failure> {
    // Generate into memory, because the generator panics on write errors such as a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, command, BINARY_NAME, &mut script);
    String::from_utf8(script).code(Code::Internal)
}

/// Returns fish's completions for commands of three words, such as `cluster client usage`. The
/// generator stops at two, so it is given the group as a program of its own.
fn nested_fish_completions(group: &mut clap::Command) -> Result<String, Failure> {
    const NEXT_WORD: &str = "; and __fish_seen_subcommand_from ";
    let first_word = format!("__fish_{BINARY_NAME}_using_subcommand ");
    let in_group = format!("{first_word}{}{NEXT_WORD}", group.get_name());
    Ok(completion_script(Shell::Fish, group)?
        .lines()
        .filter(|line| line.contains(NEXT_WORD))
        .map(|line| line.replacen(&first_word, &in_group, 1) + "\n")
        .collect())
}

/// Writes a man page for the binary and one for each subcommand.
pub(crate) fn run(out: &Out, args: &ManualArgs) -> Result<(), Failure> {
    // The `help` subcommand would add a duplicate page for every command.
    let mut root_command = help::command().disable_help_subcommand(true);
    root_command.build();
    let source = format!("{BINARY_NAME} {}", env!("CARGO_PKG_VERSION"));
    let mut page_names = Vec::new();
    let folder = &args.folder;
    std::fs::create_dir_all(folder)
        .map_err(|e| Failure::input(format!("cannot create {}: {e}", folder.display())))?;
    for command in visible_commands(&root_command) {
        // An empty date would be omitted, which would shift the source into the date field.
        let page = Man::new(command.clone().after_help(EXIT_CODES))
            .date(" ")
            .source(source.as_str())
            .manual("User Commands");
        let mut text = Vec::new();
        page.render(&mut text).code(Code::Internal)?;
        // The generator titles the section after the options "EXTRA", and would join the lines of
        // the examples in it.
        let last_sections = format!("\n{}.SH \"EXIT STATUS\"\n", examples_section(command));
        let text = String::from_utf8(text)
            .code(Code::Internal)?
            .replace("\n.SH EXTRA\n", &last_sections);
        let name = page.get_filename();
        write_atomic(&folder.join(&name), text.as_bytes())?;
        page_names.push(name);
    }
    out.line(format_args!(
        "{} pages in {}",
        page_names.len(),
        folder.display()
    ));
    out.json(&serde_json::json!({ "folder": folder, "pages": page_names }));
    Ok(())
}

/// Returns a man page's section of examples in roff, or nothing if the command has none.
fn examples_section(command: &Command) -> String {
    let name = command.get_bin_name().unwrap_or(BINARY_NAME);
    let path = name.trim_start_matches(BINARY_NAME).trim_start();
    let lines: String = help::examples(path)
        .map(|line| line.replace('-', "\\-") + "\n")
        .collect();
    if lines.is_empty() {
        lines
    } else {
        format!(".SH EXAMPLES\n.nf\n{lines}.fi\n")
    }
}

/// Returns a command and, recursively, all its subcommands that `--help` shows.
fn visible_commands(command: &Command) -> Vec<&Command> {
    let subcommands = command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set())
        .flat_map(visible_commands);
    std::iter::once(command).chain(subcommands).collect()
}
