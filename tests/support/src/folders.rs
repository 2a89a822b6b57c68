//! Finds cargo's folders from a running test.

use std::path::PathBuf;

/// Returns the folder that integration tests know as `CARGO_TARGET_TMPDIR`, which cargo does not set
/// for unit tests.
///
/// # Panics
/// If the test program is not where cargo puts it.
#[must_use]
pub fn target_tmp() -> PathBuf {
    let program = std::env::current_exe().expect("the test program's path");
    // The program is in `target/PROFILE/build/PACKAGE/HASH/out`.
    let target = program.ancestors().nth(6).expect("cargo's target folder");
    target.join("tmp")
}
