//! Tests the monitoring of a real cluster (status, jobs, logs, top and metrics), during normal work
//! and after a node is killed.

use crate::nodes::{node, token};
use crate::toy::{TestHome, assert_has_keys};
use serde_json::Value;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

/// Timeout for each step, long enough for a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);

pub struct CoordinatorProcess {
    pub child: Child,
    pub address: String,
    pub metrics: String,
}

impl Drop for CoordinatorProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a coordinator with short leases, so that a lost node's work is reassigned quickly.
fn start_coordinator(sandbox: &TestHome) -> CoordinatorProcess {
    start_coordinator_with(sandbox, "lease_ms = 3000\naway_grace_ms = 300\n")
}

/// Starts a coordinator with a separate metrics port, and these lines of settings.
pub fn start_coordinator_with(sandbox: &TestHome, settings: &str) -> CoordinatorProcess {
    let settings = format!("{settings}metrics_listen = \"127.0.0.1:0\"\n");
    sandbox.write("c.toml", settings.as_bytes());
    let args = [
        "coordinator",
        "serve",
        "--config",
        "c.toml",
        "--listen",
        "127.0.0.1:0",
        "--json",
    ];
    let mut child = sandbox
        .command(&args)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("starts");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("piped"))
        .read_line(&mut line)
        .expect("a line");
    let value: Value = serde_json::from_str(&line).expect("JSON");
    let text = |key: &str| {
        value[key]
            .as_str()
            .unwrap_or_else(|| panic!("{key} in {value}"))
            .to_owned()
    };
    CoordinatorProcess {
        child,
        address: text("address"),
        metrics: text("metrics"),
    }
}

pub fn scrape(url: &str) -> String {
    let host = url
        .trim_start_matches("http://")
        .trim_end_matches("/metrics");
    let mut stream = TcpStream::connect(host).expect("connects");
    stream
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        .expect("writes");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("reads");
    assert!(text.starts_with("HTTP/1.1 200"), "{text}");
    text
}

/// Returns the value of a metric series.
pub fn metric_value(text: &str, series: &str) -> f64 {
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(series))
        .unwrap_or_else(|| panic!("{series} is not in\n{text}"));
    line.trim().parse().expect("a number")
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "{description}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
#[ignore = "slow"]
fn operators_see_a_job_from_submission_to_proof_including_lost_nodes() {
    let sandbox = TestHome::with_toy();
    let coordinator = start_coordinator(&sandbox);
    let json = |args: &[&str]| sandbox.run(&[args, &["--json"]].concat()).expect(0).json();
    assert_eq!(json(&["status"])["nodes"]["here"], 0);
    assert!(
        sandbox
            .run(&["job", "list"])
            .expect(0)
            .stdout
            .contains("no jobs yet")
    );
    let mut first = node(&sandbox, &token(&sandbox), &["--name", "first"]);
    wait_until("a node has joined", || {
        json(&["status"])["nodes"]["here"] == 1
    });
    // Suspend the node, so that it cannot finish its work before it is killed.
    first.signal("-STOP");
    let prove = [
        "prove",
        "--model",
        "toy",
        "--ids",
        "3,1,4",
        "--coordinator",
        &coordinator.address,
        "--out",
        "p.obk",
    ];
    let mut client = sandbox
        .command(&prove)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("starts");
    wait_until("the node's work is reported as lost", || {
        json(&["status"])["results"]["lost"].as_u64() > Some(0)
    });
    first.kill();
    let _second = node(&sandbox, &token(&sandbox), &["--name", "second"]);
    assert_eq!(client.wait().expect("ends").code(), Some(0), "proved");
    let jobs = json(&["job", "list"]);
    let job = &jobs[0];
    let job_count = jobs.as_array().map(Vec::len);
    assert_has_keys(
        job,
        &[
            "id",
            "model",
            "segments",
            "state",
            "submitted_unix_s",
            "percent",
            "accepted",
            "core_seconds",
            "left_s",
            "proof",
        ],
    );
    assert_eq!(
        (job_count, &job["state"], &job["percent"]),
        (Some(1), &"done".into(), &100.into())
    );
    assert_eq!(job["proof_bytes"], sandbox.read("p.obk").len());
    let id = job["id"].as_str().expect("an id");
    let segments = job["segments"].as_u64().expect("a number") as usize;
    wait_until("the log is on disk", || {
        sandbox
            .run(&["job", "logs", &id[..8]])
            .expect(0)
            .stdout
            .contains("  done ")
    });
    let lines = sandbox
        .run(&["job", "logs", &id[..8], "--follow", "--json"])
        .expect(0)
        .stdout;
    let events: Vec<Value> = lines
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    let events_named = |name: &str| {
        events
            .iter()
            .filter(|event| event["event"] == name)
            .collect::<Vec<_>>()
    };
    assert!(
        events_named("accepted").len() >= 3 * segments && events_named("submitted").len() == 1,
        "{lines}"
    );
    assert!(
        events_named("lost").iter().any(|event| event["node"]
            .as_str()
            .is_some_and(|n| n.starts_with("first"))),
        "{lines}"
    );
    assert_eq!(
        events.last().map(|event| &event["event"]),
        Some(&"done".into())
    );
    let shown = json(&["job", "show", &id[..8]]);
    assert_eq!(shown["pieces"].as_array().map(Vec::len), Some(3 * segments));
    let text = scrape(&coordinator.metrics);
    let accepted = |kind: &str| {
        metric_value(
            &text,
            &format!("obelysk_results_total{{kind=\"{kind}\",result=\"accepted\"}}"),
        )
    };
    for kind in ["forward", "commit", "prove"] {
        assert!(accepted(kind) >= segments as f64, "{text}");
    }
    assert_eq!(
        metric_value(&text, "obelysk_jobs_ended_total{outcome=\"done\"}"),
        1.0
    );
    assert!(
        metric_value(&text, "obelysk_network_bytes_total{direction=\"sent\"}") > 0.0
            && text.trim_end().ends_with("# EOF")
    );
    assert!(
        !text.contains(id) && !text.contains("\"second\""),
        "no ids and no names"
    );
    let top = sandbox.run(&["top", "--count", "2"]).expect(0).stdout;
    assert!(
        top.contains("second") && top.contains("proved after"),
        "{top}"
    );
    let snapshot = sandbox
        .run(&["top", "--count", "1", "--json"])
        .expect(0)
        .json();
    assert_has_keys(&snapshot, &["status", "nodes", "jobs", "rates"]);
    assert!(
        sandbox
            .run(&["job", "cancel", &id[..8]])
            .expect(3)
            .stderr
            .contains("in progress")
    );
}

#[test]
fn a_cancelled_job_is_reported_as_cancelled() {
    let sandbox = TestHome::with_toy();
    let coordinator = start_coordinator(&sandbox);
    let prove = [
        "prove",
        "--model",
        "toy",
        "--ids",
        "1",
        "--coordinator",
        &coordinator.address,
        "--out",
        "p.obk",
    ];
    let client = sandbox
        .command(&prove)
        .stderr(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect("starts");
    let list = || sandbox.run(&["job", "list", "--json"]).expect(0).json();
    wait_until("the job is listed", || {
        list().as_array().is_some_and(|jobs| jobs.len() == 1)
    });
    // There are no nodes, so the job waits and the metrics request one node.
    wait_until("the job waits", || list()[0]["state"] == "waiting");
    wait_until("a node is wanted", || {
        metric_value(
            &scrape(&coordinator.metrics),
            "obelysk_desired_nodes{pool=\"cpu\"}",
        ) == 1.0
    });
    let id = list()[0]["id"].as_str().expect("an id").to_owned();
    let cancellation = sandbox
        .run(&["job", "cancel", &id, "--json"])
        .expect(0)
        .json();
    assert!(
        cancellation["done"]
            .as_str()
            .is_some_and(|text| text.contains("cancelled")),
        "{cancellation}"
    );
    let client_output = client.wait_with_output().expect("ends");
    assert!(
        String::from_utf8_lossy(&client_output.stderr).contains("cancelled"),
        "{client_output:?}"
    );
    wait_until("the job has failed", || list()[0]["state"] == "failed");
    let shown = sandbox.run(&["job", "show", &id]).expect(0).stdout;
    assert!(shown.contains("cancelled"), "{shown}");
}

#[test]
fn json_log_format_writes_json_lines() {
    let sandbox = TestHome::with_toy();
    let output = sandbox
        .command(&["--log-format", "json", "node", "join"])
        .env("OBELYSK_LOG", "trace")
        .output()
        .expect("runs");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    let lines: Vec<&str> = text.lines().filter(|line| line.starts_with('{')).collect();
    assert!(
        lines
            .iter()
            .all(|line| serde_json::from_str::<Value>(line).is_ok_and(|v| v["level"].is_string())),
        "{text}"
    );
}
