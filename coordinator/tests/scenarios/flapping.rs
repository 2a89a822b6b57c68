//! Scenario: a node's link goes down and up repeatedly, faster than the idle timeout.

use crate::fleet::{Fleet, machine};
use std::time::Duration;

#[test]
#[ignore = "slow: needs root and network namespaces"]
fn a_flapping_link_only_delays_the_job() {
    let Some(fleet) = Fleet::start(2) else { return };
    let local_proof = fleet.prove_locally();
    let mut client = fleet.submit();
    Fleet::assert_still_running(&mut client);
    while client.try_wait().expect("waits").is_none() {
        for plugged in [false, true] {
            fleet.lab.set_link(machine(0), plugged);
            std::thread::sleep(Duration::from_millis(150));
        }
    }
    assert!(
        fleet.wait_for_proof(client) == local_proof,
        "the proof differs"
    );
    assert_eq!(
        fleet.count_log_lines(&["\"quarantined\""]),
        0,
        "{}",
        fleet.coordinator.log()
    );
}
