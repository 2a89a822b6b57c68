//! Computes the int16 decoder's attention for all rows (tokens) of a trace at once.

use super::attention_tiles::{KeyChunk, Tile, TiledAttention, chunk_len};
use super::features::ScoreScale;
use super::scores::row_chunks;
use crate::vector::panels::Panels;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::int16::{FINE_BITS, Mass};
use std::ops::Range;

/// Maps the channels of each attention head to their indices in proof order, the channel layout
/// that the circuits use.
pub(super) struct HeadLayout<'d> {
    descriptor: &'d Int16Model,
    heads: usize,
    part_log: usize,
}

impl<'d> HeadLayout<'d> {
    /// Creates the layout of `heads` heads, each split into parts of `2^part_log` channels.
    pub(crate) fn new(descriptor: &'d Int16Model, heads: u32, part_log: usize) -> Self {
        Self {
            descriptor,
            heads: heads as usize,
            part_log,
        }
    }

    /// Returns the proof-order index of channel `c` of `head`, where `c` is in the model's original
    /// order.
    pub(crate) fn channel(&self, head: usize, c: usize) -> usize {
        self.descriptor
            .order()
            .proof_index(self.part_log, self.heads, head, c)
    }

    /// Returns the number of rows in an array of all heads.
    pub(crate) fn row_count(&self, values: &[i16]) -> usize {
        values.len() / (self.heads * self.descriptor.head_dim as usize)
    }

    /// Returns the number of a head's channels, padded to the even number that panels need.
    pub(crate) fn padded_width(&self) -> usize {
        (self.descriptor.head_dim as usize).next_multiple_of(2)
    }

    /// Extracts some rows of `head`, indexed by `[channel][row]`.
    fn channel_rows(&self, values: &[i16], head: usize, rows: Range<usize>) -> Vec<i16> {
        let stride = self.row_count(values);
        let mut out = Vec::with_capacity(self.padded_width() * rows.len());
        for c in 0..self.descriptor.head_dim as usize {
            out.extend_from_slice(&values[self.channel(head, c) * stride..][rows.clone()]);
        }
        out
    }

    /// Extracts some rows of `head`, indexed by `[row][padded channel]`.
    pub(crate) fn token_rows(&self, values: &[i16], head: usize, rows: Range<usize>) -> Vec<i16> {
        let width = self.padded_width();
        let mut out = vec![0; width * rows.len()];
        let channels = self.channel_rows(values, head, rows.clone());
        for (c, channel) in channels.chunks_exact(rows.len()).enumerate() {
            for (row, &value) in out.chunks_exact_mut(width).zip(channel) {
                row[c] = value;
            }
        }
        out
    }

    /// Extracts some rows of `head` as panels with one vector for each row.
    pub(crate) fn token_panels(&self, values: &[i16], head: usize, rows: Range<usize>) -> Panels {
        let count = rows.len();
        let mut channels = self.channel_rows(values, head, rows);
        channels.resize(self.padded_width() * count, 0);
        Panels::from_columns(&channels, count)
    }
}

/// The results of attention, laid out as in a layer's trace.
pub(super) struct Attended {
    pub lambda: Vec<i32>,
    pub mix_acc: Vec<i32>,
    /// See [`FeatureTrace::low_sums`](super::FeatureTrace::low_sums).
    pub low_sums: Option<Vec<i32>>,
}

/// Computes attention from queries, keys and values. Query `i` attends to the half-open range of
/// keys `visible[i]`.
pub(super) fn attention(
    descriptor: &Int16Model,
    scale: &ScoreScale,
    [q, k, v]: [&[i16]; 3],
    visible: &[(u32, u32)],
) -> Attended {
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let dim = descriptor.head_dim as usize;
    let rows = visible.len();
    let part_log = descriptor.order().part_log();
    let q_layout = HeadLayout::new(descriptor, descriptor.heads, descriptor.qk_part_log());
    let k_layout = HeadLayout::new(descriptor, descriptor.kv_heads, descriptor.qk_part_log());
    let v_layout = HeadLayout::new(descriptor, descriptor.kv_heads, part_log);
    let mix_layout = HeadLayout::new(descriptor, descriptor.heads, part_log);

    let key_rows = k_layout.row_count(k);
    let chunk_len = chunk_len(key_rows);
    let has_low_bits = scale.mass == Mass::Fine;
    let chunks_of = |head: usize| -> Vec<KeyChunk> {
        let chunk = |keys: Range<usize>| {
            let mut values = v_layout.channel_rows(v, head, keys.clone());
            if has_low_bits {
                let len = values.len();
                values.extend_from_within(..);
                for value in &mut values[len..] {
                    *value &= (1 << FINE_BITS) - 1;
                }
            }
            KeyChunk {
                values: Panels::from_vectors(&values, keys.len(), chunk_len),
                keys: k_layout.token_panels(k, head, keys),
            }
        };
        row_chunks(key_rows, chunk_len).map(chunk).collect()
    };
    let attention = TiledAttention {
        descriptor,
        scale,
        chunks: (0..kv_heads).into_par_iter().map(chunks_of).collect(),
        chunk_len,
        has_low_bits,
        visible,
    };
    let mut tiles = attention.attend(&|head, rows| q_layout.token_rows(q, head, rows));
    tiles.par_iter_mut().for_each(|tile| {
        for sums in [&mut tile.mix, &mut tile.low_sums] {
            let mut by_channel = Vec::with_capacity(sums.len());
            for c in 0..dim {
                by_channel.extend(sums.chunks_exact(dim).map(|row| row[c]));
            }
            *sums = by_channel;
        }
    });

    let gather = |sums: fn(&Tile) -> &[i32]| {
        let mut all = vec![0; heads * dim * rows];
        for tiles in tiles.chunk_by(|a, b| a.head == b.head) {
            for c in 0..dim {
                let channel = &mut all[mix_layout.channel(tiles[0].head, c) * rows..];
                for tile in tiles {
                    let count = tile.rows.len();
                    channel[tile.rows.clone()].copy_from_slice(&sums(tile)[c * count..][..count]);
                }
            }
        }
        all
    };
    Attended {
        lambda: tiles
            .iter()
            .flat_map(|tile| &tile.lambda)
            .copied()
            .collect(),
        mix_acc: gather(|tile| &tile.mix),
        low_sums: has_low_bits.then(|| gather(|tile| &tile.low_sums)),
    }
}
