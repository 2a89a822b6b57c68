//! Tests that a job survives a node being killed in each of its phases.

use crate::fleet::Fleet;

#[test]
#[ignore = "slow: needs root and network namespaces"]
fn killing_a_node_in_any_phase_yields_the_same_proof() {
    let Some(mut fleet) = Fleet::start(4) else {
        return;
    };
    let expected_proof = fleet.prove_locally();
    for (victim, phase) in ["forward/", "commit/", "prove/"].into_iter().enumerate() {
        let mut client = fleet.submit_and_await_phase(phase);
        fleet.nodes[victim].signal("-KILL");
        Fleet::assert_still_running(&mut client);
        assert!(
            fleet.wait_for_proof(client) == expected_proof,
            "the proof differs after a node was killed in {phase}"
        );
        fleet.wait_for_log_lines(victim + 1, &["gone", "clean=false"]);
    }
    assert_eq!(
        fleet.count_log_lines(&["\"quarantined\""]),
        0,
        "a crashed node must not be quarantined:\n{}",
        fleet.coordinator.log()
    );
    assert!(
        fleet.nodes[3].is_running(),
        "the last node must still be running"
    );
}
