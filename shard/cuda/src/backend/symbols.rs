//! Computes the codeword symbols of registered weights at the queried positions, as one matrix
//! product of the weights with the code's basis; see `symbols.cu`.

use super::CudaBackend;
use super::launch::{Buffer, Column};
use super::multiply::{PIECE_LOG, ROW_GROUP, STAGE_LOG};
use crate::device::{Arg, Device};
use obelysk_protocol::field::M31;
use obelysk_protocol::masks::Stream;
use obelysk_protocol::verifier::code::{CodeDomain, double_x};
use obelysk_shard::kernels::{CodeShape, CommitKernels as _, Masks};

/// log2 of the maximum number of entries in a chunk. The basis of 240 positions then takes 15 MiB,
/// which fits in the L2 cache. The 32-bit sums would allow 16.
const MAX_CHUNK_LOG: u32 = 14;
/// Maximum number of positions in one matrix product, which bounds the memory for its operands. A
/// proof at the standard security level opens fewer.
const MAX_POSITIONS: usize = 512;
/// Number of bytes in a base-field element.
const SYMBOL_BYTES: usize = 4;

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

impl<D: Device> CudaBackend<D> {
    /// Returns the symbols of int8 rows on this GPU at `positions`, leaf by leaf.
    pub(super) fn local_symbols(
        &self,
        rows: &Column<D>,
        code: CodeShape,
        positions: &[usize],
    ) -> Vec<M31> {
        let row_count = rows.len >> code.h;
        let chunk_log = chunk_log(code.h, rows.len);
        let len = row_count * positions.len();
        let out = self.buffer(SYMBOL_BYTES * len);
        for (batch, positions) in positions.chunks(MAX_POSITIONS).enumerate() {
            let factors = self.basis_factors(code, positions);
            let sums = (chunk_log > 0).then(|| self.chunk_sums(rows, code, chunk_log, &factors));
            let args = [
                rows.data.arg(),
                sums.as_ref().map_or(Arg::Address(0), Buffer::arg),
                Arg::U32(factors.padded as u32),
                factors.data.arg(),
                Arg::U32(code.h),
                Arg::U32(chunk_log),
                Arg::U64(row_count as u64),
                Arg::U32(factors.positions as u32),
                out.arg_at(SYMBOL_BYTES * row_count * batch * MAX_POSITIONS),
            ];
            self.launch_over("join_symbols", (row_count * positions.len()) as u64, &args);
        }
        Column { data: out, len }.to_host()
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
        let factors = self.basis_factors(code, positions);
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

    /// Uploads the basis factor of each index bit at every position: y, x, and then repeated
    /// doublings of x. The last factor is that of a row's tail.
    fn basis_factors(&self, code: CodeShape, positions: &[usize]) -> BasisFactors<D> {
        let domain = CodeDomain::new(code.log_n());
        let per_position = code.h as usize + 1;
        let factors_at = |&position: &usize| {
            let (x, y) = domain.point(position);
            let doubled = std::iter::successors(Some(x), |&x| Some(double_x(x)));
            std::iter::once(y).chain(doubled).take(per_position)
        };
        let mut factors: Vec<M31> = positions.iter().flat_map(factors_at).collect();
        let padded = positions.len().next_multiple_of(ROW_GROUP);
        factors.resize(padded * per_position, M31::default());
        BasisFactors {
            data: self.constant(bytemuck::cast_slice(&factors)),
            positions: positions.len(),
            padded,
        }
    }

    /// Multiplies every chunk of `2^chunk_log` entries with the first chunk's basis at all
    /// positions.
    fn chunk_sums(
        &self,
        rows: &Column<D>,
        code: CodeShape,
        chunk_log: u32,
        factors: &BasisFactors<D>,
    ) -> Buffer<D> {
        let byte_rows = SYMBOL_BYTES * factors.padded;
        let positions = Arg::U32(factors.padded as u32);
        let basis = self.buffer(byte_rows << chunk_log);
        let pieces = factors.padded << (chunk_log - PIECE_LOG);
        let args = [
            factors.data.arg(),
            Arg::U32(code.h),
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
