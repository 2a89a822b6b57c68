//! Updates the [`Fleet`](crate::fleet::Fleet)'s estimates of node speed and work cost from the
//! scheduler's inputs, and drops those that are no longer needed.

use obelysk_net::engine::estimate::ItemEstimates;
use obelysk_net::engine::{Verdict, WorkKind};

use crate::fleet::{CostSample, MAX_COSTS};
use crate::job::Item;
use crate::leases::Lease;
use crate::messages::Input;
use crate::state::State;
use crate::types::{JobId, NodeId};

impl State {
    /// Sets the estimates of the groups of a job that is in progress or submitted next. They affect only
    /// scheduling, and are not recorded in the log.
    pub fn set_job_estimate(&mut self, job: JobId, groups: Vec<ItemEstimates>) {
        let estimates = &mut self.fleet.estimates.0;
        estimates.retain(|other, _| self.jobs.contains_key(other));
        estimates.insert(job, groups);
    }

    /// Updates the estimates from an input before the input is applied.
    pub(super) fn update_estimates(&mut self, input: &Input) {
        let now = self.now_ms;
        match input {
            Input::WorkDone {
                node,
                epoch,
                core_us,
                peak_bytes,
                ..
            } => {
                let Some(lease) = self.leases.get(*epoch).filter(|lease| lease.node == *node)
                else {
                    return;
                };
                // An adopted lease was granted by an earlier leader, so its running time is
                // unknown.
                let (Some(job), Some(since)) = (
                    self.jobs.get(&lease.job),
                    (!lease.is_adopted).then_some(lease.since_ms),
                ) else {
                    return;
                };
                let key = (job.model, lease.work);
                let wall_ms = now.saturating_sub(since);
                let sample = CostSample {
                    key,
                    estimate_us: self.fleet.estimates.item_us(lease.job, lease.work),
                    node: *node,
                    core_us: *core_us,
                    peak_bytes: *peak_bytes,
                    wall_ms,
                };
                // The node gets its next item before this result is checked, so the share cannot wait for that.
                let cores = self.members.get(*node).map_or(1, |member| member.cores);
                let measured_us = self.fleet.measured_cost(*node, cores, *core_us, wall_ms);
                self.shares
                    .correct(lease.job, lease.charged_us, measured_us);
                self.fleet.pending_samples.insert(*epoch, sample);
            }
            Input::CheckResult { epoch, verdict, .. } => {
                let Some(sample) = self.fleet.pending_samples.remove(epoch) else {
                    return;
                };
                if *verdict == Verdict::Accept {
                    let cores = self
                        .members
                        .get(sample.node)
                        .map_or(1, |member| member.cores);
                    self.fleet.record_sample(sample, cores);
                    // The item's estimates have changed, which also affects other jobs of this
                    // model.
                    let (model, work) = sample.key;
                    self.fleet
                        .weights
                        .mark_resident(sample.node, model, work.group);
                    // Re-evaluate whether it pays for other nodes to download the weights.
                    self.reconsider_fetches(model);
                    self.jobs
                        .values_mut()
                        .filter(|job| job.model == model)
                        .for_each(|job| job.touch(work));
                }
            }
            // A report that blames an earlier result (`disagrees`) does not count against the node.
            Input::WorkFailed {
                node,
                epoch,
                disagrees: false,
                reason,
            } if self.is_fault_of_node(*node, *epoch, reason) => {
                self.fleet.record_fault(*node, now);
                self.members.touch(*node);
            }
            _ => {}
        }
    }

    /// Returns whether a failure counts towards the node's suspension. It does not if the job is
    /// the likelier cause, or one unprovable job would suspend healthy nodes for all others.
    pub(super) fn is_fault_of_node(&self, node: NodeId, epoch: u64, reason: &str) -> bool {
        let is_own = |lease: &&Lease| lease.node == node && node != NodeId::REFEREE;
        let Some(lease) = self.leases.get(epoch).filter(is_own) else {
            return false;
        };
        self.jobs.get(&lease.job).is_none_or(|job| {
            let has_failed_elsewhere =
                |item: &Item| item.failures.iter().any(|(other, _)| *other != node);
            // A node also fails if it cannot fetch an input that was lost.
            job.has_inputs(lease.work)
                && !job.lacks_state(reason)
                // A client's false checkpoint fails every commit that compares restored states with it.
                && (lease.work.kind == WorkKind::Forward || !job.restores_states())
                && !job.awaits_cross_check(lease.work)
                && !job.items.get(&lease.work).is_some_and(has_failed_elsewhere)
        })
    }

    /// Drops data that no lease or job needs any more. It does so in batches, so that the cost per
    /// input is negligible.
    pub(super) fn prune_fleet(&mut self) {
        let max_samples = 64 + 2 * self.leases.len();
        if self.fleet.pending_samples.len() > max_samples {
            let excess = self.fleet.pending_samples.len() - max_samples;
            let oldest_epochs: Vec<u64> = self
                .fleet
                .pending_samples
                .keys()
                .take(excess)
                .copied()
                .collect();
            for epoch in oldest_epochs {
                self.fleet.pending_samples.remove(&epoch);
            }
        }
        if self.fleet.group_peak_bytes.len() > 2 * self.jobs.len() + 1 {
            let last_sized_job = self.fleet.last_sized_job;
            self.fleet
                .group_peak_bytes
                .retain(|job, _| self.jobs.contains_key(job) || Some(*job) == last_sized_job);
        }
        if self.fleet.last_node.len() > MAX_COSTS {
            self.fleet.last_node.clear();
        }
    }

    /// Returns a node's speed, where one reference core has [`REFERENCE_CORE_SPEED`].
    pub(super) fn speed(&self, node: NodeId) -> u64 {
        self.fleet.speed(
            node,
            self.members.get(node).map_or(1, |member| member.cores),
        )
    }
}
