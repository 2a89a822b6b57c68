//! Computes the leaves of the LogUp tree. A leaf is a fraction whose denominator compresses a tuple
//! with the challenges `alpha` and `beta`. One launch evaluates the expressions of all lookups and
//! tables directly on the columns in device memory, and adds up the three layers above the leaves
//! too. Any range of leaves can be computed separately, and recomputed later.

use super::CudaBackend;
use super::fractions::{LayerOutput, NumeratorField, ResidentFractions};
use super::launch::{Buffer, Column, EXT_BYTES, threads_for};
use super::program::{Program, ProgramBuilder};
use super::sources::RowShard;
use crate::device::{Arg, Device};
use obelysk_protocol::circuit::segment::{Circuit, Leaf, LeafKind, log2_ceil};
use obelysk_protocol::field::{QM31, signed_ext};
use obelysk_protocol::verifier::product::powers;
use std::ops::Range;

/// Number of layers above the leaves that their launch computes.
pub(super) const LEAF_LEVELS: usize = 3;
/// The most threads of a block. Must match `leaves.cu`.
const MAX_THREADS: u32 = 128;
/// A thread takes four leaves several times, so that it searches for its block of rows less often.
const MAX_STEPS: usize = 8;
/// A launch takes more than two steps only if it keeps this many threads, which fill a GPU.
const MIN_THREADS: usize = 1 << 19;

/// A range of rows of one lookup or table.
pub(super) struct LeafRange {
    pub(super) leaf: Leaf,
    pub(super) rows: Range<usize>,
}

/// All of a circuit's leaves that are assigned to one GPU, ready to be computed.
pub(super) struct Leaves<D: Device> {
    program: Program<D>,
    /// `beta` minus the tag of each table, followed by the weights of a tuple's entries: the
    /// negated powers of `alpha`.
    coefficients: Buffer<D>,
    table_count: usize,
    /// Number of real leaves. The remaining leaves, up to `2^log_size`, are the fraction 0/1.
    pub(super) stored_len: usize,
    pub(super) log_size: usize,
}

impl<D: Device> CudaBackend<D> {
    /// Prepares the leaves of these row ranges, concatenated in order.
    pub(super) fn prepare_leaves(
        &self,
        circuit: &Circuit,
        columns: &[Column<D>],
        ranges: Vec<LeafRange>,
        alpha: QM31,
        beta: QM31,
    ) -> Leaves<D> {
        let tables: Vec<_> = ranges
            .iter()
            .filter_map(|range| match range.leaf.kind {
                LeafKind::Table(i) => Some(&circuit.tables[i]),
                LeafKind::Lookup(_) => None,
            })
            .collect();
        let table_values = self.build_tables(&tables);
        let mut tables_done = 0;
        let mut builder = ProgramBuilder::new(self, circuit, columns);
        for LeafRange { leaf, rows } in ranges {
            let rows = RowShard {
                range: rows,
                total: 1 << leaf.log_size,
            };
            match leaf.kind {
                LeafKind::Lookup(i) => builder.push_lookup(&circuit.lookups[i], &rows),
                LeafKind::Table(i) => {
                    builder.push_table(i, &table_values[tables_done], &rows);
                    tables_done += 1;
                }
            }
        }
        let program = builder.finish();
        let constants = circuit
            .tables
            .iter()
            .map(|table| beta - signed_ext(table.tag.into()));
        let weights = powers(alpha, 1 + circuit.tuple_len());
        let coefficients: Vec<QM31> = constants.chain(weights[1..].iter().map(|&w| -w)).collect();
        Leaves {
            coefficients: self.upload_ext(&coefficients),
            table_count: circuit.tables.len(),
            stored_len: program.len,
            log_size: log2_ceil(program.len),
            program,
        }
    }

    /// Computes all leaves, together with the three layers above them.
    pub(super) fn compute_leaves(&self, leaves: &Leaves<D>) -> ResidentFractions<D> {
        let layer = self.empty_fractions(NumeratorField::Base, leaves.stored_len, leaves.log_size);
        let parent = self.empty_parent(&layer);
        let grandparent = self.empty_parent(&parent);
        let top = self.empty_parent(&grandparent);
        let outputs = [&layer, &parent, &grandparent, &top].map(|layer| layer.output(0));
        self.launch_leaves(leaves, &(0..leaves.stored_len), outputs);
        layer.with_parent(parent.with_parent(grandparent.with_parent(top)))
    }

    /// Writes the leaves in `range` and the layers above them to `outputs`. The range must start at
    /// a multiple of eight.
    pub(super) fn launch_leaves(
        &self,
        leaves: &Leaves<D>,
        range: &Range<usize>,
        outputs: [LayerOutput; LEAF_LEVELS + 1],
    ) {
        let quads = range.len().div_ceil(4);
        let threads = threads_for(quads as u64).min(MAX_THREADS);
        let steps = (quads / MIN_THREADS).clamp(2, MAX_STEPS);
        let mut args = leaves.program.args_for(range).to_vec();
        args.extend([
            leaves.coefficients.arg(),
            leaves.coefficients.arg_at(EXT_BYTES * leaves.table_count),
            Arg::U64(range.start as u64),
            Arg::U64(range.len() as u64),
            Arg::U32(steps as u32),
        ]);
        args.extend(outputs.iter().flat_map(LayerOutput::args));
        args.extend(outputs[LEAF_LEVELS].tiles);
        let blocks = quads.div_ceil(steps * threads as usize) as u64;
        self.launch_grid("logup_leaves", blocks, threads, 0, &args);
    }
}
