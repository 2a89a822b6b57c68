//! Streams LogUp layers that do not fit in device memory. A streamed layer is not stored: whenever
//! it is read, its leaves are recomputed from the columns, one tile (a run of adjacent leaves) at a
//! time. Once enough variables are bound, the remainder is stored like any other layer (it becomes
//! resident). Field arithmetic is exact, so the sums are identical.

use super::CudaBackend;
use super::fractions::{Fractions, LayerOutput, LayerStorage, NumeratorField, ResidentFractions};
use super::gkr::{SQUARE_LOG, SquareSum, bound_len};
use super::launch::EXT_BYTES;
use super::leaves::Leaves;
use crate::device::{Arg, Device};
use obelysk_protocol::field::QM31;
use std::ops::Range;
use std::sync::Arc;

/// Bytes per leaf when all layers of a tree are stored: 20 for the leaf, 32 for the layers above
/// it, and a margin for small buffers.
pub(crate) const BYTES_PER_LEAF: usize = 56;
/// Bytes per fraction of an extension field layer, including all layers above it.
const BYTES_PER_FRACTION: usize = 4 * EXT_BYTES;
/// Bytes per fraction of a layer in which variables are bound.
const BYTES_PER_BOUND_FRACTION: usize = 2 * EXT_BYTES;
/// Working memory per leaf while a tile is processed, in bytes.
const WORKING_BYTES_PER_LEAF: usize = 64;
/// One tile may use at most the memory budget divided by this number.
const TILE_BUDGET_DIVISOR: usize = 8;
/// Minimum and maximum log2 of the number of leaves per tile. A tile of the maximum size saturates
/// any GPU.
const TILE_LOGS: (usize, usize) = (5, 22);

/// A layer that is recomputed whenever it is read. Each tile holds at least one square of its
/// sumcheck.
pub(super) struct StreamedLayer<D: Device> {
    leaves: Arc<Leaves<D>>,
    /// Height of this layer above the leaves.
    level: usize,
    /// The challenges to which the layer's sumcheck has bound variables, in pairs.
    challenges: Vec<[QM31; 2]>,
    /// log2 of the number of leaves per tile.
    tile_log: usize,
    /// log2 of the span of adjacent leaves within which the layer must become resident. The span is
    /// at most one tile.
    span_log: usize,
    /// Memory budget of the tree, in bytes.
    budget: usize,
}

impl<D: Device> StreamedLayer<D> {
    /// Returns the layer at another height, or with other challenges.
    fn derived(&self, level: usize, challenges: Vec<[QM31; 2]>) -> Self {
        Self {
            leaves: self.leaves.clone(),
            level,
            challenges,
            ..*self
        }
    }

    /// Returns log2 of the number of leaves for each fraction.
    const fn reduction_log(&self) -> usize {
        self.level + 2 * self.challenges.len()
    }

    /// Returns the number of stored fractions that come from this many leaves.
    fn stored_len(&self, leaves: usize) -> usize {
        let unbound = leaves.div_ceil(1 << self.level);
        self.challenges
            .iter()
            .fold(unbound, |len, _| bound_len(len))
    }

    /// Returns log2 of the number of tiles, including those that hold only padding.
    pub(super) fn tiles_log(&self) -> usize {
        self.leaves.log_size - self.tile_log
    }

    fn tiles(&self) -> Range<usize> {
        0..self.leaves.stored_len.div_ceil(1 << self.tile_log)
    }

    fn leaves_of(&self, tile: usize) -> Range<usize> {
        tile << self.tile_log..self.leaves.stored_len.min((tile + 1) << self.tile_log)
    }

    /// Returns the index of a tile's first fraction in the layer.
    const fn first_fraction(&self, tile: usize) -> usize {
        tile << (self.tile_log - self.reduction_log())
    }
}

impl<D: Device> CudaBackend<D> {
    /// Builds the leaf layer of a tree. The layer is resident if the whole tree fits in memory.
    /// Otherwise it is streamed, at most until every `2^span_log` leaves are reduced to less than
    /// a square.
    pub(super) fn leaf_layer(&self, leaves: Leaves<D>, span_log: usize) -> Fractions<D> {
        let budget = self.free_bytes();
        if leaves.stored_len.saturating_mul(BYTES_PER_LEAF) <= budget
            || leaves.log_size <= TILE_LOGS.0
        {
            return self.compute_leaves(&leaves).into();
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
            challenges: Vec::new(),
            tile_log,
            span_log: span_log.min(tile_log),
            budget,
        }))
    }

    /// Computes a layer's fractions for one tile of leaves.
    pub(super) fn compute_tile(
        &self,
        layer: &StreamedLayer<D>,
        tile: usize,
    ) -> ResidentFractions<D> {
        let field = match layer.reduction_log() {
            0 => NumeratorField::Base,
            _ => NumeratorField::Ext,
        };
        let stored = layer.stored_len(layer.leaves_of(tile).len());
        let fractions = self.empty_fractions(field, stored, layer.tile_log - layer.reduction_log());
        self.write_tile(layer, tile, fractions.output(0));
        fractions
    }

    /// Writes a layer's fractions for one tile of leaves to `output`.
    fn write_tile(&self, layer: &StreamedLayer<D>, tile: usize, output: LayerOutput) {
        let mut leaf_outputs = [LayerOutput::NONE; 3];
        if let Some((&last, earlier)) = layer.challenges.split_last() {
            let unbound = self.compute_tile(&layer.derived(layer.level, earlier.to_vec()), tile);
            self.launch_binding(&unbound, last, output);
        } else if let Some(slot) = leaf_outputs.get_mut(layer.level) {
            *slot = output;
            self.launch_leaves(&layer.leaves, &layer.leaves_of(tile), leaf_outputs);
        } else {
            let below = self.compute_tile(&layer.derived(layer.level - 2, Vec::new()), tile);
            self.launch_layers(&below, [LayerOutput::NONE, output]);
        }
    }

    /// Returns the parent layer, which becomes resident if it fits in memory together with all
    /// layers above it.
    pub(super) fn streamed_parent_layer(&self, layer: &StreamedLayer<D>) -> Fractions<D> {
        let parent = layer.derived(layer.level + 1, Vec::new());
        self.store_or_stream(parent, BYTES_PER_FRACTION)
    }

    /// Binds two variables. The layer becomes resident if it then fits in memory.
    pub(super) fn bind_streamed(
        &self,
        layer: &StreamedLayer<D>,
        challenges: [QM31; 2],
    ) -> Fractions<D> {
        let challenges = [&layer.challenges[..], &[challenges]].concat();
        self.store_or_stream(
            layer.derived(layer.level, challenges),
            BYTES_PER_BOUND_FRACTION,
        )
    }

    /// Stores a layer above the leaves if it fits in half the budget, or if it cannot be streamed
    /// any longer.
    fn store_or_stream(&self, layer: StreamedLayer<D>, bytes_per_fraction: usize) -> Fractions<D> {
        let stored = layer.stored_len(layer.leaves.stored_len);
        if stored * bytes_per_fraction > layer.budget / 2
            && layer.span_log >= layer.reduction_log() + SQUARE_LOG
        {
            return Fractions(LayerStorage::Streamed(layer));
        }
        let log_size = layer.leaves.log_size - layer.reduction_log();
        let resident = self.empty_fractions(NumeratorField::Ext, stored, log_size);
        for tile in layer.tiles() {
            self.write_tile(&layer, tile, resident.output(layer.first_fraction(tile)));
        }
        resident.into()
    }

    /// Adds the sums of the squares of all tiles to `totals`.
    pub(super) fn launch_streamed_sums(
        &self,
        layer: &StreamedLayer<D>,
        sum: &SquareSum<'_, D>,
        totals: Arg,
    ) {
        for tile in layer.tiles() {
            let first_square = layer.first_fraction(tile) >> SQUARE_LOG;
            self.launch_square_sums(&self.compute_tile(layer, tile), first_square, sum, totals);
        }
    }
}
