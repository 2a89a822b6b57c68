//! Chooses between plain and *lean* layers, and defines the tables of the lean softmax
//! (`docs/specification/layer-groups.md`, "Lean layers").
//!
//! A plain softmax commits a flag for each key that is *far*: beyond the exponential table. A lean
//! one marks such a key in its cell `before`. Its overflow table recognises the mark by the
//! difference `before - p`, so it must also list every difference of a key that is not far.

use super::super::attention::ExpTables;
use super::super::builder::Builder;
use super::super::descriptor::{Int16Model, MAX_TOKENS};
use super::super::input::TokenBlocks;
use super::super::table::{Field, RowIndex, TableColumn};
use super::softmax::{EXP_LOG, MAX_SCORE_SHIFT, OVER_LOG};
use std::sync::{Arc, OnceLock};

/// log2 of the mark of a far key. It exceeds any error that a row's sum and slack could hide.
pub const FAR_MARK_LOG: usize = 17;
/// Number of bits of a row's count of far keys, which may include a sink.
pub(super) const FAR_COUNT_BITS: usize = 13;
/// Number of bits of `E(i - 1) - E(i)`, which is at most 32.
const STEP_BITS: usize = 6;
/// Tag of the exponential table with marks.
const TAG_EXP: u32 = 459;
/// Base tag of the overflow tables; the score shift g is added to it.
const TAG_OVERFLOW: u32 = 460;

/// A set of equations for a layer of an int16 decoder. All admit the same outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LayerForm {
    /// Four cells for each attention score.
    Plain,
    /// Three cells for each score, and one lookup fewer for each gate, but a larger table.
    Lean,
    /// The lean gate, and one cell for each score of a layer that has enough of them. Only a link of
    /// a continued proof has such [scores](super::indexed).
    Indexed,
}

impl LayerForm {
    /// Returns the form that suits a text of `tokens` rows. Whether a proof may use it depends on
    /// its registration.
    #[must_use]
    pub fn for_tokens(model: &Int16Model, tokens: usize) -> Self {
        Self::after_inherited(model, 0, tokens)
    }

    /// Like [`Self::for_tokens`], for rows that also see `inherited` earlier keys.
    pub(crate) fn after_inherited(model: &Int16Model, inherited: usize, tokens: usize) -> Self {
        let rows = TokenBlocks::blocks(tokens.min(MAX_TOKENS + 1)).rows();
        if inherited + rows > MAX_TOKENS {
            // The marks of more keys could add up to p.
            return Self::Plain;
        }
        let shifts = model.layers.iter().map(|layer| layer.score_shift);
        let table_log = overflow_log(shifts.max().unwrap_or(0).min(MAX_SCORE_SHIFT));
        // Each of at most eight blocks meets itself, so an eighth of all scores pays for the table.
        // A row sees all inherited keys, but on average half of the others.
        let scores = (rows * (rows + 2 * inherited)) as u64;
        if u64::from(model.heads) * scores >= 8 << table_log {
            Self::Lean
        } else {
            Self::Plain
        }
    }
}

/// Returns the table whose row i is `(i, E(i), E(i - 1))` below 2^14, and `(i, 0, mark)` from there.
pub(super) fn exp_table(builder: &mut Builder, tables: &ExpTables) -> usize {
    let index = RowIndex::First { offset: 0 };
    builder.table("lean.exp", TAG_EXP, EXP_LOG + 1, index, || {
        let [at, before] = &tables.language;
        let mut marked = before.to_vec();
        marked.resize(2 << EXP_LOG, 1 << FAR_MARK_LOG);
        vec![
            TableColumn::Identity { offset: 0 },
            TableColumn::HalfFunction(at.clone()),
            TableColumn::Function(Arc::new(marked)),
        ]
    })
}

/// Returns log2 of the rows of the overflow table.
fn overflow_log(shift: u8) -> usize {
    OVER_LOG.max(usize::from(shift) + STEP_BITS) + 1
}

/// Returns the overflow table for the score shift g. With a score's dropped bits r, its first half
/// has the rows `(-r, step)`, and its second half `(2^(14+g) units - r, mark)`.
pub(super) fn overflow_table(builder: &mut Builder, shift: u8) -> usize {
    // The columns are constants, so they are computed once per process.
    static COLUMNS: [OnceLock<[TableColumn; 2]>; MAX_SCORE_SHIFT as usize + 1] =
        [const { OnceLock::new() }; _];
    let half_log = overflow_log(shift) as u8 - 1;
    let field = |from, end, scale| Field {
        from,
        len: end - from,
        scale,
    };
    let remainder = vec![
        field(0, shift, 1),
        field(shift, half_log, 1 << (EXP_LOG as u8 + shift)),
    ];
    let difference = vec![
        field(shift, half_log, 1),
        field(half_log, half_log + 1, 1 << FAR_MARK_LOG),
    ];
    builder.table(
        &format!("lean.over.{shift}"),
        TAG_OVERFLOW + u32::from(shift),
        overflow_log(shift),
        RowIndex::Fields {
            columns: vec![(1 - (1 << shift), remainder), (0, difference)],
        },
        || {
            COLUMNS[usize::from(shift)]
                .get_or_init(|| overflow_columns(shift))
                .to_vec()
        },
    )
}

fn overflow_columns(shift: u8) -> [TableColumn; 2] {
    let runs = 1i32 << (overflow_log(shift) as u8 - 1 - shift);
    // The index's top bit counts as one unit, and no key may be farther than in a plain softmax.
    let max_units = (1 << (OVER_LOG as u8 - shift)) - 2;
    let near = (0..runs).map(|step| (0, step));
    let far = (0..runs).map(|units| (units.min(max_units), 1 << FAR_MARK_LOG));
    let mut remainders = Vec::new();
    let mut differences = Vec::new();
    for (units, difference) in near.chain(far) {
        let last = units << (EXP_LOG as u8 + shift);
        remainders.extend(last + 1 - (1 << shift)..last + 1);
        differences.resize(remainders.len(), difference);
    }
    [remainders, differences].map(|values| TableColumn::Function(Arc::new(values)))
}

#[cfg(test)]
mod tests {
    use super::super::softmax;
    use super::*;
    use crate::circuit::exp_tables;

    const MARK: i64 = 1 << FAR_MARK_LOG;

    /// Returns a table's distinct rows in order, and checks that a prover finds each of them.
    fn rows<const N: usize>(add: impl FnOnce(&mut Builder) -> usize) -> Vec<[i64; N]> {
        let mut builder = Builder::new("tables", 1, 0);
        let table = add(&mut builder);
        let table = &builder.circuit().tables[table];
        let row = |i| std::array::from_fn(|k| table.columns[k].value(i, table.log_size));
        let mut rows: Vec<[i64; N]> = (0..1 << table.log_size).map(row).collect();
        rows.sort();
        rows.dedup();
        for tuple in &rows {
            assert_eq!(table.index.row(tuple).map(row), Some(*tuple));
        }
        rows
    }

    #[test]
    fn exponential_rows_are_the_plain_ones_with_the_flag_moved() {
        let moved = |[index, far, p, before]: [i64; 4]| {
            assert!((0..1 << STEP_BITS).contains(&(before - p)) && before <= 2 * p + 1);
            [index + (far << EXP_LOG), p, before + far * MARK]
        };
        let plain = rows(|builder| softmax::exp_table(builder, &exp_tables()));
        let mut expected: Vec<_> = plain.into_iter().map(moved).collect();
        expected.sort();
        assert!(rows(|builder| exp_table(builder, &exp_tables())) == expected);
    }

    #[test]
    fn overflow_rows_are_the_plain_ones_for_every_shift_and_step() {
        for shift in 1..=MAX_SCORE_SHIFT {
            let mut expected = Vec::new();
            for [remainder, far] in rows(|builder| softmax::overflow_table(builder, shift)) {
                match far {
                    0 => expected.extend((0..1 << STEP_BITS).map(|step| [remainder, step])),
                    _ => expected.push([remainder - (1 << (EXP_LOG as u8 + shift)), MARK]),
                }
            }
            expected.sort();
            let mut lean = rows(|builder| overflow_table(builder, shift));
            // No row of the exponential table has any other difference.
            lean.retain(|&[_, difference]| difference < 1 << STEP_BITS || difference == MARK);
            assert!(lean == expected, "{shift}");
        }
    }
}
