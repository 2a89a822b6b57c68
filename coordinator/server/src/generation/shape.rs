//! Derives from a model's registration the sizes that placement and generation need. A row is the
//! hidden state of one token position, and a stage is a node that runs consecutive segments.

use std::ops::Range;

use obelysk_net::service::generate::Prompt;
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, Int16Layer, Int16Model, MAX_TOKENS};
use obelysk_protocol::circuit::{Sampling, segment_count};
use obelysk_protocol::verifier::registered::Registered;

use super::hybrid_caches::HybridCaches;
use crate::model_format::layer_groups;

/// The weights of a model up to this size are moved between nodes whenever that helps.
const FREELY_MOVED_BYTES: u64 = 64 << 20;

/// A model's sizes and limits.
#[derive(Debug, Clone)]
pub(super) struct ModelShape {
    /// Bytes of each segment's weights. For a model that cannot generate on nodes, every segment
    /// counts as one byte.
    pub(super) segment_bytes: Vec<u64>,
    /// The segments of each layer group. Empty for a model without groups.
    pub(super) groups: Vec<Range<u32>>,
    /// Whether the model is an int16 decoder, the only kind that generates on nodes.
    pub(super) can_generate: bool,
    /// Number of values in a row that leaves each segment.
    pub(super) widths: Vec<usize>,
    /// Maximum number of rows in one proof.
    pub(super) proof_rows: usize,
    /// Bits of a signed value of the residual stream.
    pub(super) stream_bits: u8,
    pub(super) vocab_size: u32,
    /// Maximum number of rows in a sequence (the context length).
    pub(super) context_length: usize,
    /// Bytes that one row adds to one layer's KV cache.
    pub(super) cache_row_bytes: u64,
    /// Set for a model with delta slices.
    pub(super) hybrid: Option<HybridCaches>,
    /// Fraction bits of a logit, if completions can be sampled.
    pub(super) logit_fraction_bits: Option<u8>,
}

impl ModelShape {
    pub(super) fn from_registration(registered: &Registered) -> Self {
        let descriptor = &registered.descriptor;
        let int16 = descriptor.int16();
        let groups = layer_groups(registered);
        let groups = groups.iter().flat_map(|groups| groups.ranges());
        let mut shape = Self {
            groups: groups
                .map(|group| group.start as u32..group.end as u32)
                .collect(),
            segment_bytes: int16.map_or_else(|| vec![1; segment_count(descriptor)], segment_bytes),
            can_generate: int16.is_some(),
            widths: (0..segment_count(descriptor))
                .map(|segment| {
                    int16.map_or(descriptor.width() as usize, |model| {
                        model.state_width(segment)
                    })
                })
                .collect(),
            proof_rows: registered.max_text_tokens(),
            stream_bits: int16.map_or(32, |model| model.stream_log),
            vocab_size: descriptor.vocab(),
            context_length: descriptor.positions() as usize,
            cache_row_bytes: int16.map_or(0, |model| {
                2 * WEIGHT_BYTES * u64::from(model.kv_heads) * u64::from(model.head_dim)
            }),
            hybrid: None,
            logit_fraction_bits: descriptor.logit_fraction(),
        };
        let saved_bytes = shape.saved_row_bytes(&(0..shape.segment_count()));
        shape.hybrid = (int16.filter(|model| model.is_hybrid()))
            .map(|model| HybridCaches::new(model, shape.cache_row_bytes, saved_bytes));
        shape
    }

    pub(super) fn segment_count(&self) -> u32 {
        self.segment_bytes.len() as u32
    }

    /// Returns whether the weights are so small that downloading them again costs nothing.
    pub(super) fn is_freely_moved(&self) -> bool {
        self.segment_bytes.iter().sum::<u64>() <= FREELY_MOVED_BYTES
    }

    /// Returns each segment as a range.
    pub(super) fn single_segments(&self) -> Vec<Range<u32>> {
        (0..self.segment_count()).map(|i| i..i + 1).collect()
    }

    /// Returns the ranges that one node proves together: the groups, or else single segments.
    pub(super) fn proving_units(&self) -> Vec<Range<u32>> {
        if self.groups.is_empty() {
            self.single_segments()
        } else {
            self.groups.clone()
        }
    }

    /// Extends a range to whole groups.
    pub(super) fn whole_groups(&self, segments: &Range<u32>) -> Range<u32> {
        let divided_by = |at: u32| {
            self.groups
                .iter()
                .find(|group| group.start < at && at < group.end)
        };
        divided_by(segments.start).map_or(segments.start, |group| group.start)
            ..divided_by(segments.end).map_or(segments.end, |group| group.end)
    }

    pub(super) fn weight_bytes(&self, segments: &Range<u32>) -> u64 {
        let sizes = self
            .segment_bytes
            .get(segments.start as usize..segments.end as usize);
        sizes.map_or(0, |sizes| sizes.iter().sum())
    }

    /// Returns the memory that each reserved row stands for in a stage: its part of the caches, and
    /// `saved_bytes` of hidden states.
    pub(super) fn stage_row_bytes(&self, segments: &Range<u32>, saved_bytes: u64) -> u64 {
        match &self.hybrid {
            Some(hybrid) => hybrid.row_bytes(segments, saved_bytes),
            None => saved_bytes + segments.len() as u64 * self.cache_row_bytes,
        }
    }

    /// Returns the rows that each sequence reserves beside its own, for its recurrent states.
    pub(super) fn state_rows(&self) -> usize {
        self.hybrid.as_ref().map_or(0, |hybrid| hybrid.state_rows)
    }

    /// Returns the rows of memory that a prompt's sequence reserves.
    pub(super) fn memory_rows(&self, prompt: &Prompt) -> usize {
        self.max_rows(prompt) + self.state_rows()
    }

    /// Returns the number of rows that a stage can hold in `bytes`.
    pub(super) fn rows_within(&self, segments: &Range<u32>, bytes: u64) -> usize {
        let row_bytes = self.stage_row_bytes(segments, self.saved_row_bytes(segments));
        usize::try_from(bytes / row_bytes.max(1)).unwrap_or(usize::MAX)
    }

    /// Returns the size of the hidden states that a stage saves of a row: at both of its ends, and
    /// before each proving unit.
    fn saved_row_bytes(&self, segments: &Range<u32>) -> u64 {
        let is_inner =
            |group: &&Range<u32>| segments.start < group.start && group.start < segments.end;
        let states = if self.groups.is_empty() {
            segments.len() + 1
        } else {
            self.groups.iter().filter(is_inner).count() + 2
        };
        (states * self.largest_row_bytes()) as u64
    }

    pub(super) fn largest_segment_bytes(&self) -> u64 {
        self.segment_bytes.iter().copied().max().unwrap_or(0)
    }

    /// Returns the size in bytes of a row that leaves `segment`.
    pub(super) fn row_bytes(&self, segment: u32) -> usize {
        self.widths
            .get(segment as usize)
            .map_or(0, |width| width * size_of::<i32>())
    }

    pub(super) fn largest_row_bytes(&self) -> usize {
        self.widths
            .iter()
            .max()
            .map_or(0, |width| width * size_of::<i32>())
    }

    /// Returns whether all values of a payload are in the range that a segment can produce. The
    /// next stage's arithmetic is undefined for other values.
    pub(super) fn is_in_range(&self, rows: &[u8]) -> bool {
        // A value fits in `stream_bits` signed bits if sign-extending it from that width leaves it
        // unchanged.
        let spare_bits = 32 - u32::from(self.stream_bits.clamp(1, 32));
        rows.as_chunks()
            .0
            .iter()
            .map(|bytes| i32::from_le_bytes(*bytes))
            .all(|value| value << spare_bits >> spare_bits == value)
    }

    /// Returns the maximum number of rows that a prompt's sequence will have. Its last token is
    /// never fed.
    pub(super) fn max_rows(&self, prompt: &Prompt) -> usize {
        prompt
            .ids
            .len()
            .saturating_add(prompt.max_tokens)
            .saturating_sub(1)
            .min(self.context_length)
    }

    /// Refuses a prompt that a stage would refuse. On the stage it would fail the other requests in
    /// its pass and count against the node.
    pub(super) fn check(&self, prompt: &Prompt) -> Result<(), PromptError> {
        let tokens = prompt.ids.len() + prompt.completion.len();
        let can_sample = |sampling: Sampling| {
            self.logit_fraction_bits
                .is_some_and(|fraction| sampling.fits(fraction))
        };
        let has_work = match prompt.scoring {
            Some(scoring) => {
                scoring.done < prompt.max_tokens && prompt.completion.len() == prompt.max_tokens
            }
            None => prompt.completion.len() < prompt.max_tokens,
        };
        if prompt.ids.is_empty() || !has_work {
            return Err(PromptError::Empty);
        }
        if tokens > self.context_length {
            return Err(PromptError::TooLongForModel {
                tokens,
                max: self.context_length,
            });
        }
        if self.max_rows(prompt) > self.proof_rows {
            return Err(PromptError::TooLongForProof(self.proof_rows));
        }
        if self.max_rows(prompt) + 1 - prompt.ids.len() > MAX_TOKENS {
            return Err(PromptError::TooManyGenerated);
        }
        if let Some(id) = prompt
            .ids
            .iter()
            .chain(&prompt.completion)
            .find(|id| **id >= self.vocab_size)
        {
            return Err(PromptError::UnknownToken {
                id: *id,
                vocab: self.vocab_size,
            });
        }
        if prompt
            .sampling
            .is_some_and(|sampling| !can_sample(sampling.into()))
        {
            return Err(PromptError::Temperature);
        }
        Ok(())
    }
}

/// Bytes of a 16-bit weight, key or value.
const WEIGHT_BYTES: u64 = 2;

/// Returns the size in bytes of each segment's weight matrices: embedding, layers and head.
fn segment_bytes(model: &Int16Model) -> Vec<u64> {
    // A matrix is counted as `rows` vectors of the hidden size. Attention has query and output
    // projections for each head, and key and value projections for each KV head.
    let matrix_bytes = |rows: u64| WEIGHT_BYTES * u64::from(model.width) * rows;
    let attention_rows =
        2 * u64::from(model.head_dim) * (u64::from(model.heads) + u64::from(model.kv_heads));
    let layers = model.layers.iter().map(|layer| {
        let [gate, down] = layer
            .feed_forward_sides(model)
            .map(|shape| WEIGHT_BYTES * shape.inputs as u64 * shape.outputs as u64);
        let feed_forward = gate * (1 + u64::from(layer.gated.is_some())) + down;
        u64::from(layer.has_attention()) * matrix_bytes(attention_rows)
            + u64::from(layer.has_feed_forward()) * feed_forward
            + matrix_bytes(3 * u64::from(layer.features.dense_channels()))
            + hybrid_bytes(model, layer)
    });
    let position_rows = if model.learned_positions {
        model.position_inputs()
    } else {
        0
    };
    let embedding = matrix_bytes((model.embed_inputs() + position_rows) as u64);
    [embedding]
        .into_iter()
        .chain(layers)
        .chain([matrix_bytes(model.head_outputs() as u64)])
        .collect()
}

/// Returns the size of the large matrices of a layer's delta rule and output gate.
fn hybrid_bytes(model: &Int16Model, layer: &Int16Layer) -> u64 {
    let large = [
        FeatureMatrix::DeltaQkv,
        FeatureMatrix::DeltaOutput,
        FeatureMatrix::OutputGate,
    ];
    (layer.feature_matrices(model).iter())
        .filter(|(kind, _)| large.contains(kind))
        .map(|(_, shape)| WEIGHT_BYTES * shape.inputs as u64 * shape.outputs as u64)
        .sum()
}

/// The reason why a model cannot complete a prompt.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PromptError {
    #[error("a prompt is empty, or leaves no token to generate within the length limit")]
    Empty,
    #[error("a prompt has {tokens} tokens, and at most {max} fit this model: shorten it")]
    TooLongForModel { tokens: usize, max: usize },
    #[error(
        "a prompt and its completion may have at most {0} tokens together, which is the \
         limit of one proof: shorten them"
    )]
    TooLongForProof(usize),
    #[error("one proof holds at most {MAX_TOKENS} generated tokens: lower the length limit")]
    TooManyGenerated,
    #[error("token id {id} is outside the vocabulary of {vocab}: use the model's own tokenizer")]
    UnknownToken { id: u32, vocab: u32 },
    #[error(
        "this model cannot be sampled at that temperature: generate greedily, or register it again"
    )]
    Temperature,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompts_that_a_stage_would_refuse_are_refused() {
        let shape = ModelShape {
            segment_bytes: vec![1; 3],
            groups: Vec::new(),
            can_generate: true,
            widths: vec![1; 3],
            proof_rows: 4,
            stream_bits: 24,
            vocab_size: 10,
            context_length: 4,
            cache_row_bytes: 4,
            hybrid: None,
            logit_fraction_bits: None,
        };
        let longest = Prompt::new(vec![9; 4], usize::MAX, None);
        assert_eq!(
            (shape.check(&longest), shape.max_rows(&longest)),
            (Ok(()), 4)
        );
        let mut resumed = Prompt::new(vec![1], 2, None);
        resumed.completion = vec![10];
        for (prompt, cause) in [
            (Prompt::new(Vec::new(), 1, None), "empty"),
            (Prompt::new(vec![1; 5], 1, None), "5 tokens"),
            (resumed, "vocabulary"),
            (
                Prompt::new(
                    vec![1],
                    1,
                    Some(Sampling {
                        temperature: 1000,
                        seed: 1,
                    }),
                ),
                "temperature",
            ),
        ] {
            assert!(
                shape
                    .check(&prompt)
                    .unwrap_err()
                    .to_string()
                    .contains(cause),
                "{cause}"
            );
        }
    }
}
