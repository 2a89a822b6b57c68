//! Cuts a trace's arrays, which store all rows of a channel contiguously, into the circuit's columns
//! for each block of rows and of channels.

use super::super::{CELLS_PER_TASK, ColumnBuilder, write_in_parallel};
use obelysk_model::vector::prefetch;
use obelysk_model::wide;
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::field::{M31, P};
use std::convert::identity;
use std::ops::Range;

/// Number of channels by which prefetching runs ahead.
const PREFETCH_CHANNELS: usize = 3;

/// The rows of a trace: `count` blocks of `2^log`, except that the last has `2^last_log`.
#[derive(Clone, Copy)]
pub(super) struct TraceRows {
    pub log: usize,
    pub count: usize,
    pub last_log: usize,
}

impl TraceRows {
    pub(crate) const fn whole(TokenBlocks { log, count }: TokenBlocks) -> Self {
        Self {
            log,
            count,
            last_log: log,
        }
    }

    pub(crate) const fn one_block(log: usize) -> Self {
        Self::whole(TokenBlocks { log, count: 1 })
    }

    pub(crate) const fn rows(self) -> usize {
        self.rows_of(self.count - 1).end
    }

    pub(crate) const fn log_of(self, block: usize) -> usize {
        if block + 1 == self.count {
            self.last_log
        } else {
            self.log
        }
    }

    pub(crate) const fn rows_of(self, block: usize) -> Range<usize> {
        block << self.log..(block << self.log) + (1 << self.log_of(block))
    }
}

/// One block of rows in a channel-major array.
#[derive(Clone, Copy)]
pub(super) struct RowBlock {
    pub rows: TraceRows,
    pub block: usize,
    pub channels: usize,
}

/// Consecutive rows of one channel, which are contiguous both in an array and in its column.
#[derive(Clone, Copy)]
pub(super) struct Run {
    pub channel: usize,
    first_row: usize,
    len: usize,
    /// The rows of a channel in the array.
    stride: usize,
}

impl Run {
    #[inline(always)]
    pub(crate) const fn rows(self) -> Range<usize> {
        self.first_row..self.first_row + self.len
    }

    /// Returns the run's part of an array.
    #[inline(always)]
    pub(crate) fn of<T>(self, values: &[T]) -> &[T] {
        let start = self.channel * self.stride + self.first_row;
        // The runs of a block are too far apart for the hardware prefetcher.
        let ahead = start + PREFETCH_CHANNELS * self.stride;
        prefetch(values.get(ahead..ahead + self.len).unwrap_or_default());
        &values[start..][..self.len]
    }
}

/// Fills the cells of a run and of the same rows in the following channels.
pub(super) trait CellWriter: Fn(Run, &mut [M31]) + Sync {}

impl<W: Fn(Run, &mut [M31]) + Sync> CellWriter for W {}

/// Returns a writer of the values that `values` lists for each run.
pub(super) fn runs<I: Iterator<Item = i32>>(values: impl Fn(Run) -> I + Sync) -> impl CellWriter {
    move |mut run: Run, cells: &mut [M31]| {
        wide!(for cells in cells.chunks_exact_mut(run.len) {
            for (cell, value) in cells.iter_mut().zip(values(run)) {
                *cell = element(value);
            }
            run.channel += 1;
        });
    }
}

/// Returns a writer of a function of each value of an array.
pub(super) fn mapped<T: Copy + Into<i32> + Sync>(
    values: &[T],
    map: impl Fn(i32) -> i32 + Copy + Sync,
) -> impl CellWriter {
    runs(move |run| run.of(values).iter().map(move |&value| map(value.into())))
}

/// Reduces a value without a branch, so that loops vectorise in 32-bit lanes.
#[inline(always)]
pub(super) fn element(value: i32) -> M31 {
    // The sign bit weighs -2^31, which is -1 mod p. That leaves a value from -1 to p.
    let folded = ((value & i32::MAX) + (value >> 31)).cast_unsigned();
    let positive = folded.min(folded.wrapping_add(P));
    M31::from_u32_unchecked(positive.min(positive.wrapping_sub(P)))
}

/// Returns a 32-bit value that equals `value` mod p, without a branch. It must be below 2^60.
#[inline(always)]
pub(super) const fn narrowed(value: i64) -> i32 {
    let high = (value + (1 << 30)) >> 31;
    (value - (high << 31) + high) as i32
}

impl ColumnBuilder<'_> {
    /// Sets the columns `{prefix}.0{suffix}`, `{prefix}.1{suffix}`, … from a channel-major array.
    /// The numbering runs through all channel blocks of the first row block, then those of the
    /// second, and so on.
    pub(super) fn set_cells<T: Copy + Into<i32> + Sync>(
        &mut self,
        rows: TraceRows,
        prefix: &str,
        suffix: &str,
        values: &[T],
    ) {
        self.set_mapped(rows, prefix, suffix, values, identity);
    }

    /// Like [`Self::set_cells`], for a function of each value.
    pub(super) fn set_mapped<T: Copy + Into<i32> + Sync>(
        &mut self,
        rows: TraceRows,
        prefix: &str,
        suffix: &str,
        values: &[T],
        map: impl Fn(i32) -> i32 + Copy + Sync,
    ) {
        self.set_cells_with(rows, prefix, suffix, values.len(), &mapped(values, map));
    }

    /// Like [`Self::set_cells`], for `count` values that `write` computes.
    pub(super) fn set_cells_with(
        &mut self,
        rows: TraceRows,
        prefix: &str,
        suffix: &str,
        count: usize,
        write: &dyn CellWriter,
    ) {
        let channels = count / rows.rows();
        (0..rows.count).fold(0, |first, block| {
            let row_block = RowBlock {
                rows,
                block,
                channels,
            };
            self.set_row_block(row_block, prefix, suffix, first, write)
        });
    }

    /// Sets the channel blocks of one row block, starting at column `{prefix}.{first}{suffix}`.
    /// Returns the next unused column number.
    pub(super) fn set_row_block(
        &mut self,
        row_block: RowBlock,
        prefix: &str,
        suffix: &str,
        first: usize,
        write: &dyn CellWriter,
    ) -> usize {
        let RowBlock {
            rows,
            block,
            channels,
        } = row_block;
        let row_log = rows.log_of(block);
        let mut next = first;
        let mut channel = 0;
        while channel < channels {
            let name = format!("{prefix}.{next}{suffix}");
            let id = self.column_indices.get(name.as_str()).copied();
            let log = id.map_or(0, |i| {
                self.circuit.columns.get(i).map_or_else(
                    || self.circuit.sums[i - self.circuit.columns.len()].log_size,
                    |c| c.log_size,
                )
            });
            let size = 1usize << log.saturating_sub(row_log);
            let Some(i) = id.filter(|_| log >= row_log && channel + size <= channels) else {
                self.mismatch.get_or_insert(name);
                break;
            };
            if self.needs(i) {
                // A task has either several whole channels of the block, or a part of one.
                self.columns[i] = write_in_parallel(1 << log, &|first, cells| {
                    let run = Run {
                        channel: channel + (first >> row_log),
                        first_row: rows.rows_of(block).start + first % (1 << row_log),
                        len: CELLS_PER_TASK.min(1 << row_log),
                        stride: rows.rows(),
                    };
                    write(run, cells);
                });
            }
            channel += size;
            next += 1;
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::field::signed;

    #[test]
    fn values_around_every_power_of_two_are_reduced() {
        let powers = (0..60).flat_map(|log| [1i64 << log, -1 << log]);
        for value in powers.flat_map(|power| power - 2..=power + 2) {
            assert_eq!(element(narrowed(value)), signed(value));
            assert_eq!(element(value as i32), signed((value as i32).into()));
        }
    }
}
