//! Handles the reports that nodes send about their leases: progress, results and failures. A report
//! names its lease by the epoch, the lease's unique number. Results go to the checker, which
//! verifies them before they are accepted.

use std::collections::BTreeSet;

use obelysk_wire::{BlobRef, PERMILLE};

use crate::fleet::{MAX_CORE_US, max_core_us};
use crate::job::{CandidateResult, ResultRecord};
use crate::leases::Lease;
use crate::limits::{MAX_ATTEMPTS, MAX_NODE_DEATHS, MAX_OUT_OF_MEMORY};
use crate::messages::Effect;
use crate::outcome::{JobEvent, JobFailure};
use crate::state::State;
use crate::types::NodeId;

/// A result and the resources that it took, as its node reports them.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReportedResult {
    pub(super) output: BlobRef,
    pub(super) core_us: u64,
    pub(super) peak_bytes: u64,
}

impl State {
    pub(super) fn on_progress(&mut self, node: NodeId, epoch: u64, permille: u32) {
        if self.leases.belongs_to(epoch, node) {
            self.leases.renew(
                epoch,
                permille.min(PERMILLE),
                self.now_ms + self.policy.lease_ms,
            );
        }
    }

    /// Handles a weight download report. It renews the lease as progress does, and the download
    /// time does not count as work time. A report counts only before any progress, and only if its
    /// value has increased.
    pub(super) fn on_loading(&mut self, node: NodeId, epoch: u64, permille: u32) {
        let now = self.now_ms;
        let permille = permille.min(PERMILLE);
        let has_advanced = |lease: &&Lease| {
            lease.node == node && lease.progress_permille == 0 && permille > lease.download_permille
        };
        let Some(lease) = self.leases.get(epoch).filter(has_advanced) else {
            return;
        };
        let id = lease.job;
        let work = lease.work;
        let since_ms = lease.since_ms;
        let Some(model) = self.jobs.get(&id).map(|job| job.model) else {
            return;
        };
        self.leases
            .renew_for_download(epoch, permille, now, self.policy.lease_ms);
        if permille < PERMILLE {
            self.fleet.weights.mark_missing(node, model, work.group);
            return;
        }
        if let Some(job) = self.jobs.get_mut(&id) {
            job.touch(work);
        }
        self.fleet
            .weights
            .record_fetch_time(model, now.saturating_sub(since_ms));
        self.fleet.weights.mark_resident(node, model, work.group);
        self.reconsider_fetches(model);
    }

    /// Extends the lease of a node whose result is waiting to be stored, for as long as that takes.
    /// Other nodes may still run the item in parallel. The lease of a disputed item is not
    /// extended, because that could delay the decision.
    pub(super) fn on_delivering(&mut self, node: NodeId, epoch: u64) {
        let Some(lease) = self.leases.get(epoch).filter(|lease| lease.node == node) else {
            return;
        };
        let item = self
            .jobs
            .get(&lease.job)
            .and_then(|job| job.items.get(&lease.work));
        if item.is_some_and(|item| item.dispute.is_none()) {
            self.leases
                .extend_to(epoch, self.now_ms + self.policy.lease_ms);
        }
    }

    /// Removes a lease from the table because its node reported a result or a failure. Returns the
    /// lease unless the node is quarantined.
    pub(super) fn close_lease(&mut self, node: NodeId, epoch: u64) -> Option<Lease> {
        if self.members.get(node)?.running_epoch == Some(epoch) {
            self.members.set_running(node, None);
        }
        if epoch < self.first_epoch_of_term {
            self.members.note_reported(node, epoch);
        }
        if !self.leases.belongs_to(epoch, node) {
            return None;
        }
        let lease = self.leases.remove(epoch)?;
        self.jobs
            .get_mut(&lease.job)?
            .item_mut(lease.work)?
            .release(epoch);
        (!self.members.is_quarantined(node)).then_some(lease)
    }

    pub(super) fn on_work_done(
        &mut self,
        node: NodeId,
        epoch: u64,
        result: ReportedResult,
        out: &mut Vec<Effect>,
    ) {
        // A duplicate report: the acknowledgement is sent after the verdict.
        if self.is_being_checked(node, epoch) {
            return;
        }
        let check = self
            .close_lease(node, epoch)
            .and_then(|lease| self.submit_for_check(lease, epoch, result));
        if let Some(Effect::Check { job, .. }) = check {
            self.reserve(node, job);
        }
        out.push(check.unwrap_or(Effect::Ack { node, epoch }));
    }

    /// Sends a result to the checker if it is still needed. It is acknowledged only after the
    /// verdict, because until then only its node is certain to have a copy.
    fn submit_for_check(
        &mut self,
        lease: Lease,
        epoch: u64,
        result: ReportedResult,
    ) -> Option<Effect> {
        let ReportedResult {
            output,
            core_us,
            peak_bytes,
        } = result;
        let Lease {
            job: id,
            work,
            node,
            needs: dependencies,
            since_ms,
            is_adopted: adopted,
            ..
        } = lease;
        let cores = self.members.get(node).map_or(1, |member| member.cores);
        // The running time of an adopted lease, which an earlier leader granted, is unknown. For
        // other leases it is rounded up to the next millisecond.
        let wall_ms = self.now_ms.saturating_sub(since_ms) + 1;
        let core_us = core_us.min(if adopted {
            MAX_CORE_US
        } else {
            max_core_us(wall_ms, cores)
        });
        // A task's result counts only if it arrives as one.
        let job = self.jobs.get_mut(&id).filter(|job| job.graph.is_none())?;
        // The inputs have been retracted since, so the result is neither right nor wrong.
        if job.item_inputs(work).as_ref() != Some(&dependencies) {
            return None;
        }
        let spec = job.spec;
        let item = job
            .item_mut(work)
            .filter(|item| item.accepted.is_none() && item.candidate.is_none())?;
        let record = ResultRecord {
            node,
            needs: dependencies.clone(),
            output,
        };
        item.candidate = Some(CandidateResult {
            epoch,
            record,
            core_us,
            peak_bytes,
        });
        self.checking.insert(epoch, (id, work));
        Some(Effect::Check {
            node,
            job: id,
            work,
            epoch,
            spec,
            needs: dependencies,
            output,
        })
    }

    /// Records that the failure that a node is about to report for its lease is a lack of memory.
    pub fn note_out_of_memory(&mut self, node: NodeId, epoch: u64) {
        if let Some(lease) = self.leases.get(epoch).filter(|lease| lease.node == node)
            && let Some(job) = self.jobs.get_mut(&lease.job)
            && let Some(item) = job.items.get_mut(&lease.work)
            && item.out_of_memory.len() < MAX_ATTEMPTS
        {
            item.out_of_memory.insert(epoch, node);
        }
    }

    /// Handles a node's report that it could not do its item. `disagrees` means that the node found
    /// the item's inputs to be wrong, which opens a dispute if another node produced them.
    pub(super) fn on_work_failed(
        &mut self,
        node: NodeId,
        epoch: u64,
        disagrees: bool,
        reason: String,
        out: &mut Vec<Effect>,
    ) {
        if self.is_being_checked(node, epoch) {
            return;
        }
        out.push(Effect::Ack { node, epoch });
        let Some(lease) = self.close_lease(node, epoch) else {
            return;
        };
        let now = self.now_ms;
        let Some(job) = self
            .jobs
            .get_mut(&lease.job)
            .filter(|job| job.graph.is_none())
        else {
            return;
        };
        if job.item_inputs(lease.work).as_ref() != Some(&lease.needs) {
            return;
        }
        if job.lacks_state(&reason) {
            let failure = self.give_up_states(lease.job);
            return self.fail_job(lease.job, failure, out);
        }
        job.drop_stale_dispute(lease.work);
        let blames_other = disagrees
            && job
                .accountable_node(lease.work)
                .is_some_and(|author| author != node);
        if blames_other {
            if !self.may_settle(lease.job, lease.work, node) {
                return;
            }
            self.on_contradiction(lease.job, lease.work, node, reason, out);
            return;
        }
        job.doubt_stage(lease.work, now);
        // A failed commit of the head may mean that a node lied during generation. The failure is
        // not counted while other nodes redo the remaining commits to find out.
        if self.cross_check_stages(lease.job, lease.work, out) {
            return;
        }
        let event = JobEvent::Failed {
            work: lease.work,
            node,
            reason: reason.clone(),
        };
        out.push(Effect::Notify {
            job: lease.job,
            event,
        });
        self.count_failure(&lease, reason, out);
    }

    /// Counts a reported failure against its item, which is retried after a pause unless its job fails.
    pub(super) fn count_failure(&mut self, lease: &Lease, reason: String, out: &mut Vec<Effect>) {
        let node = lease.node;
        let Some(item) = self
            .jobs
            .get_mut(&lease.job)
            .and_then(|job| job.item_mut(lease.work))
        else {
            return;
        };
        item.failures.push((node, reason.clone()));
        let failure_count = item.failures.len();
        item.not_before_ms = self.now_ms + self.policy.retry_pause_ms * failure_count as u64;
        let failed_nodes: BTreeSet<NodeId> = item.failures.iter().map(|(node, _)| *node).collect();
        let fits_nowhere = failure_count >= MAX_OUT_OF_MEMORY * failed_nodes.len()
            && item.out_of_memory.len() >= failure_count;
        // A reported failure costs little, so the job does not fail yet if a node has not tried the
        // item.
        self.refresh_workers();
        let has_untried_node = self
            .jobs
            .get(&lease.job)
            .is_some_and(|job| !job.workers.usable().is_subset(&failed_nodes));
        let is_hopeless = fits_nowhere
            || failed_nodes.len() >= MAX_NODE_DEATHS
            || self.exceeds_every_gpu(lease.job, lease.work);
        if failure_count >= MAX_ATTEMPTS || (is_hopeless && !has_untried_node) {
            self.fail_job(
                lease.job,
                JobFailure::Failing {
                    work: lease.work,
                    times: failure_count,
                    node,
                    reason,
                },
                out,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::Input;
    use crate::types::{JobId, Policy};

    /// Storing a result can take many lease periods, for example when the coordinator's disk is
    /// full.
    #[test]
    fn a_lease_does_not_expire_while_its_result_waits_to_be_stored() {
        let policy = Policy {
            lease_ms: 1000,
            away_grace_ms: 500,
            wait_deadline_ms: 100_000,
            retry_pause_ms: 1,
        };
        let mut state = State::new(policy);
        let node = NodeId(1);
        let model = [7; 32];
        let job = JobId([1; 32]);
        let models = BTreeSet::from([model]);
        let held = BTreeSet::new();
        state.apply(
            0,
            Input::NodeJoined {
                node,
                models,
                cores: 1,
                held,
            },
        );
        let effects = state.apply(
            1,
            Input::JobSubmitted {
                job,
                model,
                spec: BlobRef::of(b"spec"),
                groups: 1,
            },
        );
        let assigned_epoch = |effect: &Effect| {
            if let Effect::Assign { epoch, .. } = effect {
                Some(*epoch)
            } else {
                None
            }
        };
        let epoch = effects
            .iter()
            .find_map(assigned_epoch)
            .expect("the idle node gets a lease");
        let has_lost_event = |effects: &[Effect]| {
            effects.iter().any(|effect| {
                matches!(
                    effect,
                    Effect::Notify {
                        event: JobEvent::Lost { .. },
                        ..
                    }
                )
            })
        };
        let mut clock = 1;
        let mut lease_expires = |state: &mut State, delivering: bool| {
            (0..100).any(|_| {
                clock += 100;
                if delivering {
                    state.apply(clock, Input::Delivering { node, epoch });
                }
                has_lost_event(&state.apply(clock, Input::Tick))
            })
        };
        assert!(
            !lease_expires(&mut state, true),
            "the lease lasts for ten lease periods"
        );
        assert!(
            lease_expires(&mut state, false),
            "the lease expires once the node is silent"
        );
    }
}
