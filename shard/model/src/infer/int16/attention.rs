//! Computes the int16 decoder's attention for all rows (tokens) at once, with one parallel task per
//! query head. Rows are grouped into token blocks, of which the last may be short. Every score is
//! returned for each pair of blocks that is not fully masked.

use super::super::forward::AttentionOutput;
use super::features::ScoreScale;
use crate::vector::dot_products;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::exp_tables;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// Maps the channels of each attention head to their indices in proof order, the channel layout
/// that the circuits use.
pub(super) struct HeadLayout<'d> {
    descriptor: &'d Int16Model,
    heads: usize,
    part_log: usize,
}

impl<'d> HeadLayout<'d> {
    /// Creates the layout of `heads` heads, each split into parts of `2^part_log` channels.
    pub fn new(descriptor: &'d Int16Model, heads: u32, part_log: usize) -> Self {
        Self {
            descriptor,
            heads: heads as usize,
            part_log,
        }
    }

    /// Returns the proof-order index of channel `c` of `head`, where `c` is in the model's original
    /// order.
    pub fn channel(&self, head: usize, c: usize) -> usize {
        self.descriptor
            .order()
            .proof_index(self.part_log, self.heads, head, c)
    }

    /// Extracts the values of `head` in row-major order.
    pub fn rows(&self, values: &[i16], head: usize, rows: usize) -> Vec<i16> {
        let dim = self.descriptor.head_dim as usize;
        let mut out = vec![0i16; dim * rows];
        for c in 0..dim {
            let at = self.channel(head, c) * rows;
            out[c..]
                .iter_mut()
                .step_by(dim)
                .zip(&values[at..at + rows])
                .for_each(|(out, &v)| *out = v);
        }
        out
    }
}

/// Returns the lookup table of the softmax exponential. A logit has the weight at index
/// `lambda - logit`, where `lambda` is the normaliser, and `2^15` stands for 1.
pub(super) fn exponentials() -> &'static [i32] {
    static TABLE: OnceLock<Arc<Vec<i32>>> = OnceLock::new();
    TABLE.get_or_init(|| exp_tables().language[0].clone())
}

/// Looks up an attention weight in the exponential table. It is zero beyond the table's end.
pub(super) fn exp_weight(exp: &[i32], index: i64) -> i32 {
    exp.get(index as usize).copied().unwrap_or(0)
}

/// Returns the softmax normaliser: the smallest Lambda whose weights sum to at most `2^15`. A
/// floating-point guess is corrected with exact sums, so the guess affects only the running time,
/// never the result.
pub(super) fn normaliser(logits: &[i32], exp: &[i32]) -> i32 {
    const ONE: i64 = 1 << 15;
    let max = i64::from(logits.iter().copied().max().unwrap_or(0));
    let sum = |lambda: i64| -> i64 {
        if lambda < max {
            i64::MAX
        } else {
            logits
                .iter()
                .map(|&k| i64::from(exp_weight(exp, lambda - i64::from(k))))
                .sum()
        }
    };
    // Logits have 10 fractional bits, hence the factor 1024.
    let guess = max + ((sum(max) as f64 / ONE as f64).ln() * 1024.0) as i64;
    first_true(guess, |lambda| sum(lambda) <= ONE) as i32
}

/// Returns the value at which a monotone predicate becomes true. The steps away from `guess`
/// double, because the rounded weights of thousands of keys can put it hundreds of units off.
fn first_true(guess: i64, predicate: impl Fn(i64) -> bool) -> i64 {
    let at_guess = predicate(guess);
    let mut step = if at_guess { -1 } else { 1 };
    let mut near = guess;
    while predicate(near + step) == at_guess {
        near += step;
        step *= 2;
    }
    // The predicate changes between `near` and `near + step`.
    while step.abs() > 1 {
        step /= 2;
        if predicate(near + step) == at_guess {
            near += step;
        }
    }
    near.max(near + step)
}

/// Computes attention from queries, keys and values. Query `i` attends to the half-open range of
/// keys `visible[i]`. The queries belong to the same tokens as the last keys.
pub(super) fn attention(
    descriptor: &Int16Model,
    scale: &ScoreScale,
    [q, k, v]: [&[i16]; 3],
    visible: &[(u32, u32)],
    block_log: usize,
) -> AttentionOutput {
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let dim = descriptor.head_dim as usize;
    let rows = visible.len();
    let key_rows = k.len() / (kv_heads * dim);
    let q_layout = HeadLayout::new(descriptor, descriptor.heads, descriptor.qk_part_log());
    let k_layout = HeadLayout::new(descriptor, descriptor.kv_heads, descriptor.qk_part_log());
    let mix_layout = HeadLayout::new(descriptor, descriptor.heads, descriptor.order().part_log());
    let v_layout = HeadLayout::new(
        descriptor,
        descriptor.kv_heads,
        descriptor.order().part_log(),
    );
    let mut scores = vec![0i32; heads * key_rows * rows];
    let mut lambda = vec![0i32; heads * rows];
    let mut mixed = vec![0i32; heads * dim * rows];
    let tasks = scores
        .par_chunks_exact_mut(key_rows * rows)
        .zip(lambda.par_chunks_exact_mut(rows));
    tasks
        .zip(mixed.par_chunks_exact_mut(dim * rows))
        .enumerate()
        .for_each(|(head, ((scores, lambda), mixed))| {
            let q = q_layout.rows(q, head, rows);
            let k = k_layout.rows(k, head % kv_heads, key_rows);
            for (block, visible) in visible.chunks(1 << block_log).enumerate() {
                let first_query = block << block_log;
                let block_rows = visible.len();
                // If any key of a block is visible, scores are computed for the whole block.
                let first_key = visible.iter().map(|s| s.0).min().unwrap_or(0) as usize
                    >> block_log
                    << block_log;
                let key_range = first_key..key_rows - rows + first_query + block_rows;
                dot_products(
                    &k[first_key * dim..key_range.end * dim],
                    &q[first_query * dim..(first_query + block_rows) * dim],
                    dim,
                    &mut scores[first_key * rows + first_query..],
                    rows,
                );
                let weights = softmax(
                    scale,
                    head,
                    &scores[first_query..],
                    rows,
                    &mut lambda[first_query..first_query + block_rows],
                    visible,
                    key_range.clone(),
                );
                let mut values = Vec::with_capacity(dim * key_range.len());
                for c in 0..dim {
                    let channel = &v[v_layout.channel(head % kv_heads, c) * key_rows..];
                    values.extend_from_slice(&channel[key_range.clone()]);
                }
                dot_products(
                    &values,
                    &weights,
                    key_range.len(),
                    &mut mixed[first_query..],
                    rows,
                );
                // The weights were stored less `WEIGHT_OFFSET`, so add that offset times the sum of
                // the values back.
                for (c, values) in values.chunks_exact(key_range.len()).enumerate() {
                    let offset_correction = values
                        .iter()
                        .fold(0, |sum: i32, &v| sum.wrapping_add(v.into()))
                        .wrapping_mul(WEIGHT_OFFSET);
                    mixed[c * rows + first_query..][..block_rows]
                        .iter_mut()
                        .for_each(|mixed| *mixed = mixed.wrapping_add(offset_correction));
                }
            }
        });
    let mut mix = vec![0i32; mixed.len()];
    for (i, mixed) in mixed.chunks_exact(rows).enumerate() {
        let at = mix_layout.channel(i / dim, i % dim) * rows;
        mix[at..at + rows].copy_from_slice(mixed);
    }
    AttentionOutput {
        scores,
        lambda,
        mix_acc: mix,
    }
}

/// Offset subtracted from attention weights, which are in `[0, 2^15]`, so that they fit in i16.
const WEIGHT_OFFSET: i32 = 1 << 14;
/// Number of queries whose scores for one key fill a cache line.
const QUERIES_PER_LINE: usize = 16;

/// Writes each query's softmax normaliser to `lambda` and returns the attention weights of a block
/// of queries over `keys`. Masked weights are zero, and [`WEIGHT_OFFSET`] is subtracted from every
/// weight. The score of query i and key j is `scores[j * stride + i]`.
fn softmax(
    scale: &ScoreScale,
    head: usize,
    scores: &[i32],
    stride: usize,
    lambda: &mut [i32],
    visible: &[(u32, u32)],
    keys: Range<usize>,
) -> Vec<i16> {
    let exp = exponentials();
    let mut weights = vec![-WEIGHT_OFFSET as i16; visible.len() * keys.len()];
    let mut logits = Vec::with_capacity(keys.len());
    // A key's scores are far from the next key's, so those of a few queries are first copied
    // together.
    let group = QUERIES_PER_LINE.min(visible.len());
    let mut lines = Vec::with_capacity(group * keys.len());
    for (i, ((lambda, &(first, end)), weights)) in lambda
        .iter_mut()
        .zip(visible)
        .zip(weights.chunks_exact_mut(keys.len()))
        .enumerate()
    {
        if i % group == 0 {
            lines.clear();
            for j in keys.clone() {
                lines.extend_from_slice(&scores[j * stride + i..][..group]);
            }
        }
        let visible = first as usize - keys.start..end as usize - keys.start;
        let own = i % group;
        logits.clear();
        logits.extend(visible.clone().map(|j| scale.logit(lines[j * group + own])));
        logits.extend(scale.sink(head));
        *lambda = normaliser(&logits, exp);
        for (weight, &logit) in weights[visible.start..]
            .iter_mut()
            .zip(&logits[..visible.len()])
        {
            *weight = (self::exp_weight(exp, i64::from(*lambda) - i64::from(logit)) - WEIGHT_OFFSET)
                as i16;
        }
    }
    weights
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_finds_the_threshold_from_any_guess() {
        for guess in -300..300 {
            assert_eq!(first_true(guess, |value| value >= 7), 7);
        }
    }
}
