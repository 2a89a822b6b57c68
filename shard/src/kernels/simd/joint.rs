//! Computes the parts of oracles, and hashes them into the Blake2s leaves of a joint tree, 16
//! positions at a time.

use super::Simd;
use super::encode::{aligned_unfilled, encode_part, is_small, pack_count};
use super::hash::{self, BLOCK, Lane, State};
use super::shared::StackedRows;
use super::trees::{Batch, GROUPS_PER_TASK, ROW_GAP_PACKS, ROWS_PER_BATCH};
use crate::kernels::parts::PartsView;
use crate::kernels::{CodeShape, CommitKernels as _, Hasher, LeafParts};
use crate::packed::fft::PositionFilter;
use crate::packed::{N_LANES, PackedM31, Registers, Unit, vectorised};
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Digest, JOINT_PERSONAL};
use obelysk_protocol::verifier::joint::MAX_PACKED_ROWS;

/// Number of 32-bit words in a part. Two parts fill a Blake2s block.
const PART_WORDS: usize = BLOCK / 2;
/// Number of 16-position groups in one parallel task.
const GROUPS_PER_ABSORB_TASK: usize = 256;

/// The Blake2s states of all leaves of a joint tree.
pub(crate) struct JointLeafStates {
    registers: Registers,
    states: Vec<State>,
    /// The first half of the next block.
    pending: Option<LeafParts>,
    absorbed: usize,
    part_count: usize,
}

impl JointLeafStates {
    /// Starts `positions` leaves, a multiple of 16, of `part_count` parts each.
    pub(crate) fn new(registers: Registers, positions: usize, part_count: usize) -> Self {
        Self {
            registers,
            states: initial_states(hash::initial_state(JOINT_PERSONAL), positions / N_LANES),
            pending: None,
            absorbed: 0,
            part_count,
        }
    }

    /// Absorbs the next oracle's parts.
    pub(crate) fn absorb(&mut self, parts: LeafParts) {
        self.absorbed += 1;
        match self.pending.take() {
            Some(first) => self.compress(first.view(), parts.view()),
            None if self.absorbed == self.part_count => {
                self.compress(parts.view(), PartsView::Codewords(&[]));
            }
            None => self.pending = Some(parts),
        }
    }

    /// Returns the states, unless a part is waiting for the second half of its block.
    pub(crate) fn saved(&self) -> Option<&[u8]> {
        self.pending.is_none().then(|| cast_slice(&self.states))
    }

    /// Counts `absorbed` parts as absorbed, and returns the states for the caller to overwrite.
    pub(crate) fn skip_to(&mut self, absorbed: usize) -> &mut [u8] {
        self.absorbed = absorbed;
        cast_slice_mut(&mut self.states)
    }

    fn compress(&mut self, first: PartsView<'_>, second: PartsView<'_>) {
        let registers = self.registers;
        let bytes = self.absorbed * size_of::<Digest>();
        let is_last = self.absorbed == self.part_count;
        let groups = self.states.len();
        let tasks = self.states.par_chunks_mut(GROUPS_PER_ABSORB_TASK);
        tasks.enumerate().for_each(|(task, states)| {
            vectorised!(registers, U => {
                let mut block = [hash::ZERO; BLOCK];
                for (group, state) in (task * GROUPS_PER_ABSORB_TASK..).zip(states) {
                    let (low, high) = block.split_at_mut(PART_WORDS);
                    load_parts::<U>(first, group, groups, low);
                    load_parts::<U>(second, group, groups, high);
                    hash::compress::<U>(state, &block, bytes, is_last);
                }
            });
        });
    }

    /// Returns the nodes of a level of the tree, or `None` if there are fewer than 16.
    pub(crate) fn take_level(&mut self, level: u32) -> Option<Vec<Digest>> {
        let registers = self.registers;
        (self.states.len() >= 1 << level).then(|| {
            let mut states = std::mem::take(&mut self.states);
            let subtrees = states.par_chunks_exact_mut(1 << level);
            subtrees
                .map(|states| hash::subtree_roots(registers, states))
                .into_vec()
                .into_flattened()
        })
    }

    /// Returns the leaf hashes, with spare capacity for the rest of their tree.
    pub(crate) fn finish(self) -> Vec<Digest> {
        let positions = self.states.len() * N_LANES;
        let mut digests = crate::unfilled::vec(2 * positions);
        digests.truncate(positions);
        write_digests(self.registers, &self.states, &mut digests);
        digests
    }
}

/// Returns `count` copies of a state, which all threads write.
fn initial_states(state: State, count: usize) -> Vec<State> {
    let tasks = (0..count)
        .into_par_iter()
        .with_min_len(GROUPS_PER_ABSORB_TASK);
    tasks.map(|_| state).into_vec()
}

/// Writes the parts of one group of 16 positions into half a block. Words that pad a part are left
/// as they are, which must be zero.
#[inline(always)]
fn load_parts<U: Unit>(parts: PartsView<'_>, group: usize, groups: usize, words: &mut [Lane]) {
    match parts {
        PartsView::Codewords(packs) => {
            for (row, word) in words.iter_mut().enumerate() {
                let Some(pack) = packs.get(row * groups + group) else {
                    break;
                };
                *word = bytemuck::cast(*pack);
            }
        }
        PartsView::Hashes(digests) => {
            words.copy_from_slice(&hash::digest_words::<U>(&digests.as_chunks().0[group]));
        }
    }
}

/// Writes the digests of finished states.
fn write_digests(registers: Registers, states: &[State], out: &mut [Digest]) {
    out.par_chunks_mut(GROUPS_PER_TASK * N_LANES)
        .zip(states.par_chunks(GROUPS_PER_TASK))
        .for_each(|(out, states)| {
            vectorised!(registers, U => {
                for (out, state) in out.as_chunks_mut().0.iter_mut().zip(states) {
                    *out = hash::digests::<U>(state);
                }
            });
        });
}

/// The rows of an oracle.
#[derive(Clone, Copy)]
pub(super) enum Rows<'a> {
    /// Rows that are stored as field elements.
    Stacked(&'a StackedRows),
    /// A function that writes the row with the given index.
    Computed(&'a (dyn Fn(usize, &mut [M31]) + Sync)),
}

impl Simd {
    /// Returns the parts of an oracle with `row_count` rows.
    pub(super) fn parts_of_rows(
        &self,
        hasher: Hasher,
        rows: Rows<'_>,
        row_count: usize,
        shape: CodeShape,
    ) -> LeafParts {
        let positions = 1 << shape.log_n();
        if row_count > MAX_PACKED_ROWS && hasher.is_blake() && !is_small(shape) {
            return LeafParts::from_digests(self.blake2s_leaves(rows, row_count, shape));
        }
        let codewords = match rows {
            Rows::Stacked(rows) => self.encode_base(rows, shape),
            Rows::Computed(fill) => {
                let rows = StackedRows::from_writer(row_count << shape.h, |out| {
                    let rows = out.par_chunks_exact_mut(1 << shape.h).enumerate();
                    rows.for_each(|(row, out)| fill(row, out));
                });
                self.encode_base(&rows, shape)
            }
        };
        if row_count <= MAX_PACKED_ROWS {
            return LeafParts::from_codewords(codewords.packs, row_count, positions);
        }
        let fill = |position: usize, out: &mut [M31]| {
            let codewords = codewords.symbols().chunks_exact(positions);
            for (out, codeword) in out.iter_mut().zip(codewords) {
                *out = codeword[position];
            }
        };
        LeafParts::from_digests(hasher.leaves(positions, row_count, &fill))
    }

    /// Returns the Blake2s leaf hashes of the rows' codewords. Only `2^h` symbols of a batch of
    /// codewords are in memory at a time.
    fn blake2s_leaves(&self, rows: Rows<'_>, row_count: usize, shape: CodeShape) -> Vec<Digest> {
        let registers = self.registers;
        let tables = self.twiddle_tables(shape.log_n());
        let h = shape.h as usize;
        let row_packs = pack_count(1 << h);
        let stride = row_packs + ROW_GAP_PACKS;
        let mut scratch: Vec<PackedM31> =
            crate::unfilled::vec(ROWS_PER_BATCH.min(row_count) * stride);
        let mut states = crate::unfilled::vec(row_packs);
        let mut digests = crate::unfilled::vec(1 << shape.log_n());
        for (part, digests) in digests.chunks_exact_mut(1 << h).enumerate() {
            for first_row in (0..row_count).step_by(ROWS_PER_BATCH) {
                let scratch = &mut scratch[..ROWS_PER_BATCH.min(row_count - first_row) * stride];
                let encode = |buffer: &mut Vec<PackedM31>, (i, out): (usize, &mut [PackedM31])| {
                    let row = first_row + i;
                    let message = match rows {
                        Rows::Stacked(rows) => &rows.packs()[row * row_packs..][..row_packs],
                        Rows::Computed(fill) => {
                            if buffer.is_empty() {
                                *buffer = aligned_unfilled(1 << h);
                            }
                            fill(row, cast_slice_mut(buffer));
                            buffer
                        }
                    };
                    let out = &mut out[..row_packs];
                    let all = PositionFilter(None);
                    encode_part(registers, &tables, h, message, out, part, all);
                };
                let tasks = scratch.par_chunks_exact_mut(stride).enumerate();
                tasks.for_each_init(Vec::new, encode);
                let batch = Batch {
                    codewords: scratch,
                    packs_per_codeword: stride,
                    first_row,
                    total_rows: row_count,
                };
                if first_row + ROWS_PER_BATCH < row_count {
                    batch.absorb(registers, &mut states);
                } else {
                    batch.finish(registers, &mut states, digests);
                }
            }
        }
        digests
    }
}
