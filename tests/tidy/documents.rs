//! Checks the documentation against the code: the commands, files and tests that it names exist,
//! its links resolve, and the changelog has an entry.

use crate::sources::production_files;
use crate::{assert_no_violations, files, read, root};
use std::collections::BTreeSet;

// The source files that define the CLI's commands.
const ARGUMENTS: &str = "coordinator/src/cli/args.rs";
/// Top-level folders. Text in backticks that starts with one of them is checked as a path.
const FOLDERS: [&str; 9] = [
    "protocol",
    "shard",
    "node",
    "coordinator",
    "tests",
    "docs",
    "configs",
    "deploy",
    ".ci",
];

fn documents() -> Vec<String> {
    files("", ".md")
}

/// Returns the variants of the enum `name` as they are typed on the command line.
fn variants(source: &str, name: &str) -> Vec<String> {
    let body = source
        .split(&format!(" enum {name} {{"))
        .nth(1)
        .unwrap_or_else(|| panic!("{ARGUMENTS} has no enum {name}"));
    let body = body.split("\n}").next().unwrap_or_default();
    let lines = body.lines().filter_map(|line| line.strip_prefix("    "));
    let starts = lines.filter(|line| line.starts_with(|c: char| c.is_ascii_uppercase()));
    starts
        .map(|line| {
            to_kebab_case(
                &line
                    .chars()
                    .take_while(char::is_ascii_alphanumeric)
                    .collect::<String>(),
            )
        })
        .collect()
}

/// Converts a name to kebab case: `RegisterModel` becomes `register-model`.
fn to_kebab_case(name: &str) -> String {
    let mut out = String::new();
    for c in name.chars() {
        if c.is_ascii_uppercase() && !out.is_empty() {
            out.push('-');
        }
        out.push(c.to_ascii_lowercase());
    }
    out
}

/// Returns the concatenated source files that define the CLI's arguments.
fn argument_sources() -> String {
    production_files(&["coordinator"])
        .iter()
        .map(|file| read(file))
        .filter(|source| source.contains("clap::"))
        .collect()
}

/// Returns every CLI command, such as `prove`, `model show` or `cluster job list`.
pub fn commands() -> BTreeSet<String> {
    let source = argument_sources();
    // The pool's crate defines the payments, and `pool` itself beside them.
    let groups = [
        ("", "Command"),
        ("chain ", "ChainSubcommand"),
        ("cluster ", "ClusterCommand"),
        ("pool ", "ShieldedCommand"),
    ];
    let mut out = BTreeSet::new();
    for (prefix, name) in groups {
        for command in variants(&source, name) {
            // `Starknet` only holds the variants of `ChainCommand`.
            if command == "cluster"
                || command == "starknet"
                || (command == "pool" && !prefix.is_empty())
            {
                continue;
            }
            let title = command[..1].to_uppercase() + &command[1..];
            let nested = format!("{title}Command");
            // `KeyCommand` belongs to `key`, and not to `chain key`.
            let is_group = prefix != "chain " && source.contains(&format!(" enum {nested} {{"));
            if is_group {
                out.extend(
                    variants(&source, &nested)
                        .into_iter()
                        .map(|inner| format!("{prefix}{command} {inner}")),
                );
            }
            // A command whose subcommand is optional is also a complete command.
            if !is_group || source.contains(&format!("Option<{nested}>")) {
                out.insert(format!("{prefix}{command}"));
            }
        }
    }
    out
}

/// Returns the inline code spans: the text between single backticks.
fn code_spans(text: &str) -> Vec<String> {
    let prose: Vec<&str> = text.split("```").step_by(2).collect();
    prose
        .iter()
        .flat_map(|part| part.split('`').skip(1).step_by(2))
        .map(|s| s.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect()
}

/// Returns the lines of all fenced code blocks.
fn fenced_lines(text: &str) -> Vec<String> {
    text.split("```")
        .skip(1)
        .step_by(2)
        .flat_map(str::lines)
        .map(str::to_owned)
        .collect()
}

/// Returns the arguments, if the text is an invocation of the `obelysk` CLI.
fn invocation(text: &str) -> Option<&str> {
    text.strip_prefix("cargo run --profile demo --no-default-features -- ")
        .or_else(|| text.strip_prefix("obelysk "))
}

#[test]
fn commands_in_documents_exist() {
    let known_commands = commands();
    let arguments = argument_sources();
    let mut violations = Vec::new();
    for file in documents() {
        let text = read(&file);
        for command_line in code_spans(&text)
            .iter()
            .chain(&fenced_lines(&text))
            .filter_map(|s| invocation(s))
        {
            let words: Vec<&str> = command_line.split_whitespace().collect();
            if words.is_empty() {
                continue;
            }
            let is_command = |n: usize| {
                words
                    .get(..n)
                    .is_some_and(|w| known_commands.contains(&w.join(" ")))
            };
            // A command group such as `model` may be named without a subcommand.
            let group = format!("{} ", words.join(" "));
            let is_group = known_commands.iter().any(|k| k.starts_with(&group));
            if !((1..=3).any(is_command) || is_group || words[0].starts_with('-')) {
                violations.push(format!("{file}: `{command_line}` is not a command"));
            }
            for flag in words
                .iter()
                .filter_map(|w| w.strip_prefix("--"))
                .filter(|f| !["help", "version"].contains(f))
            {
                let field = flag.split('=').next().unwrap_or_default().replace('-', "_");
                // A flag is named after its field, unless the attribute gives another name.
                let explicit_name = format!("long = \"{}\"", field.replace('_', "-"));
                if !arguments.contains(&explicit_name)
                    && !arguments.lines().any(|l| {
                        l.trim()
                            .trim_start_matches("pub ")
                            .starts_with(&format!("{field}: "))
                    })
                {
                    violations.push(format!(
                        "{file}: `{command_line}` has an unknown flag --{flag}"
                    ));
                }
            }
        }
    }
    assert_no_violations(
        "unknown commands or flags in the documentation",
        &violations,
    );
}

#[test]
fn cli_reference_lists_every_command_and_exit_code() {
    let page = read("docs/reference/cli.md");
    // A table row has the command in its first cell and the subcommands in its second.
    let in_row = |row: &str, command: &str| {
        let (group, name) = command.rsplit_once(' ').unwrap_or((command, ""));
        let cells: Vec<&str> = row.split('|').skip(1).collect();
        cells.len() > 1
            && cells[0].contains(&format!("`{group}`"))
            && (name.is_empty() || cells[1].contains(&format!("`{name}`")))
    };
    let missing = commands()
        .into_iter()
        .filter(|command| !page.lines().any(|row| in_row(row, command)));
    assert_no_violations(
        "commands that docs/reference/cli.md does not list",
        &missing.collect::<Vec<_>>(),
    );
    let codes = read("coordinator/src/cli/common/exit.rs");
    let numbers = codes.lines().filter_map(|l| {
        l.trim()
            .strip_suffix(',')?
            .split_once(" = ")
            .map(|(_, n)| n.to_owned())
    });
    let missing =
        numbers.filter(|n| n.parse::<u8>().is_ok() && !page.contains(&format!("| {n} |")));
    assert_no_violations(
        "exit codes that docs/reference/cli.md does not list",
        &missing.collect::<Vec<_>>(),
    );
}

#[test]
fn the_index_links_to_every_page() {
    let index = read("docs/README.md");
    let missing = files("docs", ".md").into_iter().filter(|page| {
        let link = page.trim_start_matches("docs/");
        link != "README.md" && !index.contains(&format!("]({link})"))
    });
    assert_no_violations(
        "pages that docs/README.md does not link",
        &missing.collect::<Vec<_>>(),
    );
}

#[test]
fn ci_runs_the_two_quickstart_commands() {
    let readme = read("README.md");
    let ci = read(".ci/run") + &read(".ci/common.sh");
    let quickstart = readme
        .split("## Quickstart")
        .nth(1)
        .expect("a quickstart")
        .split("\n## ")
        .next()
        .unwrap_or_default();
    let blocks = fenced_lines(quickstart);
    let lines: Vec<&str> = blocks
        .iter()
        .map(|l| l.trim())
        .filter(|l| l.starts_with("cargo "))
        .collect();
    assert_eq!(
        lines,
        [
            "cargo run --profile demo --no-default-features -- demo --continued",
            "cargo test --workspace"
        ]
    );
    // CI runs the demo with the binary that the tests built, because a second build would compile
    // everything again.
    assert!(
        ci.contains("\"$obelysk\" demo --continued")
            && ci.contains("cargo test --locked --workspace")
    );
}

#[test]
fn files_named_in_documents_exist() {
    let mut violations = Vec::new();
    for file in documents() {
        for span in code_spans(&read(&file)) {
            let path = span.trim_end_matches('/');
            let first = path.split('/').next().unwrap_or_default();
            let is_path = path.contains('/')
                && FOLDERS.contains(&first)
                && !path.contains([' ', '*', '<', '{', '(']);
            if is_path && !root().join(path).exists() {
                violations.push(format!("{file}: {path}"));
            }
        }
    }
    assert_no_violations("paths that do not exist", &violations);
}

/// A name with four or more underscores is taken to be a test, unless it starts with `obelysk_` as
/// metrics do. Names of settings are shorter.
#[test]
fn tests_named_in_documents_exist() {
    let sources: Vec<String> = files("", ".rs").iter().map(|file| read(file)).collect();
    let mut violations = Vec::new();
    let mut cited_count = 0;
    for file in documents() {
        for span in code_spans(&read(&file)) {
            let is_snake_case = span
                .chars()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_');
            if is_snake_case && span.matches('_').count() >= 4 && !span.starts_with("obelysk_") {
                cited_count += 1;
                if !sources
                    .iter()
                    .any(|text| text.contains(&format!("fn {span}(")))
                {
                    violations.push(format!("{file}: {span}"));
                }
            }
        }
    }
    assert_no_violations("cited tests that do not exist", &violations);
    assert!(
        cited_count > 30,
        "expected the documentation to cite more than 30 tests"
    );
}

/// Returns the link anchor of a heading: `## 4.1 Lookups` becomes `41-lookups`.
fn anchor(heading: &str) -> String {
    let title = heading
        .trim_start_matches('#')
        .trim()
        .to_lowercase()
        .replace(' ', "-");
    title
        .chars()
        .filter(|c| c.is_alphanumeric() || ['-', '_'].contains(c))
        .collect()
}

#[test]
fn links_resolve() {
    let mut violations = Vec::new();
    for file in documents() {
        let document_path = root().join(&file);
        let folder = document_path.parent().expect("inside the root");
        for link in read(&file)
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next())
        {
            let (path, section) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() {
                document_path.clone()
            } else {
                folder.join(path)
            };
            let has_section = |text: String| {
                text.lines()
                    .any(|l| l.starts_with('#') && anchor(l) == section)
            };
            let resolves = if section.is_empty() {
                target.exists()
            } else {
                std::fs::read_to_string(target).is_ok_and(has_section)
            };
            if !resolves && !path.contains("://") {
                violations.push(format!("{file}: {link}"));
            }
        }
    }
    assert_no_violations("broken links", &violations);
}

#[test]
fn comments_cite_sections_that_exist() {
    // The marker is assembled from two parts so that this file does not match it.
    let marker = concat!("`do", "cs/");
    let mut violations = Vec::new();
    for file in files("", ".rs") {
        // A citation may continue on the next comment line.
        let source = read(&file);
        let lines = source
            .lines()
            .map(|line| line.trim_start_matches([' ', '/', '!']));
        let text = lines.collect::<Vec<_>>().join(" ");
        for rest in text.split(marker).skip(1) {
            let Some((name, after)) = rest.split_once('`') else {
                continue;
            };
            let document = format!("docs/{name}");
            // Either `, "Title"` or ` §4.1` follows.
            let title = after
                .strip_prefix(", \"")
                .and_then(|s| s.split_once('"'))
                .map(|(title, _)| title.to_owned());
            let leading_number = |s: &str| {
                s.chars()
                    .take_while(|c| c.is_ascii_digit() || *c == '.')
                    .collect::<String>()
            };
            let number = after
                .strip_prefix(" §")
                .map(|s| leading_number(s).trim_end_matches('.').to_owned());
            let is_cited_heading = |heading: &str| {
                let heading_number = leading_number(heading);
                title.as_ref().is_none_or(|t| t == heading)
                    && number
                        .as_ref()
                        .is_none_or(|n| n == heading_number.trim_end_matches('.'))
            };
            let has_cited_heading = |text: &str| {
                text.lines()
                    .filter(|l| l.starts_with('#'))
                    .any(|l| is_cited_heading(l.trim_start_matches('#').trim()))
            };
            if !root().join(&document).is_file() || !has_cited_heading(&read(&document)) {
                violations.push(format!("{file}: {document} {title:?} {number:?}"));
            }
        }
    }
    assert_no_violations("cited documents or sections that do not exist", &violations);
}

#[test]
fn changelog_has_entries_for_this_version() {
    let changelog = read("CHANGELOG.md");
    let section = changelog
        .split(concat!("## ", env!("CARGO_PKG_VERSION")))
        .nth(1)
        .expect("a section for this version");
    assert!(
        section
            .split("\n## ")
            .next()
            .is_some_and(|s| s.contains("\n- ")),
        "this version's section is empty"
    );
}

#[test]
fn licence_is_complete() {
    let licence = read("LICENSE");
    assert!(licence.contains("Apache License") && licence.contains("END OF TERMS AND CONDITIONS"));
    assert!(read("Cargo.toml").contains("license = \"Apache-2.0\""));
}
