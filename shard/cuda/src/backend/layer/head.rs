//! Computes a decoder's output head on the GPU: selects the checked rows (the token positions whose
//! next token the proof states), normalises them, computes the logits, and computes each logit's
//! gap to the maximum of its row.

use super::column_store::{block_names, column_names};
use super::{Cells, ForwardPass, STREAM_LIMBS};
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::circuit::decoder::{ABSENT, GAP_LOG};
use obelysk_shard::kernels::layer::HeadInput;

/// Target number of threads for the maximum-logit search, across all rows.
const SEARCH_THREADS: usize = 1 << 16;
/// Column suffixes for the two limbs of a gap, and of a row's maximum logit.
const GAP_COLUMNS: [&str; 2] = [".0", ".1"];

impl<D: Device> ForwardPass<'_, D> {
    pub(super) fn head(&mut self, input: &HeadInput<'_>) -> Option<()> {
        let decoder = input.decoder;
        let selected = self.select_checked_rows(input)?;
        self.load_input(input.x)?;
        let x = Cells {
            data: self.backend.upload(cast_slice(&selected)),
            len: selected.len(),
        };
        self.write_limbs(&x, &self.stream_blocks("x"), STREAM_LIMBS)?;
        let normed = self.stream_norm("norm", &x, decoder.head.norm.eps)?;
        let acc = self.multiply_next(1, &self.matrix_inputs(&normed, 1), 1 << self.token_log())?;
        let block_count = (0..)
            .take_while(|i| self.store.contains(&format!("gap.{i}.0")))
            .count();
        let unscaled_logits = self.round(
            &block_names("head", block_count),
            decoder.head.linear.e,
            &acc,
        )?;
        self.write_gaps(input, &block_names("gap", block_count), &unscaled_logits)
    }

    /// Returns the residual stream of the checked rows. Padding rows are zero.
    fn select_checked_rows(&self, input: &HeadInput<'_>) -> Option<Vec<i32>> {
        let width = self.layout.width;
        let rows = 1usize << self.token_log();
        if !(1..=rows).contains(&input.checked.len())
            || input.x.is_empty()
            || !input.x.len().is_multiple_of(width)
        {
            return None;
        }
        let mut out = vec![0; width * rows];
        for (out, x) in out
            .chunks_exact_mut(rows)
            .zip(input.x.chunks_exact(input.x.len() / width))
        {
            for (out, checked) in out.iter_mut().zip(input.checked) {
                *out = *x.get(checked.row as usize)?;
            }
        }
        Some(out)
    }

    /// Writes the columns of the maximum logits and the gaps. Returns `None` if a checked token is
    /// not the greedy choice, that is, the first token with the maximum logit.
    fn write_gaps(
        &mut self,
        input: &HeadInput<'_>,
        names: &[String],
        unscaled_logits: &Cells<D>,
    ) -> Option<()> {
        // A token's logit is its unscaled logit times its entry in `mult`.
        let mult = &input.decoder.head.mult;
        let rows = 1usize << self.token_log();
        if mult.len() * rows > unscaled_logits.len {
            return None;
        }
        // Each thread finds the maximum over a share of one row's vocabulary, and the host combines
        // them.
        let threads_per_row = (SEARCH_THREADS / rows).clamp(1, mult.len().max(1));
        let tokens_per_thread = mult.len().div_ceil(threads_per_row);
        let n = threads_per_row * rows;
        let [vocab, tokens_per_thread, count] =
            [mult.len(), tokens_per_thread, n].map(|n| Arg::U64(n as u64));
        let mult = self.upload_integers(mult);
        let partial = self.backend.buffer(8 * n);
        self.backend.launch_over(
            "best_logits",
            n as u64,
            &[
                unscaled_logits.arg(),
                mult.arg(),
                self.token_arg(),
                vocab,
                tokens_per_thread,
                count,
                partial.arg(),
            ],
        );
        let partial = partial.read_i64s(n);
        let max_logits: Vec<i64> = (0..rows)
            .map(|row| {
                partial
                    .iter()
                    .skip(row)
                    .step_by(rows)
                    .copied()
                    .max()
                    .unwrap_or(0)
            })
            .collect();

        let limbs = max_logits
            .iter()
            .map(|v| v & ((1 << GAP_LOG) - 1))
            .chain(max_logits.iter().map(|v| v >> GAP_LOG));
        self.write_host_columns(
            &GAP_COLUMNS.map(|suffix| format!("best{suffix}")),
            &limbs.collect::<Vec<_>>(),
            rows,
        )?;
        let mut targets: Vec<u32> = input.checked.iter().map(|c| c.target).collect();
        targets.resize(rows, 0);
        let max_logits = self.backend.upload(cast_slice(&max_logits));
        let targets = self.backend.upload(cast_slice(&targets));
        let low_bits = Arg::U32(GAP_LOG as u32);
        let mismatch = self.backend.zeros(1);
        let gap_targets = self.store.take_targets(
            &column_names(names, &GAP_COLUMNS),
            GAP_COLUMNS.len(),
            unscaled_logits.len,
        )?;
        let [addresses, log] = gap_targets.args();
        // `ABSENT` is the logit of the padding beyond the vocabulary, which is below every real
        // logit.
        let absent = Arg::U64(i64::from(ABSENT) as u64);
        let token = self.token_arg();
        let args = [
            unscaled_logits.arg(),
            mult.arg(),
            max_logits.arg(),
            targets.arg(),
            token,
            vocab,
            absent,
            low_bits,
            addresses,
            log,
            unscaled_logits.len_arg(),
            mismatch.arg(),
        ];
        self.backend
            .launch_over("gap_columns", unscaled_logits.len as u64, &args);
        self.require_unset(&mismatch)
    }
}
