//! Tests that the benchmarks register their models as `model register` does, and that the simulator
//! of `bench fleet` agrees with the real cluster of `bench scale`.

use crate::toy::{RunOutput, TestHome};
use obelysk_cuda::estimate::TimeRange;
use serde_json::Value;

/// A job whose hidden states are large enough to show in the coordinator's disk writes.
const JOB: &str = "--shape 128,4,2,32,320 --layers 2 --nodes 2 --prompt-tokens 62 --max-tokens 2";
/// The simulator omits packet headers and the log, and a proof's size varies with its queries.
const TOLERANCE: f64 = 0.03;
/// The allowance for traffic outside the job, such as setting up the connections of the client and
/// of the benchmark. It is about 0.5 MB whatever the trees.
const CONNECTION_BYTES: f64 = 650e3;

fn bench(home: &TestHome, line: &str) -> RunOutput {
    let line = format!("bench {line} --json");
    home.run(&line.split_whitespace().collect::<Vec<_>>())
}

fn number(value: &Value) -> f64 {
    value.as_f64().expect("a number")
}

/// Runs the job on a cluster and in the simulator, and returns the cluster's report.
fn assert_simulation_matches_cluster(layout: &str, mode: u8) -> Value {
    let home = TestHome::empty();
    let scale = format!("scale {JOB} {layout} --mode {mode} --coordinator-memory 1000 --out p.obk");
    let real = bench(&home, &scale).expect(0).json();
    assert_eq!(real["proof_bytes"], home.read("p.obk").len());
    let fleet = bench(&home, &format!("fleet {JOB} {layout} --jobs 2"))
        .expect(0)
        .json();
    assert_eq!(real["forward_items"], false, "{real}");
    assert_eq!(real["groups"], fleet["groups"]);
    let mut rows = fleet["rows"].as_array().expect("a list").iter();
    let is_same_job =
        |row: &&Value| row["saved_rows"] == true && row["mode"] == mode && row["jobs"] == 1;
    let row = rows.find(is_same_job).expect("a row");
    let simulated = &row["coordinator"];
    let measured = &real["coordinator"];
    let assert_near = |what: &str, estimate: f64, allowance: f64, actual: &Value| {
        let expected = (1.0 - TOLERANCE) * estimate..(1.0 + TOLERANCE) * estimate + allowance;
        assert!(
            expected.contains(&number(actual)),
            "{what}: {estimate} simulated, {actual} measured"
        );
    };
    assert_near(
        "proof",
        number(&row["proof_bytes"]),
        0.0,
        &real["proof_bytes"],
    );
    let traffic = number(&simulated["traffic_bytes"]) + number(&fleet["generation_traffic_bytes"]);
    assert_near(
        "traffic",
        traffic,
        CONNECTION_BYTES,
        &measured["traffic_bytes"],
    );
    match &measured["disk_write_bytes"] {
        Value::Null => println!("SKIPPED: comparing disk writes needs /proc/PID/io"),
        bytes => assert_near(
            "disk writes",
            number(&simulated["disk_write_bytes"]),
            0.0,
            bytes,
        ),
    }
    real
}

#[test]
fn the_simulator_matches_a_cluster_with_the_default_groups() {
    assert_eq!(assert_simulation_matches_cluster("", 2)["trees"], "groups");
}

#[test]
#[ignore = "long: proves without layer groups"]
fn the_simulator_matches_a_cluster_with_joint_trees() {
    assert_eq!(
        assert_simulation_matches_cluster("--trees joint", 2)["trees"],
        "joint"
    );
}

#[test]
#[ignore = "long: runs two more clusters"]
fn the_simulator_matches_a_cluster_with_separate_trees() {
    for mode in [1, 2] {
        assert_eq!(
            assert_simulation_matches_cluster("--trees separate", mode)["trees"],
            "separate"
        );
    }
}

/// The simulation runs in virtual time, so its figures do not depend on this machine.
#[test]
fn simulated_gpus_speed_up_a_70b_proof_without_loading_the_coordinator() {
    let home = TestHome::empty();
    let line = "fleet --gpu h100 --layers 8 --groups 4 --nodes 4 --jobs 8 --chart chart.svg";
    let fleet = bench(&home, line).expect(0).json();
    assert_eq!(fleet["groups"], 4);
    // The proof comes in as pieces and goes out whole. No state or weight moves, even in a queue.
    for row in [&fleet["rows"][0], &fleet["rows"][1]] {
        let traffic = number(&row["coordinator"]["traffic_bytes"]);
        assert!(traffic < 2.1 * number(&row["proof_bytes"]), "{fleet}");
    }
    let seconds =
        |curve: usize, point: usize| number(&fleet["curves"][curve]["points"][point]["seconds"]);
    assert!(
        seconds(0, 0) > 1.5 * seconds(0, 2),
        "one GPU against four: {fleet}"
    );
    assert!(
        seconds(2, 2) > 5.0 * seconds(0, 2),
        "joint trees against groups: {fleet}"
    );
    let chart = String::from_utf8(home.read("chart.svg")).unwrap();
    let answer = &fleet["estimate"]["seconds"]["answer"];
    let answer = TimeRange::new(number(&answer["low"]), number(&answer["high"]));
    for label in [&answer.to_string(), "its proof, 4 groups", "joint trees"] {
        assert!(chart.contains(label), "{label}: {chart}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_killed_benchmark_leaves_no_process() {
    use std::io::{BufRead as _, BufReader};
    let home = TestHome::empty();
    let mut bench = home
        .command(&["bench", "scale", "--shape", "32,2,1,16,32"])
        .env("OBELYSK_LOG", "info")
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(bench.stderr.take().unwrap()).lines();
    let has_node = lines.any(|line| line.unwrap().contains("joined"));
    bench.kill().unwrap();
    bench.wait().unwrap();
    assert!(has_node);
    // All processes share this pipe, so it closes when the last has ended.
    let reader = std::thread::spawn(move || lines.map_while(Result::ok).count());
    crate::faults::wait_until("all processes end", || reader.is_finished());
}

#[test]
fn an_impossible_number_of_groups_is_refused() {
    let home = TestHome::empty();
    for command in ["fleet", "scale"] {
        let refused = bench(&home, &format!("{command} {JOB} --groups 5")).expect(2);
        assert!(
            refused.stderr.contains("1 to 4 groups"),
            "{}",
            refused.stderr
        );
    }
}
