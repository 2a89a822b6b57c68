//! Builds Merkle trees for the SIMD backend. Leaf i holds the symbol at position i of every row's
//! codeword. With Blake2s, rows are hashed as they are encoded, so the codewords are never all in
//! memory at once.

use super::commit::join_row_digits;
use super::encode::{aligned_zeros, encode_row, encode_tailed, is_small, pack_count};
use super::hash::{self, BLOCK, Lane, State};
use super::shared::StackedRows;
use super::{AlignedCodewords, Simd, SimdExt};
use crate::kernels::reference::join_digit_planes;
use crate::kernels::{CodeShape, CommitKernels as _, Hasher, HostTree, Masks};
use crate::packed::{
    N_LANES, PackedM31, PackedQM31, Registers, Unit as _, blake2s, cast_packs, vectorised,
};
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::M31;
use obelysk_protocol::masks::Stream;
use obelysk_protocol::transcript::Digest;

/// Number of 16-position groups per hashing task. It keeps the reads from each codeword long and
/// the hash states within the L1 cache.
pub(super) const GROUPS_PER_TASK: usize = 16;
/// The same for a batch, whose states are read only once.
const GROUPS_PER_BATCH_TASK: usize = 64;
/// Number of rows encoded per batch before they are written in position-major order. A batch fills
/// one Blake2s block of every leaf.
pub(super) const ROWS_PER_BATCH: usize = BLOCK;

/// Number of unused packs after each row of a batch. Rows whose distance is a power of two would
/// all compete for the same cache sets while they are hashed.
pub(super) const ROW_GAP_PACKS: usize = GROUPS_PER_TASK + 1;

/// Builds a tree from its leaf digests, using 16-lane hashing for the levels that are wide enough.
pub(crate) fn build_tree(registers: Registers, hasher: Hasher, leaves: Vec<Digest>) -> HostTree {
    HostTree::build(leaves, |below, up| {
        *up = if hasher.is_blake() && below.len() >= 32 {
            hash::level(registers, below)
        } else {
            hasher.level(below)
        };
    })
}

/// Hashes the leaves of concatenated codewords, each of which has `packs_per_codeword` packs.
fn leaf_digests(
    registers: Registers,
    codewords: &[PackedM31],
    packs_per_codeword: usize,
) -> Vec<Digest> {
    let rows = codewords.len() / packs_per_codeword;
    let mut out = vec![[0u8; 32]; packs_per_codeword * N_LANES];
    out.par_chunks_mut(GROUPS_PER_TASK * N_LANES).enumerate().for_each(|(task, out)| {
        let mut states = [hash::leaf_state(); GROUPS_PER_TASK];
        vectorised!(registers, U => {
            for first in (0..rows).step_by(BLOCK) {
                let (from, count) = (first * packs_per_codeword + task * GROUPS_PER_TASK, BLOCK.min(rows - first));
                for (g, state) in states.iter_mut().enumerate().take(out.len() / N_LANES) {
                    let block = gather_block(&codewords[from + g..], packs_per_codeword, count);
                    // Each row adds one four-byte symbol to a leaf, and a Blake2s block holds
                    // `BLOCK` of them.
                    hash::compress::<U>(state, &block, 4 * (first + count), first + count == rows);
                }
            }
            for (out, state) in out.as_chunks_mut().0.iter_mut().zip(&states) {
                *out = hash::digests::<U>(state);
            }
        });
    });
    out
}

/// Gathers one Blake2s block for 16 positions: the first pack of each of `count` consecutive
/// codewords.
#[inline]
fn gather_block(codewords: &[PackedM31], packs_per_codeword: usize, count: usize) -> [Lane; BLOCK] {
    let mut block = [hash::ZERO; BLOCK];
    for (lane, pack) in block
        .iter_mut()
        .zip(codewords.iter().step_by(packs_per_codeword))
        .take(count)
    {
        *lane = bytemuck::cast(*pack);
    }
    block
}

/// A batch of encoded rows that starts at row `first_row`, out of `total_rows` rows.
pub(super) struct Batch<'a> {
    pub codewords: &'a [PackedM31],
    pub packs_per_codeword: usize,
    pub first_row: usize,
    pub total_rows: usize,
}

impl Batch<'_> {
    /// Absorbs the batch into the leaves' hash states, which the first batch initialises.
    pub(crate) fn absorb(&self, registers: Registers, states: &mut [State]) {
        let tasks = states.par_chunks_mut(GROUPS_PER_BATCH_TASK).enumerate();
        tasks.for_each(|(task, states)| self.absorb_task(registers, task, states, &mut []));
    }

    /// Absorbs the last batch, and writes the digests instead of the states.
    pub(crate) fn finish(
        &self,
        registers: Registers,
        states: &mut [State],
        digests: &mut [Digest],
    ) {
        let digests = digests
            .as_chunks_mut()
            .0
            .par_chunks_mut(GROUPS_PER_BATCH_TASK);
        let tasks = states
            .par_chunks_mut(GROUPS_PER_BATCH_TASK)
            .zip(digests)
            .enumerate();
        tasks.for_each(|(task, (states, digests))| {
            self.absorb_task(registers, task, states, digests)
        });
    }

    fn absorb_task(
        &self,
        registers: Registers,
        task: usize,
        states: &mut [State],
        digests: &mut [[Digest; N_LANES]],
    ) {
        let stride = self.packs_per_codeword;
        let end = self.first_row + self.codewords.len() / stride;
        let words: &[Lane] = cast_slice(&self.codewords[task * GROUPS_PER_BATCH_TASK..]);
        let start = hash::leaf_state();
        vectorised!(registers, U => for group in 0..states.len() {
            // A compression takes long enough to fetch everything for the next one. Each of its
            // first eight rounds fetches two rows and one word of the state.
            let next_words = words.as_ptr().wrapping_add(group + 1);
            let next_state = states.as_ptr().wrapping_add(group + 1).cast::<Lane>();
            let prefetch = |round: usize| if round < BLOCK / 2 {
                U::prefetch(next_words.wrapping_add(2 * round * stride));
                U::prefetch(next_words.wrapping_add((2 * round + 1) * stride));
                U::prefetch(next_state.wrapping_add(round));
            };
            if let Some(digests) = digests.get(group) {
                for pair in digests.as_chunks::<2>().0 {
                    U::prefetch(pair);
                }
            }
            let state = &mut states[group];
            if self.first_row == 0 {
                *state = start;
            }
            let word = |row: usize| words.get(row * stride + group).unwrap_or(&hash::ZERO);
            blake2s::compress_words::<U>(state, word, prefetch, 4 * end as u64, end == self.total_rows);
            if let Some(digests) = digests.get_mut(group) {
                *digests = hash::digests::<U>(state);
            }
        });
    }

    /// Writes the batch to `leaves` in position-major order.
    fn write_leaves(&self, registers: Registers, leaves: &mut [u8]) {
        let count = self.codewords.len() / self.packs_per_codeword;
        let leaf_bytes = 4 * self.total_rows;
        leaves
            .par_chunks_mut(N_LANES * leaf_bytes)
            .with_min_len(GROUPS_PER_TASK)
            .enumerate()
            .for_each(|(group, leaves)| {
                let block = gather_block(&self.codewords[group..], self.packs_per_codeword, count);
                let block = vectorised!(registers, U => hash::transpose::<U>(&block));
                for (symbols, out) in block.iter().zip(leaves.chunks_exact_mut(leaf_bytes)) {
                    out[4 * self.first_row..][..4 * count]
                        .copy_from_slice(&cast_slice::<u32, u8>(symbols)[..4 * count]);
                }
            });
    }
}

/// Transposes whole codewords into `leaves`, in position-major order.
fn transpose_into_leaves(codewords: &[M31], codeword_len: usize, leaves: &mut [u8]) {
    let leaf_bytes = leaves.len() / codeword_len;
    leaves
        .par_chunks_exact_mut(leaf_bytes.max(1))
        .enumerate()
        .for_each(|(position, leaf)| {
            for (out, codeword) in leaf
                .as_chunks_mut::<4>()
                .0
                .iter_mut()
                .zip(codewords.chunks_exact(codeword_len))
            {
                out.copy_from_slice(&codeword[position].0.to_le_bytes());
            }
        });
}

impl Simd {
    /// Builds a Blake2s tree over the codewords of the rows that `fill` writes and the salts
    /// (random symbols in each leaf), if `masks` has any. Only one batch of codewords is in memory
    /// at a time. If `leaves` is given, all symbols are also written to it.
    fn build_tree_streaming(
        &self,
        hasher: Hasher,
        rows: usize,
        masks: Option<&Masks>,
        shape: CodeShape,
        mut leaves: Option<&mut [u8]>,
        fill: impl Fn(usize, &mut [M31]) + Sync,
    ) -> HostTree {
        let symbols_per_leaf = rows + masks.map_or(0, |masks| masks.salt as usize);
        let tables = self.twiddle_tables(shape.log_n());
        let packs_per_codeword = pack_count(1 << shape.log_n());
        let mut states = vec![hash::leaf_state(); packs_per_codeword];
        let mut scratch = aligned_zeros(ROWS_PER_BATCH << shape.log_n());
        for first in (0..symbols_per_leaf).step_by(ROWS_PER_BATCH) {
            let scratch =
                &mut scratch[..ROWS_PER_BATCH.min(symbols_per_leaf - first) * packs_per_codeword];
            scratch
                .par_chunks_exact_mut(packs_per_codeword)
                .enumerate()
                .for_each_init(
                    || aligned_zeros(1 << shape.h),
                    |src, (row, dst)| {
                        let row = first + row;
                        if let (Some(masks), Some(salt)) = (masks, row.checked_sub(rows)) {
                            return hash::symbols(
                                self.registers,
                                &masks.key,
                                Stream::Salt(salt as u32),
                                0,
                                cast_slice_mut(dst),
                            );
                        }
                        fill(row, &mut cast_slice_mut(src)[..1 << shape.h]);
                        match masks {
                            Some(masks) => encode_tailed(
                                self.registers,
                                &tables,
                                shape,
                                src,
                                dst,
                                &self.tail(masks, row),
                                None,
                            ),
                            None => encode_row(self.registers, &tables, shape, src, dst),
                        }
                    },
                );
            let batch = Batch {
                codewords: scratch,
                packs_per_codeword,
                first_row: first,
                total_rows: symbols_per_leaf,
            };
            batch.absorb(self.registers, &mut states);
            if let Some(leaves) = &mut leaves {
                batch.write_leaves(self.registers, leaves);
            }
        }
        let registers = self.registers;
        let digests = states
            .par_iter()
            .with_min_len(GROUPS_PER_TASK)
            .concat_map(|state| vectorised!(registers, U => hash::digests::<U>(state)));
        build_tree(registers, hasher, digests)
    }

    /// Builds the tree over codewords that are already in memory.
    pub(super) fn tree_of_codewords(
        &self,
        hasher: Hasher,
        codewords: &AlignedCodewords,
        shape: CodeShape,
    ) -> HostTree {
        let codeword_len = 1usize << shape.log_n();
        if !hasher.is_blake() || codeword_len < N_LANES {
            let fill = |i: usize, out: &mut [M31]| {
                out.iter_mut()
                    .zip(codewords.symbols().chunks_exact(codeword_len))
                    .for_each(|(out, codeword)| *out = codeword[i])
            };
            return build_tree(
                self.registers,
                hasher,
                hasher.leaves(
                    codeword_len,
                    codewords.symbols().len() / codeword_len,
                    &fill,
                ),
            );
        }
        build_tree(
            self.registers,
            hasher,
            leaf_digests(self.registers, &codewords.packs, pack_count(codeword_len)),
        )
    }

    /// Builds the tree over rows of weights with `digits` base-256 digits each. If `leaves` is
    /// given, all symbols are also written to it.
    pub(super) fn tree_of_digits(
        &self,
        hasher: Hasher,
        rows: &[i8],
        digits: usize,
        shape: CodeShape,
        leaves: Option<&mut [u8]>,
    ) -> HostTree {
        if !hasher.is_blake() || is_small(shape) {
            let codewords =
                self.encode_base(&StackedRows::new(&join_digit_planes(rows, digits)), shape);
            if let Some(leaves) = leaves {
                transpose_into_leaves(codewords.symbols(), 1 << shape.log_n(), leaves);
            }
            return self.tree_of_codewords(hasher, &codewords, shape);
        }
        let row_count = (rows.len() / digits) >> shape.h;
        self.build_tree_streaming(hasher, row_count, None, shape, leaves, |row, out| {
            join_row_digits(rows, digits, row_count, row, out)
        })
    }

    /// Builds the tree over an extension-field codeword, with `2^step` consecutive symbols per
    /// leaf.
    pub(super) fn tree_of_blocks(&self, hasher: Hasher, codeword: &SimdExt, step: u32) -> HostTree {
        let registers = self.registers;
        // An extension element has four base-field coordinates.
        let per_leaf = 4usize << step;
        if !hasher.is_blake() || codeword.len >> step < N_LANES || per_leaf < BLOCK {
            let symbols: Vec<M31> = codeword
                .to_host()
                .into_iter()
                .flat_map(|v| v.to_m31_array())
                .collect();
            return build_tree(registers, hasher, hasher.blocks(&symbols, per_leaf));
        }
        let blocks_per_leaf = per_leaf / BLOCK;
        let hash_group = |blocks: &mut Vec<Lane>, packs: &[PackedQM31]| {
            vectorised!(registers, U => {
                // Two interleavings put the coordinates of each element next to each other.
                for (out, pack) in blocks.as_chunks_mut::<4>().0.iter_mut().zip(cast_packs::<_, U>(packs)) {
                    let [a, b, c, d] = pack.into_packed_m31s();
                    let even = a.canonical().interleave(c.canonical());
                    let odd = b.canonical().interleave(d.canonical());
                    let (low, high) = (even.0.interleave(odd.0), even.1.interleave(odd.1));
                    *out = bytemuck::cast([low.0, low.1, high.0, high.1]);
                }
                let mut state = hash::leaf_state();
                for k in 0..blocks_per_leaf {
                    let mut block = [hash::ZERO; BLOCK];
                    for (leaf, message) in block.iter_mut().enumerate() {
                        *message = blocks[leaf * blocks_per_leaf + k];
                    }
                    let words = (k + 1) * BLOCK;
                    hash::compress::<U>(&mut state, &hash::transpose::<U>(&block), 4 * words, words == per_leaf);
                }
                hash::digests::<U>(&state)
            })
        };
        let groups = codeword.packs.par_chunks_exact(1 << step);
        let leaves = groups.map_init(|| vec![hash::ZERO; per_leaf], hash_group);
        build_tree(registers, hasher, leaves.into_vec().into_flattened())
    }

    /// Builds the tree over base-field rows, without retaining their codewords.
    pub(super) fn tree_of_rows(
        &self,
        hasher: Hasher,
        rows: &StackedRows,
        shape: CodeShape,
        masks: Option<&Masks>,
    ) -> HostTree {
        if !hasher.is_blake() || is_small(shape) {
            let codewords = masks.map_or_else(
                || self.encode_base(rows, shape),
                |masks| self.encode_masked(rows, shape, masks),
            );
            return self.tree_of_codewords(hasher, &codewords, shape);
        }
        let row_len = 1usize << shape.h;
        self.build_tree_streaming(
            hasher,
            rows.len() / row_len,
            masks,
            shape,
            None,
            |row, out| out.copy_from_slice(&rows[row * row_len..][..row_len]),
        )
    }
}
