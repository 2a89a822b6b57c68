//! Executes the scheduler's effects in order, each only after the facts (ledger entries) that it
//! depends on are committed to the replicated log. The scheduler keeps accepting inputs in the
//! meantime.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::Poll;

use obelysk_coordinator_consensus::{Proposal, ProposeError};
use obelysk_coordinator_core::ledger::{Entry, JobOutcome};
use obelysk_coordinator_core::{Effect, Fact, Input, JobId, NodeId, Outbox};
use obelysk_net::identity::unix_now;
use obelysk_wire::{Cancel, Message, ResultAck, Resume};

use super::Scheduler;
use super::checks::{Assignment, CheckRequest};
use super::membership::display_name;
use crate::commands::{Command, Departure};
use crate::progress::{ProvedJob, Watcher};
use crate::store::BlobUnavailable;

/// Maximum number of queued effects and proposals. At this limit, no commands are accepted until
/// the log has caught up.
pub(super) const MAX_QUEUED_EFFECTS: usize = 4096;

/// The queued effects and the pending proposals that block them.
#[derive(Default)]
pub(super) struct EffectQueue {
    /// The effects in order, separated by numbered batches of facts that must be committed first.
    outbox: Outbox,
    /// Pending proposals, each with the number of its last batch.
    proposals: VecDeque<(u64, Proposal)>,
    /// Number of the last committed batch.
    committed_batch: u64,
}

impl EffectQueue {
    pub(super) fn is_full(&self) -> bool {
        self.outbox.len() >= MAX_QUEUED_EFFECTS
    }

    /// Waits until the oldest pending proposal completes; stays pending while there is none.
    /// Cancel-safe.
    pub(super) async fn wait_for_commit(&mut self) -> Result<(), ProposeError> {
        let outcome = poll_fn(|context| match self.proposals.front_mut() {
            Some((_, proposal)) => proposal.as_mut().poll(context),
            None => Poll::Pending,
        });
        outcome.await?;
        if let Some((last_batch, _)) = self.proposals.pop_front() {
            self.committed_batch = last_batch;
        }
        Ok(())
    }

    /// Returns the next effect that may run.
    fn next_ready(&mut self) -> Option<Effect> {
        while let Some(number) = self
            .outbox
            .blocking_batch()
            .filter(|number| *number <= self.committed_batch)
        {
            self.outbox.mark_committed(number);
        }
        self.outbox.next_effect()
    }
}

impl Scheduler {
    /// Applies an input to the state, proposes the resulting facts, and runs the effects that are
    /// ready.
    pub(super) fn feed(&mut self, input: Input) {
        let now_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        // A client that reconnects for the outcome of an ended job does not start a new job.
        let has_ended = matches!(&input, Input::JobSubmitted { job, .. } if self.ledger.lock().ended(*job).is_some());
        if !has_ended {
            self.observer.on_input(&input);
        }
        let effects = self.state.apply(now_ms, input);
        self.enqueue(effects);
    }

    /// Proposes the facts among these effects, and runs the effects that are ready.
    pub(super) fn enqueue(&mut self, mut effects: Vec<Effect>) {
        self.grant_retests(&mut effects);
        let batches = self.effects.outbox.enqueue(effects);
        let mut facts = batches.iter().flat_map(|(_, facts)| facts);
        if facts.any(|fact| matches!(fact, Fact::Failed { .. })) {
            // The ledger keeps no results of a failed job.
            self.accounts.settle();
        }
        // Propose all batches together: the log accepts a bounded number of concurrent proposals,
        // and refuses a leader that floods it.
        if let Some(last_batch) = batches.last().map(|(number, _)| *number) {
            let entries = batches
                .iter()
                .flat_map(|(_, facts)| facts)
                .flat_map(|fact| {
                    if let Some(entries) = self.retest_entries(fact) {
                        return entries;
                    }
                    let entry = Entry::from_fact(fact, &self.roster, unix_now());
                    if entry.is_none() {
                        tracing::error!(?fact, "a fact about an unknown node was not recorded");
                    }
                    entry.iter().map(Entry::encode).collect()
                });
            let proposal = self.consensus.propose(self.term, entries.collect());
            self.effects.proposals.push_back((last_batch, proposal));
        }
        self.run_ready_effects();
    }

    /// Executes all effects that are not waiting for a commit.
    pub(super) fn run_ready_effects(&mut self) {
        while let Some(effect) = self.effects.next_ready() {
            self.execute(effect);
        }
    }

    pub(super) fn execute(&mut self, effect: Effect) {
        if let Effect::Quarantine { node, .. } = effect
            && let Some(retest) = self.open_retest(node)
        {
            return self.request_retest(node, retest.describe());
        }
        self.observer
            .on_effect(&effect, &|node| self.node_label(node));
        self.settle_rerun(&effect);
        match effect {
            Effect::Record(_) => {}
            Effect::Assign {
                node,
                epoch,
                job,
                model,
                work,
                spec,
                needs,
            } => {
                self.store.grant_lease(epoch, node, job);
                let assignment = Assignment {
                    epoch,
                    job,
                    model,
                    work,
                    spec,
                    needs,
                };
                if node == NodeId::REFEREE {
                    self.run_referee(assignment)
                } else {
                    self.send(node, assignment.into_message())
                }
            }
            Effect::Resume { node, epoch, job } => {
                self.store.grant_lease(epoch, node, job);
                self.send(node, Message::Resume(Resume { epoch }));
            }
            Effect::Ack { node, epoch } => {
                self.store.end_lease(epoch);
                self.send(node, Message::ResultAck(ResultAck { epoch }));
            }
            Effect::Revoke { node, epoch } => {
                self.store.end_lease(epoch);
                self.send(node, Message::Cancel(Cancel { epoch }));
            }
            Effect::Check {
                node,
                job,
                work,
                epoch,
                spec,
                needs,
                output,
            } => {
                self.check(CheckRequest {
                    author: self.node_label(node),
                    job,
                    work,
                    epoch,
                    spec,
                    needs,
                    output,
                });
            }
            Effect::DeriveChallenge { job, spec, commits } => {
                self.derive_challenge(job, spec, commits)
            }
            Effect::Finish {
                job,
                spec,
                challenge,
                pieces,
            } => self.finish(job, spec, challenge, pieces),
            Effect::Quarantine { node, reason } => self.quarantine(node, &reason),
            Effect::Notify { job, event } => {
                let node_name = |node: NodeId| display_name(&self.nodes, node);
                self.watchers
                    .get_mut(&job)
                    .into_iter()
                    .flatten()
                    .for_each(|watcher| watcher.notify(&event, &node_name));
            }
            Effect::Task {
                job,
                opening,
                effect,
            } => self.execute_task_effect(job, opening, effect),
            Effect::Opened { job } => self.confirm_opened(job),
            Effect::Publish { job, .. } | Effect::FailJob { job, .. }
                if self.ledger.lock().ended(job).is_some() =>
            {
                self.report_outcome(job);
            }
            Effect::Publish { job, .. } => {
                self.report_failure(
                    job,
                    "a proof was committed to the replicated log but is missing from the ledger; \
                     report this with the coordinator's log"
                        .to_owned(),
                );
            }
            // The job was never opened, so nothing was recorded.
            Effect::FailJob { job, failure } => self.report_failure(job, failure.to_string()),
            Effect::Forgotten { job } => self.store.release(job, None),
        }
    }

    /// Confirms to the submitters that a job is accepted, and reports its outcome if it has already
    /// ended.
    fn confirm_opened(&mut self, job: JobId) {
        for reply in self.pending_submissions.remove(&job).unwrap_or_default() {
            let _ = reply.send(());
        }
        let ledger = self.ledger.lock();
        let is_open = ledger.open_jobs().any(|(id, _)| id == job);
        let has_ended = ledger.ended(job).is_some();
        drop(ledger);
        match (is_open, has_ended) {
            (true, _) => {}
            (false, true) => self.report_outcome(job),
            (false, false) => self.report_failure(
                job,
                "the outcome of this job is no longer retained; submit again".to_owned(),
            ),
        }
    }

    /// Releases a job's blobs and reports its failure to its watchers.
    fn report_failure(&mut self, job: JobId, reason: String) {
        self.store.release(job, None);
        self.pending_submissions.remove(&job);
        for watcher in self.watchers.remove(&job).unwrap_or_default() {
            watcher.send_result(job, Err(reason.clone()));
        }
    }

    /// Reports a job's outcome from the ledger to all its watchers. The proof may have to be read
    /// from disk.
    fn report_outcome(&mut self, job: JobId) {
        let watchers: Vec<Watcher> = self.watchers.remove(&job).unwrap_or_default();
        let outcome = self.ledger.lock().ended(job).map(|ended| ended.end.clone());
        let (proof, statistics) = match outcome {
            Some(JobOutcome::Proved {
                proof,
                took: statistics,
            }) => (proof, statistics),
            Some(JobOutcome::Failed { reason }) => {
                self.store.release(job, None);
                return watchers
                    .into_iter()
                    .for_each(|watcher| watcher.send_result(job, Err(reason.clone())));
            }
            None => return,
        };
        let report = statistics.report(&self.roster);
        let node_name = |key| {
            self.roster
                .number(key)
                .map_or_else(|| key.to_string(), |node| display_name(&self.nodes, node))
        };
        let nodes: Vec<String> = statistics.nodes.iter().map(|key| node_name(*key)).collect();
        // Take the proof from memory now, because the release below drops it.
        let in_memory = self.store.get_cached(proof);
        self.store.release(job, Some(proof));
        let store = self.store.clone();
        let notify_watchers = move || {
            let bytes = match in_memory.map_or_else(|| store.get_proof(proof), Ok) {
                // The term has ended. Waiting clients reconnect and ask the new leader.
                Err(BlobUnavailable::TermEnded) => return,
                loaded => loaded
                    .map_err(|_| "the proof was lost from the coordinator's store; submit again"),
            };
            for watcher in watchers {
                let end = bytes.clone().map(|proof| ProvedJob {
                    proof,
                    report: report.clone(),
                    nodes: nodes.clone(),
                });
                watcher.send_result(job, end.map_err(str::to_owned));
            }
        };
        tokio::task::spawn_blocking(notify_watchers);
    }

    /// Sends a message to a node. A session that does not keep up is dropped; its node reconnects
    /// and resumes.
    pub(super) fn send(&mut self, node: NodeId, message: Message) {
        let Some(record) = self.nodes.get_mut(&node) else {
            return;
        };
        if let Some(handle) = &record.session
            && handle.messages.try_send(message).is_err()
        {
            let session = handle.session;
            record.session = None;
            record.departure = Some(Departure::now(false));
            tracing::warn!(%node, session, "session does not keep up; dropped");
            let commands = self.commands.clone();
            tokio::spawn(async move { commands.send(Command::SessionDropped { node }).await });
        }
    }
}
