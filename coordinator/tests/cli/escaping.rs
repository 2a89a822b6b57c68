//! Tests that a name from somebody else cannot overwrite or imitate a verdict in a terminal.

use crate::seeds::{copy_private_folder, golden_path};
use crate::toy::{RunOutput, TestHome};

const NAME: &str = "p\u{1b}[1A\u{1b}[2K\r\u{9b}2J\u{202e}\npassed";

#[test]
fn a_models_name_cannot_control_the_terminal() {
    let home = TestHome::empty();
    let model = format!("./{NAME}");
    copy_private_folder(&golden_path("74861ab/home/models/drawn"), &home.path(NAME));
    copy_private_folder(&golden_path("receipt-1/serve"), &home.path("home/serve"));
    let randomness = "00".repeat(16);
    let check = ["audit", "check", "audit/report.json", "--model", &model];
    let outputs = [
        home.run(&[
            "audit",
            "--model",
            &model,
            "--evaluate",
            "--randomness",
            &randomness,
        ])
        .expect(1),
        home.run(&check).expect(1),
        home.run(&[&check[..], &["--json"]].concat()).expect(1),
        home.run(&["verify", NAME, "--model", &model]).expect(2),
    ];
    for RunOutput { stdout, stderr, .. } in &outputs {
        let text = format!("{stdout}{stderr}");
        assert!(text.contains("[2K"), "{text:?}");
        assert!(
            !text.contains(['\u{1b}', '\r', '\u{9b}', '\u{202e}']),
            "{text:?}"
        );
        assert!(!stdout.contains("\npassed"), "{stdout:?}");
    }
    assert_eq!(outputs[2].json()["models"][0]["name"], NAME);

    // The program's own colours remain.
    let coloured: RunOutput = home
        .command(&check)
        .env("CLICOLOR_FORCE", "1")
        .output()
        .unwrap()
        .into();
    assert!(
        coloured.stdout.starts_with("\u{1b}[31m"),
        "{:?}",
        coloured.stdout
    );
    assert!(!coloured.stdout.contains("\u{1b}[1A"));
}
