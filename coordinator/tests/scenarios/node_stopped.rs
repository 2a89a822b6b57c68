//! Tests a node whose machine stays reachable while its process is suspended (SIGSTOP) and later
//! resumed.

use crate::fleet::Fleet;

#[test]
#[ignore = "slow: needs root and network namespaces"]
fn a_suspended_node_does_not_block_the_job_and_can_resume() {
    let Some(mut fleet) = Fleet::start(2) else {
        return;
    };
    let expected_proof = fleet.prove_locally();
    let mut client = fleet.submit_and_await_phase("forward/");
    fleet.nodes[0].signal("-STOP");
    Fleet::assert_still_running(&mut client);
    assert!(
        fleet.wait_for_proof(client) == expected_proof,
        "the proof differs"
    );
    fleet.nodes[0].signal("-CONT");
    // Kill the other node, so that the resumed node must prove the next job.
    fleet.nodes[1].signal("-KILL");
    let client = fleet.submit();
    assert!(
        fleet.wait_for_proof(client) == expected_proof,
        "the proof differs after the node resumed"
    );
    assert!(
        fleet.nodes[0].is_running() && fleet.count_log_lines(&["\"quarantined\""]) == 0,
        "{}",
        fleet.coordinator.log()
    );
}
