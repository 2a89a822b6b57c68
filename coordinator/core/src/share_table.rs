//! The priority and weighted usage of each job, for fair queuing.

use std::collections::BTreeMap;

use crate::types::JobId;

/// Priority of a job that does not specify one.
pub const DEFAULT_PRIORITY: u8 = 5;
/// Fixed-point scale of usage values, so that dividing by a weight keeps precision.
const USAGE_SCALE: u64 = 1 << 10;

/// The priority and weighted usage of each job.
#[derive(Debug, Clone, Default)]
pub(super) struct Shares {
    /// Priorities by job, including jobs that have not been submitted yet.
    priorities: BTreeMap<JobId, u8>,
    /// Cost of the items leased for each job, divided by the job's weight.
    usage: BTreeMap<JobId, u64>,
    /// The job whose priority was set last; it may not have been submitted yet.
    last_prioritised_job: Option<JobId>,
}

/// Returns a priority's weight. The highest is ten times the lowest, so low-priority jobs wait
/// longer but never starve.
const fn weight(priority: u8) -> u64 {
    priority as u64 + 1
}

impl Shares {
    pub(super) fn set_priority(&mut self, job: JobId, priority: u8) {
        self.last_prioritised_job = Some(job);
        self.priorities
            .insert(job, priority.min(obelysk_protocol::wire::MAX_PRIORITY));
    }

    fn weight(&self, job: JobId) -> u64 {
        weight(self.priority(job))
    }

    pub(super) fn priority(&self, job: JobId) -> u8 {
        self.priorities
            .get(&job)
            .copied()
            .unwrap_or(DEFAULT_PRIORITY)
    }

    /// Returns a job's weighted usage so far.
    pub(super) fn usage(&self, job: JobId) -> u64 {
        self.usage.get(&job).copied().unwrap_or(0)
    }

    /// Adds the cost of a leased item, divided by the job's weight, to the job's usage.
    pub(super) fn charge(&mut self, job: JobId, cost: u64) {
        let weighted_cost = cost.saturating_mul(USAGE_SCALE) / self.weight(job);
        let usage = self.usage.entry(job).or_default();
        *usage = usage.saturating_add(weighted_cost.max(1));
    }

    /// Starts new jobs at the lowest current usage, because starting at zero would let them crowd
    /// out the other jobs. Also drops the entries of finished jobs.
    pub(super) fn sync_with_jobs(&mut self, jobs: &[JobId]) {
        let min_usage = jobs
            .iter()
            .filter_map(|job| self.usage.get(job))
            .min()
            .copied()
            .unwrap_or(0);
        if jobs.iter().any(|job| !self.usage.contains_key(job)) {
            for job in jobs {
                self.usage.entry(*job).or_insert(min_usage);
            }
        }
        if self.usage.len() > jobs.len() || self.priorities.len() > jobs.len() + 1 {
            let last_prioritised_job = self.last_prioritised_job;
            self.usage.retain(|job, _| jobs.contains(job));
            self.priorities
                .retain(|job, _| jobs.contains(job) || Some(*job) == last_prioritised_job);
        }
    }
}
