//! Checks that the binary still offers the commands, routes and JSON keys of the snapshots in
//! `tests/compat`, and opens the files that each release stored.

mod cluster;
pub mod endpoint;
mod environment;
mod groups;
mod help;
mod local;
mod relay;
mod requests;
mod session;
mod settings;
mod stored;
mod stored_groups;
mod stored_work;
mod version;

use session::Surface;
use std::fs;
use std::path::{Path, PathBuf};

/// Environment variable that makes the tests write the snapshots before comparing.
const UPDATE_VARIABLE: &str = "OBELYSK_UPDATE_SNAPSHOTS";

fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Returns the subfolders of `parent` that contain `file`.
fn folders_with(parent: &str, file: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(repository_path(parent))
        .expect("a folder")
        .map(|entry| entry.expect("an entry").path());
    let found: Vec<_> = entries
        .filter(|folder| folder.join(file).exists())
        .collect();
    assert!(!found.is_empty(), "no folder in {parent} has {file}");
    found
}

fn snapshot_path(name: &str) -> PathBuf {
    repository_path("tests/compat/snapshots").join(name)
}

/// Returns a snapshot's text. If the snapshots are being updated, that is `current`.
fn snapshot(name: &str, current: &Surface) -> String {
    if std::env::var_os(UPDATE_VARIABLE).is_some() {
        fs::write(snapshot_path(name), current.text()).expect("written");
    }
    fs::read_to_string(snapshot_path(name)).expect("a snapshot")
}

/// Fails unless `current` contains every line of the snapshot with this name.
fn assert_superset(name: &str, current: &Surface) {
    let snapshot = snapshot(name, current);
    let is_missing = |line: &&str| !current.satisfies(line);
    let missing: Vec<_> = snapshot.lines().filter(is_missing).collect();
    assert!(
        missing.is_empty(),
        "{name} lists what is no longer offered:\n{}",
        missing.join("\n")
    );
}
