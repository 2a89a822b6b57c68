//! Rebuilds a new leader's scheduler state from the ledger, and adopts the leases that nodes still
//! hold from an earlier leader.
//!
//! Leases are not recorded in the ledger: they end with the leader that granted them. A lease's
//! epoch (its unique number) contains the leader's Raft term, so no epoch is ever issued twice. The
//! correctness of a result does not depend on its lease, so a reconnecting node reports the job,
//! item and inputs of each lease that it holds. If the job still needs that work, the lease is
//! adopted with its epoch; otherwise it is revoked.

use obelysk_coordinator_consensus::MAX_TERM;
use obelysk_wire::BlobRef;

use crate::job::{Challenge, Job, ResultRecord};
use crate::leases::Lease;
use crate::ledger::{Ledger, OpenJob, Roster};
use crate::messages::{Effect, emit_event};
use crate::outcome::JobFailure;
use crate::state::State;
use crate::types::{JobId, NodeId, Policy, Work};

/// Number of epoch bits below the term. A leader that grants a thousand leases a second exhausts
/// them in 34 years.
const COUNTER_BITS: u32 = 40;
// The largest term fits above the counter bits. The upper half of the `u64` range is reserved for
// nodes, which use it to number their calibration work.
const _: () = assert!(MAX_TERM == (1 << (u64::BITS - 1 - COUNTER_BITS)) - 1);

/// Returns the first epoch of a term. All epochs of earlier terms are smaller.
const fn first_epoch(term: u64) -> u64 {
    (term & MAX_TERM) << COUNTER_BITS
}

/// A node's description of a lease that it held before it connected.
pub(super) struct HeldLease {
    pub(super) job: JobId,
    pub(super) work: Work,
    pub(super) inputs: Vec<BlobRef>,
    pub(super) public_input: BlobRef,
}

impl State {
    /// Builds the scheduler state for the leader of `term` from the ledger, with no node connected.
    /// The roster must number every node that the ledger names ([`Roster::from_ledger`]). Terms
    /// above [`MAX_TERM`] cannot be fenced, so the caller must not lead in them.
    #[must_use]
    pub fn restore(policy: Policy, ledger: &Ledger, roster: &Roster, term: u64) -> Self {
        let mut state = Self::new(policy);
        state.first_epoch_of_term = first_epoch(term);
        state.next_epoch = state.first_epoch_of_term + 1;
        state.next_job_number = ledger.next_number();
        state.ended_jobs = ledger.ended_jobs().map(|(id, _)| id).collect();
        state.tickets = ledger.tickets.clone();
        for node in ledger
            .quarantined()
            .filter_map(|(key, _)| roster.number(key))
        {
            state.members.quarantine(node);
        }
        let mut jobs: Vec<(u64, JobId, Job)> = ledger
            .open_jobs()
            .map(|(id, open_job)| (open_job.number, id, restore_job(id, open_job, roster)))
            .collect();
        jobs.sort_by_key(|(number, id, _)| (*number, *id));
        state.queue = jobs.iter().map(|(_, id, _)| *id).collect();
        state.jobs = jobs.into_iter().map(|(_, id, job)| (id, job)).collect();
        state.restore_estimates(ledger, roster);
        state.just_restored = true;
        state
    }

    /// Finishes retracting the results of quarantined nodes, in case the previous leader stopped
    /// between two ledger entries. Runs once, before the first input.
    pub(super) fn finish_pending_retractions(&mut self, out: &mut Vec<Effect>) {
        if !std::mem::take(&mut self.just_restored) {
            return;
        }
        let is_quarantined = |node: &NodeId| self.members.is_quarantined(*node);
        let quarantined: Vec<NodeId> = self
            .members
            .iter()
            .map(|(node, _)| node)
            .filter(is_quarantined)
            .collect();
        for (id, job) in &mut self.jobs {
            let mut events: Vec<_> = quarantined
                .iter()
                .flat_map(|node| job.retract_unconfirmed(*node))
                .collect();
            events.extend(job.drop_stale());
            events
                .into_iter()
                .for_each(|event| emit_event(*id, event, out));
        }
    }

    /// Handles the loss of a blob by recomputing everything that depends on it. A specification
    /// cannot be recomputed, so its job fails.
    pub(super) fn on_blob_lost(&mut self, blob: BlobRef, out: &mut Vec<Effect>) {
        let mut unrecoverable = Vec::new();
        for (id, job) in &mut self.jobs {
            if job.spec == blob {
                unrecoverable.push(*id);
            }
            let is_lost = |work: &&Work| {
                job.accepted(work.kind, work.group)
                    .is_some_and(|record| record.output == blob)
            };
            let lost: Vec<Work> = job.items.keys().filter(is_lost).copied().collect();
            let events: Vec<_> = lost
                .into_iter()
                .filter_map(|work| job.retract(work, "its result was lost from the store"))
                .collect();
            let is_challenge_lost = job
                .challenge()
                .is_some_and(|challenge| challenge.blob == blob);
            if is_challenge_lost {
                job.set_challenge(None);
            }
            if is_challenge_lost || !events.is_empty() {
                // Abandon any challenge derivation or assembly in progress: its result is ignored.
                job.pending_challenge_commits = None;
                job.is_finishing = false;
                job.needs_advance = true;
            }
            events
                .into_iter()
                .for_each(|event| emit_event(*id, event, out));
            for candidate in job.drop_candidates_with(blob) {
                self.checking.remove(&candidate.epoch);
                out.push(Effect::Ack {
                    node: candidate.record.node,
                    epoch: candidate.epoch,
                });
            }
        }
        for id in unrecoverable {
            let text = "the specification's bytes were lost from the coordinator's store; submit \
                        again"
                .to_owned();
            self.fail_job(id, JobFailure::Pieces(text), out);
        }
    }

    /// Handles a node's description of a lease that it held before it connected: the lease is
    /// resumed or revoked.
    pub(super) fn on_held_lease(
        &mut self,
        node: NodeId,
        epoch: u64,
        held: &HeldLease,
        out: &mut Vec<Effect>,
    ) {
        let is_known = self.leases.belongs_to(epoch, node) || self.is_being_checked(node, epoch);
        if !is_known && !self.adopt_lease(node, epoch, held) {
            out.push(Effect::Revoke { node, epoch });
            return;
        }
        out.push(Effect::Resume {
            node,
            epoch,
            job: held.job,
        });
    }

    /// Adds an earlier leader's lease to the lease table if its job still needs the work. Returns
    /// whether it did.
    fn adopt_lease(&mut self, node: NodeId, epoch: u64, held: &HeldLease) -> bool {
        let id = held.job;
        let work = held.work;
        // Only epochs that the node listed in its greeting (the message with which it connected)
        // are adopted, each once, which bounds their number.
        let was_listed = self.members.take_held(node, epoch);
        // Only epochs of earlier terms are adopted: an epoch of this term that is not in the table
        // has ended or was never granted.
        if !was_listed
            || epoch == 0
            || epoch >= self.first_epoch_of_term
            || self.leases.get(epoch).is_some()
        {
            return false;
        }
        let is_trusted = self.members.get(node).is_some() && !self.members.is_quarantined(node);
        let Some(job) = self
            .jobs
            .get_mut(&id)
            .filter(|job| is_trusted && job.graph.is_none())
        else {
            return false;
        };
        let Some(dependencies) = job.item_inputs(work).filter(|dependencies| {
            dependencies.inputs == held.inputs && dependencies.extra == held.public_input
        }) else {
            return false;
        };
        let Some(item) = job
            .item_mut(work)
            .filter(|item| item.accepted.is_none() && item.candidate.is_none())
        else {
            return false;
        };
        // The item may have been leased to another node in the meantime; then the first result
        // wins.
        let expired = item.lease.is_some();
        if !expired {
            item.lease = Some(epoch);
        }
        job.record_start(work.kind, self.now_ms);
        job.waiting_since_ms = None;
        let since_ms = self.now_ms;
        let deadline_ms = self.now_ms + self.policy.lease_ms;
        let lease = Lease {
            job: id,
            work,
            node,
            needs: dependencies,
            since_ms,
            is_adopted: true,
            deadline_ms,
            progress_permille: 0,
            download_permille: 0,
            is_expired: expired,
            is_late: false,
            charged_us: 0,
        };
        self.leases.insert(epoch, lease);
        true
    }
}

/// Rebuilds a job, with its accepted results and its challenge, from its ledger record.
fn restore_job(id: JobId, open_job: &OpenJob, roster: &Roster) -> Job {
    let mut job = Job::new(id, open_job.model, open_job.spec, open_job.groups);
    for (work, accepted_result) in &open_job.accepted {
        let Some(node) = roster.number(accepted_result.node) else {
            continue;
        };
        // A stored job may have results of kinds that are no longer items.
        if job.items.contains_key(work) {
            job.record_earlier_usage(
                work.kind,
                accepted_result.core_us,
                accepted_result.peak_bytes,
            );
            job.set_result(
                *work,
                ResultRecord {
                    node,
                    needs: accepted_result.needs.clone(),
                    output: accepted_result.output,
                },
            );
        }
    }
    job.set_challenge(
        open_job
            .challenge
            .clone()
            .map(|(commits, public_input)| Challenge {
                commits,
                blob: public_input,
            }),
    );
    job
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use obelysk_coordinator_consensus::Machine as _;
    use obelysk_net::engine::{Verdict, WorkKind};

    use super::*;
    use crate::fact::Fact;
    use crate::ledger::Entry;
    use crate::messages::Input;

    const POLICY: Policy = Policy {
        lease_ms: 1000,
        away_grace_ms: 500,
        wait_deadline_ms: 10_000,
        retry_pause_ms: 1,
    };

    /// Returns a state restored in term 2, with an open job of one group.
    fn restored_state(job: JobId, model: [u8; 32]) -> State {
        let opened = Fact::JobOpened {
            job,
            number: 1,
            model,
            spec: BlobRef::of(b"spec"),
            groups: 1,
        };
        let mut ledger = Ledger::default();
        let entry = Entry::from_fact(&opened, &Roster::from_ledger(&ledger), 1)
            .expect("the fact refers to no node");
        ledger.apply(0, &entry.encode());
        State::restore(POLICY, &ledger, &Roster::from_ledger(&ledger), 2)
    }

    /// The node lists the lease in its greeting until it receives the verdict, but does not report
    /// the result again.
    #[test]
    fn a_node_that_delivered_before_reconnecting_gets_work() {
        let job = JobId([1; 32]);
        let model = [7; 32];
        let node = NodeId(1);
        let work = Work::new(WorkKind::Forward, 0);
        let mut state = restored_state(job, model);
        let greeting = || Input::NodeJoined {
            node,
            models: BTreeSet::from([model]),
            cores: 1,
            held: BTreeSet::from([5]),
        };
        state.apply(1, greeting());
        state.apply(
            2,
            Input::NodeHolds {
                node,
                epoch: 5,
                job,
                work,
                inputs: Vec::new(),
                extra: BlobRef::of(&[]),
            },
        );
        let done = Input::WorkDone {
            node,
            epoch: 5,
            output: BlobRef::of(b"hidden"),
            core_us: 1,
            peak_bytes: 1,
        };
        assert!(
            state
                .apply(3, done)
                .iter()
                .any(|effect| matches!(effect, Effect::Check { epoch: 5, .. }))
        );
        state.apply(4, Input::NodeAway { node });
        state.apply(5, greeting());
        let effects = state.apply(
            6,
            Input::CheckResult {
                job,
                work,
                epoch: 5,
                verdict: Verdict::Accept,
            },
        );
        let is_commit_assignment = |effect: &Effect| matches!(effect, Effect::Assign { work, .. } if work.kind == WorkKind::Commit);
        assert!(effects.iter().any(is_commit_assignment), "{effects:?}");
    }

    #[test]
    fn only_leases_listed_in_the_greeting_are_adopted_and_each_once() {
        let job = JobId([1; 32]);
        let model = [7; 32];
        let node = NodeId(1);
        let mut state = restored_state(job, model);
        state.apply(
            1,
            Input::NodeJoined {
                node,
                models: BTreeSet::from([model]),
                cores: 1,
                held: BTreeSet::from([5]),
            },
        );
        let mut report_lease = |now, epoch| {
            let work = Work::new(WorkKind::Forward, 0);
            let inputs = Vec::new();
            let public_input = BlobRef::of(&[]);
            let effects = state.apply(
                now,
                Input::NodeHolds {
                    node,
                    epoch,
                    job,
                    work,
                    inputs,
                    extra: public_input,
                },
            );
            let resumed = effects
                .iter()
                .any(|effect| matches!(effect, Effect::Resume { .. }));
            (resumed, state.leases.len())
        };
        assert_eq!(
            (2..=4)
                .map(|epoch| report_lease(2, epoch))
                .collect::<Vec<_>>(),
            [(false, 0); 3],
            "not listed in the greeting"
        );
        assert_eq!(
            [report_lease(3, 5), report_lease(3, 5)],
            [(true, 1); 2],
            "the same lease"
        );
        state.apply(
            4,
            Input::WorkFailed {
                node,
                epoch: 5,
                disagrees: false,
                reason: "out of memory".to_owned(),
            },
        );
        let repeated_report = Input::NodeHolds {
            node,
            epoch: 5,
            job,
            work: Work::new(WorkKind::Forward, 0),
            inputs: Vec::new(),
            extra: BlobRef::of(&[]),
        };
        let effects = state.apply(4, repeated_report);
        assert!(
            effects
                .iter()
                .any(|effect| matches!(effect, Effect::Revoke { epoch: 5, .. })),
            "{effects:?}"
        );
    }
}
