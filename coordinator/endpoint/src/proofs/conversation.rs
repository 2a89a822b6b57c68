//! Joins turns that extend each other into one sequence, decides how long it waits for the next
//! turn, and measures its token lists (`docs/specification/conversations.md`).

use super::ProveError;
use super::batch::{Batch, QueuedAnswer};
use crate::id::ProofId;
use crate::log::given_completion;
use crate::model::Model;
use crate::scoring;
use obelysk_model::infer::int16::score::{GivenCompletion, Measured};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::lists::MAX_MASK_VALUES;
use obelysk_protocol::transcript::Digest;
use obelysk_response::verify::conversation::{Conversation, TurnDecoding};
use std::collections::BTreeMap;
use std::time::Duration;

/// After a second or later turn, a conversation waits this many batching delays for the next. By
/// default that is a minute, in which a person can read and reply.
const PAUSE_DELAYS: u32 = 6;
/// A turn waits at most this many batching delays in all: by default, an hour.
const MAX_DELAYS: u32 = 360;
/// Maximum number of users whose last turn is remembered, at about 100 bytes each.
const MAX_REMEMBERED_TURNS: usize = 10_000;
/// The values in the list of a token that is not the model's choice.
const VALUES_PER_GIVEN_TOKEN: usize = 3;

/// The place of a queued answer in its conversation.
#[derive(Clone, Debug, Default)]
pub struct Turn {
    /// Whether it may join other turns.
    pub can_join: bool,
    /// Whether it extends its user's previous answer, which may have its proof already.
    pub continues: bool,
    /// The other turns whose proof it is waiting for, shortest first. Its ids begin with theirs.
    pub earlier: Vec<QueuedAnswer>,
    /// The answers that are being generated and may be its next turn.
    pub successors: Vec<ProofId>,
}

/// The length and hash of each user's last turn.
#[derive(Default)]
pub(crate) struct LastTurns(BTreeMap<Digest, (usize, Digest)>);

impl LastTurns {
    /// Remembers a turn, and returns whether it extends its user's previous one.
    pub(crate) fn note(&mut self, answer: &QueuedAnswer) -> bool {
        let hash = |ids: &[u32]| {
            let bytes: Vec<u8> = ids.iter().flat_map(|id| id.to_le_bytes()).collect();
            *blake3::hash(&bytes).as_bytes()
        };
        if self.0.len() >= MAX_REMEMBERED_TURNS {
            self.0.pop_first();
        }
        let owner = answer.owner.digest();
        let previous = self.0.insert(owner, (answer.ids.len(), hash(&answer.ids)));
        previous.is_some_and(|(length, digest)| {
            length < answer.prompt().len() && hash(&answer.ids[..length]) == digest
        })
    }
}

fn turn_decoding(answer: &QueuedAnswer) -> Option<TurnDecoding> {
    TurnDecoding::new(&answer.decoding.sampled(answer.sequence.sampling))
}

/// Whether a conversation's proof can cover this answer. It has no masks, no log-probabilities, and
/// nothing that needs token lists of format 4. It also names its user, because the proof shows each
/// turn the later ones, and a stranger may have sent the same first message.
pub(crate) fn can_be_turn(answer: &QueuedAnswer) -> bool {
    let decoding = &answer.decoding;
    answer.has_completion()
        && !answer.owner.is_anonymous()
        && decoding.constraint.is_none()
        && decoding.parameters.top_logprobs().is_none()
        && !decoding.scores_prompt
        && turn_decoding(answer).is_some()
}

impl QueuedAnswer {
    pub(super) fn prompt(&self) -> &[u32] {
        &self.ids[..self.ids.len().min(self.sequence.prompt as usize)]
    }

    pub(super) fn is_conversation(&self) -> bool {
        !self.turn.earlier.is_empty()
    }

    /// Returns all the answers that this entry of the queue stands for, shortest first.
    pub(super) fn turns(&self) -> impl Iterator<Item = &Self> + Clone {
        self.turn.earlier.iter().chain([self])
    }

    pub(super) fn into_turns(mut self) -> Vec<Self> {
        let mut turns = std::mem::take(&mut self.turn.earlier);
        turns.push(self);
        turns
    }

    /// Returns the sequence that this entry's proof states.
    pub(super) fn proved_sequence(&self) -> Sequence {
        self.turn.earlier.first().map_or(self.sequence, |first| {
            let prompt = first.sequence.prompt;
            Sequence::greedy(prompt, self.ids.len() as u32 - prompt)
        })
    }

    /// Returns the time left in which a request for the next turn is awaited.
    pub(super) fn pause_left(&self, delay: Duration) -> Duration {
        let is_chat = self.is_conversation() || self.turn.continues;
        let pause = delay.saturating_mul(if is_chat { PAUSE_DELAYS } else { 1 });
        let idle = self.turns().map(|turn| turn.queued_at.elapsed()).min();
        pause.saturating_sub(idle.unwrap_or_default())
    }

    /// Returns the time until this turn or conversation is proved without a further turn.
    pub(super) fn turn_wait_left(&self, delay: Duration) -> Duration {
        let age = self.turns().map(|turn| turn.queued_at.elapsed()).max();
        let limit = delay
            .saturating_mul(MAX_DELAYS)
            .saturating_sub(age.unwrap_or_default());
        if self.turn.successors.is_empty() {
            limit.min(self.pause_left(delay))
        } else {
            limit
        }
    }
}

/// Removes the entries of the queue that form one conversation with `answer`. Returns that
/// conversation with its index in the queue, which is that of its foremost entry, so that a new turn
/// does not delay the earlier ones. `max_span` is the model's limit on the tokens after its first
/// prompt.
pub fn join(
    queue: &mut Vec<QueuedAnswer>,
    mut answer: QueuedAnswer,
    max_span: usize,
) -> (usize, QueuedAnswer) {
    let mut position = queue.len();
    while let Some(index) = queue
        .iter()
        .position(|other| are_one_conversation(other, &answer, max_span))
    {
        let other = queue.remove(index);
        position = position.min(index);
        let is_awaited = other.is_awaited || answer.is_awaited;
        let mut earlier = other.into_turns();
        earlier.extend(answer.into_turns());
        earlier.sort_by_key(|turn| turn.ids.len());
        answer = earlier.remove(earlier.len() - 1);
        answer.turn.earlier = earlier;
        answer.turn.successors.clear();
        answer.is_awaited = is_awaited;
    }
    (position, answer)
}

fn are_one_conversation(a: &QueuedAnswer, b: &QueuedAnswer, max_span: usize) -> bool {
    let is_open = |answer: &QueuedAnswer| answer.turn.can_join && answer.failed_attempts == 0;
    let is_one_text = is_open(a)
        && is_open(b)
        && (&a.owner, a.model) == (&b.owner, b.model)
        && (a.ids.starts_with(&b.ids) || b.ids.starts_with(&a.ids));
    if !is_one_text {
        return false;
    }
    // Without a token between two replies, nothing shows where a cut-off one ends.
    let precedes = |x: &QueuedAnswer, y: &QueuedAnswer| x.ids.len() < y.prompt().len();
    let are_apart = |x, y| precedes(x, y) || precedes(y, x);
    let mut pairs = a.turns().flat_map(|x| b.turns().map(move |y| (x, y)));
    let turns = a.turns().chain(b.turns());
    let first_prompt = turns.clone().map(|turn| turn.prompt().len()).min();
    let span = a.ids.len().max(b.ids.len()) - first_prompt.unwrap_or_default();
    let sampled_values = |turn: &QueuedAnswer| {
        let truncation = turn.decoding.parameters.truncation();
        let listed = truncation.map_or(0, |top| top.top_k() + 1);
        listed as usize * turn.sequence.completion as usize
    };
    // The limit on masks is the number of values that a job has room for on every cluster.
    span <= max_span
        && VALUES_PER_GIVEN_TOKEN * span + turns.map(sampled_values).sum::<usize>()
            <= MAX_MASK_VALUES
        && pairs.clone().any(|(x, y)| are_apart(x, y))
        && pairs.all(|(x, y)| are_apart(x, y) || x.digest() == y.digest())
}

/// Measures the lists of a batch that is one conversation. Removes and returns the turns that need
/// their own proofs, which may be all.
///
/// # Errors
/// The cluster that runs the model is unavailable.
pub fn measure(model: &Model, batch: &mut Batch) -> Result<Vec<QueuedAnswer>, ProveError> {
    let Some((last, _)) = batch.members.first_mut() else {
        return Ok(Vec::new());
    };
    let sequence = last.proved_sequence();
    let mut separate = Vec::new();
    match measure_lists(model, last) {
        Ok(measured) => {
            let descriptor = &model.about.registered.descriptor;
            let conversation = Conversation::new(descriptor, &batch.ids, sequence, &measured.lists);
            let has_hidden_end = |turn: &mut QueuedAnswer| {
                let length = turn.sequence.completion as usize;
                let own = conversation
                    .zip(turn_decoding(turn))
                    .and_then(|(text, decoding)| {
                        text.own_tokens(turn.prompt(), decoding, length + 1)
                    });
                let ends = turn.decoding.ends.ids(&model.about.ends);
                let has_end_token = turn.ids.last().is_some_and(|id| ends.contains(id));
                own != Some(length) && !has_end_token
            };
            separate.extend(last.turn.earlier.extract_if(.., has_hidden_end));
            if last.turns().any(|turn| turn.ids.len() < last.ids.len()) {
                batch.measured = vec![measured];
                return Ok(separate);
            }
        }
        Err(ProveError::Failed(reason)) => {
            tracing::warn!(reason, "a conversation is proved turn by turn");
        }
        Err(unavailable) => return Err(unavailable),
    }
    separate.extend(
        batch
            .members
            .drain(..)
            .flat_map(|(last, _)| last.into_turns()),
    );
    Ok(separate)
}

/// Measures the whole text as a greedy completion, and adds the lists of its sampled replies.
fn measure_lists(model: &Model, last: &QueuedAnswer) -> Result<Measured, ProveError> {
    let lists_of = |given: &GivenCompletion| {
        let measured = scoring::for_proof(model, std::slice::from_ref(given))?.pop();
        let lists = measured.map(|measured| measured.lists);
        lists.ok_or_else(|| ProveError::Failed("no score".to_owned()))
    };
    let first_prompt = last.proved_sequence().prompt;
    let (prompt, rest) = last.ids.split_at(first_prompt as usize);
    let whole = GivenCompletion::new(prompt.to_vec(), rest.to_vec());
    let mut lists = lists_of(&whole)?;
    let sampled = last.turns().filter(|turn| turn.sequence.sampling.is_some());
    // A repeated turn is measured once.
    let sampled: BTreeMap<_, _> = sampled.map(|turn| (turn.sequence.prompt, turn)).collect();
    for (prompt, turn) in sampled {
        let own = lists_of(&given_completion(&turn.decoding, &turn.ids, turn.sequence))?;
        let shift = |(index, list)| (prompt - first_prompt + index, list);
        lists.choices.extend(own.choices.into_iter().map(shift));
    }
    Measured::from_lists(&model.about.registered.descriptor, &whole, lists)
        .map_err(|error| ProveError::Failed(error.to_string()))
}
