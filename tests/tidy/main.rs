//! Enforces the repository rules that the compiler cannot check: crate layering, file headers and
//! sizes, identifiers that the verifier must not use, valid settings
//! files and accurate documentation. The tests read files and `cargo metadata`, and build nothing.

mod cycles;
mod documents;
mod environment;
mod formats;
mod layering;
mod limits;
mod settings;
mod sources;

use std::path::{Path, PathBuf};

/// Folders that contain no hand-written files.
const SKIPPED_FOLDERS: [&str; 4] = ["target", ".git", "corpus", "artifacts"];

/// Returns the repository's root.
fn root() -> PathBuf {
    let manifest_dir = std::env::var("CARGO_MANIFEST_DIR").expect("cargo sets CARGO_MANIFEST_DIR");
    Path::new(&manifest_dir)
        .parent()
        .expect("the tests crate is directly below the repository root")
        .to_owned()
}

/// Returns the text of a file, given its path relative to the root.
fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}

/// Returns the sorted paths, relative to the root, of all files below `folder` whose names end in
/// `suffix`.
fn files(folder: &str, suffix: &str) -> Vec<String> {
    let mut paths = Vec::new();
    let mut folders = vec![root().join(folder)];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder)
            .unwrap_or_else(|e| panic!("{}: {e}", folder.display()))
            .flatten()
        {
            let path = entry.path();
            let name = entry.file_name();
            let name = name.to_string_lossy();
            // Symbolic links are not followed, because they could leave the repository or form a
            // cycle.
            let Ok(kind) = entry.file_type() else {
                continue;
            };
            if kind.is_dir() && !SKIPPED_FOLDERS.contains(&name.as_ref()) {
                folders.push(path);
            } else if kind.is_file() && name.ends_with(suffix) {
                let relative = path.strip_prefix(root()).expect("below the root");
                paths.push(relative.to_string_lossy().into_owned());
            }
        }
    }
    paths.sort();
    paths
}

/// Fails if there are any violations, and lists all of them.
fn assert_no_violations(rule: &str, violations: &[String]) {
    assert!(
        violations.is_empty(),
        "{rule}:\n  {}",
        violations.join("\n  ")
    );
}

/// Returns whether `text` contains `word` as a whole word.
fn has_word(text: &str, word: &str) -> bool {
    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(word).any(|(at, _)| {
        let before = text[..at].chars().next_back();
        let after = text[at + word.len()..].chars().next();
        !before.is_some_and(is_word_char) && !after.is_some_and(is_word_char)
    })
}
