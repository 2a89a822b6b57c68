//! Computes attention scores from a layer's queries and keys, in the order of traces and circuits:
//! key by key, with the query fastest.
//!
//! Scores grow with the square of the text. Multiplying a few of them again while they are needed
//! is faster than writing all of them to memory and reading them back.

use super::attention::HeadLayout;
use super::feature_trace::FeatureTrace;
use super::trace::Int16LayerTrace;
use crate::vector::panels::{Panels, Products};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::continued::PAGE_TOKENS;
use obelysk_protocol::circuit::descriptor::Int16Model;
use std::ops::Range;

/// The queries and keys of a layer, arranged for multiplication.
#[derive(Debug)]
pub struct AttentionScores {
    /// The queries, indexed by `[head][token block]`.
    queries: Vec<Vec<Panels>>,
    /// The keys, indexed by `[key head][key][channel]`.
    keys: Vec<Vec<i16>>,
    /// Number of channels of a key, with its padding.
    width: usize,
    block_log: usize,
    query_rows: usize,
}

impl AttentionScores {
    /// Reads the queries and keys of a layer with attention, whose token blocks have `2^block_log`
    /// rows.
    #[must_use]
    pub fn new(
        model: &Int16Model,
        block_log: usize,
        trace: &Int16LayerTrace,
        features: &FeatureTrace,
    ) -> Self {
        Self::of_rows(model, block_log, queries_and_keys(model, trace, features))
    }

    /// Like [`Self::new`], for the keys of all pages that a link inherits, if there are any.
    #[must_use]
    pub fn of_inherited(
        model: &Int16Model,
        block_log: usize,
        trace: &Int16LayerTrace,
        features: &FeatureTrace,
    ) -> Option<Self> {
        let inherited = &features.state.as_ref()?.inherited;
        let channels = inherited.pages().first()?.len() / (2 * PAGE_TOKENS);
        let tokens = 0..inherited.pages().len() * PAGE_TOKENS;
        let [q, _] = queries_and_keys(model, trace, features);
        let k = inherited.followed_by(0, channels, &tokens, &[]);
        Some(Self::of_rows(model, block_log, [q, &k]))
    }

    fn of_rows(model: &Int16Model, block_log: usize, [q, k]: [&[i16]; 2]) -> Self {
        let q_layout = HeadLayout::new(model, model.heads, model.qk_part_log());
        let k_layout = HeadLayout::new(model, model.kv_heads, model.qk_part_log());
        let query_rows = q_layout.row_count(q);
        let queries = |head: usize| -> Vec<Panels> {
            let blocks = row_chunks(query_rows, 1 << block_log);
            blocks
                .map(|rows| q_layout.token_panels(q, head, rows))
                .collect()
        };
        let keys = |head: usize| k_layout.token_rows(k, head, 0..k_layout.row_count(k));
        Self {
            queries: (0..model.heads as usize)
                .into_par_iter()
                .map(queries)
                .collect(),
            keys: (0..model.kv_heads as usize)
                .into_par_iter()
                .map(keys)
                .collect(),
            width: k_layout.padded_width(),
            block_log,
            query_rows,
        }
    }

    /// Adds one head's scores for a block of queries to `out`, whose rows belong to `keys` and are
    /// `stride` apart.
    ///
    /// # Panics
    /// If the head, the block or a key does not exist, or `out` is too short.
    pub fn add(
        &self,
        head: usize,
        block: usize,
        keys: Range<usize>,
        out: &mut [i32],
        stride: usize,
    ) {
        let all_keys = &self.keys[head % self.keys.len()];
        let mut out = Products {
            values: out,
            row_stride: stride,
            vector_stride: 1,
        };
        let keys = &all_keys[keys.start * self.width..keys.end * self.width];
        self.queries[head][block].add_products(keys, &mut out);
    }

    /// Returns [`Int16LayerTrace::scores`], given the keys that each query attends to.
    pub(super) fn all(&self, visible: &[(u32, u32)]) -> Vec<i32> {
        let rows = self.query_rows;
        let key_rows = self.keys[0].len() / self.width;
        let mut scores = vec![0; self.queries.len() * key_rows * rows];
        let heads = scores.par_chunks_exact_mut(key_rows * rows).enumerate();
        heads.for_each(|(head, scores)| {
            for (block, queries) in row_chunks(rows, 1 << self.block_log).enumerate() {
                // If any key of a block is visible, scores are computed for the whole block.
                let first_key = visible[queries.start].0 as usize;
                let first_key = first_key >> self.block_log << self.block_log;
                let keys = first_key..key_rows - rows + queries.end;
                let out = &mut scores[first_key * rows + queries.start..];
                self.add(head, block, keys, out, rows);
            }
        });
        scores
    }
}

/// Returns the queries and keys that attention multiplies: after any norm and rotation.
pub(super) fn queries_and_keys<'a>(
    model: &Int16Model,
    trace: &'a Int16LayerTrace,
    features: &'a FeatureTrace,
) -> [&'a [i16]; 2] {
    if model.rotates() {
        return trace.turned.each_ref().map(Vec::as_slice);
    }
    unrotated_queries_and_keys(trace, features)
}

/// Returns the queries and keys after any norm.
pub(super) fn unrotated_queries_and_keys<'a>(
    trace: &'a Int16LayerTrace,
    features: &'a FeatureTrace,
) -> [&'a [i16]; 2] {
    match &features.qk_norm {
        Some([q, k]) => [&q.scaled, &k.scaled],
        None => [&trace.qkv[0].y, &trace.qkv[1].y],
    }
}

/// Cuts `rows` rows into ranges of `size`, of which the last may be shorter.
pub(super) fn row_chunks(rows: usize, size: usize) -> impl Iterator<Item = Range<usize>> {
    (0..rows)
        .step_by(size)
        .map(move |first| first..rows.min(first + size))
}
