//! Scenario: the network cable is pulled from one node, then from the coordinator, then from a
//! majority of the nodes.

use crate::fleet::{COORDINATOR, Fleet, machine};
use std::time::Duration;

#[test]
#[ignore = "slow: needs root and network namespaces"]
fn pulling_any_cable_does_not_change_the_proof() {
    let Some(mut fleet) = Fleet::start(3) else {
        return;
    };
    let local_proof = fleet.prove_locally();
    // Longer than the idle timeout, so all affected connections are lost and must be
    // re-established.
    let outage = Duration::from_secs(5);
    for machines in [
        vec![machine(0)],
        vec![COORDINATOR],
        vec![machine(0), machine(1)],
    ] {
        let mut client = fleet.submit_and_await_phase("commit/");
        machines
            .iter()
            .for_each(|machine| fleet.lab.set_link(*machine, false));
        Fleet::assert_still_running(&mut client);
        std::thread::sleep(outage);
        machines
            .iter()
            .for_each(|machine| fleet.lab.set_link(*machine, true));
        assert!(
            fleet.wait_for_proof(client) == local_proof,
            "{machines:?}: the proof differs"
        );
    }
    assert!(
        fleet
            .nodes
            .iter_mut()
            .all(crate::fleet::Process::is_running),
        "nodes must stay alive and reconnect automatically"
    );
}
