//! The linear maps of a spend proof: kernels, which are weighted sums of a committed row's cells,
//! and the weights that combine rows (`docs/specification/pool-proof.md`, section 4).
//! [`crate::shape`] explains the groups, links and pads of a row.
//!
//! `rho` is the random point at which the sumcheck tests the constraints, `point` holds the
//! challenge of each sumcheck round, and `theta` (θ) holds the challenges that combine the rows.

use crate::circuit::Link;
use crate::shape::{DEGREE, GROUPS, PAD, ROUND_PADS, ROUNDS, ROWS, STEP_LOG, SYMBOLS, column, pad};
use obelysk_protocol::field::{M31, ONE, QM31, ZERO, eq_vector};
use std::ops::Mul;

/// A linear functional on a row, as a list of cells and their weights. A cell may occur more than
/// once.
#[derive(Clone, Debug)]
pub struct Kernel(Vec<(usize, QM31)>);

impl Kernel {
    /// Returns the weighted sum of a row of [`crate::shape::CELLS`] cells.
    pub fn apply<T: Copy>(&self, row: &[T]) -> QM31
    where
        QM31: Mul<T, Output = QM31>,
    {
        self.0
            .iter()
            .fold(ZERO, |sum, &(cell, weight)| sum + weight * row[cell])
    }
}

/// Returns the weights that turn four M31 coordinates into their QM31 element, multiplied by
/// `factor`.
fn coordinate_weights(factor: QM31) -> [QM31; PAD] {
    std::array::from_fn(|k| {
        factor * QM31::from_m31_array(std::array::from_fn(|i| M31::from(u32::from(i == k))))
    })
}

/// Returns the weight with which each transmitted coefficient adds to the sumcheck's claim, round
/// by round. The coefficient of degree `k`, from 1 to `DEGREE`, has the weight `r^k − rho`, where
/// `r` and `rho` are the round's entries of `point` and `rho`.
#[must_use]
pub(crate) fn round_weights(rho: &[QM31; ROUNDS], point: &[QM31; ROUNDS]) -> Vec<QM31> {
    let weights_for_round = |(&rho, &r): (&QM31, &QM31)| {
        (0..DEGREE).scan(ONE, move |power, _| {
            *power *= r;
            Some(*power - rho)
        })
    };
    rho.iter().zip(point).flat_map(weights_for_round).collect()
}

/// Returns all kernels: those of the groups, those of the links, and the kernel of the round pads.
#[must_use]
pub fn kernels(rho: &[QM31; ROUNDS], point: &[QM31; ROUNDS]) -> Vec<Kernel> {
    // A group's kernel evaluates the row's circuit column in that group at the sumcheck's point.
    let eq = eq_vector(&point[..STEP_LOG]);
    let groups = (0..GROUPS).map(|group| column(group).zip(eq.iter().copied()).collect::<Vec<_>>());
    // A link's kernel does the same for the first group's column, with the cell of step `from` read
    // at step `to`.
    let links = Link::ALL.map(|link| {
        link.entries()
            .into_iter()
            .map(|(to, from)| (column(0).start + from, eq[to]))
            .collect()
    });
    // Each of these kernels, called a reading, also adds its own pad times the last round's
    // challenge.
    let add_pad = |(reading, mut cells): (usize, Vec<(usize, QM31)>)| {
        cells.extend(pad(reading).zip(coordinate_weights(point[STEP_LOG])));
        Kernel(cells)
    };
    let round_pad_weights = ROUND_PADS.zip(
        round_weights(rho, point)
            .into_iter()
            .flat_map(coordinate_weights),
    );
    groups
        .chain(links)
        .enumerate()
        .map(add_pad)
        .chain([Kernel(round_pad_weights.collect())])
        .collect()
}

/// Returns the weights of a leaf's symbols: `eq(θ, row)` for each row, with the next index used for
/// the mask, a random row of extension-field elements that hides the combination. Entry [`ROWS`] is
/// the weight of the mask as a whole.
#[must_use]
pub fn symbol_weights(theta: &[QM31]) -> [QM31; SYMBOLS] {
    let eq = eq_vector(theta);
    let mask = coordinate_weights(eq[ROWS]);
    std::array::from_fn(|i| if i < ROWS { eq[i] } else { mask[i - ROWS] })
}

/// Returns the linear combination of all rows and the mask at one position or one cell.
#[must_use]
pub fn combined(weights: &[QM31; SYMBOLS], symbols: &[M31; SYMBOLS]) -> QM31 {
    weights
        .iter()
        .zip(symbols)
        .fold(ZERO, |sum, (&weight, &symbol)| sum + weight * symbol)
}
