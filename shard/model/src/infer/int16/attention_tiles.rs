//! Computes attention for many consecutive rows, in a forward pass or a prefill.
//!
//! A *tile* of a few queries is multiplied by its keys, normalised, and multiplied by its values
//! while its scores are in the cache, so no score is stored. Keys and values are cut into *chunks*,
//! and a tile skips the chunks that none of its queries sees.

use super::features::ScoreScale;
use super::scores::row_chunks;
use super::softmax::Softmax;
use super::weighted_sums::{TileShape, TileWeight, standard_sum};
use crate::vector::panels::{Panels, Products};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::int16::Mass;
use std::ops::Range;

/// Number of queries in a tile, which share one pass over the keys and values.
const QUERIES_PER_TILE: usize = 32;
/// The most keys in a chunk. Longer chunks would compute more masked scores.
const MAX_KEYS_PER_CHUNK: usize = 128;

/// Returns the length of the chunks for this many keys. Panels need an even one.
pub(super) fn chunk_len(keys: usize) -> usize {
    MAX_KEYS_PER_CHUNK.min(keys.next_multiple_of(2))
}

/// Consecutive keys of one head, with their values.
pub(super) struct KeyChunk {
    /// One vector for each key, padded to an even length.
    pub keys: Panels,
    /// One vector for each channel, padded to the length of a chunk. With
    /// [`TiledAttention::has_low_bits`], the same channels' low bits follow.
    pub values: Panels,
}

/// The results for consecutive queries of one head.
pub(super) struct Tile {
    /// The head, in proof order.
    pub head: usize,
    pub rows: Range<usize>,
    /// The normaliser of each query.
    pub lambda: Vec<i32>,
    /// The weighted sums of values with 15 fractional bits, indexed by `[query][channel]`.
    pub mix: Vec<i32>,
    /// The weighted sums of the values' low bits in the same layout, if the chunks have those.
    pub low_sums: Vec<i32>,
}

/// The keys and values to which some rows attend.
pub(super) struct TiledAttention<'a> {
    pub descriptor: &'a Int16Model,
    pub scale: &'a ScoreScale,
    /// The chunks of each key head.
    pub chunks: Vec<Vec<KeyChunk>>,
    pub chunk_len: usize,
    /// Whether the chunks also have the low bits of the values, which a fine layer's witness needs.
    pub has_low_bits: bool,
    /// The keys `[first, end)` of each row. Neither end is below that of the row before.
    pub visible: &'a [(u32, u32)],
}

/// Returns a head's queries for some rows, each padded like a key.
type TileQueries<'a> = dyn Fn(usize, Range<usize>) -> Vec<i16> + Sync + 'a;

impl TiledAttention<'_> {
    /// Returns the tiles of one head after another.
    pub(crate) fn attend(&self, queries: &TileQueries<'_>) -> Vec<Tile> {
        let tiles_of = |head: usize| {
            row_chunks(self.visible.len(), QUERIES_PER_TILE).map(move |rows| Tile {
                head,
                rows,
                lambda: Vec::new(),
                mix: Vec::new(),
                low_sums: Vec::new(),
            })
        };
        let heads = 0..self.descriptor.heads as usize;
        let mut tiles: Vec<Tile> = heads.flat_map(tiles_of).collect();
        match self.scale.mass {
            Mass::Standard => self.fill::<u16>(queries, &mut tiles),
            Mass::Fine => self.fill::<u32>(queries, &mut tiles),
        }
        tiles
    }

    fn fill<W: TileWeight>(&self, queries: &TileQueries<'_>, tiles: &mut [Tile]) {
        let new_buffers = || TileBuffers::<W> {
            attention: self,
            softmax: Softmax::default(),
            scores: Vec::new(),
            logits: Vec::new(),
            weights: Vec::new(),
        };
        tiles
            .par_iter_mut()
            .for_each_init(new_buffers, |buffers, tile| {
                buffers.attend(&queries(tile.head, tile.rows.clone()), tile);
            });
    }
}

/// The working memory in which one tile after another is computed.
struct TileBuffers<'a, W: TileWeight> {
    attention: &'a TiledAttention<'a>,
    softmax: Softmax<W>,
    /// The tile's scores, indexed by `[chunk][query][key]`.
    scores: Vec<i32>,
    /// The logits of one query.
    logits: Vec<i32>,
    /// The weights in the same layout as the scores.
    weights: Vec<W::Stored>,
}

impl<W: TileWeight> TileBuffers<'_, W> {
    /// Computes the results of a tile.
    fn attend(&mut self, queries: &[i16], tile: &mut Tile) {
        let attention = self.attention;
        let chunk_len = attention.chunk_len;
        let dim = attention.descriptor.head_dim as usize;
        let head = tile.head;
        let chunks = &attention.chunks[head % attention.chunks.len()];
        let visible = &attention.visible[tile.rows.clone()];
        let count = visible.len();
        let area = count * chunk_len;
        let first_chunk = visible[0].0 as usize / chunk_len;
        let chunks = &chunks[first_chunk..(visible[count - 1].1 as usize).div_ceil(chunk_len)];
        self.scores.clear();
        for (index, chunk) in chunks.iter().enumerate() {
            self.scores.resize((index + 1) * area, 0);
            let scores = &mut self.scores[index * area..];
            chunk
                .keys
                .add_products(queries, &mut by_query(scores, chunk_len));
        }

        self.weights.clear();
        self.weights.resize(self.scores.len(), W::Stored::default());
        let first_key = first_chunk * chunk_len;
        let weigh = |(query, &(first, end)): (usize, &(u32, u32))| {
            let keys = first as usize - first_key..end as usize - first_key;
            self.weigh(head, query * chunk_len, area, keys)
        };
        tile.lambda = visible.iter().enumerate().map(weigh).collect();

        let shape = TileShape {
            queries: count,
            chunk_len,
            width: dim << usize::from(attention.has_low_bits),
        };
        for sums in W::weighted_sums(shape, chunks, &self.weights).chunks_exact(shape.width) {
            let (whole, low) = sums.split_at(dim);
            tile.mix
                .extend(whole.iter().copied().map(standard_sum::<W>));
            tile.low_sums.extend(low.iter().map(|&sum| sum as i32));
        }
    }

    /// Writes one query's weights for `keys`, and returns its normaliser. The query's scores start
    /// at `offset` in each chunk, and chunks are `area` apart.
    fn weigh(&mut self, head: usize, offset: usize, area: usize, keys: Range<usize>) -> i32 {
        let TiledAttention {
            chunk_len, scale, ..
        } = *self.attention;
        let runs = (keys.start / chunk_len..keys.end.div_ceil(chunk_len)).map(|chunk| {
            let first = chunk * chunk_len;
            let start = chunk * area + offset;
            start + keys.start.saturating_sub(first)..start + chunk_len.min(keys.end - first)
        });
        self.logits.clear();
        for run in runs.clone() {
            self.logits.extend_from_slice(&self.scores[run]);
        }
        scale.convert_to_logits(&mut self.logits);
        self.logits.extend(scale.sink(head));
        let lambda = self.softmax.normalise(&self.logits);
        let mut done = 0;
        for run in runs {
            let weights = self.softmax.weights(done..done + run.len());
            done += run.len();
            for (out, weight) in self.weights[run].iter_mut().zip(weights) {
                *out = weight.stored();
            }
        }
        lambda
    }
}

/// Returns the destination of a product with a row of `width` values for each query.
pub(super) const fn by_query(values: &mut [i32], width: usize) -> Products<'_> {
    Products {
        values,
        row_stride: width,
        vector_stride: 1,
    }
}
