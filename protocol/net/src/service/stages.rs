//! The stage service, between a node and the coordinator, assigns layers to the node as a pipeline
//! stage and runs generation's forward passes through them.
//!
//! A node opens one such stream per connection and drops all sequences when it ends. Payloads carry
//! rows (token positions) as little-endian `i32`: a token id per row into the first stage, the
//! residual stream between stages, and a token id per chunk out of the last stage. A stage saves
//! the hidden states that it computes, and exports them on request so that a proof need not
//! recompute them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use obelysk_protocol::circuit::Sampling;
use serde::{Deserialize, Serialize};

use super::head::TextLengths;
use super::score::{ScoredTokens, Scoring};
use crate::identity::Id;

/// The service's name.
pub const SERVICE: &str = "stages/1";
/// The name of the service on which a node uploads one [`Upload`] per stream, so that passes need
/// not wait behind it.
pub const UPLOAD_SERVICE: &str = "rows/1";
/// Maximum number of rows in one pass. It bounds a stage's working memory and does not affect the
/// results.
pub const MAX_PASS_ROWS: usize = 512;
/// Maximum payload of a pass: [`MAX_PASS_ROWS`] rows with a hidden size of 2^17.
pub const MAX_PASS_BYTES: u64 = (MAX_PASS_ROWS * size_of::<i32>()) as u64 * (1 << 17);

/// Loading or proving a segment needs about this many times the size of its weights in memory.
pub const WORKING_MEMORY_FACTOR: u64 = 3;

/// Returns a node's memory budget for one model's resident weights. Half of the node's memory is
/// reserved for proving caches and sequences. The budget is what the node offers, capped so that
/// the other half also has enough working memory for the model's largest segment.
#[must_use]
pub fn resident_limit(offered_bytes: u64, memory_bytes: u64, largest_segment_bytes: u64) -> u64 {
    offered_bytes.min(
        (memory_bytes / 2)
            .saturating_sub(WORKING_MEMORY_FACTOR.saturating_mul(largest_segment_bytes)),
    )
}

/// The first `rows` rows of a sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Prefix {
    /// The sequence's number.
    pub sequence: u64,
    /// Number of rows.
    pub rows: usize,
}

impl Prefix {
    /// Creates a reference to the first `rows` rows of a sequence.
    #[must_use]
    pub const fn new(sequence: u64, rows: usize) -> Self {
        Self { sequence, rows }
    }
}

/// Temperature and seed of a sampled completion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SamplingParams {
    /// The temperature in thousandths.
    temperature: u32,
    seed: u64,
}

impl From<Sampling> for SamplingParams {
    fn from(Sampling { temperature, seed }: Sampling) -> Self {
        Self { temperature, seed }
    }
}

impl From<SamplingParams> for Sampling {
    fn from(SamplingParams { temperature, seed }: SamplingParams) -> Self {
        Self { temperature, seed }
    }
}

/// The role of a chunk's rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ChunkKind {
    /// Rows of a text for which the stage picks no token.
    Text,
    /// Rows of a text, after which the last stage picks the next token greedily.
    Greedy,
    /// Rows of a text, after which the last stage samples a token. The second field is the number
    /// of tokens in the prompt, on which the sampling noise depends. In the payload, the prompt's
    /// ids follow the chunk's rows.
    Sampled(SamplingParams, usize),
    /// Rows that end with a draft. The last stage picks a token after the row before the draft, and
    /// after each of the draft's rows. With sampling, the prompt's ids follow the chunk's rows.
    Drafted {
        /// Number of tokens in the draft.
        draft_tokens: usize,
        /// Number of tokens in the prompt.
        prompt_tokens: usize,
        /// Sampling parameters, or `None` for greedy tokens.
        sampling: Option<SamplingParams>,
    },
    /// Rows of a text, after which the last stage picks a token from a mask. In the payload, the
    /// prompt's ids and the mask's words follow the chunk's rows. In the output, such tokens follow
    /// those of all other kinds.
    Masked {
        /// Number of tokens in the prompt.
        prompt_tokens: usize,
        /// Number of words in the mask.
        mask_words: usize,
        /// Sampling parameters, or `None` for a greedy token.
        sampling: Option<SamplingParams>,
    },
    /// Padding rows that follow this sequence and fill up the rows of a proof, whose token count is
    /// padded.
    Padding(Prefix),
    /// Rows of a given text, for which the last stage returns token lists. In the payload, the ids
    /// of the prompt and of the completion's first `end` tokens follow the chunk's rows.
    Scored {
        /// Number of tokens in the prompt.
        prompt_tokens: usize,
        /// The completion's tokens from `scoring.done` up to this index get lists.
        end: usize,
        /// Sampling parameters, or `None` to compare with greedy choices.
        sampling: Option<SamplingParams>,
        /// What to measure.
        scoring: Scoring,
    },
    /// Rows of a text, after each of whose last `count` rows the last stage picks a token with any
    /// decoding. All but the first of those rows are a draft.
    Decoded {
        /// Number of tokens to pick.
        count: usize,
        /// The text up to the chunk's last row.
        text: TextLengths,
    },
    /// Rows of a given text with any decoding, for which the last stage returns token lists.
    Listed {
        /// The first token of the completion that gets lists.
        first: usize,
        /// The text up to the last token that gets lists.
        text: TextLengths,
    },
}

/// Consecutive rows of one sequence in a pass.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Chunk {
    /// The sequence's number.
    pub sequence: u64,
    /// The rows within the sequence.
    pub rows: Range<usize>,
    /// The role of the rows.
    pub kind: ChunkKind,
    /// Whether the rows may reuse cached matrix products, because their owner has run them before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_repeat: bool,
}

impl Chunk {
    /// Creates a chunk with these rows of a sequence.
    #[must_use]
    pub const fn new(sequence: u64, rows: Range<usize>, kind: ChunkKind) -> Self {
        Self {
            sequence,
            rows,
            kind,
            is_repeat: false,
        }
    }
}

/// The facts that a stage reports about one sequence, beside the result of a pass.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SequenceNotes {
    /// The first row in which the stage has wrapped or clipped a value.
    pub first_out_of_range: Option<usize>,
    /// The first row in which it has wrapped one.
    pub first_wrapped: Option<usize>,
    /// If the sequence's lists grow, the size of the list of each token in the payload.
    pub list_sizes: Vec<u32>,
}

/// The CPU and GPU time that a node spent on a pass.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PassTime {
    /// CPU time of all threads, in microseconds.
    pub cpu_us: u64,
    /// Time for which the pass occupied GPUs, summed over them, in microseconds.
    pub gpu_us: u64,
}

impl PassTime {
    /// Rounds both times down to microseconds.
    #[must_use]
    pub fn new(cpu: Duration, gpu: Duration) -> Self {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        Self {
            cpu_us: micros(cpu),
            gpu_us: micros(gpu),
        }
    }
}

/// The GPUs on which a node generates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GenerationMemory {
    /// The number of GPUs.
    pub gpus: u16,
    /// Their memory for weights and KV caches together.
    pub bytes: u64,
    /// The part of it that weights may take.
    pub weight_bytes: u64,
}

impl GenerationMemory {
    /// Describes `gpus` GPUs by their total sizes.
    #[must_use]
    pub const fn new(gpus: u16, bytes: u64, weight_bytes: u64) -> Self {
        Self {
            gpus,
            bytes,
            weight_bytes,
        }
    }
}

/// A frame from the coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ToNode {
    /// A model was published: the node should look for it now.
    ModelsChanged,
    /// Fetch these segments, replacing any earlier order for this model. Answered by
    /// [`FromNode::Loading`].
    Load {
        /// The model's id.
        model: Id<32>,
        /// Identifies this order in the responses.
        order: u64,
        /// The node's share of the model; it may be empty.
        segments: Range<u32>,
        /// Whether to read them into memory too, as far as they fit.
        resident: bool,
    },
    /// Run the payload's rows through a stage. Answered by [`FromNode::Output`].
    Run {
        /// The model's id.
        model: Id<32>,
        /// Identifies this pass in the response.
        pass: u64,
        /// The stage's segments.
        segments: Range<u32>,
        /// The division of the payload among sequences.
        chunks: Vec<Chunk>,
        /// The first segments of the layer groups that other nodes will prove. For each, a
        /// [`FromNode::Rows`] precedes the answer.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        mirrored: Vec<u32>,
        /// Whether the node keeps the model's stages with other segments, because a route that is
        /// being replaced still uses one. Otherwise it first drops them, with their sequences.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keeps_stages: bool,
    },
    /// Run the payload's rows through segments of another node's stage, to check that node. These
    /// sequences are separate from those of [`Self::Run`]. Answered by [`FromNode::Rerun`].
    Rerun {
        /// The model's id.
        model: Id<32>,
        /// Identifies this pass in the response.
        pass: u64,
        /// The stage's segments.
        segments: Range<u32>,
        /// The rows in the payload.
        chunk: Chunk,
    },
    /// Drop the sequences of all [`Self::Rerun`] frames.
    EndRerun,
    /// Save the payload: rows from another node's stage, for a layer group that this node will prove.
    Rows {
        /// The model's id.
        model: Id<32>,
        /// The segment that the rows enter.
        segment: u32,
        /// The sequence's number.
        sequence: u64,
        /// The first row. Saved rows from there on are replaced.
        start: usize,
    },
    /// Like [`Self::Export`], for a model with layer groups: cache the states between groups as
    /// inputs of work items, and upload nothing. Answered by [`FromNode::Cached`].
    Cache {
        /// The model's id.
        model: Id<32>,
        /// Identifies this export in the response.
        export: u64,
        /// The proof's sequences in order, then its padding.
        prefixes: Vec<Prefix>,
        /// Whether the node's stage ran these sequences. Otherwise it has only mirrored rows.
        is_stage: bool,
    },
    /// Upload a cached state as segment 0 of this export, or no bytes if it was evicted.
    Fetch {
        /// The model's id.
        model: Id<32>,
        /// Identifies this export in the upload.
        export: u64,
        /// BLAKE3 of the state.
        digest: Id<32>,
        /// Bytes of the state.
        length: u64,
    },
    /// Start a sequence with a copy of another's first rows, in the stage and among the mirrored rows,
    /// wherever the node has them.
    Fork {
        /// The model's id.
        model: Id<32>,
        /// The rows to copy.
        from: Prefix,
        /// The new sequence's number.
        sequence: u64,
    },
    /// Let the proof of a text read generation's matrix products, because its owner generated it.
    Admit {
        /// The model's id.
        model: Id<32>,
        /// BLAKE3 of these little-endian words: the number of the job's sequences, the length of each,
        /// and all token ids.
        text: Id<32>,
    },
    /// No request needs this node any more. Answers [`FromNode::Draining`].
    Drained,
    /// Drop the state of these sequences.
    Release {
        /// The model's id.
        model: Id<32>,
        /// The sequences' numbers.
        sequences: Vec<u64>,
    },
    /// Upload the hidden state after each of the stage's segments for a proof of these rows, and
    /// then drop their sequences.
    Export {
        /// The model's id.
        model: Id<32>,
        /// Identifies this export in the uploads.
        export: u64,
        /// The proof's sequences in order, then its padding.
        prefixes: Vec<Prefix>,
    },
}

/// A frame from a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum FromNode {
    /// The first frame, which announces the node's models and memory.
    Offer {
        /// The node's models, each with the segments that it fetched earlier and still has on disk.
        models: Vec<(Id<32>, Range<u32>)>,
        /// Total memory of the node.
        memory_bytes: u64,
        /// Memory for resident weights.
        weight_bytes: u64,
        /// Memory for KV caches and saved rows.
        sequence_bytes: u64,
        /// The memory of the GPUs on which the node proves, if it has any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gpu_bytes: Option<u64>,
        /// Whether the node generates on a GPU.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_gpu: bool,
        /// The number of GPUs that prove each item together, if the node has any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gpus: Option<u16>,
        /// Identifies the node's process, if that has several nodes. They share their files and
        /// cached states.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        process: Option<Id<16>>,
        /// Whether the node wants no stage, because another node generates on its GPUs.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        only_proves: bool,
        /// The GPUs on which the node generates, which may be those of its whole process.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        generation: Option<GenerationMemory>,
    },
    /// The node is shutting down or giving up a GPU, and serves until [`ToNode::Drained`].
    Draining,
    /// The payload has all rows of a pass as they enter a mirrored segment.
    Rows {
        /// The model's id.
        model: Id<32>,
        /// The id of the [`ToNode::Run`] pass.
        pass: u64,
        /// The segment that the rows enter.
        segment: u32,
    },
    /// The states of a [`ToNode::Cache`] are cached.
    Cached {
        /// The model's id.
        model: Id<32>,
        /// The id of the export that this answers.
        export: u64,
        /// BLAKE3 of each state, by the segment that it enters.
        states: BTreeMap<u32, Id<32>>,
    },
    /// A long pass or download is making progress.
    Working,
    /// Progress of a [`ToNode::Load`], which is complete when `done` counts all its segments.
    Loading {
        /// The model's id.
        model: Id<32>,
        /// The id of the [`ToNode::Load`] order that this answers.
        order: u64,
        /// Number of segments processed so far.
        done: u32,
        /// Number of processed segments that are resident in memory.
        resident: u32,
        /// The number of GPUs that hold the segments, if any do.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gpus: Option<u16>,
    },
    /// A pass has finished. The payload is its result.
    Output {
        /// The model's id.
        model: Id<32>,
        /// The id of the [`ToNode::Run`] pass that this answers.
        pass: u64,
        /// The result of each chunk that requests token lists, in order.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        scored: Vec<ScoredTokens>,
        /// The CPU and GPU time of the pass.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        time: Option<PassTime>,
        /// The stage's notes on each sequence of the pass that has any.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        notes: BTreeMap<u64, SequenceNotes>,
    },
    /// A [`ToNode::Rerun`] has ended. The payload is its result.
    Rerun {
        /// The model's id.
        model: Id<32>,
        /// The id of the pass that this answers.
        pass: u64,
        /// The token lists that the chunk requests, or `None` if the pass failed.
        scored: Option<Vec<ScoredTokens>>,
    },
    /// The node cannot serve this model now.
    Failed {
        /// The model's id.
        model: Id<32>,
        /// Cause and remedy.
        reason: String,
    },
}

impl FromNode {
    /// Returns the token lists in the frame.
    pub fn scored_mut(&mut self) -> &mut [ScoredTokens] {
        match self {
            Self::Output { scored, .. }
            | Self::Rerun {
                scored: Some(scored),
                ..
            } => scored,
            _ => &mut [],
        }
    }
}

/// The header of an upload, whose payload is a hidden state, encoded like the result of a forward
/// work item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Upload {
    /// The hidden state after a segment.
    HiddenState {
        /// The model's id.
        model: Id<32>,
        /// The id of the [`ToNode::Export`] that this answers.
        export: u64,
        /// Index of the segment that produced the hidden state.
        segment: u32,
        /// BLAKE3 of the hidden state from which the node computed this one. The node is
        /// accountable for its result only given that input.
        input: Id<32>,
        /// BLAKE3 of the payload.
        output: Id<32>,
    },
}

/// Encodes values as a payload.
#[must_use]
pub fn to_payload(values: &[i32]) -> Vec<u8> {
    values
        .iter()
        .flat_map(|value| value.to_le_bytes())
        .collect()
}

/// Decodes the values in a payload, ignoring an incomplete value at the end.
#[must_use]
pub fn from_payload(payload: &[u8]) -> Vec<i32> {
    payload
        .as_chunks()
        .0
        .iter()
        .map(|bytes| i32::from_le_bytes(*bytes))
        .collect()
}
