//! Runs the steps of a [`BatchGenerator`](super::BatchGenerator) on an accelerator, and records
//! each sequence's tokens so that the CPU can take over.

use super::int16::accelerator::{
    AcceleratorCache, GenerationError, Offload, Pass, PassOutput, Row, TokenRequest,
};
use super::sequences::InputToken;
use super::source::Source;
use std::collections::BTreeMap;

/// A sequence whose KV cache is on the accelerator.
struct OffloadedSequence {
    cache: AcceleratorCache,
    /// The tokens that are in the cache.
    ids: Vec<u32>,
}

/// The sequences of a generator that has an accelerator.
pub(super) struct OffloadedSequences<'d> {
    offload: Offload<'d>,
    /// Number of segments of the model.
    segment_count: usize,
    sequences: BTreeMap<usize, OffloadedSequence>,
    /// Whether the CPU has taken over the current sequences.
    pub is_on_cpu: bool,
}

impl<'d> OffloadedSequences<'d> {
    pub fn new(offload: Offload<'d>, segment_count: usize) -> Self {
        Self {
            offload,
            segment_count,
            sequences: BTreeMap::new(),
            is_on_cpu: false,
        }
    }

    /// Frees a sequence's KV cache.
    pub fn leave(&mut self, sequence: usize) {
        self.sequences.remove(&sequence);
    }

    /// Appends `tokens` at `positions` of their sequences, and returns the requested next tokens.
    pub fn step(
        &mut self,
        source: &dyn Source,
        tokens: &[InputToken],
        positions: &[u32],
        requests: &[TokenRequest],
    ) -> Result<Vec<u32>, GenerationError> {
        let rows: Vec<Row> = tokens
            .iter()
            .zip(positions)
            .map(|(token, &position)| Row {
                cache: self.sequence(token.sequence).cache.id,
                position,
                rotary_position: position,
                is_padding: false,
            })
            .collect();
        let input: Vec<i32> = tokens.iter().map(|token| token.id.cast_signed()).collect();
        let ids = self.offload.accelerator().run(&Pass {
            segments: 0..self.segment_count,
            rows: &rows,
            input: &input,
            output: PassOutput::Tokens(requests),
            source,
            progress: &|| (),
        })?;
        for token in tokens {
            self.sequence(token.sequence).ids.push(token.id);
        }
        Ok(ids.into_iter().map(i32::cast_unsigned).collect())
    }

    /// Returns a sequence, which starts empty.
    fn sequence(&mut self, index: usize) -> &mut OffloadedSequence {
        self.sequences
            .entry(index)
            .or_insert_with(|| OffloadedSequence {
                cache: self.offload.new_cache(),
                ids: Vec::new(),
            })
    }

    /// Hands all sequences to the CPU after `error`, and returns the tokens that it must feed
    /// again. Returns the error if the CPU may not take over.
    pub fn fall_back(
        &mut self,
        error: GenerationError,
    ) -> Result<Vec<InputToken>, GenerationError> {
        self.offload.allow_fallback(error)?;
        self.is_on_cpu = true;
        let mut tokens = Vec::new();
        for (sequence, state) in std::mem::take(&mut self.sequences) {
            tokens.extend(state.ids.iter().map(|&id| InputToken { sequence, id }));
        }
        Ok(tokens)
    }
}
