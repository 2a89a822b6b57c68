//! Checks that released environment variables still have their effect. `tests/tidy` checks the
//! names of all of them, including those whose effect needs a GPU, a chain or a store.

use super::assert_superset;
use super::session::Surface;
use crate::toy::{RunOutput, TestHome};
use obelysk_test_support::http::{MockServer, Response};
use std::process::{Command, Stdio};

/// Each line is a command with its variables, then `=>` and a text that must appear in its output
/// or in its requests. `MOCK` is a server that answers 404, and `DIR` is the working directory.
const CASES: &str = include_str!("environment.txt");

/// Runs a command with no variables but its own, and returns its output and its requests.
fn observe(line: &str) -> String {
    let sandbox = TestHome::empty();
    sandbox.write("token", b"from-file");
    let mock = MockServer::start(|_| Response::new(404, ""));
    let folder = sandbox.path("").canonicalize().expect("a folder");
    let folder = folder.to_str().expect("UTF-8");
    let mut command = Command::new(sandbox.command(&[]).get_program());
    command
        .current_dir(folder)
        .stdin(Stdio::null())
        .env_clear()
        .env("HOME", folder)
        // If a variable is ignored, the request must still not reach the default host.
        .env("ALL_PROXY", mock.url())
        .env("NO_PROXY", "127.0.0.1")
        .arg("--json");
    for word in line.split(' ') {
        let expand = |text: &str| text.replace("MOCK", &mock.url()).replace("DIR", folder);
        match word.split_once('=') {
            Some((name, value)) => command.env(name, expand(value)),
            None => command.arg(expand(word)),
        };
    }
    let output = RunOutput::from(command.output().expect("runs"));
    let mut observed = output.stdout + &output.stderr;
    for request in mock.requests() {
        observed += &request.head;
        observed += &String::from_utf8_lossy(&request.body);
    }
    observed.replace(folder, "DIR")
}

#[test]
fn environment_variables_are_backward_compatible() {
    let mut surface = Surface::default();
    for case in CASES.lines() {
        let (line, expected) = case.split_once(" => ").expect("an expected text");
        let observed = observe(line);
        assert!(observed.contains(expected), "{case}\n{observed}");
        surface.add(case.to_owned());
    }
    assert_superset("environment.txt", &surface);
}
