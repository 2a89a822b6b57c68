//! Tests a node that runs only 5 % of the time. It must neither be treated as faulty nor block the
//! job.

use crate::fleet::Fleet;
use std::sync::mpsc::{self, TryRecvError};
use std::time::Duration;

#[test]
#[ignore = "slow: needs root and network namespaces"]
fn a_node_that_is_twenty_times_slower_yields_the_same_proof() {
    let Some(fleet) = Fleet::start(3) else { return };
    let expected_proof = fleet.prove_locally();
    let slow_node = &fleet.nodes[0];
    std::thread::scope(|scope| {
        // Throttling ends when the sender is dropped, which a failed assertion does too.
        let (_throttling, stop) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stop.try_recv() == Err(TryRecvError::Empty) {
                slow_node.signal("-CONT");
                std::thread::sleep(Duration::from_millis(10));
                slow_node.signal("-STOP");
                std::thread::sleep(Duration::from_millis(190));
            }
            slow_node.signal("-CONT");
        });
        for _ in 0..3 {
            assert!(
                fleet.wait_for_proof(fleet.submit()) == expected_proof,
                "the proof differs"
            );
        }
    });
    assert_eq!(
        fleet.count_log_lines(&["\"quarantined\""]),
        0,
        "a slow node must not be quarantined:\n{}",
        fleet.coordinator.log()
    );
}
