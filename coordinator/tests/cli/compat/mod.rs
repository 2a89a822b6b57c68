//! Backward compatibility tests: the current binary must support everything that each release
//! offered, and open the files that it stored. `tests/compat/README.md` explains the snapshots.

mod adapters;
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
mod version;

use session::Surface;
use std::fs;
use std::path::{Path, PathBuf};

/// Environment variable that names a release to freeze. If it is set, the tests write that
/// release's snapshots before comparing.
const FREEZE_VARIABLE: &str = "OBELYSK_FREEZE";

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

/// Returns the folders of the releases that have this snapshot.
fn releases_with(file: &str) -> Vec<PathBuf> {
    folders_with("tests/compat/releases", file)
}

/// Returns the paths of the snapshots with this name, one per release. If a release is being
/// frozen, `current` is first written as its snapshot.
fn snapshot_paths(name: &str, current: &Surface) -> Vec<PathBuf> {
    if let Ok(release) = std::env::var(FREEZE_VARIABLE) {
        let folder = repository_path("tests/compat/releases").join(&release);
        assert!(
            !folder.join("SHA256SUMS").exists(),
            "{release} is frozen already"
        );
        fs::write(folder.join(name), current.text()).expect("written");
    }
    releases_with(name)
        .into_iter()
        .map(|release| release.join(name))
        .collect()
}

/// Fails unless `current` contains every line of every release's snapshot with this name.
fn assert_superset(name: &str, current: &Surface) {
    for file in snapshot_paths(name, current) {
        let snapshot = fs::read_to_string(&file).expect("a snapshot");
        let missing: Vec<_> = snapshot
            .lines()
            .filter(|line| !current.satisfies(line))
            .collect();
        assert!(
            missing.is_empty(),
            "{} lists what is no longer offered:\n{}",
            file.display(),
            missing.join("\n")
        );
    }
}
