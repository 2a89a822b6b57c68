//! Tests a cluster in which one node's network link is hundreds of times slower than the others.

use crate::fleet::{Fleet, machine};

#[test]
#[ignore = "slow: needs root and network namespaces"]
fn a_slow_link_is_not_treated_as_a_fault() {
    let Some(fleet) = Fleet::start(3) else { return };
    let expected_proof = fleet.prove_locally();
    fleet.lab.limit_rate(machine(1), "1mbit");
    let client = fleet.submit();
    assert!(
        fleet.wait_for_proof(client) == expected_proof,
        "the proof differs"
    );
    assert_eq!(
        fleet.count_log_lines(&["\"quarantined\""]),
        0,
        "{}",
        fleet.coordinator.log()
    );
}
