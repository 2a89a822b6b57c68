//! Shares the cluster between concurrent jobs by weighted fair queuing, and rejects new jobs when
//! the backlog is too long.

use obelysk_net::engine::WorkKind;

use crate::fleet::REFERENCE_CORE_SPEED;
use crate::job::Job;
use crate::messages::{Effect, Input};
use crate::outcome::JobFailure;
use crate::state::State;
use crate::types::JobId;

/// Maximum backlog, in seconds of work for the whole fleet. Any further job would wait for more
/// than a day.
pub const MAX_BACKLOG_S: u64 = 86_400;
impl State {
    /// Creates a share for every new job and drops the shares of finished jobs.
    pub(super) fn sync_shares(&mut self) {
        self.shares.sync_with_jobs(&self.queue);
    }

    /// Returns the job with the lowest usage among those with hot items (items that the scheduler
    /// must re-evaluate). Ties go to the job that arrived first.
    ///
    /// Layer groups that are ready to be proved go before all others: proving frees their
    /// witnesses, which further commits would displace. They count towards usage all the same.
    pub(super) fn next_job(&self) -> Option<JobId> {
        let has_hot_items = |id: &&JobId| {
            self.jobs
                .get(*id)
                .is_some_and(|job| job.agenda.has_hot_items())
        };
        let is_proving_groups = |id: &JobId| {
            self.jobs
                .get(id)
                .is_some_and(|job| job.plan.proves_first && job.current_challenge().is_some())
        };
        self.queue
            .iter()
            .filter(has_hot_items)
            .min_by_key(|id| (!is_proving_groups(id), self.shares.usage(**id)))
            .copied()
    }

    /// Rejects a submitted job if the backlog would exceed [`MAX_BACKLOG_S`]. Returns `true` if the
    /// job was rejected.
    pub(super) fn reject_if_overloaded(&mut self, input: &Input, out: &mut Vec<Effect>) -> bool {
        let Input::JobSubmitted {
            job,
            model,
            segments,
            ..
        } = input
        else {
            return false;
        };
        // A job that was already accepted, whether running or ended, is never rejected.
        if self.jobs.contains_key(job) || self.ended_jobs.contains(job) {
            return false;
        }
        let total_cost = |kind| {
            self.fleet
                .mean_cost(*model, kind)
                .map(|mean| mean.saturating_mul(u64::from(*segments)))
        };
        // `ALL` is forward, commit, prove and open. It omits the aggregated steps of mode 2.
        let requested_us: u64 = WorkKind::ALL
            .into_iter()
            .filter_map(total_cost)
            .fold(0, u64::saturating_add);
        let backlog_s = self.backlog_s(requested_us);
        if backlog_s <= MAX_BACKLOG_S || self.jobs.is_empty() {
            return false;
        }
        let failure = JobFailure::Busy {
            wait_s: backlog_s - MAX_BACKLOG_S,
            queued: self.jobs.len(),
        };
        out.push(Effect::FailJob { job: *job, failure });
        true
    }

    /// Returns the seconds that the whole fleet needs for all accepted jobs plus `extra_us`
    /// core-microseconds.
    fn backlog_s(&self, extra_us: u64) -> u64 {
        // Uses measured mean costs. Work that has never run counts as zero, so that no job is
        // rejected on a guess.
        let remaining_us = |job: &Job| {
            let kind = |kind: &WorkKind| {
                Some((
                    self.fleet.mean_cost(job.model, *kind)?,
                    u64::from(job.segments - job.accepted_count(*kind)),
                ))
            };
            let remaining_costs = WorkKind::ALL
                .iter()
                .filter_map(kind)
                .map(|(mean, items)| mean.saturating_mul(items));
            remaining_costs.fold(0, u64::saturating_add)
        };
        let total_us = self
            .jobs
            .values()
            .map(remaining_us)
            .fold(extra_us, u64::saturating_add);
        let speed: u64 = self
            .members
            .iter()
            .map(|(node, _)| self.speed(node))
            .fold(0, u64::saturating_add);
        // Costs are measured on a reference core, so `speed / REFERENCE_CORE_SPEED` is the fleet's
        // size in such cores.
        total_us.saturating_mul(REFERENCE_CORE_SPEED) / speed.max(1) / 1_000_000
    }
}
