//! Decides which proof of an answer is queued, and keeps the records in step with the queue.

use super::batch::{Batching, QueuedAnswer};
use super::record::{State, Variant};
use super::{Inner, conversation};
use crate::id::ProofId;
use crate::model::Model;
use crate::scope::Scope;
use obelysk_net::identity::unix_now;
use obelysk_protocol::circuit::lists::check_model;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// For this long after a key has asked for a released proof, its answers get that one unasked.
const RELEASED_MEMORY: Duration = Duration::from_secs(24 * 3600);
/// Turns that would be continued share a conversation's proof instead, while nobody waits for them
/// and the text has at most this many tokens. Reading the weights once then saves more than it costs
/// to prove that text again for its first checkpoint.
const MAX_JOINED_TOKENS: usize = 1024;

impl Inner {
    fn wants_released(&self, key: &str) -> bool {
        let asked_at = self.released_requests.get(key);
        self.is_released_only || asked_at.is_some_and(|at| at.elapsed() < RELEASED_MEMORY)
    }

    /// Queues the proof of a new answer that its key is expected to ask for.
    pub(super) fn enqueue_default(&mut self, answer: QueuedAnswer) {
        let wanted = if answer.keeps_checkpoints && self.is_released_only {
            self.enqueue(answer.clone(), Variant::Continued);
            Variant::Released
        } else if answer.keeps_checkpoints {
            Variant::Continued
        } else if self.wants_released(answer.key()) {
            Variant::Released
        } else {
            Variant::Preferred
        };
        self.enqueue(answer, wanted);
    }

    /// Queues an answer's continued proof, and puts off its others.
    fn enqueue_continued(&mut self, mut answer: QueuedAnswer) {
        let Some(record) = self.records.get_mut(&answer.id) else {
            return;
        };
        record.defer_to_continued();
        answer.variant = Variant::Continued;
        let can_wait = !record.is_awaited
            && record.released == State::Deferred
            && record.preferred == Some(State::Deferred);
        let parent = self.choose_parent(&answer).ok();
        let inherited = parent.map(|parent| parent.checkpoint.inheritable(answer.prompt()));
        answer.inherited_tokens = inherited.unwrap_or(0);
        answer.turn.can_join = can_wait
            && answer.ids.len() <= MAX_JOINED_TOKENS
            && conversation::can_be_turn(&answer)
            && inherited.is_none();
        answer.turn.continues = answer.turn.can_join && self.last_turns.note(&answer);
        if !answer.turn.can_join {
            self.start_chains(&answer.owner);
        }
        self.push(answer);
    }

    /// Ends the wait of a scope's continued proofs for further turns. They are then proved in their
    /// order, so that each finds the earlier ones as parents.
    fn start_chains(&mut self, scope: &Scope) {
        for answer in &mut self.waiting {
            answer.turn.can_join &= answer.variant != Variant::Continued || answer.owner != *scope;
        }
    }

    /// Queues one proof of an answer, which must have its logged decoding.
    pub(super) fn enqueue(&mut self, mut answer: QueuedAnswer, wanted: Variant) {
        let Some(record) = self.records.get_mut(&answer.id) else {
            return;
        };
        let has_other_entry = record.continued == Some(State::Queued);
        match wanted {
            Variant::Continued => return self.enqueue_continued(answer),
            Variant::Compressed => return self.enqueue_compressed(answer),
            Variant::Released => answer.variant = Variant::Released,
            Variant::Preferred => {
                // The answer's own proof serves as both, unless the answer joins a conversation.
                record.preferred = None;
                if !record.released.is_missing() {
                    return;
                }
                answer.variant = Variant::Released;
                answer.turn.can_join = conversation::can_be_turn(&answer);
                answer.turn.continues = answer.turn.can_join && self.last_turns.note(&answer);
                record.is_late |= answer.turn.continues;
            }
        }
        // An answer must not join a conversation twice.
        if has_other_entry {
            self.start_chains(&answer.owner);
        }
        self.push(answer);
    }

    /// Puts an answer or a conversation into the queue, and joins it with its waiting turns.
    pub(super) fn push(&mut self, mut answer: QueuedAnswer) {
        if self.sharing.is_follower {
            return;
        }
        answer.turn.can_join &= !self.wants_released(answer.key());
        // Generations may have ended while the answer was out of the queue.
        let is_generating = |id: &ProofId| {
            self.records
                .get(id)
                .is_some_and(|record| record.entry.is_none())
        };
        answer.turn.successors.retain(is_generating);
        let mut position = self.waiting.len();
        // Before the first prover starts, the limits are unknown and the turns wait as they are.
        if let Some(max_spans) = &self.max_spans {
            match max_spans.get(&answer.model) {
                Some(&max_span) => {
                    (position, answer) = conversation::join(&mut self.waiting, answer, max_span)
                }
                None => answer.turn.can_join = false,
            }
        }
        if answer.is_conversation() {
            for turn in answer.turns().filter(|it| it.variant == Variant::Continued) {
                if let Some(record) = self.records.get_mut(&turn.id) {
                    record.continued.take_if(|state| *state == State::Queued);
                    record.is_unread = false;
                }
            }
            answer.variant = Variant::Preferred;
        }
        let mut is_awaited = false;
        for turn in answer.turns() {
            self.proving.remove(&(turn.id, answer.variant));
            let Some(record) = self.records.get_mut(&turn.id) else {
                continue;
            };
            if answer.is_conversation() && record.preferred.is_none() {
                record.defer_released();
            }
            record.set(answer.variant, State::Queued);
            record.queued_unix_s.get_or_insert_with(unix_now);
            is_awaited |= record.is_awaited;
        }
        answer.is_awaited |= is_awaited;
        if let Some(&max_sequences) = self.max_sequences.get(&answer.model) {
            answer.max_sequences = max_sequences;
        }
        self.waiting.insert(position, answer);
    }

    /// Gives turns of a conversation their own proofs instead.
    pub(super) fn separate(&mut self, turns: Vec<QueuedAnswer>, is_urgent: bool) {
        if self.sharing.is_follower {
            return;
        }
        for mut turn in turns {
            self.proving.remove(&(turn.id, Variant::Preferred));
            let Some(record) = self.records.get_mut(&turn.id) else {
                continue;
            };
            record.preferred = None;
            if record.released.is_missing() {
                turn.turn = conversation::Turn::default();
                turn.failed_attempts = 0;
                turn.is_awaited = is_urgent;
                self.enqueue(turn, Variant::Released);
            }
        }
    }

    /// Notes that a key asks for released proofs. Its waiting conversations are then proved turn by
    /// turn, unless a client waits for them.
    pub(super) fn note_released_request(&mut self, key: &str) {
        let is_known = self.wants_released(key);
        let interned = self.intern_key(key);
        self.released_requests.insert(interned, Instant::now());
        if is_known {
            return;
        }
        let is_separated = |answer: &mut QueuedAnswer| {
            answer.turn.can_join &= answer.key() != key;
            answer.key() == key && answer.is_conversation() && !answer.is_awaited
        };
        let conversations: Vec<_> = self.waiting.extract_if(.., is_separated).collect();
        for conversation in conversations {
            self.separate(conversation.into_turns(), false);
        }
    }

    /// Ends the batching delay of the proof that a client waits for.
    pub(super) fn hurry(&mut self, id: ProofId, wanted: Variant) {
        let Some(record) = self.records.get_mut(&id) else {
            return;
        };
        // A verifier polls before it demands a proof, and may go on to demand those of later turns.
        record.is_awaited |= wanted != Variant::Compressed && record.state(wanted).is_pending();
        let variant = record.resolve(wanted);
        let mut chain = None;
        for answer in &mut self.waiting {
            if answer.variant == variant && answer.turns().any(|turn| turn.id == id) {
                answer.is_awaited = true;
                chain = (variant == Variant::Continued).then(|| answer.owner.clone());
            }
        }
        if let Some(scope) = chain {
            self.start_chains(&scope);
        }
    }

    /// Learns the models' limits and which can prove conversations, and joins the turns that already wait.
    pub(super) fn set_models(&mut self, models: &[Arc<Model>], batching: &Batching) {
        if self.max_spans.is_some() {
            return;
        }
        // A budget of one token is the documented way to turn all sharing off.
        let can_join =
            |model: &&Arc<Model>| batching.rows > 1 && check_model(&model.about.registered).is_ok();
        let max_span =
            |model: &Arc<Model>| (model.id, model.about.registered.descriptor.max_tokens());
        self.max_spans = Some(models.iter().filter(can_join).map(max_span).collect());
        let max_sequences =
            |model: &Arc<Model>| (model.id, model.about.registered.descriptor.max_sequences());
        self.max_sequences = models.iter().map(max_sequences).collect();
        for answer in std::mem::take(&mut self.waiting) {
            self.push(answer);
        }
    }
}
