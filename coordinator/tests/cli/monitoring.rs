//! Tests that `status`, `top`, the page and the metrics report a cluster's health truly, and that
//! the shipped alerts and dashboard name only metrics that exist.

use crate::nodes::{Running, node, token};
use crate::observe::{metric_value, scrape, start_coordinator_with};
use crate::replication::{Replica, wait_for_group, wait_until};
use crate::toy::TestHome;
use serde_json::Value;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;

const ALERTS: &str = include_str!("../../../deploy/prometheus/alerts.yaml");
const DASHBOARD: &str = include_str!("../../../deploy/grafana/cluster.json");

fn text(home: &TestHome, line: &str) -> String {
    home.run(&Vec::from_iter(line.split(' '))).expect(0).stdout
}

fn json(home: &TestHome, line: &str) -> Value {
    serde_json::from_str(&text(home, &format!("{line} --json"))).expect("JSON")
}

/// Waits until `status` lists a problem that contains `part`, and returns that status.
#[track_caller]
fn wait_for_problem(home: &TestHome, status_line: &str, part: &str) -> Value {
    wait_until(part, || {
        let status = json(home, status_line);
        status["problems"]
            .to_string()
            .contains(part)
            .then_some(status)
    })
}

fn folder_bytes(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).expect("a folder").flatten();
    let bytes = |entry: std::fs::DirEntry| match entry.metadata().expect("metadata") {
        metadata if metadata.is_dir() => folder_bytes(&entry.path()),
        metadata => metadata.len(),
    };
    entries.map(bytes).sum()
}

/// Starts `top --web`, and returns the first snapshot that its page receives.
fn page_snapshot(home: &TestHome) -> Value {
    let mut command = home.command(&["top", "--web", "127.0.0.1:0", "--json"]);
    let mut child = command.stdout(Stdio::piped()).spawn().expect("starts");
    let mut stdout = BufReader::new(child.stdout.take().expect("piped"));
    let _top = Running::new(child);
    let mut line = String::new();
    stdout.read_line(&mut line).expect("a line");
    let ready: Value = serde_json::from_str(&line).expect("JSON");
    let url = ready["address"].as_str().expect("a URL");
    let (host, secret) = url["http://".len()..].split_once("/#k=").expect("a secret");
    let mut stream = TcpStream::connect(host).expect("connects");
    let headers = format!("Host: {host}\r\nAuthorization: Bearer {secret}\r\nConnection: close");
    write!(stream, "GET /web/top HTTP/1.1\r\n{headers}\r\n\r\n").expect("writes");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("reads");
    serde_json::from_str(response.split_once("\r\n\r\n").expect("a body").1).expect("JSON")
}

/// Returns the metrics that the alerts or the dashboard name, and of which `metrics` has no series.
fn missing_metrics(metrics: &str) -> Vec<&'static str> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    let words = [ALERTS, DASHBOARD]
        .into_iter()
        .flat_map(|file| file.split(is_separator));
    let names: Vec<_> = words.filter(|word| word.starts_with("obelysk_")).collect();
    assert!(names.len() > 50, "{names:?}");
    let exists = |name: &str| {
        metrics
            .lines()
            .any(|line| line.split([' ', '{']).next() == Some(name))
    };
    names.into_iter().filter(|name| !exists(name)).collect()
}

#[test]
#[ignore = "slow"]
fn sizes_owners_unfit_nodes_cancellations_and_timelines_are_reported() {
    let home = TestHome::with_toy();
    let coordinator = start_coordinator_with(&home, "");
    text(&home, "model push toy");
    let pushed_bytes = folder_bytes(&home.path("home/coordinator/blobs/blobs"));
    let storage = wait_until("the store's size is current", || {
        let storage = json(&home, "status")["coordinators"][0]["storage"].clone();
        (storage["blob_bytes"] == pushed_bytes).then_some(storage)
    });
    assert!(
        storage["disk"]["free_bytes"].as_u64() > Some(0),
        "{storage}"
    );
    let client = json(&home, "client create acme --monthly-tokens 1000");
    text(&home, "token create --uses 20 --ttl 30d");

    let small_machine = TestHome::empty();
    small_machine.write("node.toml", b"fetch_models_bytes = 100\n");
    let options = ["--name", "cramped", "--config", "node.toml"];
    let _unfit = node(&small_machine, &token(&home), &options);
    let status = wait_for_problem(&home, "status", "node cramped cannot serve toy");
    assert_eq!(status["models"][0]["capable_nodes"], 0);
    let top = text(&home, "top --count 1");
    assert!(
        top.contains("fetch_models_bytes") && !top.contains("no problems"),
        "{top}"
    );

    let prove = format!(
        "prove --model toy --ids 3,1,4 --client client.toml --coordinator {}",
        coordinator.address
    );
    text(&home, &format!("{prove} --detach"));
    let status = wait_for_problem(&home, "status", "no node can work on 1 job");
    let load = &status["credentials"][0];
    assert!(
        load["name"] == "acme" && load["open_jobs"] == 1 && load["ready_items"] == 1,
        "{load}"
    );
    let cancelled = json(&home, "job list")[0]["id"]
        .as_str()
        .expect("an id")
        .to_owned();
    text(&home, &format!("job cancel {cancelled}"));
    let _capable = node(&home, &token(&home), &["--name", "roomy"]);
    text(&home, &format!("{prove} --out p.obk"));

    let status = text(&home, "status");
    assert!(
        status.contains(" 1 done, 1 cancelled\n") && !status.contains("job failed"),
        "{status}"
    );
    let snapshot = page_snapshot(&home);
    let ended = snapshot["ended_jobs"].as_array().expect("a list");
    let job = |state: &str| ended.iter().find(|job| job["state"] == state).expect(state);
    assert!(job("failed")["cancelled"] == true && job("done")["owner_name"] == "acme");
    let leases = job("done")["leases"].as_array().expect("a list");
    let is_proof_by_roomy = |lease: &&Value| {
        lease["kind"] == "prove"
            && lease["outcome"] == "accepted"
            && lease["node"]
                .as_str()
                .is_some_and(|node| node.starts_with("roomy"))
            && lease["start_unix_ms"].as_u64() <= lease["end_unix_ms"].as_u64()
    };
    assert_eq!(
        job("done")["segments"],
        leases.iter().filter(is_proof_by_roomy).count()
    );
    let shown = text(&home, &format!("job show {cancelled}"));
    assert!(
        shown.contains("acme") && !shown.contains("failed"),
        "{shown}"
    );

    let label = &client["id"].as_str().expect("an id")[..8];
    let proofs = format!("obelysk_credential_month_proofs{{credential=\"{label}\"}} 1.0");
    let metrics = wait_until("the proof is billed", || {
        Some(scrape(&coordinator.metrics)).filter(|metrics| metrics.contains(&proofs))
    });
    assert_eq!(missing_metrics(&metrics), [""; 0]);
    for (series, value) in [
        ("obelysk_jobs_ended_total{outcome=\"cancelled\"}", 1.0),
        ("obelysk_jobs_ended_total{outcome=\"failed\"}", 0.0),
        ("obelysk_join_token_uses_left", 20.0),
        ("obelysk_coordinator_margin", 0.0),
    ] {
        assert_eq!(metric_value(&metrics, series), value, "{series}");
    }
    assert!(metric_value(&metrics, "obelysk_stored_blob_bytes") >= pushed_bytes as f64);
    assert!(
        ["acme", "cramped", "toy"]
            .iter()
            .all(|name| !metrics.contains(name)),
        "{metrics}"
    );
}

#[test]
fn a_failed_job_is_a_problem_and_its_error_says_so_once() {
    let home = TestHome::with_toy();
    let coordinator = start_coordinator_with(&home, "wait_deadline_ms = 1000\n");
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
    let error = home.run(&prove).expect(3).stderr;
    assert_eq!(error.matches("job failed").count(), 1, "{error}");
    let status = wait_for_problem(&home, "status", "1 job failed");
    assert!(
        status["jobs"]["failed"] == 1 && status["cancelled_jobs"] == 0,
        "{status}"
    );
    assert!(!text(&home, "top --count 1").contains("no problems"));
}

#[test]
#[ignore = "slow"]
fn status_shows_the_margin_and_the_disk_of_every_coordinator() {
    let home = TestHome::empty();
    let admin = "c1/admin.toml";
    let _first = Replica::new("c1").start(&home, &["serve"]);
    let [_second, third] =
        ["c2", "c3"].map(|name| Replica::new(name).start(&home, &["join", "--admin", admin]));
    wait_for_group(&home, admin, 3);
    let status_line = format!("status --admin {admin}");
    wait_until("all have reported their storage", || {
        let status = text(&home, &status_line);
        let is_complete = status.matches("of blobs, ").count() == 3 + 1;
        (is_complete && status.contains("3 of 3 live, 1 may be lost")).then_some(())
    });
    drop(third);
    let status = wait_for_problem(&home, &status_line, "is away");
    assert_eq!(status["margin"], 0);
    let top = text(&home, &format!("top --count 1 --admin {admin}"));
    assert!(
        top.contains("2 of 3 live, none may be lost") && top.contains("! the loss of"),
        "{top}"
    );
}

#[cfg(target_os = "linux")]
#[test]
fn a_coordinator_uses_no_transparent_huge_pages() {
    let home = TestHome::empty();
    let coordinator = start_coordinator_with(&home, "");
    let status = std::fs::read_to_string(format!("/proc/{}/status", coordinator.child.id()));
    assert!(!status.expect("readable").contains("THP_enabled:\t1"));
}

#[test]
fn the_page_never_parses_text_as_html() {
    for script in [
        include_str!("../../endpoint/page/cluster.js"),
        include_str!("../../endpoint/page/timeline.js"),
        include_str!("../../endpoint/page/dom.js"),
    ] {
        for parser in [
            "innerHTML",
            "outerHTML",
            "AdjacentHTML",
            "document.write",
            "DOMParser",
        ] {
            assert!(!script.contains(parser), "{parser}");
        }
    }
}
