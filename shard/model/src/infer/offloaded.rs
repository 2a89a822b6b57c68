//! Runs the steps of a [`BatchGenerator`](super::BatchGenerator) on an accelerator, and records
//! each sequence's tokens so that the CPU can take over.

use super::int16::accelerator::{
    AcceleratorCache, GenerationError, Offload, Overflow, Pass, PassOutput, Row,
};
use super::int16::logits::{self, Choice};
use super::sequences::InputToken;
use super::source::Source;
use obelysk_protocol::circuit::decoding::Chosen;
use obelysk_protocol::circuit::descriptor::Int16Model;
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
    model: &'d Int16Model,
    sequences: BTreeMap<usize, OffloadedSequence>,
    /// Whether the CPU has taken over the current sequences.
    pub is_on_cpu: bool,
}

impl<'d> OffloadedSequences<'d> {
    pub(crate) fn new(offload: Offload<'d>, model: &'d Int16Model) -> Self {
        Self {
            offload,
            model,
            sequences: BTreeMap::new(),
            is_on_cpu: false,
        }
    }

    /// Frees a sequence's KV cache.
    pub(crate) fn leave(&mut self, sequence: usize) {
        self.sequences.remove(&sequence);
    }

    /// Returns whether the KV caches can grow by this many positions without displacing weights.
    pub(crate) fn has_room(&self, positions: usize) -> bool {
        self.is_on_cpu || self.offload.accelerator().has_room(positions)
    }

    /// Returns the most of a sequence's first `positions` from which the accelerator can start another.
    pub(crate) fn resumable(&self, sequence: usize, positions: usize) -> usize {
        let accelerator = self.offload.accelerator();
        self.sequences.get(&sequence).map_or(positions, |own| {
            accelerator.resumable_rows(own.cache.id, positions as u32) as usize
        })
    }

    /// Starts the empty sequence `to` with `ids`: the resumable ones of the `shared` tokens with which
    /// the sequence `from` begins. Returns whether that worked. A failure that lasts is reported by the
    /// next step.
    pub(crate) fn copy_prefix(
        &mut self,
        from: usize,
        to: usize,
        ids: &[u32],
        shared: usize,
    ) -> bool {
        if self.is_on_cpu {
            return true;
        }
        let original = self.sequence(from).cache.id;
        let cache = self.offload.new_cache();
        let accelerator = self.offload.accelerator();
        let outcome = accelerator.copy_cache(original, cache.id, shared as u32);
        if outcome.is_ok() {
            let ids = ids.to_vec();
            self.sequences.insert(to, OffloadedSequence { cache, ids });
        }
        outcome.is_ok()
    }

    /// Appends `tokens` at `positions` of their sequences, and returns the token that follows each
    /// of `output_rows`. `on_out_of_range` is that of a [`Pass`].
    pub(crate) fn step(
        &mut self,
        source: &dyn Source,
        tokens: &[InputToken],
        positions: &[u32],
        output_rows: &[u32],
        choices: &[Choice<'_>],
        on_out_of_range: &dyn Fn(usize, Overflow),
    ) -> Result<Vec<Chosen>, GenerationError> {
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
        let requests = logits::requests(output_rows.iter().copied(), choices);
        let output = self.offload.accelerator().run(&Pass {
            segments: 0..self.model.layers.len() + 2,
            rows: &rows,
            input: &input,
            output: PassOutput::Tokens(&requests),
            source,
            progress: &|| (),
            on_out_of_range,
        })?;
        let ids = logits::tokens_of_output(self.model, choices, &requests, &output)?;
        for token in tokens {
            self.sequence(token.sequence).ids.push(token.id);
        }
        Ok(ids)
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
    pub(crate) fn fall_back(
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
