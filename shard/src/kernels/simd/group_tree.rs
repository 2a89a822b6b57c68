//! Builds a layer group's Blake2s tree of values from all its spans at once.
//!
//! A codeword consists of *cosets* of `2^h` positions, each with its own FFT. Every coset is hashed
//! up to the lowest stored level on its own, so no buffer has an entry for each leaf of the tree.

use super::Simd;
use super::encode::{encode_part, pack_count};
use super::hash::{self, State};
use super::shared::StackedRows;
use super::trees::{Batch, ROW_GAP_PACKS, ROWS_PER_BATCH, build_tree};
use crate::kernels::{CodeShape, Hasher, HostTree, PRUNED_LEVELS};
use crate::packed::fft::PositionFilter;
use crate::packed::{PackedM31, blake2s, vectorised};
use obelysk_parallel::prelude::*;
use obelysk_protocol::transcript::{Digest, JOINT_PERSONAL};
use obelysk_protocol::verifier::joint::MAX_PACKED_ROWS;

/// log2 of the longest row whose cosets are hashed in parallel. A coset's buffers then take 10 MiB,
/// and a batch of its rows is too little work to share.
const MAX_PARALLEL_ROW_LOG: u32 = 16;
/// Number of 16-position groups in one parallel task.
const GROUPS_PER_TASK: usize = 256;

impl Simd {
    /// Builds the joint tree of these oracles without its lowest levels. Returns `None` for other
    /// hashes than Blake2s, and if a coset has fewer than 16 subtrees.
    pub(super) fn tree_of_group(
        &self,
        hasher: Hasher,
        oracles: &[&StackedRows],
        shape: CodeShape,
    ) -> Option<HostTree> {
        self.tree_of_cosets(hasher, shape, &|coset| {
            self.joint_leaves(oracles, shape, coset)
        })
    }

    /// Like [`Self::tree_of_group`], for an oracle with a tree of its own.
    pub(super) fn pruned_tree_of_rows(
        &self,
        hasher: Hasher,
        rows: &StackedRows,
        shape: CodeShape,
    ) -> Option<HostTree> {
        self.tree_of_cosets(hasher, shape, &|coset| {
            self.coset_leaves(rows, shape, coset)
        })
    }

    fn tree_of_cosets(
        &self,
        hasher: Hasher,
        shape: CodeShape,
        leaves: &(dyn Fn(usize) -> Vec<State> + Sync),
    ) -> Option<HostTree> {
        if !hasher.is_blake() || pack_count(1 << shape.h) < 1 << PRUNED_LEVELS {
            return None;
        }
        // The tables are built now, so that no task waits for their lock.
        self.twiddle_tables(shape.log_n());
        let cosets = 1usize << shape.blowup_log;
        let cosets_per_task = if shape.h <= MAX_PARALLEL_ROW_LOG {
            1
        } else {
            cosets
        };
        let nodes = (0..cosets)
            .into_par_iter()
            .with_min_len(cosets_per_task)
            .map(|coset| {
                let mut leaves = leaves(coset);
                let subtrees = leaves.par_chunks_exact_mut(1 << PRUNED_LEVELS);
                subtrees
                    .map(|states| hash::subtree_roots(self.registers, states))
                    .into_vec()
                    .into_flattened()
            });
        Some(build_tree(
            self.registers,
            hasher,
            nodes.into_vec().concat(),
        ))
    }

    /// Returns the joint tree's leaves in one coset.
    fn joint_leaves(&self, oracles: &[&StackedRows], shape: CodeShape, coset: usize) -> Vec<State> {
        let start = hash::initial_state(JOINT_PERSONAL);
        let mut states: Vec<State> = crate::unfilled::vec(pack_count(1 << shape.h));
        // The parts of two oracles fill a block.
        for (block, pair) in oracles.chunks(2).enumerate() {
            let parts: Vec<_> = pair
                .iter()
                .map(|rows| self.coset_parts(rows, shape, coset))
                .collect();
            let absorbed = 2 * block + pair.len();
            let bytes = (absorbed * size_of::<Digest>()) as u64;
            states.par_chunks_mut(GROUPS_PER_TASK).enumerate().for_each(|(task, states)| {
                vectorised!(self.registers, U => for (group, state) in (task * GROUPS_PER_TASK..).zip(states) {
                    if block == 0 {
                        *state = start;
                    }
                    let halves = [&parts[0][group], parts.get(1).map_or(&[hash::ZERO; 8], |parts| &parts[group])];
                    blake2s::compress_words::<U>(state, |i| &halves[i / 8][i % 8], blake2s::no_prefetch, bytes, absorbed == oracles.len());
                });
            });
        }
        states
    }

    /// Returns an oracle's parts of those leaves: its symbols, or their hash if it has many rows.
    fn coset_parts(&self, rows: &StackedRows, shape: CodeShape, coset: usize) -> Vec<State> {
        if rows.len() >> shape.h > MAX_PACKED_ROWS {
            return self.coset_leaves(rows, shape, coset);
        }
        let groups = pack_count(1 << shape.h);
        let mut parts = Vec::new();
        self.encode_batches(rows, shape, coset, &mut |batch| {
            let symbols: &[hash::Lane] = bytemuck::cast_slice(batch.codewords);
            let part = |group: usize| {
                std::array::from_fn(|row| {
                    *symbols
                        .get(row * batch.packs_per_codeword + group)
                        .unwrap_or(&hash::ZERO)
                })
            };
            parts = (0..groups)
                .into_par_iter()
                .with_min_len(GROUPS_PER_TASK)
                .map(part)
                .into_vec();
        });
        parts
    }

    /// Returns the hashes of an oracle's own leaves in one coset.
    fn coset_leaves(&self, rows: &StackedRows, shape: CodeShape, coset: usize) -> Vec<State> {
        let mut states = crate::unfilled::vec(pack_count(1 << shape.h));
        self.encode_batches(rows, shape, coset, &mut |batch| {
            batch.absorb(self.registers, &mut states)
        });
        states
    }

    /// Encodes one coset of all rows, and passes each batch of rows to `read`.
    fn encode_batches(
        &self,
        rows: &StackedRows,
        shape: CodeShape,
        coset: usize,
        read: &mut dyn FnMut(Batch<'_>),
    ) {
        let tables = self.twiddle_tables(shape.log_n());
        let row_packs = pack_count(1 << shape.h);
        let total_rows = rows.len() >> shape.h;
        let stride = row_packs + ROW_GAP_PACKS;
        let mut scratch: Vec<PackedM31> =
            crate::unfilled::vec(ROWS_PER_BATCH.min(total_rows) * stride);
        for (batch, rows) in rows.packs().chunks(ROWS_PER_BATCH * row_packs).enumerate() {
            let scratch = &mut scratch[..rows.len() / row_packs * stride];
            let tasks = scratch
                .par_chunks_exact_mut(stride)
                .zip(rows.par_chunks_exact(row_packs));
            tasks.for_each(|(out, row)| {
                let out = &mut out[..row_packs];
                encode_part(
                    self.registers,
                    &tables,
                    shape.h as usize,
                    row,
                    out,
                    coset,
                    PositionFilter(None),
                );
            });
            read(Batch {
                codewords: scratch,
                packs_per_codeword: stride,
                first_row: batch * ROWS_PER_BATCH,
                total_rows,
            });
        }
    }
}
