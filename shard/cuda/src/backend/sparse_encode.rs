//! Computes a few symbols of the codewords of long base-field rows.
//!
//! One pass of the FFT computes the highest layers. Each symbol then depends on only one *block* of
//! the result, and is summed from it directly; see `block_symbols` in `symbols.cu`.

use super::CudaBackend;
use super::encode::{LARGE_TILE_LOG, MAX_TOP_LAYERS};
use super::launch::{Column, WARP_SIZE};
use super::symbols::{RUN_LOG, SYMBOL_BYTES, factors_of_bits, run_starts};
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_shard::kernels::CodeShape;
use std::cell::LazyCell;

/// log2 of the number of words in the shortest block: one step of a warp, as in `symbols.cu`.
const MIN_BLOCK_LOG: u32 = 11;
/// The sums may read a codeword's length this many times. That costs about one more pass.
const MAX_READS: usize = 2;

impl<D: Device> CudaBackend<D> {
    /// Returns the symbols at runs of neighbouring positions, leaf by leaf. Returns `None` for other
    /// positions, if the whole FFT is as fast, or if the rows are on several GPUs.
    pub(super) fn sparse_encode(
        &self,
        rows: &Column<D>,
        code: CodeShape,
        positions: &[usize],
    ) -> Option<Column<D>> {
        if code.h <= LARGE_TILE_LOG || rows.data.is_sharded() {
            return None;
        }
        let block_log = (code.h - MAX_TOP_LAYERS).max(MIN_BLOCK_LOG);
        let max_runs = MAX_READS << (code.log_n() - block_log);
        let starts = run_starts(positions).filter(|starts| starts.len() <= max_runs)?;
        let run_positions = self.upload_positions(starts.iter().copied());
        let shared_factors = self.constant(cast_slice(&factors_of_bits(
            code,
            &starts,
            RUN_LOG..block_log,
        )));
        // These are computed once the GPU has work.
        let own_factors = LazyCell::new(|| self.factors_within_runs(code, positions));
        let row_count = rows.len >> code.h;
        let len = row_count * positions.len();
        let leaves = self.buffer(SYMBOL_BYTES * len);
        let batch_rows = self.batch_rows(code);
        let words = self.buffer((SYMBOL_BYTES * batch_rows.min(row_count)) << code.log_n());
        for first in (0..row_count).step_by(batch_rows) {
            let count = batch_rows.min(row_count - first);
            let batch = rows.data.arg_at((SYMBOL_BYTES * first) << code.h);
            self.encode_top_layers(batch, count, code, code.h - block_log, &words);
            let n = count * positions.len();
            let subrow_symbols = self.buffer(SYMBOL_BYTES * n);
            let args = [
                words.arg(),
                Arg::U32(code.log_n()),
                Arg::U32(block_log),
                Arg::U32(count as u32),
                run_positions.arg(),
                shared_factors.arg(),
                subrow_symbols.arg(),
            ];
            self.launch_grid(
                "block_symbols",
                (count * starts.len()) as u64,
                WARP_SIZE,
                0,
                &args,
            );
            // The values are not split into digits, so they count as digit 0.
            let args = [
                subrow_symbols.arg(),
                own_factors.arg(),
                Arg::U32(count as u32),
                Arg::U32(0),
                Arg::U32(row_count as u32),
                Arg::U32(n as u32),
                leaves.arg_at(SYMBOL_BYTES * first),
            ];
            self.launch_over("join_subrows", n as u64, &args);
        }
        Some(Column { data: leaves, len })
    }
}
