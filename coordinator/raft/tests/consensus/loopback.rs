//! Tests three members over QUIC with logs on disk: a killed leader is replaced within seconds, and
//! a restarted member catches up.

use crate::host::{Cluster, TestHost, commit_numbers, wait_for_leader, wait_until};
use crate::machine::SharedHistory;
use obelysk_coordinator_consensus::{Consensus, ProposeError, Role};
use obelysk_coordinator_raft::Bootstrap;
use obelysk_coordinator_raft::core::RaftTuning;
use obelysk_coordinator_raft::member::ChangeError;
use obelysk_net::watch::WatchExt as _;
use obelysk_test_support::quick_or_long;

async fn start_three_members(cluster: &Cluster) -> Vec<TestHost> {
    let mut hosts = vec![cluster.start_host(Bootstrap::First(0))];
    commit_numbers(&hosts, 0..10).await;
    for _ in 0..2 {
        let seeds = hosts.iter().map(TestHost::me).collect();
        let host = cluster.start_host(Bootstrap::Join(seeds));
        let (leader_index, _) = wait_for_leader(&hosts).await;
        hosts[leader_index]
            .raft()
            .add(host.me())
            .await
            .expect("added");
        hosts.push(host);
    }
    hosts
}

fn assert_consistent(cluster: &Cluster) {
    let history: &SharedHistory = &cluster.history.lock().expect("no panic");
    assert_eq!(history.violation, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_is_replaced_within_seconds_and_comes_back() {
    let cluster = Cluster::new(RaftTuning::default(), 0);
    let mut hosts = start_three_members(&cluster).await;
    let mut committed = 10;
    for round in 0..quick_or_long(1, 4) {
        let (leader_index, term) = wait_for_leader(&hosts).await;
        commit_numbers(&hosts, committed..committed + 50).await;
        committed += 50;
        hosts[leader_index].kill();
        let started = std::time::Instant::now();
        let (next_leader_index, later_term) = wait_for_leader(&hosts).await;
        println!(
            "round {round}: another leader after {:.2} s",
            started.elapsed().as_secs_f64()
        );
        assert!(
            started.elapsed().as_secs() < 5
                && next_leader_index != leader_index
                && later_term > term,
            "{started:?}"
        );
        commit_numbers(&hosts, committed..committed + 50).await;
        committed += 50;
        hosts[leader_index].start(&cluster);
        let total_entries = committed as usize;
        let elapsed = wait_until("catching up", || {
            hosts[leader_index].applied_entries() == total_entries
        })
        .await;
        println!(
            "round {round}: caught up after {:.2} s",
            elapsed.as_secs_f64()
        );
    }
    wait_until("all members applying all entries", || {
        hosts
            .iter()
            .all(|host| host.applied_entries() == committed as usize)
    })
    .await;
    assert_consistent(&cluster);
}

/// The log no longer reaches back to the member's position, and the snapshot is larger than a
/// frame.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_member_far_behind_receives_a_snapshot() {
    let tuning = RaftTuning {
        compact_entries: 20,
        keep_entries: 5,
        ..RaftTuning::default()
    };
    // Snapshots are padded with 3 MiB.
    let cluster = Cluster::new(tuning, 3 << 20);
    let mut hosts = start_three_members(&cluster).await;
    let (leader_index, _) = wait_for_leader(&hosts).await;
    let lagging = (leader_index + 1) % 3;
    hosts[lagging].kill();
    for batch in 0..10 {
        commit_numbers(&hosts, 10 + batch * 20..30 + batch * 20).await;
    }
    hosts[lagging].start(&cluster);
    wait_until("catching up", || hosts[lagging].applied_entries() == 210).await;
    // The member restored its own snapshot at start, and then the leader's.
    assert!(
        hosts[lagging].restored_snapshots() >= 2,
        "{:?}",
        hosts[lagging].progress
    );
    commit_numbers(&hosts, 210..220).await;
    // Simulate a power loss on all members.
    hosts.iter_mut().for_each(TestHost::kill);
    hosts.iter_mut().for_each(|host| host.start(&cluster));
    commit_numbers(&hosts, 220..230).await;
    wait_until("all members applying all entries", || {
        hosts.iter().all(|host| host.applied_entries() == 230)
    })
    .await;
    assert_consistent(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfers_and_removals_need_a_live_majority() {
    let cluster = Cluster::new(RaftTuning::default(), 0);
    let mut hosts = start_three_members(&cluster).await;
    let (leader_index, term) = wait_for_leader(&hosts).await;
    let successor = (leader_index + 1) % 3;
    let third = (leader_index + 2) % 3;
    hosts[leader_index]
        .raft()
        .transfer(hosts[successor].me().id())
        .await
        .expect("the transfer starts");
    wait_until("the leadership transfer", || {
        hosts[successor].leader_term().is_some()
    })
    .await;
    let stale_proposal = hosts[leader_index]
        .raft()
        .propose(term, vec![vec![1]])
        .await;
    assert!(
        matches!(stale_proposal, Err(ProposeError::NotLeader { .. })),
        "{stale_proposal:?}"
    );
    wait_until(
        "the old leader learning of the new leader",
        || matches!(&hosts[leader_index].raft().role().get(), Role::Follower { leader: Some(address) } if *address == hosts[successor].me().service),
    )
    .await;
    let leader_id = hosts[successor].me().id();
    assert_eq!(
        hosts[successor].raft().remove(leader_id).await,
        Err(ChangeError::Itself)
    );
    let killed_id = hosts[third].me().id();
    hosts[third].kill();
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    let live_id = hosts[leader_index].me().id();
    let refused = hosts[successor].raft().remove(live_id).await;
    assert_eq!(
        refused,
        Err(ChangeError::NoMajority {
            voters: 2,
            live: 1,
            needed: 2
        })
    );
    hosts[successor]
        .raft()
        .remove(killed_id)
        .await
        .expect("both remaining voters are live");
    let view = hosts[successor].raft().view().await.expect("runs");
    assert_eq!(view.members.len(), 2);
    commit_numbers(&hosts, 10..20).await;
    assert_consistent(&cluster);
}

/// Each term has one scheduler, so the term must end when its scheduler stops.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_steps_down_never_leads_that_term_again() {
    let cluster = Cluster::new(RaftTuning::default(), 0);
    let single = vec![cluster.start_host(Bootstrap::First(7))];
    let (_, term) = wait_for_leader(&single).await;
    assert!(term > 7, "terms continue above those used before the log");
    single[0].raft().step_down(term);
    wait_until("another term", || {
        single[0]
            .leader_term()
            .is_some_and(|later_term| later_term > term)
    })
    .await;
    let stale_proposal = single[0].raft().propose(term, vec![vec![1]]).await;
    assert!(
        matches!(stale_proposal, Err(ProposeError::NotLeader { .. })),
        "{stale_proposal:?}"
    );

    let cluster = Cluster::new(RaftTuning::default(), 0);
    let hosts = start_three_members(&cluster).await;
    let (leader_index, term) = wait_for_leader(&hosts).await;
    hosts[leader_index].raft().step_down(term);
    wait_until("another term", || {
        hosts
            .iter()
            .filter_map(TestHost::leader_term)
            .any(|later_term| later_term > term)
    })
    .await;
    let (leader_index, later_term) = wait_for_leader(&hosts).await;
    // Stepping down from a term that has ended has no effect.
    hosts[leader_index].raft().step_down(term);
    commit_numbers(&hosts, 10..20).await;
    assert!(
        hosts
            .iter()
            .filter_map(TestHost::leader_term)
            .all(|current_term| current_term >= later_term)
    );
    assert_consistent(&cluster);
}

/// An older release must stop, or its state would diverge from the others'. After an upgrade it
/// continues where it stopped.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_an_older_release_stops_at_an_unknown_entry() {
    let cluster = Cluster::new(RaftTuning::default(), 0);
    let mut hosts = start_three_members(&cluster).await;
    let (leader_index, _) = wait_for_leader(&hosts).await;
    let old_member = (leader_index + 1) % 3;
    // On restart, the member cannot read entries whose number is 20 or more.
    hosts[old_member].kill();
    hosts[old_member].first_unknown = Some(20);
    hosts[old_member].start(&cluster);
    commit_numbers(&hosts, 10..30).await;
    let reason = |host: &TestHost| match host.raft().role().get() {
        Role::Stopped { reason } => Some(reason.clone()),
        _ => None,
    };
    wait_until("the old member stopping", || {
        reason(&hosts[old_member]).is_some()
    })
    .await;
    assert_eq!(
        reason(&hosts[old_member]).as_deref(),
        Some("from a newer release")
    );
    assert_eq!(
        hosts[old_member].applied_entries(),
        20,
        "no entry is applied after the unknown one"
    );
    hosts[old_member].kill();
    hosts[old_member].first_unknown = None;
    hosts[old_member].start(&cluster);
    commit_numbers(&hosts, 30..40).await;
    wait_until("all members applying all entries", || {
        hosts.iter().all(|host| host.applied_entries() == 40)
    })
    .await;
    assert_consistent(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_that_stops_applying_entries_steps_down_and_fails_its_health_check() {
    // Short ticks trip the watchdog sooner. A slow disk must still not cause an election.
    let tuning = RaftTuning {
        election_ticks: 100,
        ..RaftTuning::default()
    };
    let mut cluster = Cluster::new(tuning, 0);
    cluster.tick = std::time::Duration::from_millis(30);
    let mut hosts = start_three_members(&cluster).await;
    let (leader_index, term) = wait_for_leader(&hosts).await;
    // Applying an entry needs this lock.
    let progress = hosts[leader_index].progress.clone();
    let (locked, is_locked) = tokio::sync::oneshot::channel();
    let (_release, released) = std::sync::mpsc::channel::<()>();
    std::thread::spawn(move || {
        let _guard = progress.lock();
        locked.send(()).expect("the test waits");
        let _ = released.recv();
    });
    is_locked.await.expect("locks");

    let mut hung = hosts.remove(leader_index);
    let proposal = hung
        .raft()
        .propose(term, vec![10u64.to_le_bytes().to_vec()])
        .await;
    assert!(
        matches!(proposal, Err(ProposeError::Failed(_))),
        "{proposal:?}"
    );
    assert_eq!(
        hung.raft().view().await,
        None,
        "`coordinator alive` asks for this view"
    );
    let role = hung.raft().role().get();
    assert!(
        matches!(&role, Role::Stopped { reason } if reason.contains("took more than")),
        "{role:?}"
    );
    // Stopping it does not wait for its thread.
    hung.kill();
    commit_numbers(&hosts, 20..30).await;
    assert_consistent(&cluster);
}
