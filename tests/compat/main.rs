//! Compiles code that uses the Rust API of every release. The test passes if this crate compiles;
//! `README.md` explains what a compile error here means.

#[rustfmt::skip]
#[path = "releases/4107a5c/mod.rs"]
mod release_4107a5c;
#[rustfmt::skip]
#[path = "releases/7ca264fa/mod.rs"]
mod release_7ca264fa;
#[rustfmt::skip]
#[path = "releases/c9cbc35e/mod.rs"]
mod release_c9cbc35e;
#[rustfmt::skip]
#[path = "releases/d9c75eaa/mod.rs"]
mod release_d9c75eaa;

use sha2::{Digest as _, Sha256};
use std::fs;
use std::path::Path;

/// Compiles only for a future that can be spawned on another thread.
fn is_send(_: impl Send) {}

/// A documented call that no snapshot can express, because the trait of its argument is internal.
fn extend(home: obelysk_sdk::Home) -> obelysk_sdk::Home {
    home.extension(obelysk_coordinator::SdkExtension::default())
}

#[test]
fn frozen_releases_are_unchanged() {
    let releases =
        fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("releases")).expect("releases");
    for release in releases.map(|entry| entry.expect("an entry").path()) {
        let sums = fs::read_to_string(release.join("SHA256SUMS"))
            .expect("a frozen release has SHA256SUMS");
        assert!(
            sums.contains("mod.rs"),
            "{} lists no Rust API",
            release.display()
        );
        for (digest, file) in sums
            .lines()
            .map(|line| line.split_once("  ").expect("a digest and a file"))
        {
            let file = release.join(file);
            let found = hex::encode(Sha256::digest(fs::read(&file).expect("a frozen file")));
            assert_eq!(
                found,
                digest,
                "{} is frozen: restore it, and change the code instead",
                file.display()
            );
        }
    }
}
