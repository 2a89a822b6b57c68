//! Scenario: the leader's clock jumps by more than a certificate's lifetime while a node's
//! connection breaks. Another coordinator becomes leader, and the node is not lost.

use crate::fleet::{Fleet, Process};
use crate::replicated_cluster::{Equipment, ReplicatedCluster};
use std::time::Duration;

const HOUR_SECONDS: i64 = 3600;

#[test]
#[ignore = "slow: needs root and network namespaces"]
fn a_leader_whose_clock_jumps_steps_down_and_no_node_is_lost() {
    let Some(mut cluster) = ReplicatedCluster::start_with_equipment(3, 3, Equipment::OwnClocks)
    else {
        return;
    };
    // The first jump exceeds the lifetime of a node's certificate, and the second that of the
    // coordinators' certificates.
    for ahead in [30 * HOUR_SECONDS, -400 * HOUR_SECONDS] {
        cluster.change_text();
        let local_proof = cluster.prove_locally();
        let mut client = cluster.submit();
        cluster.wait_for_accepted(4);
        let leader = cluster.leader();
        cluster.set_clock(leader, ahead);
        cluster.set_node_link(0, false);
        Fleet::assert_still_running(&mut client);
        // Wait until the connection times out.
        std::thread::sleep(Duration::from_secs(3));
        cluster.set_node_link(0, true);
        cluster.wait_for_new_leader(leader);
        assert!(
            cluster.wait_for_proof(client) == local_proof,
            "clock {ahead} s ahead: the proof differs"
        );
        cluster.wait_until("all nodes are back", |cluster| {
            cluster.connected_nodes() == 3
        });
        cluster.set_clock(leader, 0);
    }
    assert!(cluster.nodes.iter_mut().all(Process::is_running));
    assert!(cluster.coordinators.iter_mut().all(Process::is_running));
}
