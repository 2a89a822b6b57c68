//! Constrains the soft cap `c tanh(s / c)` on attention scores or logits.
//!
//! A score is split as `s = 2^13 j + r`, with j the nearest grid point. A table gives the
//! function's value and slope at j, and the result is `value + slope r`. The grid covers every
//! score that registration admits, so nothing is clipped.

use super::super::builder::Builder;
use super::super::descriptor::SoftCap;
use super::super::expr::Expr;
use super::super::table::{RowIndex, TableColumn};
use std::sync::Arc;

/// Tag that separates the table's lookups from those of other tables.
const TAG_SOFT_CAP: u32 = 450;
/// Number of grid points on each side of zero.
const HALF_ROWS: i32 = 1 << 15;
/// Half the distance between two grid points.
const HALF_STEP: i32 = 1 << (SoftCap::STEP_LOG - 1);

/// Largest magnitude of an accumulator of a head whose logits are capped.
pub const CAPPED_LOGIT_BOUND: i64 = (HALF_ROWS as i64 - 1) << SoftCap::STEP_LOG;

/// The values and slopes of a soft cap at its 65,536 grid points.
#[derive(Clone, Debug)]
pub struct ScoreCapTable {
    values: Arc<Vec<i32>>,
    slopes: Arc<Vec<i32>>,
}

/// A score's position on the grid, with the table's entries there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CappedScore {
    /// The nearest grid point j.
    pub point: i32,
    /// The score's distance r from it.
    pub offset: i32,
    /// The function's value at the grid point.
    pub value: i32,
    /// The function's slope at the grid point.
    pub slope: i32,
}

impl ScoreCapTable {
    /// Computes the table in integers, from `tanh x = (1 - e^(-2x)) / (1 + e^(-2x))`.
    #[must_use]
    pub fn new(cap: SoftCap) -> Self {
        let limit = u64::from(cap.cap.min(SoftCap::MAX_CAP));
        let next = |&power: &u128| Some((power * u128::from(cap.decay)) >> 64);
        let non_negative: Vec<i32> = std::iter::successors(Some(1 << 64), next)
            .take(HALF_ROWS as usize + 2)
            .map(|power| (power >> 32) as u64)
            .map(|power| (limit * ((1 << 32) - power) / ((1 << 32) + power)) as i32)
            .collect();
        let value = |j: i32| j.signum() * non_negative[j.unsigned_abs() as usize];
        let slope =
            |j: i32| (value(j + 1) - value(j - 1) + 2 * HALF_STEP) >> (SoftCap::STEP_LOG + 1);
        Self {
            values: Arc::new((-HALF_ROWS..HALF_ROWS).map(value).collect()),
            slopes: Arc::new((-HALF_ROWS..HALF_ROWS).map(slope).collect()),
        }
    }

    /// Locates a score on the grid. A score beyond [`score_bound`](super::score_bound) may have no
    /// grid point, and then gets zero entries.
    #[must_use]
    #[inline]
    pub fn locate(&self, score: i32) -> CappedScore {
        let point = score.wrapping_add(HALF_STEP) >> SoftCap::STEP_LOG;
        let row = (point + HALF_ROWS) as usize;
        CappedScore {
            point,
            offset: score.wrapping_sub(point << SoftCap::STEP_LOG),
            value: self.values.get(row).copied().unwrap_or(0),
            slope: self.slopes.get(row).copied().unwrap_or(0),
        }
    }

    /// Returns the capped score.
    #[must_use]
    #[inline]
    pub fn apply(&self, score: i32) -> i32 {
        let located = self.locate(score);
        located.value + located.slope * located.offset
    }
}

/// Adds the soft cap of a column of scores, and returns the capped scores.
pub(super) fn apply(
    builder: &mut Builder,
    name: &str,
    cap: SoftCap,
    score: Expr,
    log_size: usize,
) -> Expr {
    let first = i64::from(-HALF_ROWS);
    let index = RowIndex::First { offset: first };
    let table = builder.table("soft_cap", TAG_SOFT_CAP, 16, index, || {
        let ScoreCapTable { values, slopes } = ScoreCapTable::new(cap);
        vec![
            TableColumn::Identity { offset: first },
            TableColumn::Function(values),
            TableColumn::Function(slopes),
        ]
    });
    let row = ["point", "value", "slope"]
        .map(|column| Expr::col(builder.column(&format!("{name}.cap.{column}"), log_size)));
    builder.lookup(table, row.to_vec(), log_size, false);
    let window = (i64::from(-HALF_STEP), i64::from(HALF_STEP - 1));
    let offset = Expr::col(builder.bound_column(&format!("{name}.cap.offset"), log_size, window));
    let [point, value, slope] = row;
    // Point and offset have 29 bits together, so a residue has at most one such split.
    let split = point.scale(1 << SoftCap::STEP_LOG) + offset.clone() - score;
    builder.constrain(&format!("{name}.cap"), split, log_size, &[]);
    value + slope * offset
}
