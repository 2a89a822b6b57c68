//! Shards the LogUp tree over a GPU group.
//!
//! The leaves are divided into tiles: aligned runs of equal length. Each GPU concatenates the tiles
//! of its rows of every lookup into a local tree. This works because neither the sums of adjacent
//! fractions nor a layer's first sumcheck rounds cross a tile boundary. Once only a few fractions
//! per tile remain, they move to the first GPU.

use super::super::fractions::{Fractions, LayerStorage, NumeratorField};
use super::super::gram::{GRAM_ENTRIES, GRAM_ROUNDS, GROUP_LOG, GramPass, bound_len};
use super::super::launch::{Buffer, Column, EXT_BYTES};
use super::super::leaves::LeafRange;
use super::GpuGroup;
use crate::device::{Arg, Device};
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::QM31;
use std::sync::Arc;

/// Positions of one GPU's tiles in the complete tree.
struct Tiles<D: Device> {
    /// The tile indices, stored once on that GPU and once on the first GPU.
    indices: [Buffer<D>; 2],
}

/// A tree layer that is sharded over a GPU group. Each tile holds at least one group of its
/// sumcheck.
pub(in super::super) struct ShardedFractions<D: Device> {
    pub(in super::super) group: Arc<GpuGroup<D>>,
    shards: Vec<Fractions<D>>,
    tiles: Arc<Vec<Tiles<D>>>,
    /// log2 of the number of fractions per tile.
    tile_log: usize,
    /// log2 of the number of fractions in the whole layer.
    log_size: usize,
    /// Number of fractions that are not constant padding.
    stored_len: usize,
}

impl<D: Device> ShardedFractions<D> {
    /// Returns each GPU's part of the Gram matrix. `point` is that of the groups' variables.
    pub(in super::super) fn read_grams(
        &self,
        point: &[QM31],
        mu: QM31,
    ) -> Vec<[QM31; GRAM_ENTRIES]> {
        self.group.map_parallel(|i, gpu| {
            let positions = self.tiles[i].indices[0].arg();
            let locate = |pass: GramPass| pass.in_tiles(positions, self.tile_log);
            gpu.read_gram(&self.shards[i], point, mu, locate)
        })
    }
}

impl<D: Device> GpuGroup<D> {
    /// Builds the sharded leaf layer, whose tuples are compressed with the challenges `alpha` and
    /// `beta`. Returns `None` if no lookup is long enough to shard.
    pub(in super::super) fn leaves(
        self: &Arc<Self>,
        circuit: &Circuit,
        columns: &[Column<D>],
        alpha: QM31,
        beta: QM31,
    ) -> Option<Fractions<D>> {
        let leaves = circuit.leaves();
        // A tile is as long as one unit (the smallest share of a GPU) of the shortest sharded
        // lookup.
        let tile_log = self.shard_min_log - self.units_log;
        let long_count = leaves
            .iter()
            .take_while(|leaf| self.should_shard(1 << leaf.log_size))
            .count();
        if long_count == 0 {
            return None;
        }
        let (shards, tiles) = self
            .map_parallel(|i, gpu| {
                // The short lookups, which come last, are assigned to the first GPU.
                let ranges = leaves[..if i == 0 { leaves.len() } else { long_count }]
                    .iter()
                    .enumerate()
                    .map(|(k, &leaf)| {
                        let len = 1 << leaf.log_size;
                        LeafRange {
                            leaf,
                            rows: if k < long_count {
                                self.shard_range(i, len)
                            } else {
                                0..len
                            },
                        }
                    });
                let ranges: Vec<LeafRange> = ranges.collect();
                let begin = |range: &LeafRange| range.leaf.offset as usize + range.rows.start;
                let tiles_of_range = |range: &LeafRange| {
                    begin(range).div_ceil(1 << tile_log)
                        ..(begin(range) + range.rows.len()).div_ceil(1 << tile_log)
                };
                let indices: Vec<usize> = ranges.iter().flat_map(tiles_of_range).collect();
                let tiles = Tiles {
                    indices: [gpu, &self.gpus[0]]
                        .map(|device| device.upload_positions(indices.iter().copied())),
                };
                (
                    gpu.leaf_layer(
                        gpu.prepare_leaves(circuit, columns, ranges, alpha, beta),
                        tile_log,
                    ),
                    tiles,
                )
            })
            .into_iter()
            .unzip();
        let stored = leaves.iter().map(|leaf| 1usize << leaf.log_size).sum();
        Some(Fractions(LayerStorage::Sharded(ShardedFractions {
            group: self.clone(),
            shards,
            tiles: Arc::new(tiles),
            tile_log,
            log_size: circuit.tree_log(),
            stored_len: stored,
        })))
    }

    /// Computes the layer above this one.
    pub(in super::super) fn parent_layer(&self, fractions: &ShardedFractions<D>) -> Fractions<D> {
        self.merge_if_small(ShardedFractions {
            group: fractions.group.clone(),
            shards: self.map_parallel(|i, gpu| gpu.parent_layer(&fractions.shards[i])),
            tiles: fractions.tiles.clone(),
            tile_log: fractions.tile_log - 1,
            log_size: fractions.log_size - 1,
            stored_len: fractions.stored_len.div_ceil(2),
        })
    }

    /// Binds the variables of three rounds of the layer's sumcheck.
    pub(in super::super) fn bind_groups(
        &self,
        fractions: &ShardedFractions<D>,
        corners: &[QM31],
    ) -> Fractions<D> {
        self.merge_if_small(ShardedFractions {
            group: fractions.group.clone(),
            shards: self.map_parallel(|i, gpu| {
                gpu.bind_groups(&fractions.shards[i], &gpu.upload_ext(corners))
            }),
            tiles: fractions.tiles.clone(),
            tile_log: fractions.tile_log - GRAM_ROUNDS,
            log_size: fractions.log_size - GRAM_ROUNDS,
            stored_len: bound_len(fractions.stored_len),
        })
    }

    /// Moves a layer above the leaves to the first GPU if its tiles are smaller than a group.
    fn merge_if_small(&self, layer: ShardedFractions<D>) -> Fractions<D> {
        if layer.tile_log >= GROUP_LOG {
            return Fractions(LayerStorage::Sharded(layer));
        }
        let first = &self.gpus[0];
        let merged = first.empty_fractions(NumeratorField::Ext, layer.stored_len, layer.log_size);
        let output = merged.output(0);
        for (shard, tiles) in layer.shards.iter().zip(&*layer.tiles) {
            let shard = shard.resident().copied_to(first);
            self.scatter_tiles(tiles, &shard.numerators(), layer.tile_log, output.num);
            self.scatter_tiles(tiles, &shard.denominators(), layer.tile_log, output.den);
        }
        merged.into()
    }

    /// Scatters the elements of one GPU's tiles, `2^log` per tile, to their positions in the
    /// complete layer. `from` must already be on the first GPU.
    fn scatter_tiles(&self, tiles: &Tiles<D>, from: &Buffer<D>, log: usize, to: Arg) {
        let n = (from.len() / EXT_BYTES) as u64;
        self.gpus[0].launch_over(
            "place_tiles",
            n,
            &[
                from.arg(),
                tiles.indices[1].arg(),
                Arg::U32(log as u32),
                Arg::U64(n),
                to,
            ],
        );
    }
}
