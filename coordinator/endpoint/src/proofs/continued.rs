//! Makes the continued proof of one answer (`docs/specification/continued.md`), or falls back to its
//! proof of format 4.

use super::batch::Batch;
use super::lineage::{Lineage, Parent, StoredCheckpoint};
use super::outcome::Event;
use super::parents::{Candidate, may_be_parent};
use super::statement::measure_batch;
use super::{Proofs, ProveError, Prover, Variant};
use crate::model::Model;
use obelysk_net::identity::unix_now;
use obelysk_protocol::circuit::continued::Answer;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::Checkpoint;

/// A continued proof that its prover has verified.
pub struct ContinuedProof {
    /// The bytes of all links.
    pub proof: Vec<u8>,
    /// The checkpoint of its verdict.
    pub checkpoint: Checkpoint,
}

/// The reason why a prover returned no continued proof.
#[derive(Debug)]
pub enum ContinueError {
    /// It cannot make any now, for a reason that clients see. The answer gets a proof of format 4.
    Unsupported(String),
    /// It is unavailable, or proving failed.
    Prove(ProveError),
}

impl From<ProveError> for ContinueError {
    fn from(error: ProveError) -> Self {
        Self::Prove(error)
    }
}

impl Batch {
    /// Returns the statement of a measured batch that has one sequence.
    fn only_answer(&self) -> Option<Answer> {
        let [sequence] = self.sequences[..] else {
            return None;
        };
        let (prompt, completion) = self.ids.split_at_checked(sequence.prompt as usize)?;
        let lists = self.lists().pop().unwrap_or_default();
        Answer::new(prompt, completion, sequence.sampling, lists)
    }
}

impl Proofs {
    pub(crate) fn refusal(&self, model: &Digest) -> Option<String> {
        self.inner().refusals.get(model).cloned()
    }

    /// Proves a batch of one answer, from its best parent, and stores the proof.
    pub(super) fn prove_continued(
        &self,
        model: &Model,
        prover: &mut dyn Prover,
        batch: &mut Batch,
    ) -> Result<(), ProveError> {
        // The answer may have been queued before a restart with other options.
        if let Some(reason) = self.refusal(&model.id) {
            self.fall_back(batch, reason);
            return Ok(());
        }
        measure_batch(model, batch)?;
        let (Some(answer), Some(queued)) = (batch.only_answer(), batch.answers().next()) else {
            return Err(ProveError::Failed(
                "a continued proof has one answer".to_owned(),
            ));
        };
        let parent = self.inner().choose_parent(queued).cloned();
        let checkpoint = parent.as_ref().ok().map(|parent| &parent.checkpoint);
        let on_progress = |percent: u8| self.set_progress(batch, percent);
        let proved = match prover.prove_continued(model, &answer, checkpoint, &on_progress) {
            Ok(proved) => proved,
            Err(ContinueError::Prove(error)) => return Err(error),
            Err(ContinueError::Unsupported(reason)) => {
                self.fall_back(batch, reason);
                return Ok(());
            }
        };
        let _files_guard = self.lock_files();
        let event = self.store_proof(batch.variant, &proved.proof)?;
        self.end_backoff();
        self.finish_continued(batch, &event, parent, proved.checkpoint)
    }

    /// Records a stored proof with its place in the chain, and offers it as a parent.
    pub(super) fn finish_continued(
        &self,
        batch: &Batch,
        event: &Event,
        parent: Result<Candidate, &str>,
        checkpoint: Checkpoint,
    ) -> Result<(), ProveError> {
        let invalid = || ProveError::Failed("a continued proof has one logged answer".to_owned());
        let queued = batch.answers().next().ok_or_else(invalid)?;
        let (id, scope) = (queued.id, queued.owner.clone());
        let last_token = *queued.ids.last().ok_or_else(invalid)?;
        let entry = self.entry(id).ok_or_else(invalid)?.number;
        let stored = StoredCheckpoint::new(&checkpoint, self.data_key.as_ref());
        let mut lineage = Lineage {
            checkpoint: stored.map_err(|error| ProveError::Away(error.to_string()))?,
            inherited_tokens: 0,
            new_tokens: checkpoint.ids().len(),
            parent: None,
            reason: parent.as_ref().err().map(|&reason| reason.to_owned()),
            depth: 1,
            since: unix_now(),
        };
        if let Ok(parent) = parent {
            let mut inner = self.inner();
            let expired = || ProveError::Away("the parent's proof has expired".to_owned());
            let earlier = inner.lineage(parent.parent.id).ok_or_else(expired)?;
            lineage.depth += earlier.depth;
            if parent.scope == scope {
                lineage.since = earlier.since;
            }
            lineage.inherited_tokens = parent.checkpoint.inheritable(queued.prompt());
            lineage.new_tokens -= lineage.inherited_tokens;
            lineage.parent = Some(parent.parent);
            inner.parents.remember(parent);
        }
        // The next process would prove an unrecorded parent again, and might continue its own child.
        if self.record_outcome(
            batch.variant,
            &batch.members,
            event,
            Some(Box::new(lineage)),
        ) && may_be_parent(&scope, &queued.decoding)
        {
            self.inner().parents.remember(Candidate {
                parent: Parent { id, entry },
                scope,
                checkpoint,
                last_token,
            });
        }
        self.notify();
        Ok(())
    }

    /// Gives up on a batch's proof, and queues the own proofs of its answers instead.
    pub(super) fn fall_back(&self, batch: &Batch, reason: String) {
        self.finish_batch(batch, &Event::Failed { reason });
        let ids: Vec<_> = batch.answers().map(|answer| answer.id).collect();
        // The answers have just left their places in the queue, so the limit need not be checked.
        if let Err(error) = self.demand(&ids, Variant::Own, usize::MAX) {
            tracing::error!(%error, "cannot read an answer from the log");
        }
    }
}
