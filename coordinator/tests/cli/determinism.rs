//! Tests that a proof's bytes depend only on the statement, and not on the number of nodes or
//! threads, or on a node that is killed during the job.

use crate::nodes::{coordinator, node, token};
use crate::toy::TestHome;
use obelysk_test_support::sample;
use std::time::Duration;

const IDS: &str = "2,7,1,8,2";

#[test]
#[ignore = "long: proves without layer groups"]
fn nodes_do_not_change_the_bytes() {
    let sandbox = TestHome::with_toy();
    for (mode, node_counts) in [("1", &["1", "3", "5"][..]), ("2", &["1", "2", "3"][..])] {
        let local_proof = sandbox.prove(&["--ids", IDS, "--mode", mode], "alone.obk");
        for nodes in sample(1, node_counts) {
            sandbox.prove(
                &["--ids", IDS, "--mode", mode, "--nodes", nodes],
                "nodes.obk",
            );
            assert!(
                sandbox.read("nodes.obk") == local_proof,
                "mode {mode}, {nodes} nodes"
            );
        }
    }
}

#[test]
fn threads_do_not_change_the_bytes() {
    let sandbox = TestHome::with_toy();
    for mode in ["1", "2"] {
        let local_proof = sandbox.prove(&["--ids", IDS, "--mode", mode], "alone.obk");
        for (threads, nodes) in sample(1, [("1", "0"), ("2", "0"), ("1", "2"), ("2", "2")]) {
            let base_args = [
                "prove",
                "--model",
                "toy",
                "--ids",
                IDS,
                "--out",
                "threads.obk",
            ];
            let args = [&base_args[..], &["--mode", mode, "--nodes", nodes]].concat();
            let status = sandbox
                .command(&args)
                .env("RAYON_NUM_THREADS", threads)
                .output()
                .expect("runs")
                .status;
            assert!(status.success());
            assert!(
                sandbox.read("threads.obk") == local_proof,
                "mode {mode}, {threads} threads, {nodes} nodes"
            );
        }
    }
}

#[test]
#[ignore = "long: proves without layer groups"]
fn a_node_killed_in_the_middle_does_not_change_the_bytes() {
    let sandbox = TestHome::with_toy();
    let (_coordinator, address) = coordinator(&sandbox);
    let _survivor = node(&sandbox, &token(&sandbox), &["--name", "survivor"]);
    for (mode, delay_ms) in sample(1, [("1", 100), ("1", 600), ("2", 300), ("2", 900)]) {
        let local_proof = sandbox.prove(&["--ids", IDS, "--mode", mode], "alone.obk");
        let mut victim = node(&sandbox, &token(&sandbox), &["--name", "victim"]);
        let args = ["--ids", IDS, "--mode", mode, "--coordinator", &address];
        std::thread::scope(|scope| {
            let job = scope.spawn(|| sandbox.prove(&args, "killed.obk"));
            std::thread::sleep(Duration::from_millis(delay_ms));
            victim.kill();
            assert!(
                job.join().expect("the job ends") == local_proof,
                "mode {mode}, killed after {delay_ms} ms"
            );
        });
    }
}
