//! Decides which proof of an answer is queued, and keeps the records in step with the queue.
//!
//! A client that asks for continued proofs gets them, and so do a named user's [turns](super::turns).
//! Other answers share a batch. A turn's request does not say which proof its client will fetch, so
//! while the turn waits, the queue may exchange one for the other.

use super::Inner;
use super::batch::QueuedAnswer;
use super::record::{State, Variant};
use crate::id::ProofId;
use crate::model::Model;
use crate::scope::Scope;
use obelysk_net::identity::unix_now;
use std::sync::Arc;

impl Inner {
    /// Queues the proof of an answer that costs least, for a client that accepts any.
    pub(super) fn enqueue_default(&mut self, mut answer: QueuedAnswer) {
        let record = self.records.get(&answer.id);
        let wants_own = record.is_some_and(|record| record.wants_own);
        answer.can_be_turn = self.can_be_turn(&answer) && !wants_own;
        if answer.keeps_checkpoints || answer.can_be_turn {
            answer.earlier_turn = self.note_turn(&answer);
        }
        let is_turn = answer.can_be_turn
            && (answer.earlier_turn.is_some() || self.parents.has_earlier_turn(&answer));
        if !answer.keeps_checkpoints && !is_turn {
            return self.enqueue(answer, Variant::Own);
        }
        if let Some(turn) = answer.earlier_turn {
            self.begin_chain_with(turn.id);
        }
        self.enqueue(answer, Variant::Continued);
    }

    /// Gives a chat's first turn a continued proof after all, if it still waits for its batch.
    /// Otherwise the second turn proves those tokens again.
    fn begin_chain_with(&mut self, id: ProofId) {
        let Some(record) = self.records.get_mut(&id).filter(|it| !it.wants_own) else {
            return;
        };
        let is_first_turn = |answer: &QueuedAnswer| {
            (answer.id, answer.variant) == (id, Variant::Own)
                && answer.can_be_turn
                && answer.failed_attempts == 0
        };
        if let Some(index) = self.waiting.iter().position(is_first_turn) {
            record.own = State::Deferred;
            let answer = self.waiting.remove(index);
            self.enqueue(answer, Variant::Continued);
        }
    }

    /// Removes a turn's continued proof from the queue, unless a client has asked for it.
    fn cancel_continued(&mut self, id: ProofId) {
        let is_unasked = |answer: &QueuedAnswer| {
            (answer.id, answer.variant) == (id, Variant::Continued)
                && !answer.keeps_checkpoints
                && !answer.is_awaited
        };
        if let Some(index) = self.waiting.iter().position(is_unasked)
            && let Some(record) = self.records.get_mut(&id)
        {
            self.waiting.remove(index);
            record.continued = None;
        }
    }

    /// Ends the wait of a scope's continued proofs, because one of them may need the others as parents.
    fn hurry_chains(&mut self, scope: &Scope) {
        for answer in &mut self.waiting {
            answer.is_awaited |= answer.variant == Variant::Continued && answer.owner == *scope;
        }
    }

    /// Queues one proof of an answer, which must have its logged decoding.
    pub(super) fn enqueue(&mut self, mut answer: QueuedAnswer, variant: Variant) {
        let Some(record) = self.records.get_mut(&answer.id) else {
            return;
        };
        match variant {
            Variant::Compressed => return self.enqueue_compressed(answer),
            Variant::Own | Variant::Conversation => {
                answer.variant = Variant::Own;
                self.cancel_continued(answer.id);
            }
            Variant::Continued => {
                answer.variant = Variant::Continued;
                if record.own.is_missing() {
                    record.own = State::Deferred;
                }
                if answer.keeps_checkpoints || record.is_awaited {
                    self.hurry_chains(&answer.owner);
                }
                answer.inherited_tokens = self.expected_inheritance(&answer);
            }
        }
        self.push(answer);
    }

    /// Returns the number of tokens that an answer's continued proof is likely to inherit.
    fn expected_inheritance(&self, answer: &QueuedAnswer) -> usize {
        let parent = self.choose_parent(answer).ok();
        let proved = parent.map(|parent| parent.checkpoint.inheritable(answer.prompt()));
        // A text's last token has no row.
        let pending = self.pending_parent(answer).map(|turn| turn.tokens - 1);
        proved.max(pending).unwrap_or(0)
    }

    /// Puts an answer at the end of the queue.
    pub(super) fn push(&mut self, mut answer: QueuedAnswer) {
        if self.sharing.is_follower {
            return;
        }
        self.proving.remove(&(answer.id, answer.variant));
        if let Some(record) = self.records.get_mut(&answer.id) {
            record.set(answer.variant, State::Queued);
            record.queued_unix_s.get_or_insert_with(unix_now);
            answer.is_awaited |= record.is_awaited;
        }
        if let Some(&max_sequences) = self.max_sequences.get(&answer.model) {
            answer.max_sequences = max_sequences;
        }
        self.waiting.push(answer);
    }

    /// Ends the batching delay of the proof that a client waits for.
    pub(super) fn hurry(&mut self, id: ProofId, wanted: Variant) {
        let Some(record) = self.records.get_mut(&id) else {
            return;
        };
        // The answer may not be logged yet. Then its proof is hurried as soon as it is queued.
        record.is_awaited |= wanted != Variant::Compressed && record.state(wanted).is_pending();
        let variant = record.resolve(wanted);
        let mut waiting = self.waiting.iter_mut();
        let Some(answer) = waiting.find(|it| (it.id, it.variant) == (id, variant)) else {
            return;
        };
        answer.is_awaited = true;
        if variant == Variant::Continued {
            let scope = answer.owner.clone();
            self.hurry_chains(&scope);
        }
    }

    /// Learns the models' limits, also for the answers that already wait.
    pub(super) fn set_models(&mut self, models: &[Arc<Model>]) {
        let max_sequences =
            |model: &Arc<Model>| (model.id, model.about.registered.descriptor.max_sequences());
        self.max_sequences = models.iter().map(max_sequences).collect();
        for answer in std::mem::take(&mut self.waiting) {
            self.push(answer);
        }
    }
}
