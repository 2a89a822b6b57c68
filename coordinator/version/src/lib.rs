//! Finds the commit of the sources at compile time.
//!
//! This is a macro because a new commit then recompiles only the binary that calls it. A build
//! script would also recompile the package's library and all its test programs.
#![forbid(unsafe_code)]

use proc_macro::TokenStream;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Names the commit of sources that lack their repository. An empty value omits the commit.
const COMMIT_VARIABLE: &str = "OBELYSK_COMMIT";
/// `git archive` replaces this file's placeholder with the commit; see `.gitattributes`.
const ARCHIVED_COMMIT: &str = include_str!("../archived-commit.txt");
/// The length is fixed, because git's own abbreviation differs between clones.
const COMMIT_DIGITS: usize = 8;

/// Expands to a string such as `0.2.0 (7ca264fa)`, or `0.2.0` if the commit is unknown. The calling
/// package must be directly below the repository's root.
#[proc_macro]
pub fn version_with_commit(_: TokenStream) -> TokenStream {
    let mut watched_files = Vec::new();
    let commit = if let Ok(given) = std::env::var(COMMIT_VARIABLE) {
        Some(given)
    } else if !ARCHIVED_COMMIT.starts_with('$') {
        Some(ARCHIVED_COMMIT.trim().to_owned())
    } else if let Some(root) = repository_root() {
        watched_files = head_files(&root);
        rev_parse(&root, &["--verify", "HEAD"])
    } else {
        None
    };
    let mut version = env!("CARGO_PKG_VERSION").to_owned();
    if let Some(commit) = commit.filter(|commit| !commit.is_empty()) {
        version += &format!(" ({commit:.COMMIT_DIGITS$})");
    }
    // These unused constants make cargo recompile the caller when the variable or a file changes.
    let mut inputs = format!("const _: Option<&str> = option_env!({COMMIT_VARIABLE:?});");
    for file in watched_files.iter().filter_map(|file| file.to_str()) {
        inputs += &format!("const _: &[u8] = include_bytes!({file:?});");
    }
    format!("{{ {inputs} {version:?} }}")
        .parse()
        .expect("all strings are escaped")
}

/// Returns the root of the sources if it is a git checkout. Folders above it are not searched,
/// because a repository there belongs to another project.
fn repository_root() -> Option<PathBuf> {
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR")?);
    let root = package.parent()?;
    root.join(".git").exists().then(|| root.to_owned())
}

/// Returns the files that change when `HEAD` moves. The log covers a packed branch, which has no
/// file of its own.
fn head_files(root: &Path) -> Vec<PathBuf> {
    let branch = rev_parse(root, &["--symbolic-full-name", "HEAD"]);
    ["HEAD", "logs/HEAD", "reftable/tables.list"]
        .into_iter()
        .chain(branch.as_deref())
        .filter_map(|name| rev_parse(root, &["--git-path", name]))
        .map(|path| root.join(path))
        .filter(|path| path.is_file())
        .collect()
}

/// Returns the output of `git rev-parse`, or `None` if git fails or is not installed.
fn rev_parse(root: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git")
        .arg("rev-parse")
        .args(arguments)
        .current_dir(root)
        // A git hook of another repository may have started the build.
        .env_remove("GIT_DIR")
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
