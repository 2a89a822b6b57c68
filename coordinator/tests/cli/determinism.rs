//! Tests that a proof's bytes depend only on the statement, and not on the number of nodes or
//! threads, or on a node that is killed during the job.

use crate::nodes::{coordinator, node, token};
use crate::toy::TestHome;
use obelysk_test_support::sample;
use std::time::Duration;

const IDS: &str = "2,7,1,8,2";

#[test]
#[ignore = "slow"]
fn threads_and_nodes_do_not_change_the_bytes() {
    let sandbox = TestHome::with_toy();
    let local_proof = sandbox.prove(&["--ids", IDS], "alone.obk");
    let cases = [("1", "0"), ("2", "0"), ("1", "1"), ("2", "2"), ("1", "3")];
    for (threads, nodes) in sample(2, cases) {
        let line = format!("prove --model toy --ids {IDS} --out threads.obk --nodes {nodes}");
        let mut command = sandbox.command(&line.split(' ').collect::<Vec<_>>());
        let output = command.env("RAYON_NUM_THREADS", threads).output();
        assert!(output.expect("runs").status.success());
        assert!(
            sandbox.read("threads.obk") == local_proof,
            "{threads} threads, {nodes} nodes"
        );
    }
}

#[test]
#[ignore = "long: the tests of faults kill nodes too"]
fn a_node_killed_in_the_middle_does_not_change_the_bytes() {
    let sandbox = TestHome::with_toy();
    let local_proof = sandbox.prove(&["--ids", IDS], "alone.obk");
    let (_coordinator, address) = coordinator(&sandbox);
    let _survivor = node(&sandbox, &token(&sandbox), &["--name", "survivor"]);
    for delay_ms in sample(1, [100, 300, 600, 900]) {
        let mut victim = node(&sandbox, &token(&sandbox), &["--name", "victim"]);
        let args = ["--ids", IDS, "--coordinator", &address];
        std::thread::scope(|scope| {
            let job = scope.spawn(|| sandbox.prove(&args, "killed.obk"));
            std::thread::sleep(Duration::from_millis(delay_ms));
            victim.kill();
            assert!(
                job.join().expect("the job ends") == local_proof,
                "killed after {delay_ms} ms"
            );
        });
    }
}
