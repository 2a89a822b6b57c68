//! Streams LogUp layers that do not fit in device memory. A streamed layer is not stored: whenever
//! it is read, its leaves are recomputed from the columns, one tile (a run of adjacent leaves) at a
//! time. Once enough variables are bound, the remainder is stored like any other layer (it becomes
//! resident). Field arithmetic is exact, so the sums are identical.
//!
//! A layer is read twice, to sum it and to bind it. The layers above it are freed by then, so their
//! memory holds as many of its tiles as fit between the two.

use super::CudaBackend;
use super::fractions::{
    Fractions, LayerOutput, LayerStorage, NumeratorField, ResidentFractions, abort_misplaced,
};
use super::gram::{GRAM_ROUNDS, GROUP_LOG, GramPass, bound_len};
use super::launch::{Buffer, EXT_BYTES};
use super::leaves::{LEAF_LEVELS, Leaves};
use super::range_checks::{MIN_TILE_LOG, SplitLeaves, SplitRun};
use crate::device::Device;
use obelysk_protocol::field::ONE;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Bytes per leaf when all layers of a tree are stored: 20 for the leaf, 32 for the layers above
/// it, and a margin for small buffers.
pub(crate) const BYTES_PER_LEAF: usize = 56;
/// Bytes per fraction of an extension field layer, including all layers above it.
const BYTES_PER_FRACTION: usize = 4 * EXT_BYTES;
/// Bytes per fraction of a layer in which variables are bound, including the layer that the next
/// binding makes, which is an eighth as large.
const BYTES_PER_BOUND_FRACTION: usize = 2 * EXT_BYTES * 9 / 8;
/// Working memory per leaf while a tile is processed, in bytes.
const WORKING_BYTES_PER_LEAF: usize = 64;
/// One tile may use at most the memory budget divided by this number.
const TILE_BUDGET_DIVISOR: usize = 8;
/// The memory budget divided by this number stays free, for small buffers and for generation.
const MARGIN_DIVISOR: usize = 16;
/// Minimum and maximum log2 of the number of leaves per tile. A tile of the maximum size gives
/// each multiprocessor of a large GPU about 60 warps of the kernel that sums it.
const TILE_LOGS: (usize, usize) = (MIN_TILE_LOG, 25);

/// The programs from which leaves are computed.
pub(super) enum LeafSource<D: Device> {
    General(Box<Leaves<D>>),
    /// The range checks of the three lowest layers stay in the base field.
    Split(Arc<SplitLeaves<D>>),
}

impl<D: Device> LeafSource<D> {
    fn stored_len(&self) -> usize {
        match self {
            Self::General(leaves) => leaves.stored_len,
            Self::Split(leaves) => leaves.stored_len(),
        }
    }

    fn log_size(&self) -> usize {
        match self {
            Self::General(leaves) => leaves.log_size,
            Self::Split(leaves) => leaves.log_size,
        }
    }
}

/// A layer's fractions for one tile of leaves.
enum Tile<D: Device> {
    General(ResidentFractions<D>),
    Split(Box<SplitRun<D>>),
}

/// The division of the free memory between one tile and the stored layers.
pub(super) struct StreamPlan {
    /// log2 of the number of leaves per tile.
    pub(super) tile_log: usize,
    /// The memory for stored layers and retained tiles, in bytes.
    budget: usize,
}

impl StreamPlan {
    /// Plans a tree of `2^log_size` leaves.
    pub(super) fn new(free_bytes: usize, log_size: usize) -> Self {
        let max_tile = free_bytes / (TILE_BUDGET_DIVISOR * WORKING_BYTES_PER_LEAF);
        let tile_log = (max_tile.max(1).ilog2() as usize)
            .clamp(TILE_LOGS.0, TILE_LOGS.1)
            .min(log_size - 1);
        let budget = (free_bytes - free_bytes / MARGIN_DIVISOR)
            .saturating_sub(WORKING_BYTES_PER_LEAF << tile_log);
        Self { tile_log, budget }
    }

    /// Returns the layer of leaves. It is streamed at most until every `2^span_log` of them are
    /// reduced to less than a group.
    pub(super) fn stream<D: Device>(self, leaves: LeafSource<D>, span_log: usize) -> Fractions<D> {
        let Self { tile_log, budget } = self;
        tracing::info!(
            leaves = leaves.stored_len(),
            room = budget,
            tile_log,
            "lookups do not fit in free device memory; computing them in tiles"
        );
        Fractions(LayerStorage::Streamed(StreamedLayer {
            leaves: Arc::new(leaves),
            level: 0,
            bindings: Vec::new(),
            tile_log,
            span_log: span_log.min(tile_log),
            budget,
            summed_tiles: Mutex::default(),
        }))
    }
}

/// A layer that is recomputed whenever it is read. Each tile holds at least one group of its
/// sumcheck.
pub(super) struct StreamedLayer<D: Device> {
    leaves: Arc<LeafSource<D>>,
    /// Height of this layer above the leaves.
    level: usize,
    /// The corners of each binding of three variables in the layer's sumcheck.
    bindings: Vec<Buffer<D>>,
    /// log2 of the number of leaves per tile.
    tile_log: usize,
    /// log2 of the span of adjacent leaves within which the layer must become resident. The span is
    /// at most one tile.
    span_log: usize,
    /// The memory for stored layers and retained tiles, in bytes.
    budget: usize,
    /// The tiles that were summed, and are retained until they are bound.
    summed_tiles: Mutex<BTreeMap<usize, Tile<D>>>,
}

impl<D: Device> StreamedLayer<D> {
    /// Returns the layer at another height, or with other bindings.
    fn derived(&self, level: usize, bindings: Vec<Buffer<D>>) -> Self {
        Self {
            leaves: self.leaves.clone(),
            level,
            bindings,
            summed_tiles: Mutex::default(),
            ..*self
        }
    }

    fn summed_tiles(&self) -> MutexGuard<'_, BTreeMap<usize, Tile<D>>> {
        (self.summed_tiles.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `sum` for each tile, and retains those of its results that fit beside the bound layer.
    fn sum_tiles(&self, sum: impl Fn(usize) -> Tile<D>) {
        let bound_bytes =
            BYTES_PER_BOUND_FRACTION * bound_len(self.stored_len(self.leaves.stored_len()));
        let mut spare_bytes = self.budget.saturating_sub(bound_bytes);
        for index in self.tiles() {
            let tile = sum(index);
            let bytes = match &tile {
                Tile::General(fractions) => fractions.bytes(),
                Tile::Split(run) => run.bytes(),
            };
            if let Some(rest) = spare_bytes.checked_sub(bytes) {
                spare_bytes = rest;
                self.summed_tiles().insert(index, tile);
            }
        }
    }

    /// Returns the memory that the layer takes once it is stored, with those that are made from it.
    fn stored_bytes(&self) -> usize {
        let bytes_per_fraction = if self.bindings.is_empty() {
            BYTES_PER_FRACTION
        } else {
            BYTES_PER_BOUND_FRACTION
        };
        bytes_per_fraction * self.stored_len(self.leaves.stored_len())
    }

    /// Returns whether a layer above the leaves fits in memory, or cannot be streamed any longer.
    fn is_due_to_be_stored(&self) -> bool {
        let fits = self.stored_bytes() <= self.budget && self.split_leaves().is_none();
        fits || self.span_log < self.reduction_log() + GROUP_LOG
    }

    /// Returns the leaves if this layer's range checks stay in the base field.
    fn split_leaves(&self) -> Option<&Arc<SplitLeaves<D>>> {
        match &*self.leaves {
            LeafSource::Split(leaves) if self.reduction_log() < LEAF_LEVELS => Some(leaves),
            _ => None,
        }
    }

    /// Returns log2 of the number of leaves for each fraction.
    const fn reduction_log(&self) -> usize {
        self.level + GRAM_ROUNDS * self.bindings.len()
    }

    /// Returns the number of stored fractions that come from this many leaves.
    fn stored_len(&self, leaves: usize) -> usize {
        let unbound = leaves.div_ceil(1 << self.level);
        self.bindings.iter().fold(unbound, |len, _| bound_len(len))
    }

    fn tiles(&self) -> Range<usize> {
        0..self.leaves.stored_len().div_ceil(1 << self.tile_log)
    }

    fn leaves_of(&self, tile: usize) -> Range<usize> {
        tile << self.tile_log..self.leaves.stored_len().min((tile + 1) << self.tile_log)
    }

    /// Returns the index of a tile's first fraction in the layer.
    const fn first_fraction(&self, tile: usize) -> usize {
        tile << (self.tile_log - self.reduction_log())
    }
}

impl<D: Device> CudaBackend<D> {
    /// Builds the leaf layer of a tree. The layer is resident if the whole tree fits in memory, and
    /// otherwise streamed as by [`StreamPlan::stream`].
    pub(super) fn leaf_layer(&self, leaves: Leaves<D>, span_log: usize) -> Fractions<D> {
        let free_bytes = self.free_bytes();
        if leaves.stored_len.saturating_mul(BYTES_PER_LEAF) <= free_bytes
            || leaves.log_size <= TILE_LOGS.0
        {
            return self.compute_leaves(&leaves).into();
        }
        StreamPlan::new(free_bytes, leaves.log_size)
            .stream(LeafSource::General(Box::new(leaves)), span_log)
    }

    /// Computes a layer's fractions for one tile of leaves. The layer must not be split.
    fn compute_tile(&self, layer: &StreamedLayer<D>, tile: usize) -> ResidentFractions<D> {
        let field = NumeratorField::at_level(layer.reduction_log());
        let stored = layer.stored_len(layer.leaves_of(tile).len());
        let fractions = self.empty_fractions(field, stored, layer.tile_log - layer.reduction_log());
        self.write_tile(layer, tile, fractions.output(0));
        fractions
    }

    /// Like [`Self::compute_tile`], also for a layer that is split.
    fn read_tile(&self, layer: &StreamedLayer<D>, tile: usize) -> Tile<D> {
        let Some(leaves) = layer.split_leaves() else {
            return Tile::General(self.compute_tile(layer, tile));
        };
        let levels = layer.level..layer.level + 1;
        let run = self.compute_run(leaves, &layer.leaves_of(tile), levels, LayerOutput::NONE);
        Tile::Split(Box::new(run))
    }

    /// Writes a layer's fractions for one tile of leaves to `output`.
    fn write_tile(&self, layer: &StreamedLayer<D>, tile: usize, output: LayerOutput) {
        if let Some((last, earlier)) = layer.bindings.split_last() {
            let unbound = layer.derived(layer.level, earlier.to_vec());
            return self.bind_tile(&unbound, tile, last, output);
        }
        let below = |level| self.compute_tile(&layer.derived(level, Vec::new()), tile);
        match (&*layer.leaves, layer.level) {
            (LeafSource::General(leaves), level @ 0..=LEAF_LEVELS) => {
                let mut outputs = [LayerOutput::NONE; LEAF_LEVELS + 1];
                outputs[level] = output;
                self.launch_leaves(leaves, &layer.leaves_of(tile), outputs);
            }
            (LeafSource::Split(_), 0..LEAF_LEVELS) => abort_misplaced("writing a tile"),
            (LeafSource::Split(leaves), LEAF_LEVELS) => {
                self.compute_run(leaves, &layer.leaves_of(tile), 0..0, output);
            }
            (_, level) if level == LEAF_LEVELS + 1 => {
                self.launch_layers(&below(LEAF_LEVELS), [output, LayerOutput::NONE], [ONE; 2])
            }
            (_, level) => {
                self.launch_layers(&below(level - 2), [LayerOutput::NONE, output], [ONE; 2])
            }
        }
    }

    /// Writes the fractions that remain of one tile when three variables are bound.
    fn bind_tile(
        &self,
        layer: &StreamedLayer<D>,
        tile: usize,
        corners: &Buffer<D>,
        output: LayerOutput,
    ) {
        let summed = layer.summed_tiles().remove(&tile);
        match summed.unwrap_or_else(|| self.read_tile(layer, tile)) {
            Tile::General(fractions) => self.launch_binding(&fractions, corners, output),
            Tile::Split(run) => self.launch_run_binding(&run, layer.level, corners, output),
        }
    }

    /// Returns the parent layer, which becomes resident if it fits in memory together with all
    /// layers above it.
    pub(super) fn streamed_parent_layer(&self, layer: &StreamedLayer<D>) -> Fractions<D> {
        let parent = layer.derived(layer.level + 1, Vec::new());
        self.store_or_stream(parent, |parent, tile, output| {
            self.write_tile(parent, tile, output);
        })
    }

    /// Binds three variables. The layer becomes resident if it then fits in memory.
    pub(super) fn bind_streamed(
        &self,
        layer: &StreamedLayer<D>,
        corners: &Buffer<D>,
    ) -> Fractions<D> {
        let bindings = [&layer.bindings, std::slice::from_ref(corners)].concat();
        self.store_or_stream(layer.derived(layer.level, bindings), |_, tile, output| {
            self.bind_tile(layer, tile, corners, output);
        })
    }

    /// Stores a layer if that is due. `write_tile` then writes each of its tiles.
    fn store_or_stream(
        &self,
        layer: StreamedLayer<D>,
        write_tile: impl Fn(&StreamedLayer<D>, usize, LayerOutput),
    ) -> Fractions<D> {
        if !layer.is_due_to_be_stored() {
            return Fractions(LayerStorage::Streamed(layer));
        }
        let stored = layer.stored_len(layer.leaves.stored_len());
        let log_size = layer.leaves.log_size() - layer.reduction_log();
        let resident = self.empty_fractions(NumeratorField::Ext, stored, log_size);
        for tile in layer.tiles() {
            write_tile(&layer, tile, resident.output(layer.first_fraction(tile)));
        }
        resident.into()
    }

    /// Like [`Self::launch_gram`].
    pub(super) fn launch_streamed_gram(&self, layer: &StreamedLayer<D>, pass: GramPass) {
        layer.sum_tiles(|index| {
            let pass = pass.in_part(index, layer.tile_log - layer.reduction_log());
            let tile = self.read_tile(layer, index);
            match &tile {
                Tile::General(fractions) => self.launch_resident_gram(fractions, pass),
                Tile::Split(run) => self.launch_run_gram(run, layer.level, pass),
            }
            tile
        });
    }
}
