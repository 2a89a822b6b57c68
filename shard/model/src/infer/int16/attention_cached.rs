//! Computes attention over a KV cache, for generation.
//!
//! Queries and results are indexed by `[row][key head][member][channel]`, where the members are the
//! query heads that share a key head.

use super::attention_tiles::{KeyChunk, TiledAttention, chunk_len};
use super::decode::min_rows_per_task;
use super::features::ScoreScale;
use super::softmax::{Softmax, Weight};
use super::weighted_sums::{row_sums, standard_sum};
use crate::infer::sequences::{InputToken, KvHeadCache};
use crate::vector::dot_products;
use crate::vector::panels::Panels;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model};
use obelysk_protocol::circuit::int16::Mass;
use std::ops::Range;

/// Number of consecutive rows of a sequence from which rearranging its cache for tiles pays off.
const MIN_TILED_ROWS: usize = 8;

/// The attention of one layer, for some rows whose keys and values are already in the cache.
pub(super) struct CachedAttention<'a> {
    pub descriptor: &'a Int16Model,
    pub spec: &'a Int16Layer,
    pub tokens: &'a [InputToken],
    /// Each row's index in the cache of its sequence.
    pub positions: &'a [u32],
    /// The cache, indexed by `[sequence][key head]`.
    pub cache: &'a [Vec<KvHeadCache>],
}

impl CachedAttention<'_> {
    /// Returns the weighted sums of values of every row, with 15 fractional bits.
    pub(crate) fn attend(&self, queries: &[i16]) -> Vec<i32> {
        let scale = ScoreScale::new(self.spec);
        let kv_heads = self.descriptor.kv_heads as usize;
        let group_len = queries.len() / (self.tokens.len() * kv_heads);
        let mut out = vec![0; queries.len()];
        let mut is_tiled = Vec::with_capacity(self.tokens.len());
        for run in self.tokens.chunk_by(|a, b| a.sequence == b.sequence) {
            let rows = is_tiled.len()..is_tiled.len() + run.len();
            is_tiled.resize(rows.end, rows.len() >= MIN_TILED_ROWS);
            if is_tiled[rows.start] {
                let cells = rows.start * kv_heads * group_len..rows.end * kv_heads * group_len;
                self.attend_run(&scale, rows, &queries[cells.clone()], &mut out[cells]);
            }
        }
        let longest_context = self.positions.iter().max().map_or(1, |&last| last + 1);
        let attend_group = match scale.mass {
            Mass::Standard => Self::attend_group::<u16>,
            Mass::Fine => Self::attend_group::<u32>,
        };
        out.par_chunks_exact_mut(group_len)
            .zip(queries.par_chunks_exact(group_len))
            .enumerate()
            .with_min_len(min_rows_per_task(longest_context as usize * group_len))
            .for_each(|(i, (out, queries))| {
                if !is_tiled[i / kv_heads] {
                    attend_group(self, &scale, i / kv_heads, i % kv_heads, queries, out);
                }
            });
        out
    }

    /// Returns the positions that a row attends to.
    fn visible_keys(&self, row: usize) -> Range<usize> {
        let end = self.positions[row] as usize + 1;
        match self.spec.window {
            0 => 0..end,
            window => end.saturating_sub(window as usize)..end,
        }
    }

    /// Computes the attention of consecutive rows of one sequence, in tiles.
    fn attend_run(&self, scale: &ScoreScale, rows: Range<usize>, queries: &[i16], out: &mut [i32]) {
        let dim = self.descriptor.head_dim as usize;
        let padded_dim = dim.next_multiple_of(2);
        let heads = self.descriptor.heads as usize;
        let kv_heads = self.descriptor.kv_heads as usize;
        let keys = self.visible_keys(rows.start).start..self.visible_keys(rows.end - 1).end;
        let chunk_len = chunk_len(keys.len());
        let chunks_of = |cache: &KvHeadCache| -> Vec<KeyChunk> {
            let [keys, values] = [&cache.keys, &cache.values]
                .map(|all| all[keys.start * dim..keys.end * dim].par_chunks(chunk_len * dim));
            let chunk = |(keys, values): (&[i16], &[i16])| {
                let mut values = values.to_vec();
                values.resize(chunk_len * dim, 0);
                KeyChunk {
                    keys: Panels::from_vectors(keys, dim, padded_dim),
                    values: Panels::from_columns(&values, dim),
                }
            };
            keys.zip(values).map(chunk).collect()
        };
        let cache = &self.cache[self.tokens[rows.start].sequence];
        let visible = rows.map(|row| self.visible_keys(row));
        let visible: Vec<(u32, u32)> = visible
            .map(|own| {
                (
                    (own.start - keys.start) as u32,
                    (own.end - keys.start) as u32,
                )
            })
            .collect();
        let attention = TiledAttention {
            descriptor: self.descriptor,
            scale,
            chunks: cache.par_iter().map(chunks_of).collect(),
            chunk_len,
            has_low_bits: false,
            visible: &visible,
        };
        // Tiles number the heads in proof order, where the key head varies fastest.
        let cells = |row: usize, head: usize| {
            let start =
                (row * heads + head % kv_heads * (heads / kv_heads) + head / kv_heads) * dim;
            start..start + dim
        };
        let tile_queries = |head: usize, rows: Range<usize>| {
            let mut tile = vec![0; rows.len() * padded_dim];
            for (row, query) in rows.zip(tile.chunks_exact_mut(padded_dim)) {
                query[..dim].copy_from_slice(&queries[cells(row, head)]);
            }
            tile
        };
        for tile in attention.attend(&tile_queries) {
            for (row, mix) in tile.rows.zip(tile.mix.chunks_exact(dim)) {
                out[cells(row, tile.head)].copy_from_slice(mix);
            }
        }
    }

    /// Computes the attention of one row's query heads that share `kv_head`.
    fn attend_group<W: Weight>(
        &self,
        scale: &ScoreScale,
        row: usize,
        kv_head: usize,
        queries: &[i16],
        out: &mut [i32],
    ) {
        let dim = self.descriptor.head_dim as usize;
        let members = queries.len() / dim;
        let cache = &self.cache[self.tokens[row].sequence][kv_head];
        let visible = self.visible_keys(row);
        let [keys, values] =
            [&cache.keys, &cache.values].map(|all| &all[visible.start * dim..visible.end * dim]);
        let mut scores = vec![0; visible.len() * members];
        dot_products(keys, queries, dim, &mut scores, members);
        let mut softmax = Softmax::<W>::default();
        let mut logits = Vec::with_capacity(visible.len() + 1);
        for (member, sums) in out.chunks_exact_mut(dim).enumerate() {
            logits.clear();
            logits.extend(scores.chunks_exact(members).map(|scores| scores[member]));
            scale.convert_to_logits(&mut logits);
            logits.extend(scale.sink(member * self.descriptor.kv_heads as usize + kv_head));
            softmax.normalise(&logits);
            let weights = softmax.weights(0..visible.len());
            for (out, sum) in sums.iter_mut().zip(row_sums(weights, values, dim)) {
                *out = standard_sum::<W>(sum);
            }
        }
    }
}
