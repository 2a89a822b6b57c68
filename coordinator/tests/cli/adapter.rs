//! Tests the adapter for a public benchmark with the real binary. The checks are in
//! `deploy/inference-proofs/session.py`.

use std::path::Path;
use std::process::Command;

#[test]
#[ignore = "slow"]
fn the_adapter_proves_a_reply_and_rejects_changes() {
    let python_succeeds = |code: &str| {
        Command::new("python3")
            .args(["-c", code])
            .status()
            .is_ok_and(|status| status.success())
    };
    if !python_succeeds("import sys; sys.exit(sys.version_info < (3, 11))") {
        eprintln!("SKIPPED: the adapter needs Python 3.11 or later, which was not found");
        return;
    }
    let check_script =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/inference-proofs/session.py");
    let mut command = Command::new("python3");
    command
        .arg("-B")
        .arg(check_script)
        .env("OBELYSK", env!("CARGO_BIN_EXE_obelysk"));
    let output = command.output().expect("runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    println!("{stdout}");
    assert!(
        output.status.success(),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(stdout.contains("passed: changed reply"), "{stdout}");
}
