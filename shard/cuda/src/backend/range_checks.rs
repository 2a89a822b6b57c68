//! Keeps range checks in the base field in the three lowest layers of the LogUp tree. They are about
//! two thirds of an int16 layer's lookups.
//!
//! Such a leaf is `1 / (c + w x)`, where `c` depends on the table, so only `x` is stored. The leaves
//! are divided into tiles of equal length. The tiles of range checks are laid end to end for
//! [their kernels](super::affine_layers), and the others for the general kernels. Both write the next
//! layer, and the result of a layer's first three rounds, to their positions in an ordinary layer.
//!
//! The kernels work on a run of adjacent tiles: the whole layer, or a part of a streamed one.

use super::CudaBackend;
use super::affine_layers::{AffineLayer, Features, LeafValues};
use super::fractions::{Fractions, LayerOutput, LayerStorage, NumeratorField, ResidentFractions};
use super::gram::{GRAM_ROUNDS, GROUP_LOG, GramPass};
use super::launch::{Buffer, Column};
use super::leaves::{LEAF_LEVELS, LeafRange, Leaves};
use super::program::{Program, ProgramBuilder};
use super::sources::RowShard;
use super::streamed::{BYTES_PER_LEAF, LeafSource, StreamPlan};
use crate::device::{Arg, Device};
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_protocol::circuit::segment::{Circuit, LeafKind, Lookup, log2_ceil};
use obelysk_protocol::circuit::table::Table;
use obelysk_protocol::field::{M31, QM31, ZERO, signed, signed_ext};
use obelysk_protocol::verifier::product::powers;
use std::ops::Range;
use std::sync::Arc;

/// Bytes per range check in a whole tree: 4 for its value, 8 for the ordinary layers, 1 for a
/// layer in which variables are bound, and a margin for small buffers.
const BYTES_PER_RANGE_CHECK: usize = 16;
/// The features of a fraction in each of the split layers, from the leaves up.
const FEATURES: [Features; LEAF_LEVELS] = [Features::Leaf, Features::Pair, Features::Quad];
/// log2 of the maximum number of tiles, which the host lists.
const MAX_TILES_LOG: usize = 13;
/// log2 of the shortest tile: one group of the highest split layer.
pub(super) const MIN_TILE_LOG: usize = GROUP_LOG + LEAF_LEVELS - 1;
/// log2 of the length at which a tile fills a warp's chunk. Tiles are shorter only in a tree that
/// would have fewer than `2^MIN_TILES_LOG` of them.
const EFFICIENT_TILE_LOG: usize = 14;
const MIN_TILES_LOG: usize = 7;
/// log2 of the number of leaves in the largest tree that is not worth splitting.
const MAX_UNSPLIT_LOG: usize = 9;

/// A tile of range checks. Must match `range_checks.cu`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct RangeTile {
    block: u32,
    table: u32,
}

/// One of the three lowest layers of a tree whose range checks are stored separately.
pub(super) struct SplitLayer<D: Device> {
    pub(super) run: Arc<SplitRun<D>>,
    /// Height above the leaves.
    pub(super) level: usize,
    /// The lowest ordinary layer.
    above: ResidentFractions<D>,
}

/// All of a circuit's leaves, divided into range checks and others, and ready to be computed.
pub(super) struct SplitLeaves<D: Device> {
    /// log2 of the number of leaves in a tile.
    tile_log: usize,
    pub(super) log_size: usize,
    range_checks: Program<D>,
    range_tiles: Buffer<D>,
    others: Leaves<D>,
    /// The numbers that the tiles of range checks, and the other tiles, have in the whole layer.
    range_positions: Vec<usize>,
    other_positions: Vec<usize>,
    /// `c` for each table.
    constants: Vec<QM31>,
    /// `w`, the negated challenge `alpha`.
    weight: QM31,
}

/// The three lowest layers of some adjacent tiles.
pub(super) struct SplitRun<D: Device> {
    leaves: Arc<SplitLeaves<D>>,
    /// The value `x` of each range check.
    values: Column<D>,
    range_tiles: Buffer<D>,
    /// The numbers that the tiles of range checks, and the other tiles, have in the run.
    range_positions: Buffer<D>,
    other_positions: Buffer<D>,
    /// The layers of the other leaves. A level that is not wanted is absent, and all are if the run
    /// has only range checks.
    others: [Option<ResidentFractions<D>>; LEAF_LEVELS],
}

impl<D: Device> SplitRun<D> {
    pub(super) fn bytes(&self) -> usize {
        let others = self.others.iter().flatten();
        self.values.data.len() + others.map(ResidentFractions::bytes).sum::<usize>()
    }
}

/// Returns log2 of the length of a tile. No lookup fills a tile of a tree that is not worth splitting.
fn tile_log(circuit: &Circuit) -> usize {
    match circuit.tree_log() {
        log if log <= MAX_UNSPLIT_LOG => log + 1,
        log => (log - MIN_TILES_LOG)
            .clamp(MIN_TILE_LOG, EFFICIENT_TILE_LOG)
            .max(log.saturating_sub(MAX_TILES_LOG)),
    }
}

/// Returns whether a lookup consists of whole tiles of range checks.
fn is_split_off(lookup: &Lookup, tile_log: usize) -> bool {
    lookup.inputs.len() == 1 && lookup.masked.is_none() && lookup.log_size >= tile_log
}

/// Returns the memory that a circuit's tree takes on one GPU, unless it is streamed.
pub(crate) fn tree_bytes(circuit: &Circuit) -> usize {
    let tile_log = tile_log(circuit);
    let lookup_bytes = |lookup: &Lookup| {
        let leaf_bytes = if is_split_off(lookup, tile_log) {
            BYTES_PER_RANGE_CHECK
        } else {
            BYTES_PER_LEAF
        };
        leaf_bytes << lookup.log_size
    };
    let tables = circuit
        .tables
        .iter()
        .map(|table| BYTES_PER_LEAF << table.log_size);
    circuit.lookups.iter().map(lookup_bytes).chain(tables).sum()
}

impl<D: Device> SplitLeaves<D> {
    /// Returns the number of real leaves.
    pub(super) const fn stored_len(&self) -> usize {
        self.range_checks.len + self.others.stored_len
    }

    /// Returns each table's `FractionForm` for the sum of `m = 2^level` leaves. The denominator is
    /// the product of all `c + w x`, and the numerator is its derivative with respect to `c`.
    fn fraction_forms(&self, level: usize) -> Vec<QM31> {
        let m = 1 << level;
        let w = powers(self.weight, m + 1);
        let mut forms = Vec::new();
        for &constant in &self.constants {
            let c = powers(constant, m + 1);
            forms.extend((0..m).map(|k| c[m - k - 1] * w[k] * signed((m - k) as i64)));
            forms.push(ZERO);
            forms.extend((0..=m).map(|k| c[m - k] * w[k]));
        }
        forms
    }
}

impl<D: Device> SplitLayer<D> {
    pub(super) fn stored_len(&self) -> usize {
        self.run.leaves.stored_len().div_ceil(1 << self.level)
    }

    pub(super) fn log_size(&self) -> usize {
        self.run.leaves.log_size - self.level
    }

    /// Returns the layer above, which has been computed already.
    pub(super) fn parent(&self) -> Fractions<D> {
        if self.level + 1 == LEAF_LEVELS {
            return self.above.clone().into();
        }
        Fractions(LayerStorage::Split(Self {
            run: self.run.clone(),
            level: self.level + 1,
            above: self.above.clone(),
        }))
    }
}

impl<D: Device> CudaBackend<D> {
    /// Returns the leaves, with the lowest layers built if the tree fits in memory, and otherwise
    /// streamed. Returns `None` if there are no long range checks.
    pub(super) fn split_leaves(
        &self,
        circuit: &Circuit,
        columns: &[Column<D>],
        alpha: QM31,
        beta: QM31,
    ) -> Option<Fractions<D>> {
        let tile_log = tile_log(circuit);
        if !circuit
            .lookups
            .iter()
            .any(|lookup| is_split_off(lookup, tile_log))
        {
            return None;
        }
        let prepare = |tile_log| self.prepare_split(circuit, columns, alpha, beta, tile_log);
        let free_bytes = self.free_bytes();
        if tree_bytes(circuit) > free_bytes {
            let plan = StreamPlan::new(free_bytes, circuit.tree_log());
            let leaves = prepare(tile_log.min(plan.tile_log));
            return Some(plan.stream(LeafSource::Split(leaves), usize::MAX));
        }
        let leaves = prepare(tile_log);
        let len = leaves.stored_len();
        let above_len = len.div_ceil(1 << LEAF_LEVELS);
        let above = self.empty_fractions(
            NumeratorField::Ext,
            above_len,
            leaves.log_size - LEAF_LEVELS,
        );
        let run = self.compute_run(&leaves, &(0..len), 0..LEAF_LEVELS, above.output(0));
        Some(Fractions(LayerStorage::Split(SplitLayer {
            run: Arc::new(run),
            level: 0,
            above,
        })))
    }

    fn prepare_split(
        &self,
        circuit: &Circuit,
        columns: &[Column<D>],
        alpha: QM31,
        beta: QM31,
        tile_log: usize,
    ) -> Arc<SplitLeaves<D>> {
        let mut range_checks = ProgramBuilder::new(self, circuit, columns);
        let mut block = 0;
        let mut range_tiles = Vec::new();
        let mut range_positions = Vec::new();
        let mut others = Vec::new();
        let mut other_positions = Vec::new();
        for leaf in circuit.leaves() {
            // These tiles begin in the block. Blocks that share a tile are short, and come last.
            let begin = leaf.offset as usize;
            let end = begin + (1 << leaf.log_size);
            let tiles = begin.div_ceil(1 << tile_log)..end.div_ceil(1 << tile_log);
            if let LeafKind::Lookup(i) = leaf.kind
                && is_split_off(&circuit.lookups[i], tile_log)
            {
                let table = circuit.lookups[i].table as u32;
                range_checks.push_lookup(&circuit.lookups[i], &RowShard::full(leaf.log_size));
                range_positions.extend(tiles);
                range_tiles.resize(range_positions.len(), RangeTile { block, table });
                block += 1;
            } else {
                other_positions.extend(tiles);
                others.push(LeafRange {
                    leaf,
                    rows: 0..1 << leaf.log_size,
                });
            }
        }
        let constant = |table: &Table| beta - signed_ext(table.tag.into());
        Arc::new(SplitLeaves {
            tile_log,
            log_size: circuit.tree_log(),
            range_checks: range_checks.finish(),
            range_tiles: self.constant(cast_slice(&range_tiles)),
            others: self.prepare_leaves(circuit, columns, others, alpha, beta),
            range_positions,
            other_positions,
            constants: circuit.tables.iter().map(constant).collect(),
            weight: -alpha,
        })
    }

    /// Computes these `levels` of the leaves in `range`, which starts a tile, and writes the
    /// lowest ordinary layer to `above`.
    pub(super) fn compute_run(
        &self,
        leaves: &Arc<SplitLeaves<D>>,
        range: &Range<usize>,
        levels: Range<usize>,
        above: LayerOutput,
    ) -> SplitRun<D> {
        let tile_log = leaves.tile_log;
        let first_tile = range.start >> tile_log;
        let end_tile = range.end.div_ceil(1 << tile_log);
        let within_run = |positions: &[usize]| {
            let tiles_before = |tile| positions.partition_point(|&position| position < tile);
            tiles_before(first_tile)..tiles_before(end_tile)
        };
        let upload = |positions: &[usize]| {
            self.upload_positions(positions.iter().map(|position| position - first_tile))
        };
        let range_tiles = within_run(&leaves.range_positions);
        let other_tiles = within_run(&leaves.other_positions);
        let len = range_tiles.len() << tile_log;
        let mut run = SplitRun {
            leaves: leaves.clone(),
            values: Column {
                data: self.buffer(size_of::<M31>() * len),
                len,
            },
            range_tiles: leaves.range_tiles.slice(
                size_of::<RangeTile>() * range_tiles.start,
                size_of::<RangeTile>() * range_tiles.len(),
            ),
            range_positions: upload(&leaves.range_positions[range_tiles.clone()]),
            other_positions: upload(&leaves.other_positions[other_tiles.clone()]),
            others: Default::default(),
        };
        if !other_tiles.is_empty() {
            let end = leaves.others.stored_len.min(other_tiles.end << tile_log);
            let others = other_tiles.start << tile_log..end;
            for level in levels {
                let field = NumeratorField::at_level(level);
                let stored = others.len().div_ceil(1 << level);
                run.others[level] = Some(self.empty_fractions(field, stored, log2_ceil(stored)));
            }
            let [own, parents, grandparents] = (run.others.each_ref())
                .map(|layer| layer.as_ref().map_or(LayerOutput::NONE, |l| l.output(0)));
            let above = above.in_tiles(&run.other_positions, tile_log - LEAF_LEVELS);
            self.launch_leaves(&leaves.others, &others, [own, parents, grandparents, above]);
        }
        if len > 0 {
            let forms = self.upload_ext(&leaves.fraction_forms(2));
            let output = above.in_tiles(&run.range_positions, tile_log - LEAF_LEVELS);
            let [expressions @ .., _block_count] = leaves.range_checks.args();
            let own = [
                run.range_tiles.arg(),
                forms.arg(),
                Arg::U64((range_tiles.start << tile_log) as u64),
                Arg::U64(len as u64 >> LEAF_LEVELS),
                run.values.data.arg(),
            ];
            let args = [&expressions[..], &own, &output.args(), &output.tiles].concat();
            self.launch_for_each("range_leaves", len >> LEAF_LEVELS, &args);
        }
        run
    }

    /// Returns the range checks of a run's `level`, if it has any.
    fn range_layer(&self, run: &SplitRun<D>, level: usize) -> Option<AffineLayer<D>> {
        let forms = run.leaves.fraction_forms(level);
        let forms = forms.chunks_exact(forms.len() / run.leaves.constants.len());
        let for_both_children: Vec<_> = forms.flat_map(|form| form.repeat(2)).collect();
        (run.values.len > 0).then(|| AffineLayer {
            features: FEATURES[level],
            leaves: LeafValues::Tiles {
                values: run.values.data.clone(),
                tiles: run.range_tiles.clone(),
            },
            forms: self.upload_vector(&for_both_children),
            tile_log: run.leaves.tile_log - level,
            stored_len: run.values.len >> level,
            log_size: run.leaves.log_size - level,
        })
    }

    /// Like [`Self::launch_gram`], for a run's `level`.
    pub(super) fn launch_run_gram(&self, run: &SplitRun<D>, level: usize, pass: GramPass) {
        if let Some(others) = &run.others[level] {
            let pass = pass.in_tiles(run.other_positions.arg(), run.leaves.tile_log - level);
            self.launch_resident_gram(others, pass);
        }
        if let Some(layer) = self.range_layer(run, level) {
            self.launch_affine_gram(&layer, Some(&run.range_positions), pass);
        }
    }

    /// Writes the fractions that remain of a run's `level` when three variables are bound.
    pub(super) fn launch_run_binding(
        &self,
        run: &SplitRun<D>,
        level: usize,
        corners: &Buffer<D>,
        output: LayerOutput,
    ) {
        if let Some(others) = &run.others[level] {
            let tile_log = run.leaves.tile_log - level - GRAM_ROUNDS;
            let output = output.in_tiles(&run.other_positions, tile_log);
            self.launch_binding(others, corners, output);
        }
        if let Some(layer) = self.range_layer(run, level) {
            self.launch_affine_binding(&layer, Some(&run.range_positions), corners, output);
        }
    }
}
