//! Acts on the verdicts of the checker, which verifies nodes' results: accepts a result,
//! quarantines its author, or opens a dispute for a third party to settle.
//!
//! Only the author of a rejected result can be at fault, and is quarantined.
//!
//! A result that contradicts an earlier one may be the fault of either author. If one node produced
//! both, that node is quarantined.
//! Otherwise an uninvolved node runs the item again. If its result is accepted, the
//! first reporter lied; if not, the earlier result's author lied. A result from the referee (the
//! coordinator's own prover) needs no confirmation.
//!
//! If no uninvolved node is left, one of the two nodes is excluded from this job and the other
//! redoes both items. Any further lie is then attributable to that node, because a wrong
//! computation cannot be proved.

use obelysk_net::engine::{Verdict, WorkKind};

use crate::acceptance::LeaseUsage;
use crate::fact::Fact;
use crate::job::{CandidateResult, Dispute};
use crate::limits::MAX_TIES;
use crate::messages::{Effect, emit_event};
use crate::outcome::{JobEvent, JobFailure};
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

impl State {
    pub(super) fn on_check_result(
        &mut self,
        id: JobId,
        work: Work,
        epoch: u64,
        verdict: Verdict,
        out: &mut Vec<Effect>,
    ) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let Some(item) = job.item_mut(work) else {
            return;
        };
        let Some(candidate) = item.candidate.take_if(|candidate| candidate.epoch == epoch) else {
            return;
        };
        self.checking.remove(&epoch);
        let node = candidate.record.node;
        self.apply_verdict(id, work, candidate, verdict, out);
        // Acknowledge last, so that the verdict's consequences are recorded before the node drops
        // the result.
        out.push(Effect::Ack { node, epoch });
    }

    fn apply_verdict(
        &mut self,
        id: JobId,
        work: Work,
        candidate: CandidateResult,
        verdict: Verdict,
        out: &mut Vec<Effect>,
    ) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let node = candidate.record.node;
        let quarantined = self.members.is_quarantined(node);
        // Ignore a result that was checked against since-retracted results, or whose author is
        // quarantined.
        if quarantined || job.item_inputs(work).as_ref() != Some(&candidate.record.needs) {
            return;
        }
        job.drop_stale_dispute(work);
        let is_inconsistent = job.contradicts_own_commit(work, &candidate.record);
        let is_outdated = job.predates_cross_check(work, node, candidate.epoch);
        if !self.may_settle(id, work, node) {
            return;
        }
        match verdict {
            Verdict::Accept if is_outdated => {}
            Verdict::Accept if is_inconsistent => {
                let reason = format!("{work} of job {id}: the node's commit named another state");
                self.quarantine(node, reason, out);
            }
            Verdict::Accept => self.accept_result(id, work, candidate, out),
            Verdict::Reject(reason) => {
                self.quarantine(node, format!("{work} of job {id}: {reason}"), out);
            }
            Verdict::Dispute(reason) => self.on_contradiction(id, work, node, reason, out),
        }
    }

    fn accept_result(
        &mut self,
        id: JobId,
        work: Work,
        candidate: CandidateResult,
        out: &mut Vec<Effect>,
    ) {
        let now = self.now_ms;
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        job.record_usage(work.kind, now, &candidate);
        let Some(item) = job.item_mut(work) else {
            return;
        };
        let CandidateResult {
            record,
            core_us,
            peak_bytes,
            ..
        } = candidate;
        let node = record.node;
        item.lease = None;
        item.hedge_lease = None;
        let dispute = item.dispute.take();
        let challenge = job.current_challenge();
        let usage = LeaseUsage {
            core_us,
            peak_bytes,
        };
        job.accept(id, work, record, Some(usage), out);
        job.drop_stale_after(work, challenge)
            .into_iter()
            .for_each(|event| emit_event(id, event, out));
        // Any other node would have to commit to the whole group again.
        if work.kind == WorkKind::Commit && node != NodeId::REFEREE {
            job.assign_group(work.group, node);
            job.needs_planning = true;
        }
        // Revoke all other leases of the item, whether live or expired.
        self.revoke_leases(self.leases.of_item(id, work), out);
        if let Some(Dispute {
            reporter, reason, ..
        }) = dispute.filter(|dispute| dispute.reporter != node)
        {
            self.quarantine(
                reporter,
                format!("{work} of job {id}: {reason}; {node} computed it correctly"),
                out,
            );
        }
    }

    /// Returns whether this node's result may count while the item is disputed. A lease from before
    /// the dispute can still deliver a result from an involved node, or from an ordinary node when
    /// only the referee may decide. Such a result is ignored.
    pub(super) fn may_settle(&self, id: JobId, work: Work, node: NodeId) -> bool {
        let Some(job) = self.jobs.get(&id) else {
            return false;
        };
        let Some(dispute) = job.items.get(&work).and_then(|item| item.dispute.as_ref()) else {
            return true;
        };
        if self.referee(job).is_some() {
            return node == NodeId::REFEREE;
        }
        let author = job.suspect_result(work).map(|(_, author)| author);
        node != dispute.reporter && Some(node) != author
    }

    /// Handles a wrong result for `work` from `node`, or its report that the item's inputs cannot
    /// be right. Either `node` or the author of the preceding result is at fault.
    pub(super) fn on_contradiction(
        &mut self,
        id: JobId,
        work: Work,
        node: NodeId,
        reason: String,
        out: &mut Vec<Effect>,
    ) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let dependencies = job.item_inputs(work);
        let Some((preceding_work, author)) = job.suspect_result(work) else {
            self.quarantine(node, format!("{work} of job {id}: {reason}"), out);
            return;
        };
        let author_quarantined = self.members.is_quarantined(author);
        let Some(item) = job.item_mut(work) else {
            return;
        };
        let is_second_report = item
            .dispute
            .as_ref()
            .is_some_and(|dispute| dispute.reporter != node);
        if node == author || author == NodeId::REFEREE {
            self.quarantine(node, format!("{work} of job {id}: {reason}"), out);
        } else if author_quarantined {
            item.dispute = None;
            let events = job.retract(preceding_work, "its author was quarantined");
            events
                .into_iter()
                .for_each(|event| emit_event(id, event, out));
        } else if node == NodeId::REFEREE || is_second_report {
            item.dispute = None;
            let events = job.retract(preceding_work, "two other nodes contradict it");
            events
                .into_iter()
                .for_each(|event| emit_event(id, event, out));
            self.quarantine(
                author,
                format!("{preceding_work} of job {id}: contradicted by {node} at {work}: {reason}"),
                out,
            );
        } else {
            item.dispute = dependencies.map(|dependencies| Dispute {
                reporter: node,
                reason: reason.clone(),
                needs: dependencies,
                since_ms: self.now_ms,
            });
            out.push(Effect::Notify {
                job: id,
                event: JobEvent::Disputed { work, node, reason },
            });
        }
    }

    /// Resolves a dispute that no uninvolved node can settle.
    pub(super) fn break_tie(&mut self, id: JobId, work: Work, out: &mut Vec<Effect>) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        job.unresolved_disputes += 1;
        if job.unresolved_disputes > MAX_TIES {
            self.fail_job(id, JobFailure::Undecidable { work }, out);
            return;
        }
        let (preceding_work, author) = job.suspect_result(work).unzip();
        let Some(Dispute { reporter, .. }) =
            job.item_mut(work).and_then(|item| item.dispute.take())
        else {
            return;
        };
        let is_connected = |node: &NodeId| self.members.is_connected(*node);
        match author.filter(is_connected) {
            // Only the author is left, so it runs the item itself and its own proof decides.
            Some(_) if !is_connected(&reporter) => self.exclude_node(id, reporter),
            _ => {
                let reason = "it was contradicted and no other node could settle the dispute";
                let events =
                    preceding_work.and_then(|preceding_work| job.retract(preceding_work, reason));
                events
                    .into_iter()
                    .for_each(|event| emit_event(id, event, out));
                author
                    .into_iter()
                    .for_each(|author| self.exclude_node(id, author));
            }
        }
    }

    /// Quarantines a node on evidence that the caller has, and returns the effects to execute. Two
    /// other nodes must have contradicted it as a stage of generation, or it must have failed a trial.
    pub fn quarantine_node(&mut self, node: NodeId, reason: String) -> Vec<Effect> {
        let mut effects = Vec::new();
        if !self.members.is_quarantined(node) {
            self.finish_pending_retractions(&mut effects);
            self.quarantine(node, reason, &mut effects);
            self.advance_jobs(&mut effects);
            self.schedule(false, &mut effects);
        }
        effects
    }

    /// Excludes a node from the cluster and retracts all of its results that no other result
    /// confirms.
    pub(super) fn quarantine(&mut self, node: NodeId, reason: String, out: &mut Vec<Effect>) {
        if node == NodeId::REFEREE {
            // The coordinator's own engine and checker disagree. No node is at fault, and no job
            // can be decided.
            let proofs = self.jobs.values().filter(|job| job.graph.is_none());
            let jobs: Vec<JobId> = proofs.map(|job| job.id).collect();
            for id in jobs {
                self.fail_job(
                    id,
                    JobFailure::Pieces(format!(
                        "internal error: the coordinator's own engine fails its own check: \
                         {reason}"
                    )),
                    out,
                );
            }
            return;
        }
        // Record the node even if it has left, so that it cannot rejoin.
        self.members.quarantine(node);
        out.push(Effect::Record(Fact::Quarantined {
            node,
            reason: reason.clone(),
        }));
        self.drop_leases(node, None, out);
        for (id, job) in self.jobs.iter_mut().filter(|(_, job)| job.graph.is_none()) {
            let event = JobEvent::Quarantined {
                node,
                reason: reason.clone(),
            };
            out.push(Effect::Notify { job: *id, event });
            job.retract_unconfirmed(node)
                .into_iter()
                .for_each(|event| emit_event(*id, event, out));
            job.drop_disputes_raised_by(node);
        }
        out.push(Effect::Quarantine { node, reason });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use obelysk_wire::BlobRef;

    use super::*;
    use crate::job::{Challenge, Job, ResultRecord};
    use crate::messages::Input;
    use crate::types::{Needs, Policy};

    const ID: JobId = JobId([1; 32]);
    const MODEL: [u8; 32] = [7; 32];
    const POLICY: Policy = Policy {
        lease_ms: 100,
        away_grace_ms: 50,
        wait_deadline_ms: 1000,
        retry_pause_ms: 1,
    };
    /// Produced all results that precede the checked item.
    const AUTHOR: NodeId = NodeId(1);
    /// Disputed the preceding result.
    const REPORTER: NodeId = NodeId(2);
    /// Produced the checked result.
    const THIRD_NODE: NodeId = NodeId(3);

    fn result(job: &Job, work: Work, node: NodeId) -> ResultRecord {
        ResultRecord {
            node,
            needs: job.item_inputs(work).expect("ready"),
            output: BlobRef::of(work.to_string().as_bytes()),
        }
    }

    fn accept_result(job: &mut Job, work: Work) {
        let record = result(job, work, AUTHOR);
        job.set_result(work, record);
    }

    fn add_dispute(job: &mut Job, work: Work, dependencies: Needs) {
        job.item_mut(work).unwrap().dispute = Some(Dispute {
            reporter: REPORTER,
            reason: "the inputs are wrong".to_owned(),
            needs: dependencies,
            since_ms: 0,
        });
    }

    /// Returns a job of one group whose items are accepted up to and including `last_kind`.
    fn job_done_through(last_kind: WorkKind) -> Job {
        let mut job = Job::new(crate::JobId([1; 32]), MODEL, BlobRef::of(b"spec"), 1);
        for kind in WorkKind::OF_GROUP
            .into_iter()
            .filter(|kind| *kind <= last_kind)
        {
            if kind == WorkKind::Prove {
                let commits = job.settled_commits().expect("committed");
                job.set_challenge(Some(Challenge {
                    commits,
                    blob: BlobRef::of(b"challenge"),
                }));
            }
            accept_result(&mut job, Work::new(kind, 0));
        }
        job
    }

    /// Returns the nodes quarantined after `verdict` on a proof that was disputed under the same
    /// challenge or under another one.
    fn quarantined_nodes(same_challenge: bool, verdict: Verdict) -> Vec<NodeId> {
        let mut job = job_done_through(WorkKind::Commit);
        let work = Work::new(WorkKind::Prove, 0);
        let epoch = 9;
        let commits = job.settled_commits().expect("committed");
        job.set_challenge(Some(Challenge {
            commits,
            blob: BlobRef::of(b"challenge"),
        }));
        let record = result(&job, work, THIRD_NODE);
        let dependencies = record.needs.clone();
        let other_dependencies = Needs {
            extra: BlobRef::of(b"another challenge"),
            ..dependencies.clone()
        };
        add_dispute(
            &mut job,
            work,
            if same_challenge {
                dependencies
            } else {
                other_dependencies
            },
        );
        job.item_mut(work).unwrap().candidate = Some(CandidateResult {
            epoch,
            record,
            core_us: 1,
            peak_bytes: 1,
        });
        let mut state = State::new(POLICY);
        state.jobs.insert(ID, job);
        state.queue.push(ID);
        state.checking.insert(epoch, (ID, work));
        for node in [AUTHOR, REPORTER, THIRD_NODE] {
            state.apply(
                1,
                Input::NodeJoined {
                    node,
                    models: BTreeSet::from([MODEL]),
                    cores: 1,
                    held: BTreeSet::new(),
                },
            );
        }
        let effects = state.apply(
            2,
            Input::CheckResult {
                job: ID,
                work,
                epoch,
                verdict,
            },
        );
        let quarantined = |effect| {
            if let Effect::Quarantine { node, .. } = effect {
                Some(node)
            } else {
                None
            }
        };
        effects.into_iter().filter_map(quarantined).collect()
    }

    #[test]
    fn a_dispute_about_other_inputs_quarantines_no_node() {
        let dispute = || Verdict::Dispute("it differs".to_owned());
        assert_eq!(
            quarantined_nodes(true, dispute()),
            [AUTHOR],
            "two nodes contradict the author"
        );
        assert_eq!(
            quarantined_nodes(true, Verdict::Accept),
            [REPORTER],
            "a third node computed it correctly"
        );
        for verdict in [dispute(), Verdict::Accept] {
            assert!(quarantined_nodes(false, verdict).is_empty());
        }
    }
}
