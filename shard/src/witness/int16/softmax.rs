//! Computes the cells of a softmax, for attention and for the router of a mixture of experts.

use super::ColumnBuilder;
use obelysk_protocol::circuit::exp_tables;
use obelysk_protocol::circuit::int16::{EXP_LOG, FAR_MARK_LOG, MASS_LOG};
use std::sync::Arc;

/// The exponential tables for the columns `p` and `before`.
pub(super) struct SoftmaxTables {
    at: Arc<Vec<i32>>,
    before: Arc<Vec<i32>>,
    /// Whether a key beyond the tables is marked in `index` and `before`, and has no flag.
    pub is_lean: bool,
}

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
    pub fn new(is_lean: bool) -> Self {
        let [at, before] = exp_tables().language;
        Self {
            at,
            before,
            is_lean,
        }
    }

    /// Returns the cell of a key whose shifted score is `distance` below the normaliser.
    #[inline(always)]
    pub fn cell(&self, distance: i64) -> SoftmaxCell {
        const LAST_ROW: i64 = (1 << EXP_LOG) - 1;
        let beyond = i64::from(distance >> EXP_LOG != 0);
        let mark = beyond & i64::from(self.is_lean);
        // Both tables end in 0. A branch would often be mispredicted here.
        let row = ((distance | -beyond) & LAST_ROW) as usize;
        SoftmaxCell {
            index: distance & LAST_ROW | mark << EXP_LOG,
            beyond,
            p: self.at[row].into(),
            before: i64::from(self.before[row]) | mark << FAR_MARK_LOG,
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
            if !(self.is_lean && column == "beyond") {
                builder.set(&format!("{name}.{column}"), cells.iter().map(value));
            }
        }
        for ([p, before], cell) in sums.iter_mut().zip(cells) {
            *p += cell.p;
            *before += cell.before;
        }
    }
}

/// Fills the normalisers `lambda` and their two slacks. `sums` holds each row's sums of `p` and of
/// `before`: the first is at most `2^MASS_LOG`, and the second exceeds it even without any marks.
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
    let far = format!("{slack_name}.far");
    let is_lean = builder.has_column(&far);
    let far_keys = |before: i64| if is_lean { before >> FAR_MARK_LOG } else { 0 };
    if is_lean {
        builder.set(&far, sums.iter().map(|&[_, before]| far_keys(before)));
    }
    builder.set(
        &format!("{slack_name}.above"),
        sums.iter()
            .map(|&[_, before]| before - (far_keys(before) << FAR_MARK_LOG) - mass - 1),
    );
}
