//! Scenario with three coordinators and four nodes: the leader is killed in each phase of a job,
//! the leader is stopped gracefully, a follower is down for a while, the leader's cable is pulled,
//! and all coordinators are killed at once.

use crate::fleet::Fleet;
use crate::replicated_cluster::ReplicatedCluster;
use std::time::Duration;

#[test]
#[ignore = "long: takes over a minute, and needs root and network namespaces"]
fn losing_the_leader_does_not_change_the_proof() {
    let Some(mut cluster) = ReplicatedCluster::start(3, 4) else {
        return;
    };
    let local_proof = cluster.prove_locally();

    // The job has four results for each of nine groups. These counts fall in the forward, commit and
    // prove phases.
    for accepted_count in [4, 14, 22] {
        let mut client = cluster.submit();
        cluster.wait_for_accepted(accepted_count);
        let leader = cluster.leader();
        cluster.coordinators[leader].signal("-KILL");
        let accepted_before = cluster.accepted_by(leader);
        Fleet::assert_still_running(&mut client);
        let failover_time = cluster.wait_for_new_leader(leader);
        println!(
            "a new leader took over {:.2} s after the leader was killed at {accepted_count} \
             results",
            failover_time.as_secs_f64()
        );
        assert!(
            cluster.wait_for_proof(client) == local_proof,
            "leader killed at {accepted_count} results: the proof differs"
        );
        let new_leader = cluster.leader();
        let reproved: Vec<String> = cluster
            .accepted_by(new_leader)
            .into_iter()
            .filter(|work| accepted_before.contains(work))
            .collect();
        assert!(
            reproved.is_empty(),
            "accepted before, and proved again: {reproved:?}"
        );
        cluster.restart(leader);
    }

    // On SIGTERM the leader hands over leadership and exits.
    let mut client = cluster.submit();
    cluster.wait_for_accepted(6);
    let leader = cluster.leader();
    println!(
        "the leader exited {:.2} s after SIGTERM",
        cluster.coordinators[leader].stop().as_secs_f64()
    );
    Fleet::assert_still_running(&mut client);
    assert!(
        cluster.wait_for_proof(client) == local_proof,
        "leader stopped: the proof differs"
    );
    cluster.restart(leader);

    // A follower misses part of a job, and may be the leader for the next one.
    let mut client = cluster.submit();
    cluster.wait_for_accepted(6);
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    cluster.coordinators[follower].signal("-KILL");
    Fleet::assert_still_running(&mut client);
    cluster.wait_for_accepted(12);
    cluster.restart(follower);
    assert!(
        cluster.wait_for_proof(client) == local_proof,
        "follower killed: the proof differs"
    );

    // A partitioned leader keeps acting as leader for a while, but nothing it does in that time
    // takes effect.
    let mut client = cluster.submit();
    cluster.wait_for_accepted(6);
    let leader = cluster.leader();
    cluster.set_coordinator_link(leader, false);
    Fleet::assert_still_running(&mut client);
    cluster.wait_for_new_leader(leader);
    assert!(
        cluster.wait_for_proof(client) == local_proof,
        "leader cut off: the proof differs"
    );
    cluster.set_coordinator_link(leader, true);

    let mut client = cluster.submit();
    cluster.wait_for_accepted(6);
    for coordinator in &cluster.coordinators {
        coordinator.signal("-KILL");
    }
    Fleet::assert_still_running(&mut client);
    std::thread::sleep(Duration::from_secs(1));
    for coordinator in 0..3 {
        cluster.restart(coordinator);
    }
    assert!(
        cluster.wait_for_proof(client) == local_proof,
        "all coordinators killed: the proof differs"
    );
    assert!(
        cluster
            .nodes
            .iter_mut()
            .all(crate::fleet::Process::is_running),
        "nodes must stay alive and reconnect automatically"
    );
}

#[test]
#[ignore = "slow: needs root and network namespaces"]
fn a_leader_whose_port_is_closed_hands_over() {
    let Some(mut cluster) = ReplicatedCluster::start(3, 1) else {
        return;
    };
    let local_proof = cluster.prove_locally();
    cluster.close_service_port(cluster.leader());
    // The client starts while the leader is still in office, and must wait for the next.
    let client = cluster.submit();
    assert!(cluster.wait_for_proof(client) == local_proof);
    cluster.wait_until("status names the firewall", |cluster| {
        cluster.problems().contains("check its firewall")
    });
}
