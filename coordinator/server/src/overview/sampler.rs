//! Runs the periodic tasks that refresh the metrics, measure storage and trim the caches.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use obelysk_coordinator_core::JobId;
use obelysk_wire::{BlobRef, NodeState};

use super::{collect, series};
use crate::admin_queries::{connected_cores, phase, scheduler_snapshot, state_of};
use crate::commands::ClusterSnapshot;
use crate::delivery;
use crate::observer::MetricsSnapshot;
use crate::shared::Shared;

/// Interval between refreshes of the metrics.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the leader asks the other coordinators about their storage.
const PEER_INTERVAL: Duration = Duration::from_secs(5);
/// A blob that no job in progress needs leaves memory after one to two of these intervals.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// Spawns the tasks, which end when the coordinator stops. `own_expiry` returns the expiry
/// time of the coordinator's certificate.
pub(crate) fn spawn(shared: &Arc<Shared>, own_expiry: impl Fn() -> u64 + Send + 'static) {
    repeat(shared, SAMPLE_INTERVAL, move |shared| {
        sample(shared, own_expiry())
    });
    repeat(shared, SAMPLE_INTERVAL, |shared| async move {
        if !shared.blobs.is_shared() || shared.leader_term().is_some() {
            shared.blobs.measure().await;
        }
    });
    repeat(shared, PEER_INTERVAL, |shared| async move {
        if let Some(raft) = &shared.raft {
            let is_leader = shared.leader_term().is_some();
            shared.observer.peer_storage.refresh(raft, is_leader).await;
        }
    });
    repeat(shared, SWEEP_INTERVAL, |shared| async move {
        free_memory(&shared)
    });
}

fn repeat<F: Future<Output = ()> + Send>(
    shared: &Arc<Shared>,
    interval: Duration,
    task: impl Fn(Arc<Shared>) -> F + Send + 'static,
) {
    let state = shared.clone();
    shared.spawn(async move {
        loop {
            let run = task(state.clone());
            run.await;
            tokio::time::sleep(interval).await;
        }
    });
}

/// Drops what ended jobs have left in memory.
fn free_memory(shared: &Shared) {
    let ledger = shared.ledger.lock();
    let mut jobs: BTreeSet<JobId> = ledger.open_jobs().map(|(job, _)| job).collect();
    let needed: BTreeSet<BlobRef> = jobs.iter().flat_map(|job| ledger.blobs_of(*job)).collect();
    jobs.extend(ledger.ended_jobs().map(|(job, _)| job));
    drop(ledger);
    shared.blobs.uncache_idle(|blob| needed.contains(blob));
    if shared.raft.is_some() && shared.leader_term().is_none() {
        shared.observer.forget_unfinished(|job| jobs.contains(job));
    }
}

async fn sample(shared: Arc<Shared>, own_expiry_unix_s: u64) {
    let mut sample = MetricsSnapshot {
        store_bytes: [shared.store.memory_bytes(), shared.config.max_store_bytes],
        traffic: shared.observer.traffic.total(),
        own_expiry_unix_s,
        ..MetricsSnapshot::default()
    };
    let mut gauges = Vec::new();
    // A follower resets the values from its time as leader. Otherwise a sum over all coordinators
    // would count them twice.
    let overview = if shared.leader_term().is_none() {
        collect::coordinators(&shared)
    } else if let Ok(snapshot) = scheduler_snapshot(&shared).await {
        add_leader_values(&shared, &snapshot, &mut sample);
        let overview = collect::overview(&shared, &snapshot.view);
        gauges.extend(series::leader_gauges(&overview));
        overview
    } else {
        return;
    };
    let cluster = shared.admissions.cluster();
    gauges.extend(series::own_gauges(
        cluster,
        &overview,
        collect::own_storage(&shared),
    ));
    shared.observer.metrics.polled.replace(gauges);
    shared.observer.metrics.update(&sample);
}

fn add_leader_values(shared: &Shared, snapshot: &ClusterSnapshot, sample: &mut MetricsSnapshot) {
    (sample.desired_nodes, sample.queued_core_us) = shared.observer.desired_nodes();
    sample.cores = connected_cores(snapshot);
    sample.submission_jobs = delivery::status::counts(shared);
    sample.queued_commands = shared.waiting_commands();
    sample.is_leader = shared.leader_term().is_some();
    sample.is_store_failing = shared.store.write_health.current_problem().is_some();
    sample.dropped_log_lines = shared.observer.journal().dropped();
    // Each array of counts is indexed by an enum's numeric value; `items` by kind of work, then by
    // phase.
    for job in &snapshot.view.jobs {
        sample.jobs[state_of(job) as usize] += 1;
        for item in &job.items {
            sample.items[usize::from(item.work.kind.code())][phase(item).0 as usize] += 1;
        }
    }
    for node_info in snapshot.machines.values() {
        sample.nodes[node_info.state as usize] += 1;
    }
    let connected = snapshot
        .machines
        .values()
        .filter(|node_info| matches!(node_info.state, NodeState::Here | NodeState::Draining));
    let expiries = connected
        .filter_map(|node_info| shared.admissions.member(node_info.key).ok())
        .map(|member| member.expires_unix_s);
    sample.node_expiry_unix_s = expiries.min();
}
