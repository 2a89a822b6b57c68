//! Computes the cells of a softmax, for attention and for the router of a mixture of experts.

use super::ColumnBuilder;
use obelysk_protocol::circuit::exp_tables;
use obelysk_protocol::circuit::int16::{EXP_LOG, MASS_LOG};
use std::sync::Arc;

/// The exponential tables for the columns `p` and `before`.
pub(super) struct SoftmaxTables([Arc<Vec<i32>>; 2]);

/// The committed values of one key.
pub(super) struct SoftmaxCell {
    /// The low bits of the index into the exponential table.
    pub index: i64,
    /// 1 if the index lies beyond the table.
    pub beyond: i64,
    /// The key's weight.
    pub p: i64,
    /// The table's previous entry.
    pub before: i64,
}

impl SoftmaxTables {
    pub fn new() -> Self {
        Self(exp_tables().language)
    }

    /// Returns the cell of a key whose shifted score is `distance` below the normaliser.
    #[inline]
    pub fn cell(&self, distance: i64) -> SoftmaxCell {
        let index = distance & ((1 << EXP_LOG) - 1);
        let is_beyond = index != distance;
        let entry = |table: &[i32]| {
            if is_beyond {
                0
            } else {
                table[index as usize].into()
            }
        };
        SoftmaxCell {
            index,
            beyond: is_beyond.into(),
            p: entry(&self.0[0]),
            before: entry(&self.0[1]),
        }
    }

    /// Fills the columns of a sink that is `distance(row)` below each row's normaliser, and adds
    /// its weights to the rows' `sums`.
    pub fn fill_sink(
        &self,
        builder: &mut ColumnBuilder<'_>,
        name: &str,
        distance: &dyn Fn(usize) -> i32,
        sums: &mut [[i64; 2]],
    ) {
        let cells: Vec<SoftmaxCell> = (0..sums.len())
            .map(|row| self.cell(distance(row).into()))
            .collect();
        for (i, column) in ["index", "beyond", "p", "before"].into_iter().enumerate() {
            let value = |cell: &SoftmaxCell| [cell.index, cell.beyond, cell.p, cell.before][i];
            builder.set(&format!("{name}.{column}"), cells.iter().map(value));
        }
        for ([p, before], cell) in sums.iter_mut().zip(cells) {
            *p += cell.p;
            *before += cell.before;
        }
    }
}

/// Fills the normalisers `lambda` and their two slacks. `sums` holds each row's sums of `p` and of
/// `before`: the first is at most `2^MASS_LOG`, and the second exceeds it.
pub(super) fn fill_normaliser(
    builder: &mut ColumnBuilder<'_>,
    name: &str,
    slack_name: &str,
    lambda: &[i32],
    sums: &[[i64; 2]],
) {
    let mass = 1 << MASS_LOG;
    builder.set(
        &format!("{name}.0"),
        lambda.iter().map(|&v| (v & 0xffff).into()),
    );
    builder.set(
        &format!("{name}.1"),
        lambda.iter().map(|&v| (v >> 16).into()),
    );
    builder.set(
        &format!("{slack_name}.below"),
        sums.iter().map(|[p, _]| mass - p),
    );
    builder.set(
        &format!("{slack_name}.above"),
        sums.iter().map(|[_, before]| before - mass - 1),
    );
}
