//! Streams LogUp layers that do not fit in device memory. A streamed layer is not stored: whenever
//! it is read, its leaves are recomputed from the columns, one tile (a run of adjacent leaves) at a
//! time. Once enough variables are bound, the remainder is stored like any other layer (it becomes
//! resident). Field arithmetic is exact, so the sums are identical.

use super::CudaBackend;
use super::gkr::{ChildStorage, EqWeights, Fractions, LayerStorage, Numerators, ResidentFractions};
use super::launch::EXT_BYTES;
use super::leaves::Leaves;
use crate::device::Device;
use obelysk_protocol::field::{QM31, ZERO};
use std::sync::Arc;

/// Bytes per leaf when all layers of a tree are stored: 20 for the leaf, 32 for the layers above
/// it, and a margin for small buffers.
pub(crate) const BYTES_PER_LEAF: usize = 56;
/// Bytes per fraction of an extension field layer, including all layers above it.
const BYTES_PER_FRACTION: usize = 4 * EXT_BYTES;
/// Bytes per entry of the four child vectors after binding.
const BYTES_PER_BOUND_CHILD: usize = 4 * EXT_BYTES;
/// Working memory per leaf while a tile is processed, in bytes.
const WORKING_BYTES_PER_LEAF: usize = 64;
/// One tile may use at most the memory budget divided by this number.
const TILE_BUDGET_DIVISOR: usize = 8;
/// Minimum and maximum log2 of the number of leaves per tile. A tile of the maximum size saturates
/// any GPU.
const TILE_LOGS: (usize, usize) = (5, 22);
/// Minimum number of variables of a layer's children within a tile: one to bind, and one for the
/// following round.
const MIN_TILE_VARIABLES: usize = 2;

/// A layer that is recomputed whenever it is read.
pub(super) struct StreamedLayer<D: Device> {
    leaves: Arc<Leaves<D>>,
    /// Height of this layer above the leaves.
    level: usize,
    /// log2 of the number of leaves per tile.
    tile_log: usize,
    /// log2 of the span of adjacent leaves within which the layer must become resident. The span is
    /// at most one tile.
    span_log: usize,
    /// Memory budget of the tree, in bytes.
    budget: usize,
}

impl<D: Device> StreamedLayer<D> {
    /// Returns the number of fractions that are not constant padding.
    pub(super) fn stored_len(&self) -> usize {
        self.leaves.stored_len.div_ceil(1 << self.level)
    }

    fn tile_count(&self) -> usize {
        self.leaves.stored_len.div_ceil(1 << self.tile_log)
    }

    /// Returns the number of variables of the layer's children within a tile.
    fn tile_variables(&self) -> usize {
        self.tile_log - self.level - 1
    }

    /// Returns one more than the number of variables that can be bound before the layer must become
    /// resident.
    fn spare_variables(&self) -> usize {
        self.span_log - self.level - 1
    }

    fn parent(&self) -> Self {
        Self {
            leaves: self.leaves.clone(),
            level: self.level + 1,
            ..*self
        }
    }
}

impl<D: Device> CudaBackend<D> {
    /// Builds the leaf layer of a tree. The layer is resident if the whole tree fits in memory.
    /// Otherwise it is streamed, at most until every `2^span_log` leaves are reduced to two
    /// children.
    pub(super) fn leaf_layer(&self, leaves: Leaves<D>, span_log: usize) -> Fractions<D> {
        let budget = self.free_bytes();
        if leaves.stored_len.saturating_mul(BYTES_PER_LEAF) <= budget
            || leaves.log_size <= TILE_LOGS.0
        {
            return Fractions(LayerStorage::Resident(self.compute_leaves(
                &leaves,
                &(0..leaves.stored_len),
                leaves.log_size,
            )));
        }
        let max_tile_log = (budget / (TILE_BUDGET_DIVISOR * WORKING_BYTES_PER_LEAF))
            .max(1)
            .ilog2() as usize;
        let tile_log = max_tile_log
            .clamp(TILE_LOGS.0, TILE_LOGS.1)
            .min(leaves.log_size - 1);
        tracing::info!(
            leaves = leaves.stored_len,
            room = budget,
            tile_log,
            "lookups do not fit in free device memory; computing them in tiles"
        );
        Fractions(LayerStorage::Streamed(StreamedLayer {
            leaves: Arc::new(leaves),
            level: 0,
            tile_log,
            span_log: span_log.min(tile_log),
            budget,
        }))
    }

    /// Computes a layer's fractions for one tile of leaves.
    pub(super) fn compute_tile(
        &self,
        layer: &StreamedLayer<D>,
        tile_index: usize,
    ) -> ResidentFractions<D> {
        let from = tile_index << layer.tile_log;
        let range = from..layer.leaves.stored_len.min(from + (1 << layer.tile_log));
        let leaves = self.compute_leaves(&layer.leaves, &range, layer.tile_log);
        (0..layer.level).fold(leaves, |below, _| self.resident_parent_layer(&below))
    }

    /// Returns the parent layer, which becomes resident if it fits in memory together with all
    /// layers above it.
    pub(super) fn streamed_parent_layer(&self, layer: &StreamedLayer<D>) -> Fractions<D> {
        let parent = layer.parent();
        let stored = parent.stored_len();
        if stored * BYTES_PER_FRACTION > layer.budget / 2
            && layer.spare_variables() > MIN_TILE_VARIABLES
        {
            return Fractions(LayerStorage::Streamed(parent));
        }
        let num = self.buffer(EXT_BYTES * stored);
        let den = self.buffer(EXT_BYTES * stored);
        for tile in 0..layer.tile_count() {
            let offset = (EXT_BYTES * tile) << (layer.tile_log - parent.level);
            self.add_pairs(
                &self.compute_tile(layer, tile),
                [num.arg_at(offset), den.arg_at(offset)],
            );
        }
        Fractions(LayerStorage::Resident(ResidentFractions {
            num: Numerators::Ext(num),
            den,
            stored_len: stored,
            log_size: layer.leaves.log_size - parent.level,
        }))
    }

    /// Computes a round's sums. `weights` and `challenges` cover all rounds so far, and `mu` is the
    /// challenge that combines the claims on numerators and denominators. Also returns the bound
    /// layer once it fits in memory.
    pub(super) fn streamed_round(
        &self,
        layer: &StreamedLayer<D>,
        weights: &[EqWeights<D>],
        challenges: &[QM31],
        mu: QM31,
    ) -> ([QM31; 3], Option<ChildStorage<D>>) {
        let variables = layer.tile_variables();
        let rounds = challenges.len();
        let remaining = layer.stored_len().div_ceil(2 << rounds);
        let fits = remaining * BYTES_PER_BOUND_CHILD <= layer.budget / 2
            || rounds + 1 == layer.spare_variables();
        let resident = (rounds > 0 && fits).then(|| self.buffer(BYTES_PER_BOUND_CHILD * remaining));
        // Only the sums of a tile's last round are needed.
        let ignored = self.totals(3);
        let tile_sums: Vec<[QM31; 3]> =
            self.launch_batch_and_read(0..layer.tile_count(), |tile, sums| {
                // Offset of this tile in a vector that has `variables - round` variables per tile.
                let tile_offset = |round: usize| tile << (variables - round);
                let mut parts = ChildStorage::Unbound(self.compute_tile(layer, tile));
                if rounds == 0 {
                    self.evaluate_layer(&parts, &weights[0].args(tile_offset(1)), mu, sums);
                }
                for (round, &r) in challenges.iter().enumerate() {
                    let weights = weights[round + 1].args(tile_offset(round + 2));
                    let stored = parts.stored_len().div_ceil(2);
                    let sums = if round + 1 == rounds {
                        sums
                    } else {
                        ignored.arg()
                    };
                    match &resident {
                        Some(buffer) if round + 1 == rounds => {
                            let out = buffer.arg_at(EXT_BYTES * tile_offset(rounds));
                            self.bind_layer(&parts, &weights, mu, r, out, remaining, sums);
                        }
                        _ => {
                            let data = self.buffer(BYTES_PER_BOUND_CHILD * stored);
                            self.bind_layer(&parts, &weights, mu, r, data.arg(), stored, sums);
                            parts = ChildStorage::Bound {
                                data,
                                stride: stored,
                                stored,
                            };
                        }
                    }
                }
            });
        let sums =
            std::array::from_fn(|k| tile_sums.iter().fold(ZERO, |sum, partial| sum + partial[k]));
        (
            sums,
            resident.map(|data| ChildStorage::Bound {
                data,
                stride: remaining,
                stored: remaining,
            }),
        )
    }
}
