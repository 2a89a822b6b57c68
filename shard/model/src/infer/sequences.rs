//! Tracks the active sequences of a generation session, with their lengths and KV caches, and
//! enforces the model's limits on them. Int8 and int16 decoders share this code.

use super::int16::accelerator::{Overflow, OverflowRows};
use super::int16::delta::RecurrentCache;
use super::{InferError, check_vocabulary};
use std::collections::BTreeMap;

/// A token to append to a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InputToken {
    /// Index of the sequence.
    pub sequence: usize,
    /// Token id.
    pub id: u32,
}

/// The properties of a decoder that determine its KV caches and the tokens that it accepts.
#[derive(Clone, Copy, Debug)]
pub(super) struct DecoderLimits {
    pub layers: usize,
    pub kv_heads: u32,
    pub vocab: u32,
    pub context_length: u32,
}

/// KV cache of one KV head, indexed by `position * head_dim + c`, with `c` in the model's original
/// channel order.
#[derive(Clone, Debug, Default)]
pub(super) struct KvHeadCache {
    pub keys: Vec<i16>,
    pub values: Vec<i16>,
}

impl KvHeadCache {
    /// Returns a copy of the first `positions` of the cache's `length` positions. The cache of a
    /// slice without attention is empty, and so is one that an accelerator holds.
    pub(crate) fn prefix(&self, positions: usize, length: usize) -> Self {
        let end = self.keys.len() / length.max(1) * positions;
        Self {
            keys: self.keys[..end].to_vec(),
            values: self.values[..end].to_vec(),
        }
    }
}

/// The caches of one layer, indexed by sequence. A layer uses at most one kind.
pub(super) struct LayerCaches<'a> {
    /// Each sequence has one for each KV head.
    pub keys: &'a mut [Vec<KvHeadCache>],
    pub recurrent: &'a mut [RecurrentCache],
}

/// The lengths and KV caches of all sequences, by sequence index.
#[derive(Clone, Debug)]
pub(super) struct Sequences {
    limits: DecoderLimits,
    /// Number of tokens fed to each sequence, or `None` for a free slot.
    lengths: Vec<Option<usize>>,
    /// KV caches, indexed by layer, sequence and KV head.
    caches: Vec<Vec<Vec<KvHeadCache>>>,
    /// The states of delta slices, indexed by layer and sequence.
    recurrent: Vec<Vec<RecurrentCache>>,
    /// The empty KV cache that a new sequence starts with in each layer.
    empty_cache: Vec<KvHeadCache>,
    /// The positions at which values left their calibrated range, by sequence.
    overflows: BTreeMap<usize, OverflowRows>,
}

impl Sequences {
    /// Creates `count` empty sequences.
    pub(crate) fn new(count: usize, limits: DecoderLimits) -> Self {
        let empty_cache = vec![KvHeadCache::default(); limits.kv_heads as usize];
        Self {
            limits,
            lengths: vec![Some(0); count],
            caches: vec![vec![empty_cache.clone(); count]; limits.layers],
            recurrent: vec![vec![RecurrentCache::default(); count]; limits.layers],
            empty_cache,
            overflows: BTreeMap::new(),
        }
    }

    /// Adds an empty sequence and returns its index.
    pub(crate) fn join(&mut self) -> usize {
        let free_slot = self.lengths.iter().position(Option::is_none);
        let sequence = free_slot.unwrap_or(self.lengths.len());
        if free_slot.is_none() {
            self.lengths.push(None);
            self.caches
                .iter_mut()
                .for_each(|layer| layer.push(self.empty_cache.clone()));
            (self.recurrent.iter_mut()).for_each(|layer| layer.push(RecurrentCache::default()));
        }
        self.lengths[sequence] = Some(0);
        sequence
    }

    /// Removes a sequence and frees its slot for reuse.
    pub(crate) fn leave(&mut self, sequence: usize) {
        if let Some(length) = self.lengths.get_mut(sequence) {
            *length = None;
            self.overflows.remove(&sequence);
            self.caches
                .iter_mut()
                .for_each(|layer| layer[sequence].clone_from(&self.empty_cache));
            (self.recurrent.iter_mut())
                .for_each(|layer| layer[sequence] = RecurrentCache::default());
        }
    }

    /// Returns the most of a sequence's first `positions` from which another can start. A recurrent
    /// state cannot be cut back to every position.
    pub(crate) fn resumable(&self, sequence: usize, positions: usize) -> usize {
        RecurrentCache::resumable(
            self.recurrent.iter().map(|layer| &layer[sequence]),
            positions,
        )
    }

    /// Starts the empty sequence `to` with the first `positions` of the sequence `from`. Those must be
    /// the resumable ones of the `shared` positions that both have in common.
    pub(crate) fn copy_prefix(&mut self, from: usize, to: usize, positions: usize, shared: usize) {
        for layer in &mut self.recurrent {
            layer[to] = layer[from].forked(shared);
        }
        let length = self.length(from);
        for layer in &mut self.caches {
            let heads = layer[from].iter();
            layer[to] = heads.map(|head| head.prefix(positions, length)).collect();
        }
        self.lengths[to] = Some(positions);
        self.overflows
            .insert(to, self.overflows(from).within(positions));
    }

    /// Records that a value left its calibrated range.
    pub(crate) fn mark_overflow(&mut self, sequence: usize, position: u32, kind: Overflow) {
        self.overflows
            .entry(sequence)
            .or_default()
            .mark(position as usize, kind);
    }

    /// Returns where values have left their calibrated range in a sequence.
    pub(crate) fn overflows(&self, sequence: usize) -> OverflowRows {
        self.overflows.get(&sequence).copied().unwrap_or_default()
    }

    /// Frees the room that a sequence's KV caches have for further tokens.
    pub(crate) fn shrink(&mut self, sequence: usize) {
        let heads = self
            .caches
            .iter_mut()
            .filter_map(|layer| layer.get_mut(sequence));
        for head in heads.flatten() {
            head.keys.shrink_to_fit();
            head.values.shrink_to_fit();
        }
    }

    /// Returns the number of tokens fed to a sequence so far, or 0 if the sequence does not exist.
    pub(crate) fn length(&self, sequence: usize) -> usize {
        self.lengths.get(sequence).copied().flatten().unwrap_or(0)
    }

    /// Returns whether a sequence has reached the context length, so that no token can be appended.
    pub(crate) fn is_full(&self, sequence: usize) -> bool {
        self.length(sequence) >= self.limits.context_length as usize
    }

    /// Returns the position that each token would have in its sequence. Fails if there are no
    /// tokens, if an id is outside the vocabulary, or if a sequence does not exist or would exceed
    /// the context length.
    pub(crate) fn next_positions(&self, tokens: &[InputToken]) -> Result<Vec<u32>, InferError> {
        if tokens.is_empty() {
            return Err(InferError::Empty);
        }
        check_vocabulary(self.limits.vocab, tokens.iter().map(|token| token.id))?;
        let context_length = self.limits.context_length;
        let mut lengths = self.lengths.clone();
        let mut positions = Vec::with_capacity(tokens.len());
        for token in tokens {
            let length = lengths
                .get_mut(token.sequence)
                .and_then(Option::as_mut)
                .ok_or(InferError::Sequence(token.sequence))?;
            if *length >= context_length as usize {
                return Err(InferError::TooLong {
                    tokens: *length + 1,
                    max: context_length as usize,
                });
            }
            positions.push(*length as u32);
            *length += 1;
        }
        Ok(positions)
    }

    /// Advances the sequence lengths. Call this once every layer has cached the tokens' keys and
    /// values.
    pub(crate) fn advance_lengths(&mut self, tokens: &[InputToken]) {
        for token in tokens {
            self.lengths[token.sequence] = self.lengths[token.sequence].map(|length| length + 1);
        }
    }

    /// Sets the length of every sequence to zero. Call this only while the KV caches are empty,
    /// because an accelerator holds them.
    pub(crate) fn rewind(&mut self) {
        self.lengths
            .iter_mut()
            .flatten()
            .for_each(|length| *length = 0);
    }

    /// Returns a layer's KV caches, indexed by sequence and KV head.
    pub(crate) fn layer_caches(&mut self, layer: usize) -> &mut [Vec<KvHeadCache>] {
        &mut self.caches[layer]
    }

    /// Like [`Self::layer_caches`], with the recurrent states.
    pub(crate) fn all_layer_caches(&mut self, layer: usize) -> LayerCaches<'_> {
        LayerCaches {
            keys: &mut self.caches[layer],
            recurrent: &mut self.recurrent[layer],
        }
    }
}
