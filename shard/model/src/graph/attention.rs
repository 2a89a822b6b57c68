//! Computes the causal attention of a float decoder in f64.
//!
//! Model ids depend on the order of every sum. A score is summed over the channels in order, and
//! the weighted values as [`lane_dots`] describes. Only independent sums share a register: the
//! scores of neighbouring keys, and the outputs of neighbouring channels.

use crate::import::DecoderSpec;
use crate::vector::{exp_in_place, lane_dots, panel_dots};
use crate::wide;
use obelysk_parallel::prelude::*;
use std::ops::Range;

/// Number of keys, or of value channels, that share a panel.
const LANES: usize = 8;
/// Number of queries whose scores are summed together in registers.
const TILE_QUERIES: usize = 4;
/// Number of queries that use a panel while it is in the L1 cache.
const BLOCK_QUERIES: usize = 16;

/// The keys and values of one KV head, rearranged into panels and padded with zeros.
struct KvHead {
    /// Indexed by `[token / LANES][channel][token % LANES]`.
    keys: Vec<[f64; LANES]>,
    /// Indexed by `[channel / LANES][token][channel % LANES]`.
    values: Vec<[f64; LANES]>,
}

impl KvHead {
    fn new(k: &[f32], v: &[f32], tokens: usize) -> Self {
        let dim = k.len() / tokens;
        let mut keys = vec![[0.0; LANES]; tokens.div_ceil(LANES) * dim];
        let mut values = vec![[0.0; LANES]; dim.div_ceil(LANES) * tokens];
        for (c, (k, v)) in k.chunks(tokens).zip(v.chunks(tokens)).enumerate() {
            for (t, (&k, &v)) in k.iter().zip(v).enumerate() {
                keys[t / LANES * dim + c][t % LANES] = k.into();
                values[c / LANES * tokens + t][c % LANES] = v.into();
            }
        }
        Self { keys, values }
    }
}

/// Computes causal attention of each query head over the keys of its group, limited to the last
/// `window` keys. All matrices are `channels x tokens`. `sinks` has a logit per head, or is empty.
pub(super) fn causal_attention(
    config: &DecoderSpec,
    window: Option<usize>,
    sinks: &[f32],
    [q, k, v]: [&[f32]; 3],
    tokens: usize,
) -> Vec<f32> {
    let per_head = config.head_dim * tokens;
    let kv_heads: Vec<KvHead> = k
        .par_chunks_exact(per_head)
        .zip(v.par_chunks_exact(per_head))
        .map(|(k, v)| KvHead::new(k, v, tokens))
        .collect();
    let mut out = vec![0f32; q.len()];
    out.par_chunks_exact_mut(per_head)
        .zip(q.par_chunks_exact(per_head))
        .enumerate()
        .for_each(|(h, (out, queries))| {
            let head = Head {
                config,
                window,
                sink: sinks.get(h).copied().map(f64::from),
                tokens,
                queries,
                kv: &kv_heads[h / config.group()],
            };
            wide!(head.attend(out));
        });
    out
}

/// The inputs of one query head.
struct Head<'a> {
    config: &'a DecoderSpec,
    window: Option<usize>,
    sink: Option<f64>,
    tokens: usize,
    queries: &'a [f32],
    kv: &'a KvHead,
}

impl Head<'_> {
    /// Returns the keys that a query attends to.
    #[inline(always)]
    fn visible(&self, query: usize) -> Range<usize> {
        self.window.map_or(0, |w| (query + 1).saturating_sub(w))..query + 1
    }

    #[inline(always)]
    fn attend(&self, out: &mut [f32]) {
        let tokens = self.tokens;
        let stride = tokens.next_multiple_of(LANES);
        let mut weights = vec![0f64; BLOCK_QUERIES * stride];
        let mut totals = [0f64; BLOCK_QUERIES];
        for first in (0..tokens).step_by(BLOCK_QUERIES) {
            let block = first..tokens.min(first + BLOCK_QUERIES);
            self.write_scores(block.clone(), &mut weights);
            for (row, query) in block.clone().enumerate() {
                totals[row] = self.exponentiate(&mut weights[row * stride..][self.visible(query)]);
            }
            let panels = self.kv.values.chunks_exact(tokens);
            for (values, out) in panels.zip(out.chunks_mut(LANES * tokens)) {
                let channels = out.len() / tokens;
                for (row, query) in block.clone().enumerate() {
                    let keys = self.visible(query);
                    let sums = lane_dots(&values[keys.clone()], &weights[row * stride..][keys]);
                    for (c, sum) in sums[..channels].iter().enumerate() {
                        out[c * tokens + query] = (sum / totals[row]) as f32;
                    }
                }
            }
        }
    }

    /// Writes one row of `scores` for each query of a block. Keys that no query of the block
    /// attends to are skipped.
    #[inline(always)]
    fn write_scores(&self, block: Range<usize>, scores: &mut [f64]) {
        let dim = self.config.head_dim;
        let panels = self.tokens.div_ceil(LANES);
        let scores = scores.as_chunks_mut::<LANES>().0;
        // Indexed by `[query / TILE_QUERIES][channel][query % TILE_QUERIES]`.
        let mut tiles = vec![[0f64; TILE_QUERIES]; block.len().div_ceil(TILE_QUERIES) * dim];
        for (c, channel) in self.queries.chunks_exact(self.tokens).enumerate() {
            for (row, &q) in channel[block.clone()].iter().enumerate() {
                tiles[row / TILE_QUERIES * dim + c][row % TILE_QUERIES] =
                    f64::from(q) * self.config.attention_scale;
            }
        }
        for panel in self.visible(block.start).start / LANES..block.end.div_ceil(LANES) {
            let keys = &self.kv.keys[panel * dim..][..dim];
            for (tile, queries) in tiles.chunks_exact(dim).enumerate() {
                for (row, sums) in panel_dots(keys, queries).iter().enumerate() {
                    scores[(tile * TILE_QUERIES + row) * panels + panel] = *sums;
                }
            }
        }
    }

    /// Replaces one query's scores with `exp(score - largest score)`, and returns their sum,
    /// including the sink's term.
    #[inline(always)]
    fn exponentiate(&self, scores: &mut [f64]) -> f64 {
        if let Some(cap) = self.config.score_cap {
            for score in scores.iter_mut() {
                *score = cap * libm::tanh(*score / cap);
            }
        }
        let sink = self.sink.unwrap_or(f64::NEG_INFINITY);
        let max = scores.iter().copied().fold(sink, f64::max);
        for score in scores.iter_mut() {
            *score -= max;
        }
        exp_in_place(scores);
        scores.iter().sum::<f64>() + self.sink.map_or(0.0, |sink| libm::exp(sink - max))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::toy::Prng;
    use crate::{preset, validate};

    #[test]
    fn attention_equals_scalar_sums_in_the_defined_order() {
        let mut config = validate::preset_config(&preset::named("smollm2").unwrap());
        let mut rng = Prng::new(7);
        for (dim, tokens, window, cap) in [
            (8, 1, None, None),
            (12, 37, None, None),
            (16, 50, Some(11), Some(3.0)),
        ] {
            config.head_dim = dim;
            config.score_cap = cap;
            let [q, k, v] = [config.heads, config.kv_heads, config.kv_heads].map(|heads| {
                (0..heads * dim * tokens)
                    .map(|_| rng.range(-9999, 9999) as f32 / 3001.0)
                    .collect::<Vec<f32>>()
            });
            let actual = causal_attention(&config, window, &[], [&q, &k, &v], tokens);
            for (index, actual) in actual.iter().enumerate() {
                let head = index / tokens / dim;
                let kv_head = head / config.group();
                let query = index % tokens;
                let at = |x: &[f32], head: usize, c: usize, token: usize| {
                    f64::from(x[(head * dim + c) * tokens + token])
                };
                let score = |key: usize| {
                    let term = |c| {
                        at(&q, head, c, query) * config.attention_scale * at(&k, kv_head, c, key)
                    };
                    let score: f64 = (0..dim).map(term).sum();
                    cap.map_or(score, |cap| cap * libm::tanh(score / cap))
                };
                let first = window.map_or(0, |w| (query + 1).saturating_sub(w));
                let scores: Vec<f64> = (first..=query).map(score).collect();
                let max = scores.iter().copied().fold(f64::MIN, f64::max);
                let mut total = 0.0;
                // Four interleaved sums, and one for the remainder.
                let mut sums = [0f64; 5];
                for (j, score) in scores.iter().enumerate() {
                    let weight = libm::exp(score - max);
                    total += weight;
                    sums[if j < scores.len() / 4 * 4 { j % 4 } else { 4 }] +=
                        weight * at(&v, kv_head, index / tokens % dim, first + j);
                }
                assert_eq!(*actual, (sums.iter().sum::<f64>() / total) as f32);
            }
        }
    }
}
