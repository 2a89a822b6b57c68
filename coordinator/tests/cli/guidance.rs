//! Tests the ways in which the command line guides a user: the list of models, model names, and
//! progress lines.

use crate::toy::TestHome;
use serde_json::Value;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

#[test]
fn model_list_shows_registered_models_and_presets() {
    let sandbox = TestHome::with_toy();
    let listed = sandbox.run(&["model", "list", "--json"]).expect(0).json();
    assert_eq!(listed["models"][0]["name"], "toy");
    let text = sandbox.run(&["model", "list"]).expect(0).stdout;
    let presets = listed["presets"].as_array().expect("a list");
    for name in ["pocket", "minilm", "smollm2"] {
        assert!(
            presets.iter().any(|preset| preset["name"] == name),
            "{listed}"
        );
        assert!(text.contains(name) && text.contains("toy"), "{text}");
    }
}

#[test]
fn validate_takes_presets_and_registered_names() {
    let sandbox = TestHome::with_toy();
    let validate = |args: &[&str]| {
        let all = [&["model", "validate", "--json", "--tokens", "4"], args].concat();
        sandbox.run(&all).json()
    };
    let by_name = validate(&["smollm2"]);
    assert!(by_name["estimates"].is_object(), "{by_name}");
    assert_eq!(
        by_name["estimates"],
        validate(&["--preset", "smollm2"])["estimates"]
    );
    assert_eq!(
        validate(&["toy"])["folder"],
        sandbox.path("home/models/toy").to_str().unwrap()
    );
}

#[test]
#[ignore = "slow"]
fn a_silent_command_reports_progress_on_a_piped_stderr() {
    let sandbox = TestHome::empty();
    // Reading a named pipe that has no writer blocks, like slow work without a progress bar.
    let mkfifo_status = Command::new("mkfifo").arg(sandbox.path("slow")).status();
    assert!(mkfifo_status.expect("mkfifo is installed").success());
    let children = ["text", "json"].map(|format| {
        let mut command = sandbox.command(&["inspect", "slow", "--log-format", format]);
        command
            .env_remove("OBELYSK_LOG")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.spawn().expect("starts")
    });
    let [text, json] = children.map(|mut child| {
        let stderr = BufReader::new(child.stderr.take().expect("piped"));
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::spawn(move || sender.send(stderr.lines().next()));
        let line = receiver.recv_timeout(std::time::Duration::from_secs(60));
        child.kill().expect("killed");
        assert_eq!(child.wait_with_output().expect("ends").stdout, b"");
        line.ok().flatten().and_then(Result::ok).unwrap_or_default()
    });
    assert!(text.starts_with("progress: still working ("), "{text}");
    let event: Value = serde_json::from_str(&json).expect("a JSON log line");
    assert!(
        event["text"]
            .as_str()
            .is_some_and(|text| text.starts_with("still working")),
        "{event}"
    );
}
