//! Groups answers into batches that share one proof, so that the weights are read once per batch. A
//! batch has a single API key, user and model, because a proof reveals all of its token ids.

use crate::id::ProofId;
use crate::log::Decoding;
use obelysk_model::infer::int16::score::{GivenCompletion, Measured};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::descriptor::MAX_SEQUENCES;
use obelysk_protocol::circuit::lists::{MAX_MASKED_TOKENS, SequenceLists};
use obelysk_protocol::transcript::Digest;
use std::time::{Duration, Instant};

/// The limits that decide when a batch is proved.
#[derive(Clone, Copy, Debug)]
pub struct Batching {
    /// Maximum time that an answer waits for others to join its batch.
    pub wait: Duration,
    /// Maximum number of token rows per proof. A single longer answer gets a proof of its own.
    pub rows: usize,
}

/// An answer that is queued for proving.
#[derive(Clone, Debug)]
pub struct QueuedAnswer {
    pub id: ProofId,
    /// The API key and user, from [`batch_owner`]. Only answers with the same owner share a proof.
    owner: String,
    pub model: Digest,
    ids: Vec<u32>,
    sequence: Sequence,
    decoding: Decoding,
    queued_at: Instant,
    /// Hash of the statement to prove and its owner; equal for duplicate answers.
    digest: Digest,
    /// Number of failed proof attempts that included this answer.
    pub failed_attempts: u32,
}

impl QueuedAnswer {
    /// Creates a queue entry from the token ids of a prompt and its completion, and the sequence
    /// that describes them.
    pub fn new(
        id: ProofId,
        owner: String,
        model: Digest,
        ids: Vec<u32>,
        sequence: Sequence,
    ) -> Self {
        let mut hash = blake3::Hasher::new();
        hash.update(&model)
            .update(&(ids.len() as u64).to_le_bytes());
        for word in sequence.words().chain(ids.iter().copied()) {
            hash.update(&word.to_le_bytes());
        }
        let digest = hash.update(owner.as_bytes()).finalize().into();
        Self {
            id,
            owner,
            model,
            ids,
            sequence,
            decoding: Decoding::default(),
            queued_at: Instant::now(),
            digest,
            failed_attempts: 0,
        }
    }

    /// Returns this answer with the way in which it was decoded, which its proof then states too.
    pub fn with_decoding(self, decoding: Decoding) -> Self {
        if decoding.is_plain() {
            return self;
        }
        let mut hash = blake3::Hasher::new();
        hash.update(&self.digest)
            .update(format!("{decoding:?}").as_bytes());
        Self {
            digest: hash.finalize().into(),
            sequence: decoding.proved_sequence(self.sequence),
            decoding,
            ..self
        }
    }

    /// Returns this answer with one more failed attempt.
    pub fn after_failure(self) -> Self {
        Self {
            failed_attempts: self.failed_attempts + 1,
            ..self
        }
    }

    /// Returns a hash of the statement to prove and its owner, which identifies duplicate answers.
    pub const fn digest(&self) -> Digest {
        self.digest
    }

    /// Whether the answer has a completion. An embedding has none.
    fn has_completion(&self) -> bool {
        self.sequence.completion > 0
    }

    /// Returns the number of rows to prove. The last generated token is only an output, so it needs
    /// no row.
    fn rows(&self) -> usize {
        self.ids.len() - usize::from(self.has_completion())
    }

    /// Whether this answer may share a proof with `first`. Retries and embeddings never do. Nor do
    /// answers with different decodings, because the options that verify one would reject the
    /// other.
    fn can_join(&self, first: &Self) -> bool {
        self.failed_attempts == 0
            && first.failed_attempts == 0
            && self.has_completion()
            && self.decoding == first.decoding
            && (&self.owner, &self.model) == (&first.owner, &first.model)
    }
}

/// Returns the batching key. Answers for one API key share proofs, unless their requests name
/// different users.
pub fn batch_owner(key: &str, user: &str) -> String {
    format!("{key}\n{user}")
}

/// The statement of one proof.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The model id.
    pub model: Digest,
    /// The token ids of all answers, concatenated.
    pub ids: Vec<u32>,
    /// The division of `ids` into sequences; empty for an encoder.
    pub sequences: Vec<Sequence>,
    /// The answers, each with the index of its sequence. Identical answers share one sequence.
    pub(super) members: Vec<(QueuedAnswer, u32)>,
    /// The decoding that all the answers have.
    pub(super) decoding: Decoding,
    /// The gaps and log-probabilities of each sequence, once the worker has measured them.
    pub(super) measured: Vec<Measured>,
}

impl Batch {
    /// Returns the token lists that the proof must state, one for each sequence. There are none
    /// for plain answers of Obelysk's own engine.
    #[must_use]
    pub fn lists(&self) -> Vec<SequenceLists> {
        self.measured
            .iter()
            .map(|measured| measured.lists.clone())
            .collect()
    }

    /// Returns the completions that must be measured before proving.
    pub(super) fn to_measure(&self) -> Vec<GivenCompletion> {
        if self.decoding.is_plain() {
            return Vec::new();
        }
        let mut rest = &self.ids[..];
        let given = |&sequence: &Sequence| {
            let length = (sequence.prompt + sequence.completion) as usize;
            let (ids, later_ids) = rest.split_at(length.min(rest.len()));
            rest = later_ids;
            self.decoding.given_completion(ids, sequence)
        };
        self.sequences.iter().map(given).collect()
    }
}

/// Removes the next batch from the queue. An answer whose proof failed before is proved alone, so
/// that it cannot make others fail.
///
/// # Errors
/// No batch is ready. The error is the time to wait for more answers, or `None` if the queue is
/// empty.
pub fn take_batch(
    queue: &mut Vec<QueuedAnswer>,
    batching: &Batching,
) -> Result<Batch, Option<Duration>> {
    let first = queue.first().ok_or(None)?;
    let max_rows = match first.decoding.constraint {
        Some(_) => batching.rows.min(MAX_MASKED_TOKENS),
        None => batching.rows,
    };
    let mut rows = first.rows();
    let mut chosen_indices = vec![0];
    let mut is_full = !first.has_completion() || first.failed_attempts > 0;
    for (i, other) in queue
        .iter()
        .enumerate()
        .skip(1)
        .filter(|(_, other)| other.can_join(first))
    {
        if is_full || rows + other.rows() > max_rows || chosen_indices.len() == MAX_SEQUENCES {
            is_full = true;
            break;
        }
        rows += other.rows();
        chosen_indices.push(i);
    }
    let remaining = batching.wait.saturating_sub(first.queued_at.elapsed());
    if !is_full && rows < max_rows && !remaining.is_zero() {
        return Err(Some(remaining));
    }
    let mut batch = Batch {
        model: first.model,
        ids: Vec::new(),
        sequences: Vec::new(),
        members: Vec::new(),
        decoding: first.decoding.clone(),
        measured: Vec::new(),
    };
    // Removing from the back keeps the remaining indices valid. The sequence indices are filled in
    // below.
    for i in chosen_indices.into_iter().rev() {
        batch.members.push((queue.remove(i), 0));
    }
    batch.members.reverse();
    // For each distinct answer: its index in `members` and the index of its sequence.
    let mut distinct: Vec<(usize, u32)> = Vec::new();
    for i in 0..batch.members.len() {
        let answer = &batch.members[i].0;
        let duplicate = distinct.iter().find(|(other, _)| {
            let other = &batch.members[*other].0;
            (&other.ids, other.sequence) == (&answer.ids, answer.sequence)
        });
        let index = if let Some((_, index)) = duplicate {
            *index
        } else {
            batch.ids.extend(&answer.ids);
            if answer.has_completion() {
                batch.sequences.push(answer.sequence);
            }
            distinct.push((i, distinct.len() as u32));
            distinct.len() as u32 - 1
        };
        batch.members[i].1 = index;
    }
    Ok(batch)
}
