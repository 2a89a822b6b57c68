//! Tests the commands that start other processes: local nodes for one proof, a coordinator with
//! nodes, and nodes that cannot join or work.

use crate::toy::{RunOutput, TestHome, folder_contents};
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// A child process that is killed on drop, even if the test panics.
pub struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Running {
    pub const fn new(child: Child) -> Self {
        Self(child)
    }

    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        self.0.try_wait().expect("waits").is_none()
    }

    /// Sends SIGKILL, and waits until the process has exited and released its folder and ports.
    pub fn kill(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }

    /// Sends a signal, given as an option of `kill` such as `-TERM`.
    pub fn signal(&self, signal: &str) {
        let id = self.0.id().to_string();
        assert!(
            std::process::Command::new("kill")
                .args([signal, &id])
                .status()
                .expect("kill runs")
                .success()
        );
    }

    /// Waits for the process to exit. Returns `None` if a signal killed it.
    #[track_caller]
    pub fn exit_code(&mut self) -> Option<i32> {
        self.exit_status().code()
    }

    /// Waits up to five minutes for the process to end.
    #[track_caller]
    pub fn exit_status(&mut self) -> ExitStatus {
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(300) {
            if let Some(status) = self.0.try_wait().expect("waits") {
                return status;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        panic!("the process did not exit in time");
    }
}

/// Starts a coordinator, and returns it with the address that it prints.
pub fn coordinator(sandbox: &TestHome) -> (Running, String) {
    coordinator_with(sandbox, &[])
}

/// Returns the command of a coordinator that listens on this address.
pub fn coordinator_command(sandbox: &TestHome, listen: &str, extra_args: &[&str]) -> Command {
    let serve = ["coordinator", "serve", "--listen", listen, "--json"];
    sandbox.command(&[&serve, extra_args].concat())
}

/// Like [`coordinator`], with extra arguments.
pub fn coordinator_with(sandbox: &TestHome, extra_args: &[&str]) -> (Running, String) {
    // Some tests restart the coordinator at this address.
    let listen = obelysk_test_support::free_address().to_string();
    let mut child = coordinator_command(sandbox, &listen, extra_args)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("starts");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("piped"))
        .read_line(&mut line)
        .expect("a line");
    let value: serde_json::Value = serde_json::from_str(&line).expect("JSON");
    (
        Running(child),
        value["address"].as_str().expect("an address").to_owned(),
    )
}

/// Creates a join token at the coordinator that runs in `sandbox`.
pub fn token(sandbox: &TestHome) -> String {
    let created = sandbox.run(&["token", "create", "--json"]).expect(0).json();
    created["token"].as_str().expect("a token").to_owned()
}

/// Starts a node that reads its join token from the environment.
pub fn node(sandbox: &TestHome, token: &str, extra_args: &[&str]) -> Running {
    let args = [&["node", "join", "--threads", "1"], extra_args].concat();
    Running(
        sandbox
            .command(&args)
            .env("OBELYSK_TOKEN", token)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("starts"),
    )
}

fn terminate(child: &Running) {
    child.signal("-TERM");
}

#[test]
fn two_node_processes_give_the_same_proof_as_a_local_run() {
    let sandbox = TestHome::with_toy();
    let local_proof = sandbox.prove(&["--ids", "3,1,4,1,5"], "alone.obk");
    let args = [
        "prove",
        "--model",
        "toy",
        "--ids",
        "3,1,4,1,5",
        "--nodes",
        "2",
        "--out",
        "two.obk",
        "--json",
    ];
    let result = sandbox.run(&args).expect(0).json();
    assert!(sandbox.read("two.obk") == local_proof, "same bytes");
    assert!(
        result["nodes"].as_u64().unwrap() >= 1 && result["core_seconds"].as_f64().unwrap() > 0.0,
        "{result}"
    );
    let names: Vec<&str> = result["phases"]
        .as_array()
        .unwrap()
        .iter()
        .map(|phase| phase["name"].as_str().unwrap())
        .collect();
    assert_eq!(names, ["forward", "commit", "prove", "finish"]);
}

#[test]
#[ignore = "slow"]
fn a_coordinator_serves_nodes_and_clients_until_told_to_stop() {
    let sandbox = TestHome::with_toy();
    let local_proof = sandbox.prove(&["--ids", "1,2,3"], "alone.obk");
    let (mut coordinator, address) = coordinator(&sandbox);
    let mut first = node(&sandbox, &token(&sandbox), &[]);
    let second = node(&sandbox, &token(&sandbox), &["--name", "second"]);
    // A signal kills a node that is still starting, instead of draining it.
    crate::faults::wait_until("both nodes have joined", || {
        sandbox.run(&["status", "--json"]).expect(0).json()["nodes"]["here"] == 2
    });
    sandbox.prove(&["--ids", "1,2,3", "--coordinator", &address], "remote.obk");
    assert!(sandbox.read("remote.obk") == local_proof, "same bytes");
    let refused: RunOutput = sandbox.run(&[
        "prove",
        "--model",
        "toy",
        "--ids",
        "1",
        "--coordinator",
        "nonsense",
        "--out",
        "x",
    ]);
    assert!(refused.expect(2).stderr.contains("fingerprint"));
    terminate(&first);
    assert_eq!(first.exit_code(), Some(0), "drained");
    terminate(&coordinator);
    assert_eq!(coordinator.exit_code(), Some(0));
    // A stopped coordinator is expected to return, so its nodes keep running until they are stopped
    // themselves.
    std::thread::sleep(std::time::Duration::from_millis(500));
    let mut second = second;
    terminate(&second);
    assert_eq!(second.exit_code(), Some(0), "drained");
}

#[test]
fn a_job_for_a_model_that_the_coordinator_does_not_know_is_refused() {
    let sandbox = TestHome::with_toy();
    let (_coordinator, address) = coordinator(&sandbox);
    let client_home = TestHome::empty();
    client_home.register_toy("toy", 6);
    let prove = [
        "prove",
        "--model",
        "toy",
        "--ids",
        "1",
        "--coordinator",
        &address,
        "--out",
        "p.obk",
    ];
    let output = client_home.run(&prove).expect(3);
    assert!(
        output.stderr.contains("known clients only") && output.stderr.contains("client create"),
        "{}",
        output.stderr
    );
    let file = client_home
        .path("home/client.toml")
        .to_string_lossy()
        .into_owned();
    let result = sandbox
        .run(&["client", "create", "elsewhere", "--out", &file, "--json"])
        .expect(0)
        .json();
    let output = client_home.run(&prove).expect(3);
    assert!(
        output.stderr.contains("not registered at this coordinator"),
        "{}",
        output.stderr
    );
    let again = sandbox
        .run(&["client", "create", "elsewhere", "--out", &file])
        .expect(2);
    assert!(again.stderr.contains("exists"), "{}", again.stderr);
    let id = result["id"].as_str().expect("an id");
    sandbox.run(&["client", "revoke", &id[..8]]).expect(0);
    let listed = sandbox.run(&["client", "list", "--json"]).expect(0).json();
    assert_eq!(
        (listed[0]["name"].as_str(), listed[0]["state"].as_str()),
        (Some("elsewhere"), Some("revoked"))
    );
    let output = client_home.run(&prove).expect(3);
    assert!(output.stderr.contains("was revoked"), "{}", output.stderr);
}

#[test]
#[ignore = "slow"]
fn a_proof_succeeds_despite_a_node_with_damaged_weights() {
    let sandbox = TestHome::with_toy();
    let local_proof = sandbox.prove(&["--ids", "2,7"], "alone.obk");
    let damaged_home = TestHome::with_toy();
    let mut bytes = damaged_home.read("home/models/toy/segment-0002.bin");
    bytes[90] ^= 4;
    damaged_home.write("home/models/toy/segment-0002.bin", &bytes);
    let (_coordinator, address) = coordinator(&sandbox);
    let _bad = node(&damaged_home, &token(&sandbox), &["--name", "bad"]);
    let _good = node(&sandbox, &token(&sandbox), &["--name", "good"]);
    sandbox.prove(&["--ids", "2,7", "--coordinator", &address], "remote.obk");
    assert!(sandbox.read("remote.obk") == local_proof, "same bytes");
    // With no healthy node, the damaged copy gives a clear error.
    let output = damaged_home
        .run(&[
            "prove", "--model", "toy", "--ids", "1", "--nodes", "1", "--out", "p.obk",
        ])
        .expect(3);
    assert!(
        output.stderr.contains("segment-0002.bin"),
        "{}",
        output.stderr
    );
}

/// Covers a model's life cycle: it is pushed, fetched on demand by a node without it, used for a
/// proof, pushed again and withdrawn.
#[test]
#[ignore = "long: the journeys cover its main path"]
fn a_node_without_the_model_fetches_it_and_works() {
    let sandbox = TestHome::with_toy();
    let local_proof = sandbox.prove(&["--ids", "3,1,4"], "alone.obk");
    let (mut coordinator, address) = coordinator(&sandbox);
    let pushed = sandbox
        .run(&["model", "push", "toy", "--json"])
        .expect(0)
        .json();
    let id = pushed["done"]
        .as_str()
        .unwrap()
        .split(' ')
        .nth(4)
        .unwrap()
        .to_owned();
    let empty_home = TestHome::empty();
    let small_cache_home = TestHome::empty();
    let _small = node(
        &small_cache_home,
        &token(&sandbox),
        &["--name", "small", "--fetch-models", "1000"],
    );
    let _bare = node(&empty_home, &token(&sandbox), &["--name", "bare"]);
    sandbox.prove(&["--ids", "3,1,4", "--coordinator", &address], "remote.obk");
    assert!(sandbox.read("remote.obk") == local_proof, "same bytes");
    let fetched = empty_home.path(&format!("home/nodes/bare/models/id-{}", &id[..32]));
    let mut files = folder_contents(&fetched);
    files.retain(|(name, _)| name != ".files");
    assert!(
        files == folder_contents(&sandbox.path("home/models/toy")),
        "the node must have the same files, including those that were not transferred"
    );
    let small_cache_entries = std::fs::read_dir(small_cache_home.path("home/nodes/small/models"))
        .unwrap()
        .flatten()
        .map(|entry| entry.file_name());
    assert_eq!(
        small_cache_entries.collect::<Vec<_>>(),
        ["parts"],
        "the model must not fit in this node's cache"
    );
    assert_eq!(
        std::fs::read_dir(empty_home.path("home/nodes/bare/models/parts"))
            .unwrap()
            .count(),
        0,
        "no partial downloads may remain"
    );

    sandbox.run(&["model", "push", "toy"]).expect(0);
    // A published model is still published after a restart.
    terminate(&coordinator);
    assert_eq!(coordinator.exit_code(), Some(0));
    let (_again, _) = self::coordinator(&sandbox);
    sandbox.run(&["model", "withdraw", &id[..8]]).expect(0);
    let second_withdrawal = sandbox.run(&["model", "withdraw", &id[..8]]).expect(2);
    assert!(
        second_withdrawal.stderr.contains("no published model"),
        "{}",
        second_withdrawal.stderr
    );
    let unknown = sandbox.run(&["model", "push", "nothing"]).expect(2);
    assert!(
        unknown.stderr.contains("no model `nothing`"),
        "{}",
        unknown.stderr
    );
}

#[test]
fn a_node_reports_why_it_cannot_join() {
    let sandbox = TestHome::with_toy();
    let invalid_token = sandbox.run(&["node", "join", "nonsense"]).expect(2);
    assert!(
        invalid_token
            .stderr
            .contains("obelysk cluster token create"),
        "{}",
        invalid_token.stderr
    );
    let without_token = sandbox.run(&["node", "join"]).expect(2);
    assert!(
        without_token.stderr.contains("belongs to no cluster"),
        "{}",
        without_token.stderr
    );
    let (mut coordinator, _) = coordinator(&sandbox);
    let join_token = token(&sandbox);
    let truncated_token = sandbox
        .run(&["node", "join", &join_token[..join_token.len() - 3]])
        .expect(2);
    assert!(
        truncated_token.stderr.contains("cut off or mistyped"),
        "{}",
        truncated_token.stderr
    );
    coordinator.kill();
    let output = sandbox
        .run(&[
            "node",
            "join",
            &join_token,
            "--name",
            "late",
            "--give-up-after",
            "1",
        ])
        .expect(3);
    assert!(
        output.stderr.contains("no coordinator for"),
        "{}",
        output.stderr
    );
}
