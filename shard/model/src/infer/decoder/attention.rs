//! Computes the int8 decoder's attention for all rows (tokens) at once, with one parallel task per
//! query head. Every score is returned, because the trace of intermediate values that is proven
//! needs it.
//!
//! `t_pad` is the number of rows including padding. The parent module describes the array layouts.

use super::super::forward::{AttentionOutput, exp_weight, normaliser};
use super::super::kernel::add_scaled;
use super::{softmax_input, visible_rows};
use crate::tables;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{Decoder, DecoderLayer};
use obelysk_protocol::circuit::input::TokenRow;

/// Maps the channels of each attention head to their indices in proof order, the channel layout
/// that the circuits use (see [`Decoder`]).
pub(super) struct HeadLayout<'d> {
    descriptor: &'d Decoder,
    heads: usize,
    part_log: usize,
}

impl<'d> HeadLayout<'d> {
    /// Creates the layout of `heads` heads, each split into parts of `2^part_log` channels.
    pub(crate) fn new(descriptor: &'d Decoder, heads: usize, part_log: usize) -> Self {
        Self {
            descriptor,
            heads,
            part_log,
        }
    }

    /// Returns the proof-order index of channel `c` of `head`, where `c` is in the model's original
    /// order.
    pub(crate) fn channel(&self, head: usize, c: usize) -> usize {
        let kv_heads = self.descriptor.kv_heads as usize;
        let part = c >> self.part_log;
        let channel_in_part = c & ((1 << self.part_log) - 1);
        ((part * self.heads) << self.part_log)
            + self.descriptor.channel(
                self.part_log,
                head / kv_heads,
                head % kv_heads,
                channel_in_part,
            )
    }

    /// Returns the head that contains the channel at proof-order `index`.
    pub(crate) fn head_of(&self, index: usize) -> usize {
        let kv_low_bits = self.descriptor.kv_low_log();
        let kv_heads = self.descriptor.kv_heads as usize;
        let index_in_part = index % (self.heads << self.part_log);
        // From most to least significant, an index consists of `index_in_group * kv_odd + kv_high`,
        // the channel and the low bits of the KV head index. `index_in_group` selects among the
        // query heads that share a KV head.
        let high = index_in_part >> (self.part_log + kv_low_bits);
        // `kv_odd` is the odd factor of `kv_heads`, and `kv_high` is the KV head index without its
        // low bits.
        let index_in_group = high / self.descriptor.kv_odd();
        let kv_high = high % self.descriptor.kv_odd();
        index_in_group * kv_heads
            + (kv_high << kv_low_bits)
            + (index_in_part & ((1 << kv_low_bits) - 1))
    }
}

/// Computes attention from the rotated queries, the rotated keys and the values. Query and key
/// heads are split into parts of `2^pair_log` channels, half the size of a value head's parts.
/// Query head `head` uses KV head `head % kv_heads`.
pub(super) fn attention(
    descriptor: &Decoder,
    spec: &DecoderLayer,
    [q, k, v]: [&[i32]; 3],
    rows: &[TokenRow],
    t_pad: usize,
) -> AttentionOutput {
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let dim = descriptor.head_dim as usize;
    let layout = |heads: usize, part_log: usize| HeadLayout::new(descriptor, heads, part_log);
    let q_layout = layout(heads, descriptor.pair_log());
    let k_layout = layout(kv_heads, descriptor.pair_log());
    let mix_layout = layout(heads, descriptor.part_log());
    let v_layout = layout(kv_heads, descriptor.part_log());
    let mut scores = vec![0i32; heads * t_pad * t_pad];
    let mut lambda = vec![0i32; heads * t_pad];
    let mut mixed = vec![0i32; heads * dim * t_pad];
    let row = |channel: usize| channel * t_pad..(channel + 1) * t_pad;
    scores
        .par_chunks_exact_mut(t_pad * t_pad)
        .zip(lambda.par_chunks_exact_mut(t_pad))
        .zip(mixed.par_chunks_exact_mut(dim * t_pad))
        .enumerate()
        .for_each(|(head, ((scores, lambda), mixed))| {
            for c in 0..dim {
                let q = &q[row(q_layout.channel(head, c))];
                let k = &k[row(k_layout.channel(head % kv_heads, c))];
                for (scores, &k) in scores.chunks_exact_mut(t_pad).zip(k) {
                    add_scaled(scores, k, q);
                }
            }
            let weights = softmax(spec, scores, lambda, rows, t_pad);
            for (c, mixed) in mixed.chunks_exact_mut(t_pad).enumerate() {
                let v = &v[row(v_layout.channel(head % kv_heads, c))];
                for (j, (weights, &v)) in weights.chunks_exact(t_pad).zip(v).enumerate() {
                    // The causal mask hides row `j` from all earlier rows.
                    add_scaled(&mut mixed[j..], v, &weights[j..]);
                }
            }
        });
    let mut mix = vec![0i32; mixed.len()];
    for (i, mixed) in mixed.chunks_exact(t_pad).enumerate() {
        mix[row(mix_layout.channel(i / dim, i % dim))].copy_from_slice(mixed);
    }
    AttentionOutput {
        scores,
        lambda,
        mix_acc: mix,
    }
}

/// Writes each row's softmax normaliser to `lambda` and returns the attention weights `p[j][i]`,
/// which are zero where query `i` does not attend to key `j`. The normaliser is an integer
/// log-sum-exp: a weight is the exponential table's entry at `lambda - logit`.
fn softmax(
    spec: &DecoderLayer,
    scores: &[i32],
    lambda: &mut [i32],
    rows: &[TokenRow],
    t_pad: usize,
) -> Vec<i32> {
    let exp = &tables::exp_ref().0;
    let mut weights = vec![0i32; t_pad * t_pad];
    let mut logits = Vec::with_capacity(t_pad);
    for (i, lambda) in lambda.iter_mut().enumerate() {
        let visible_range = visible_rows(rows, spec.window, i);
        logits.clear();
        logits.extend(
            visible_range
                .clone()
                .map(|j| softmax_input(spec, scores[j * t_pad + i])),
        );
        *lambda = normaliser(&logits, exp);
        for (j, &logit) in visible_range.zip(&logits) {
            weights[j * t_pad + i] = exp_weight(exp, i64::from(*lambda) - i64::from(logit));
        }
    }
    weights
}
