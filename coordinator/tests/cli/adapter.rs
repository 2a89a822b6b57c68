//! Tests the adapter for a public benchmark against a stand-in for that benchmark. The checks are
//! in `deploy/inference-proofs/check.py`.

use std::path::Path;
use std::process::Command;

#[test]
#[ignore = "long: runs a benchmark"]
fn the_adapter_passes_the_checks_of_its_benchmark() {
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
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/inference-proofs/check.py");
    let mut command = Command::new("python3");
    command
        .arg("-B")
        .arg(check_script)
        .args(["--sessions", "2"])
        .env("OBELYSK", env!("CARGO_BIN_EXE_obelysk"))
        .env_remove("OBELYSK_DEVICE");
    let output = command.output().expect("runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    println!("{stdout}");
    assert!(
        output.status.success(),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    // The script prints `held: NAME` for each check that passed.
    for check in [
        "run",
        "model",
        "prompt",
        "reply",
        "no weight file",
        "fidelity",
    ] {
        assert!(
            stdout.contains(&format!("held: {check}")),
            "{check}: {stdout}"
        );
    }
}
