//! Scenario: the leader's disk fills up during a job, and another coordinator takes over. Then all
//! disks fill up, and the job waits until space is freed.

use crate::fleet::Fleet;
use crate::replicated_cluster::{Equipment, ReplicatedCluster};
use std::time::Duration;

#[test]
#[ignore = "long: takes over a minute, and needs root and network namespaces"]
fn a_full_disk_delays_a_job_without_changing_the_proof() {
    let Some(mut cluster) = ReplicatedCluster::start_with_equipment(3, 2, Equipment::SmallDisks)
    else {
        return;
    };
    let local_proof = cluster.prove_locally();

    let mut client = cluster.submit();
    cluster.wait_for_accepted(6);
    let first_leader = cluster.leader();
    cluster.set_disk_full(first_leader, true);
    Fleet::assert_still_running(&mut client);
    cluster.wait_for_new_leader(first_leader);
    assert!(
        cluster.wait_for_proof(client) == local_proof,
        "leader's disk full: the proof differs"
    );
    assert!(cluster.count_in_logs("giving way") > 0);

    let waiting_message = "results cannot be kept; jobs wait";
    let messages_before = cluster.count_in_logs(waiting_message);
    let mut client = cluster.submit();
    cluster.wait_for_accepted(6);
    (0..3)
        .filter(|coordinator| *coordinator != first_leader)
        .for_each(|coordinator| cluster.set_disk_full(coordinator, true));
    cluster.wait_until("a coordinator logs that jobs are waiting", |cluster| {
        cluster.count_in_logs(waiting_message) > messages_before
    });
    // Wait for several lease periods, and until no coordinator is left that could take over.
    std::thread::sleep(Duration::from_secs(25));
    Fleet::assert_still_running(&mut client);
    (0..3).for_each(|coordinator| cluster.set_disk_full(coordinator, false));
    assert!(
        cluster.wait_for_proof(client) == local_proof,
        "all disks full: the proof differs"
    );
    let has_lost_lease =
        |coordinator: &&crate::fleet::Process| coordinator.log().contains("event=\"lost\"");
    assert_eq!(
        cluster.coordinators.iter().filter(has_lost_lease).count(),
        0,
        "no lease may expire"
    );
}
