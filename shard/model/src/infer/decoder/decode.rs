//! Generates tokens greedily from an int8 decoder with a KV cache. The result equals a forward pass
//! over the whole text, bit for bit.
//!
//! Sequences are batched, so each weight is read once per step for all of them. Segments are loaded
//! one at a time and in order, so a model larger than memory can be streamed. Token ids outside the
//! vocabulary and positions beyond the context length are rejected.

use super::super::InferError;
use super::super::batching::{self, BatchGenerator};
use super::super::forward::{exp_weight, normaliser};
use super::super::generate::run_to_completion;
use super::super::sequences::{DecoderLimits, KvHeadCache, Sequences};
use super::attention::HeadLayout;
use super::{forward, shape, softmax_input};
use crate::tables;
use crate::vector::dot;
use crate::wide;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{Decoder, DecoderLayer};
use obelysk_protocol::circuit::sampling::Noise;

pub use super::super::sequences::InputToken;
pub use super::super::source::Source;

/// A generation session of an int8 decoder: the active sequences and their KV caches.
#[derive(Clone, Debug)]
pub struct Session<'d> {
    descriptor: &'d Decoder,
    sequences: Sequences,
}

impl<'d> Session<'d> {
    /// Creates a session with `sequences` empty sequences.
    #[must_use]
    pub fn new(descriptor: &'d Decoder, sequences: usize) -> Self {
        Self {
            descriptor,
            sequences: Sequences::new(
                sequences,
                DecoderLimits {
                    layers: descriptor.layers.len(),
                    kv_heads: descriptor.kv_heads,
                    vocab: descriptor.vocab,
                    context_length: descriptor.positions,
                },
            ),
        }
    }

    /// Returns the number of tokens fed to a sequence so far, or 0 if the sequence does not exist.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn length(&self, sequence: usize) -> usize {
        self.sequences.length(sequence)
    }

    /// Appends `tokens` to their sequences and returns the residual stream that enters the head.
    /// Channel `c` of token number `row` is at index `c * tokens.len() + row`.
    ///
    /// # Errors
    /// See [`InferError`]. The session is unchanged if the tokens were rejected, and unusable if
    /// weights were missing.
    pub fn feed(
        &mut self,
        source: &(impl Source + ?Sized),
        tokens: &[InputToken],
    ) -> Result<Vec<i32>, InferError> {
        let positions = self.sequences.next_positions(tokens)?;
        let ids: Vec<u32> = tokens.iter().map(|token| token.id).collect();
        let weights = source.segment(0)?;
        shape::check_embed(self.descriptor, &weights)?;
        let mut x = forward::embed_tokens(self.descriptor, &weights, &ids, tokens.len()).x;
        drop(weights);
        for (layer, spec) in self.descriptor.layers.iter().enumerate() {
            let weights = source.segment(layer + 1)?;
            shape::check_layer(self.descriptor, spec, &weights, &x, tokens.len())?;
            let projections = forward::project_qkv(self.descriptor, spec, &weights, &x, &positions);
            let cache = self.sequences.layer_caches(layer);
            append_to_cache(self.descriptor, cache, tokens, &projections);
            let mix = attend(
                self.descriptor,
                spec,
                cache,
                tokens,
                &positions,
                &projections.q.rot,
            );
            x = forward::post_attention(self.descriptor, spec, &weights, &x, &mix, tokens.len())
                .ffn
                .x;
        }
        self.sequences.advance_lengths(tokens);
        Ok(x)
    }

    /// Returns the greedy next token for each of `rows`. `x` is the output of [`Self::feed`] for
    /// `token_count` tokens.
    ///
    /// # Errors
    /// See [`InferError`]. Fails if `rows` is empty or has a row that is not below `token_count`.
    pub fn next(
        &self,
        source: &(impl Source + ?Sized),
        x: &[i32],
        rows: &[u32],
        token_count: usize,
    ) -> Result<Vec<u32>, InferError> {
        let weights = source.segment(self.descriptor.layers.len() + 1)?;
        Ok(forward::head(self.descriptor, &weights, x, rows, token_count)?.tokens)
    }
}

/// Appends the keys and values of all rows to the KV cache.
fn append_to_cache(
    descriptor: &Decoder,
    cache: &mut [Vec<KvHeadCache>],
    tokens: &[InputToken],
    projections: &forward::AttentionInputs,
) {
    let kv_heads = descriptor.kv_heads as usize;
    let dim = descriptor.head_dim as usize;
    let token_count = tokens.len();
    let k_layout = HeadLayout::new(descriptor, kv_heads, descriptor.pair_log());
    let v_layout = HeadLayout::new(descriptor, kv_heads, descriptor.part_log());
    for (row, token) in tokens.iter().enumerate() {
        let cache = &mut cache[token.sequence];
        for (kv_head, cache) in cache.iter_mut().enumerate() {
            cache.keys.extend((0..dim).map(|c| {
                projections.k.rot[k_layout.channel(kv_head, c) * token_count + row] as i16
            }));
            cache.values.extend(
                (0..dim).map(|c| {
                    projections.v.y[v_layout.channel(kv_head, c) * token_count + row] as i16
                }),
            );
        }
    }
}

/// Returns every row's attention output (the weighted mix of values) in proof order, the channel
/// layout that the circuits use.
fn attend(
    descriptor: &Decoder,
    spec: &DecoderLayer,
    cache: &[Vec<KvHeadCache>],
    tokens: &[InputToken],
    positions: &[u32],
    q: &[i32],
) -> Vec<i16> {
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let dim = descriptor.head_dim as usize;
    let token_count = tokens.len();
    let q_layout = HeadLayout::new(descriptor, heads, descriptor.pair_log());
    let attend_head = |i: usize| {
        let row = i / heads;
        let head = i % heads;
        let cache = &cache[tokens[row].sequence][head % kv_heads];
        let last_position = positions[row] as usize;
        let first_position = if spec.window == 0 {
            0
        } else {
            (last_position + 1).saturating_sub(spec.window as usize)
        };
        let query: Vec<i16> = (0..dim)
            .map(|c| q[q_layout.channel(head, c) * token_count + row] as i16)
            .collect();
        let range_at = |position: usize| position * dim..(position + 1) * dim;
        let logits: Vec<i32> = (first_position..=last_position)
            .map(|j| softmax_input(spec, wide!(dot(&query, &cache.keys[range_at(j)]))))
            .collect();
        let exp = &tables::exp_ref().0;
        // `lambda` is an integer log-sum-exp, so the table's entries at `lambda - logit` are the
        // softmax weights.
        let lambda = i64::from(normaliser(&logits, exp));
        let mut acc = vec![0i32; dim];
        for (j, &logit) in (first_position..=last_position).zip(&logits) {
            let weight = exp_weight(exp, lambda - i64::from(logit));
            if weight != 0 {
                wide!(
                    for (acc, &v) in acc.iter_mut().zip(&cache.values[range_at(j)]) {
                        *acc = acc.wrapping_add(weight.wrapping_mul(v.into()));
                    }
                );
            }
        }
        acc
    };
    let mixed: Vec<Vec<i32>> = (0..token_count * heads)
        .into_par_iter()
        .map(attend_head)
        .collect();
    let mix_layout = HeadLayout::new(descriptor, heads, descriptor.part_log());
    let mut out = vec![0i16; heads * dim * token_count];
    for (i, acc) in mixed.iter().enumerate() {
        for (c, acc) in acc.iter().enumerate() {
            // Drop 14 of the attention weights' 18 fractional bits, with rounding.
            out[mix_layout.channel(i % heads, c) * token_count + i / heads] =
                (acc.wrapping_add(1 << 13) >> 14) as i16;
        }
    }
    out
}

/// Completes a prompt greedily. Stops after `max_tokens` tokens, after the first token that is in
/// `eos`, or at the model's context length.
///
/// # Errors
/// Fails if the prompt is empty, exceeds the context length or has an id outside the vocabulary, or
/// if the weights cannot be loaded or do not match the descriptor.
pub fn generate(
    descriptor: &Decoder,
    source: &(impl Source + ?Sized),
    prompt: &[u32],
    max_tokens: usize,
    eos: &[u32],
) -> Result<Vec<u32>, InferError> {
    Ok(
        generate_batch(descriptor, source, &[prompt], max_tokens, eos)?
            .pop()
            .unwrap_or_default(),
    )
}

/// Runs [`generate`] for a batch of prompts, and returns the completions in the same order.
///
/// # Errors
/// Fails if [`generate`] would fail for any of the prompts.
pub fn generate_batch(
    descriptor: &Decoder,
    source: &(impl Source + ?Sized),
    prompts: &[&[u32]],
    max_tokens: usize,
    eos: &[u32],
) -> Result<Vec<Vec<u32>>, InferError> {
    run_to_completion(
        BatchGenerator::from_session(Session::new(descriptor, 0), None),
        source,
        prompts,
        None,
        max_tokens,
        eos,
    )
}

impl batching::Session for Session<'_> {
    fn sequences(&mut self) -> &mut Sequences {
        &mut self.sequences
    }

    fn feed(&mut self, source: &dyn Source, tokens: &[InputToken]) -> Result<Vec<i32>, InferError> {
        self.feed(source, tokens)
    }

    /// Ignores the noise: int8 decoders do not support sampling, so no row has any.
    fn next_tokens(
        &self,
        source: &dyn Source,
        x: &[i32],
        rows: &[u32],
        _noise: &[Option<Noise>],
        token_count: usize,
    ) -> Result<Vec<u32>, InferError> {
        self.next(source, x, rows, token_count)
    }
}
