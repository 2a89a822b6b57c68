//! Checks that `--version` names the commit, and that scripts can still parse it.

use super::repository_path;
use crate::toy::TestHome;
use std::process::Command;

/// Returns the commit of the sources, or an empty string if nothing names it.
fn source_commit() -> String {
    let archived = include_str!("../../../version/archived-commit.txt");
    let checked_out = || {
        let output = Command::new("git")
            .args(["log", "-1", "--no-show-signature", "--format=%H"])
            .env("GIT_DIR", repository_path(".git"))
            .output();
        String::from_utf8(output.ok()?.stdout).ok()
    };
    option_env!("OBELYSK_COMMIT")
        .or((!archived.starts_with('$')).then_some(archived))
        .map(str::to_owned)
        .or_else(checked_out)
        .unwrap_or_default()
}

#[test]
fn the_long_flag_appends_the_commit_to_the_released_line() {
    let home = TestHome::empty();
    let released = concat!("obelysk ", env!("CARGO_PKG_VERSION"));
    assert_eq!(home.run(&["-V"]).expect(0).stdout, format!("{released}\n"));
    let expected = match source_commit().as_str() {
        "" => format!("{released}\n"),
        commit => format!("{released} ({commit:.8})\n"),
    };
    assert_eq!(home.run(&["--version"]).expect(0).stdout, expected);
}
