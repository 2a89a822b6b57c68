//! Computes the codeword symbols of registered weights at the queried positions, as one matrix
//! product of the weights with the code's basis; see `symbols.cu`.

use super::CudaBackend;
use super::launch::{Buffer, Column};
use super::multiply::{PIECE_LOG, ROW_GROUP, STAGE_LOG};
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::field::M31;
use obelysk_protocol::masks::Stream;
use obelysk_protocol::verifier::code::{CodeDomain, double_x};
use obelysk_shard::kernels::{CodeShape, CommitKernels as _, Masks};
use std::cell::LazyCell;
use std::ops::Range;

/// log2 of the maximum number of entries in a chunk. The basis of 240 positions then takes 15 MiB,
/// which fits in the L2 cache. The 32-bit sums would allow 16.
const MAX_CHUNK_LOG: u32 = 14;
/// Maximum number of positions in one matrix product, which bounds the memory for its operands. A
/// proof at the standard security level opens fewer.
const MAX_POSITIONS: usize = 512;
/// Number of bytes in a base-field element.
pub(super) const SYMBOL_BYTES: usize = 4;

/// log2 of the number of neighbouring positions in a run, for which `symbols.cu` is written.
pub(super) const RUN_LOG: u32 = 4;
const _: () = assert!(RUN_LOG <= obelysk_shard::kernels::PRUNED_LEVELS);
/// log2 of the number of entries that a thread of `split_subrows` moves at once.
const SPLIT_LOG: u32 = 6;
/// Maximum size of the rows that are split at a time. Their product fills any GPU.
const MAX_SPLIT_BYTES: usize = 256 << 20;

/// The basis factors of some codeword positions, on the device.
struct BasisFactors<D: Device> {
    data: Buffer<D>,
    positions: usize,
    /// The number of positions after padding to whole groups of rows of the matrix product.
    padded: usize,
}

/// Returns log2 of the chunk length for rows of `2^row_log` entries and `entries` entries in all.
/// The square root of that total balances the size of the basis against that of the chunks' sums.
/// Rows that are too short for the matrix product have chunks of one entry.
fn chunk_log(row_log: u32, entries: usize) -> u32 {
    if row_log < PIECE_LOG {
        return 0;
    }
    (entries.max(1).ilog2() / 2)
        .clamp(STAGE_LOG, MAX_CHUNK_LOG)
        .min(row_log)
}

/// Returns the basis factors of these index bits at every position. The factors are y, x, and then
/// repeated doublings of x.
pub(super) fn factors_of_bits(code: CodeShape, positions: &[usize], bits: Range<u32>) -> Vec<M31> {
    let domain = CodeDomain::new(code.log_n());
    let mut factors = Vec::with_capacity(positions.len() * bits.len());
    for &position in positions {
        let (mut next, mut factor) = domain.point(position);
        for bit in 0..bits.end {
            if bit >= bits.start {
                factors.push(factor);
            }
            factor = next;
            next = double_x(next);
        }
    }
    factors
}

/// Returns the first position of each run, if the positions consist of whole aligned runs.
pub(super) fn run_starts(positions: &[usize]) -> Option<Vec<usize>> {
    let start = |run: &[usize]| {
        let start = run[0] >> RUN_LOG << RUN_LOG;
        run.iter()
            .copied()
            .eq(start..start + (1 << RUN_LOG))
            .then_some(start)
    };
    positions.chunks(1 << RUN_LOG).map(start).collect()
}

impl<D: Device> CudaBackend<D> {
    /// Returns the symbols of weights with `digits` digits at runs of neighbouring positions, with
    /// the products of one position per run. Returns `None` for other positions, or if the rows are
    /// very short or on several GPUs.
    pub(super) fn symbols_of_runs(
        &self,
        rows: &Column<D>,
        digits: usize,
        code: CodeShape,
        positions: &[usize],
    ) -> Option<Column<D>> {
        if code.h < SPLIT_LOG || rows.data.is_sharded() || positions.is_empty() {
            return None;
        }
        let shared_factors = self.factor_batches(code, &run_starts(positions)?, RUN_LOG);
        // These are computed once the GPU has work.
        let own_factors = LazyCell::new(|| self.factors_within_runs(code, positions));
        let row_count = (rows.len / digits) >> code.h;
        let len = row_count * positions.len();
        let leaves = self.buffer(SYMBOL_BYTES * len);
        let batch_rows = (MAX_SPLIT_BYTES.min(self.free_bytes() / 2) >> code.h).max(1);
        for digit in 0..digits {
            for first in (0..row_count).step_by(batch_rows) {
                let count = batch_rows.min(row_count - first);
                let batch = rows
                    .data
                    .slice((digit * row_count + first) << code.h, count << code.h);
                let subrows = self.split_subrows(&batch, code.h);
                let symbols = self.evaluate_rows(&subrows, code.h - RUN_LOG, &shared_factors);
                let n = count * positions.len();
                let args = [
                    symbols.data.arg(),
                    own_factors.arg(),
                    Arg::U32(count as u32),
                    Arg::U32(digit as u32),
                    Arg::U32(row_count as u32),
                    Arg::U32(n as u32),
                    leaves.arg_at(SYMBOL_BYTES * first),
                ];
                self.launch_over("join_subrows", n as u64, &args);
            }
        }
        Some(Column { data: leaves, len })
    }

    /// Uploads the basis factors in which the positions of a run differ.
    pub(super) fn factors_within_runs(&self, code: CodeShape, positions: &[usize]) -> Buffer<D> {
        self.constant(cast_slice(&factors_of_bits(code, positions, 0..RUN_LOG)))
    }

    fn split_subrows(&self, rows: &Buffer<D>, row_log: u32) -> Column<D> {
        let len = rows.len();
        let data = self.buffer(len);
        let n = (len >> SPLIT_LOG) as u64;
        self.launch_over(
            "split_subrows",
            n,
            &[rows.arg(), Arg::U32(row_log), Arg::U64(n), data.arg()],
        );
        Column { data, len }
    }

    /// Returns the symbols of int8 rows on this GPU at `positions`, leaf by leaf.
    pub(super) fn local_symbols(
        &self,
        rows: &Column<D>,
        code: CodeShape,
        positions: &[usize],
    ) -> Column<D> {
        self.evaluate_rows(rows, code.h, &self.factor_batches(code, positions, 0))
    }

    /// Multiplies rows of `2^row_log` entries with the basis of every position, leaf by leaf.
    fn evaluate_rows(
        &self,
        rows: &Column<D>,
        row_log: u32,
        batches: &[BasisFactors<D>],
    ) -> Column<D> {
        let row_count = rows.len >> row_log;
        let chunk_log = chunk_log(row_log, rows.len);
        let len: usize = batches
            .iter()
            .map(|batch| row_count * batch.positions)
            .sum();
        let out = self.buffer(SYMBOL_BYTES * len);
        for (batch, factors) in batches.iter().enumerate() {
            let sums = (chunk_log > 0).then(|| self.chunk_sums(rows, row_log, chunk_log, factors));
            let args = [
                rows.data.arg(),
                sums.as_ref().map_or(Arg::Address(0), Buffer::arg),
                Arg::U32(factors.padded as u32),
                factors.data.arg(),
                Arg::U32(row_log),
                Arg::U32(chunk_log),
                Arg::U64(row_count as u64),
                Arg::U32(factors.positions as u32),
                out.arg_at(SYMBOL_BYTES * row_count * batch * MAX_POSITIONS),
            ];
            self.launch_over(
                "join_symbols",
                (row_count * factors.positions) as u64,
                &args,
            );
        }
        Column { data: out, len }
    }

    /// Returns the leaves of a hiding commitment to weights at `positions`: the symbols of the rows
    /// with their tails, followed by the salts.
    pub(super) fn masked_weight_leaves(
        &self,
        rows: &Column<D>,
        digits: usize,
        code: CodeShape,
        masks: &Masks,
        positions: &[usize],
    ) -> Vec<M31> {
        let row_count = (rows.len / digits) >> code.h;
        let tails = self.tails(masks, row_count);
        let factors = self.basis_factors(code, positions, 0);
        let len = row_count * positions.len();
        let data = self.buffer(SYMBOL_BYTES * len);
        let args = [
            tails.arg(),
            Arg::U32(masks.tail),
            factors.data.arg(),
            Arg::U32(code.h),
            Arg::U64(row_count as u64),
            Arg::U32(factors.positions as u32),
            data.arg(),
        ];
        self.launch_over("tail_symbols", len as u64, &args);
        let symbols = self.symbols_digits(rows, digits, code, positions);
        let tail_symbols = Column { data, len }.to_host();
        let mut sums = symbols.into_iter().zip(tail_symbols).map(|(a, b)| a + b);
        let mut leaves = Vec::with_capacity(len + masks.salt as usize * positions.len());
        for &position in positions {
            let salt = |i| masks.key.symbol(Stream::Salt(i), position as u64);
            leaves.extend(sums.by_ref().take(row_count));
            leaves.extend((0..masks.salt).map(salt));
        }
        leaves
    }

    /// Returns [`Self::basis_factors`] for each matrix product that these positions need.
    fn factor_batches(
        &self,
        code: CodeShape,
        positions: &[usize],
        first_bit: u32,
    ) -> Vec<BasisFactors<D>> {
        let batches = positions.chunks(MAX_POSITIONS);
        batches
            .map(|batch| self.basis_factors(code, batch, first_bit))
            .collect()
    }

    /// Uploads the basis factors from index bit `first_bit` on. The last is that of a row's tail.
    fn basis_factors(
        &self,
        code: CodeShape,
        positions: &[usize],
        first_bit: u32,
    ) -> BasisFactors<D> {
        let bits = first_bit..code.h + 1;
        let per_position = bits.len();
        let mut factors = factors_of_bits(code, positions, bits);
        let padded = positions.len().next_multiple_of(ROW_GROUP);
        factors.resize(padded * per_position, M31::default());
        BasisFactors {
            data: self.constant(cast_slice(&factors)),
            positions: positions.len(),
            padded,
        }
    }

    /// Multiplies every chunk of `2^chunk_log` entries with the first chunk's basis at all
    /// positions.
    fn chunk_sums(
        &self,
        rows: &Column<D>,
        row_log: u32,
        chunk_log: u32,
        factors: &BasisFactors<D>,
    ) -> Buffer<D> {
        let byte_rows = SYMBOL_BYTES * factors.padded;
        let positions = Arg::U32(factors.padded as u32);
        let basis = self.buffer(byte_rows << chunk_log);
        let pieces = factors.padded << (chunk_log - PIECE_LOG);
        let args = [
            factors.data.arg(),
            Arg::U32(row_log),
            positions,
            Arg::U32(pieces as u32),
            basis.arg(),
        ];
        self.launch_over("basis_bytes", pieces as u64, &args);
        let chunks = rows.len >> chunk_log;
        let sums = self.buffer(byte_rows * chunks);
        let args = [
            rows.data.arg(),
            Arg::U32(chunk_log),
            Arg::U64(chunks as u64),
            basis.arg(),
            positions,
            sums.arg(),
        ];
        self.launch_product("chunk_symbols", chunks, byte_rows, &args);
        sums
    }
}
