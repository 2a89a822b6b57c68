//! Shares the cluster between the owners of jobs, and between each owner's jobs, by weighted fair
//! queuing. Rejects a new job if its owner's backlog is too long.

use std::collections::BTreeMap;

use obelysk_net::engine::WorkKind;
use obelysk_net::service::jobs::JobState;

use crate::fleet::REFERENCE_CORE_SPEED;
use crate::job::Job;
use crate::messages::{Effect, Input};
use crate::outcome::JobFailure;
use crate::share_table::Owner;
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

/// Maximum backlog of one owner, in seconds of work for the whole fleet. Any further job would wait
/// for more than a day.
pub(crate) const MAX_BACKLOG_S: u64 = 86_400;
/// An owner that was idle goes before the others for at most this many seconds of the whole fleet.
const MAX_CREDIT_S: u64 = 60;

impl State {
    /// Sets the owner of a job that is in progress or submitted next, and that owner's weight. Jobs
    /// without an owner share one. It affects only scheduling, and is not recorded in the log.
    pub fn set_job_owner(&mut self, job: JobId, owner: [u8; 32], weight: u32) {
        self.shares.set_owner(job, Owner { id: owner, weight });
        let speed = self.fleet_speed().max(REFERENCE_CORE_SPEED);
        self.shares.credit_us =
            speed.saturating_mul(MAX_CREDIT_S * 1_000_000) / REFERENCE_CORE_SPEED;
    }

    /// Returns the state of each job in progress.
    #[must_use]
    pub fn job_states(&self) -> BTreeMap<JobId, JobState> {
        let state = |job: &Job| {
            if job.is_finishing {
                JobState::Finishing
            } else if job.waiting_since_ms.is_some() {
                JobState::Waiting
            } else {
                JobState::Running
            }
        };
        self.jobs
            .iter()
            .map(|(id, job)| (*id, state(job)))
            .collect()
    }

    /// Returns the proof that each node with GPUs is working on.
    pub fn gpu_leases(&self) -> impl Iterator<Item = (NodeId, JobId)> {
        self.members.iter().filter_map(|(node, member)| {
            let lease = self.leases.get(member.running_epoch?)?;
            let has_gpus = self.fleet.machines.get(&node)?.gpu_bytes > 0;
            // A task is billed the time that its node reports.
            (has_gpus && !lease.is_expired && lease.work.kind != WorkKind::Task)
                .then_some((node, lease.job))
        })
    }

    /// Creates a share for every new job and drops the shares of finished jobs.
    pub(super) fn sync_shares(&mut self) {
        self.shares.sync_with_jobs(&self.queue);
    }

    /// Returns the next job among those with hot items (items that the scheduler must re-evaluate):
    /// the one with the lowest usage, of the owner with the lowest usage. Ties go to the job that
    /// arrived first.
    ///
    /// Layer groups that are ready to be proved go before their owner's others: proving frees their
    /// witnesses, which further commits would displace. They count towards usage all the same.
    pub(super) fn next_job(&self) -> Option<JobId> {
        let has_hot_items = |id: &&JobId| {
            self.jobs
                .get(*id)
                .is_some_and(|job| job.agenda.has_hot_items())
        };
        // Proving frees witnesses, which further commits would displace.
        let is_proving_groups = |id: &JobId| {
            self.jobs
                .get(id)
                .is_some_and(|job| job.current_challenge().is_some())
        };
        self.queue
            .iter()
            .filter(has_hot_items)
            .min_by_key(|id| {
                let owner_rank = self.shares.owner_rank(**id);
                (owner_rank, !is_proving_groups(id), self.shares.usage(**id))
            })
            .copied()
    }

    /// Rejects a submitted job if its owner's backlog would exceed [`MAX_BACKLOG_S`]. Returns
    /// `true` if the job was rejected.
    pub(super) fn reject_if_overloaded(&mut self, input: &Input, out: &mut Vec<Effect>) -> bool {
        let Input::JobSubmitted {
            job, model, groups, ..
        } = input
        else {
            return false;
        };
        // A job that was already accepted, whether running or ended, is never rejected.
        if self.jobs.contains_key(job) || self.ended_jobs.contains(job) {
            return false;
        }
        let items = (WorkKind::OF_GROUP.into_iter())
            .flat_map(|kind| (0..*groups).map(move |group| Work::new(kind, group)));
        let requested_us: u64 = items
            .filter_map(|work| self.fleet.corrected_cost(*job, *model, work))
            .fold(0, u64::saturating_add);
        let owner = self.shares.owner(*job);
        let own_jobs: Vec<&Job> = (self.jobs.iter())
            .filter(|(_, job)| job.graph.is_none())
            .filter_map(|(id, job)| (self.shares.owner(*id) == owner).then_some(job))
            .collect();
        let backlog_s = self.backlog_s(&own_jobs, requested_us);
        if backlog_s <= MAX_BACKLOG_S || own_jobs.is_empty() {
            return false;
        }
        let failure = JobFailure::Busy {
            wait_s: backlog_s - MAX_BACKLOG_S,
            queued: own_jobs.len(),
        };
        out.push(Effect::FailJob { job: *job, failure });
        true
    }

    /// Returns the seconds that the whole fleet needs for these jobs plus `extra_us`
    /// core-microseconds.
    fn backlog_s(&self, jobs: &[&Job], extra_us: u64) -> u64 {
        // Work that has never run counts as zero, so that no job is rejected on a guess.
        let remaining_us = |job: &Job| {
            (job.items.iter())
                .filter(|(_, item)| item.accepted.is_none())
                .filter_map(|(work, _)| self.fleet.corrected_cost(job.id, job.model, *work))
                .fold(0, u64::saturating_add)
        };
        let total_us = (jobs.iter().copied())
            .map(remaining_us)
            .fold(extra_us, u64::saturating_add);
        total_us.saturating_mul(REFERENCE_CORE_SPEED) / self.fleet_speed().max(1) / 1_000_000
    }

    /// Returns the sum of the nodes' speeds. Costs are measured on a reference core, so this
    /// divided by [`REFERENCE_CORE_SPEED`] is the fleet's size in such cores.
    fn fleet_speed(&self) -> u64 {
        let speeds = self.members.iter().map(|(node, _)| self.speed(node));
        speeds.fold(0, u64::saturating_add)
    }
}
