//! Turns the proofs that wait in servers such as `serve` into demand.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use obelysk_coordinator_core::JobId;
use obelysk_coordinator_core::demand::Costs;
use obelysk_coordinator_core::view::{ItemState, JobView};
use obelysk_net::service::backlog::{ModelBacklog, Report};

use super::inventory::Inventory;
use crate::accounts::Owner;

/// A backlog stands for at most this many jobs, among which its whole cost is divided. With two groups
/// each, they can ask for 256 nodes.
const MAX_STAND_IN_JOBS: u32 = 128;

/// The latest report on each open stream.
#[derive(Debug, Default)]
pub(crate) struct Backlogs(Mutex<Streams>);

#[derive(Debug, Default)]
struct Streams {
    next: u64,
    reports: BTreeMap<u64, (Owner, Report)>,
}

/// One stream's report, until it is dropped.
pub(super) struct Entry<'a> {
    backlogs: &'a Backlogs,
    stream: u64,
}

impl Entry<'_> {
    /// Replaces the stream's report.
    pub(super) fn set(&self, owner: Owner, report: Report) {
        (self.backlogs.lock().reports).insert(self.stream, (owner, report));
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        self.backlogs.lock().reports.remove(&self.stream);
    }
}

impl Backlogs {
    fn lock(&self) -> MutexGuard<'_, Streams> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn open(&self) -> Entry<'_> {
        let mut streams = self.lock();
        streams.next += 1;
        Entry {
            backlogs: self,
            stream: streams.next,
        }
    }

    /// Returns each credential's backlog of each model. Its servers are added up, so that further
    /// connections cause no further stand-in jobs.
    pub(crate) fn all(&self) -> Vec<(Owner, ModelBacklog)> {
        let mut sums: BTreeMap<_, ModelBacklog> = BTreeMap::new();
        for (owner, report) in self.lock().reports.values() {
            for backlog in &report.models {
                let add = |sum: &mut ModelBacklog| {
                    sum.jobs = sum.jobs.saturating_add(backlog.jobs);
                    sum.estimate = [sum.estimate, backlog.estimate].into_iter().sum();
                };
                let sum = sums.entry((*owner, backlog.model));
                sum.and_modify(add).or_insert_with(|| backlog.clone());
            }
        }
        let sums = sums.into_iter();
        sums.map(|((owner, _), sum)| (owner, sum)).collect()
    }
}

/// Adds jobs that stand in for a backlog. They are like `sample`, an open job of the same credential
/// and model, so they belong to the same workload.
pub(super) fn add_stand_ins(
    inventory: &mut Inventory,
    costs: &mut Costs,
    sample: JobId,
    backlog: &ModelBacklog,
) {
    let job = inventory.view.jobs.iter().find(|job| job.job == sample);
    let (Some(job), Some(need)) = (job, inventory.memory_needs.get(&sample)) else {
        return;
    };
    let need = need.clone();
    let mut job = JobView {
        finishing: false,
        waiting_since_ms: None,
        ..job.clone()
    };
    for item in &mut job.items {
        item.state = ItemState::Ready;
    }
    let count = backlog.jobs.min(MAX_STAND_IN_JOBS);
    let group = (backlog.estimate).divided(u64::from(count) * u64::from(job.groups));
    for _ in 0..count {
        let position = inventory.view.jobs.len().to_le_bytes();
        job.job = JobId(blake3::keyed_hash(&sample.0, &position).into());
        costs.set_job_estimate(job.job, vec![group; job.groups as usize]);
        inventory.memory_needs.insert(job.job, need.clone());
        inventory.view.jobs.push(job.clone());
    }
}
