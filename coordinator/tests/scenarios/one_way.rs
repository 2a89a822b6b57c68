//! Tests an asymmetric partition between a node and the coordinator, in each direction.

use crate::fleet::{COORDINATOR, Fleet, machine};

#[test]
#[ignore = "slow: needs root and network namespaces"]
fn a_one_way_partition_counts_as_a_lost_connection() {
    let Some(mut fleet) = Fleet::start(2) else {
        return;
    };
    let expected_proof = fleet.prove_locally();
    let node = machine(0);
    for (from, to) in [(node, COORDINATOR), (COORDINATOR, node)] {
        let mut client = fleet.submit_and_await_phase("forward/");
        fleet.lab.set_blackhole(from, to, true);
        Fleet::assert_still_running(&mut client);
        assert!(
            fleet.wait_for_proof(client) == expected_proof,
            "{from:?} to {to:?}: the proof differs"
        );
        fleet.lab.set_blackhole(from, to, false);
    }
    assert!(
        fleet
            .nodes
            .iter_mut()
            .all(crate::fleet::Process::is_running),
        "nodes must keep running and reconnect automatically"
    );
}
