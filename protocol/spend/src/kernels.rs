//! The linear maps of a proof: kernels, which weigh the cells of a row, and the weights that combine rows (`docs/pool-proof.md`, section 4).

use crate::circuit::Link;
use crate::shape::{DEGREE, GROUPS, PAD, ROUND_PADS, ROUNDS, ROWS, STEP_LOG, SYMBOLS, column, pad};
use obelysk_protocol::field::{M31, ONE, QM31, ZERO, eq_vector};
use std::ops::Mul;

/// Cells and their weights; a cell may occur more than once.
#[derive(Clone, Debug)]
pub struct Kernel(Vec<(usize, QM31)>);

impl Kernel {
    /// The weighted sum of a row of [`crate::shape::CELLS`] cells.
    pub fn apply<T: Copy>(&self, row: &[T]) -> QM31
    where
        QM31: Mul<T, Output = QM31>,
    {
        self.0.iter().fold(ZERO, |sum, &(cell, weight)| sum + weight * row[cell])
    }
}

/// Weights of four coordinates that give their element, times `factor`.
fn coordinates(factor: QM31) -> [QM31; PAD] {
    std::array::from_fn(|k| factor * QM31::from_m31_array(std::array::from_fn(|i| M31::from(u32::from(i == k)))))
}

/// What each coefficient that is said adds to the sumcheck's claim: `r^k − ρ`, round after round, for k from 1.
#[must_use]
pub fn round_weights(rho: &[QM31; ROUNDS], point: &[QM31; ROUNDS]) -> Vec<QM31> {
    let of_round = |(&rho, &r): (&QM31, &QM31)| {
        (0..DEGREE).scan(ONE, move |power, _| {
            *power *= r;
            Some(*power - rho)
        })
    };
    rho.iter().zip(point).flat_map(of_round).collect()
}

/// The kernels of the groups, of the links, and of the rounds' pads.
#[must_use]
pub fn kernels(rho: &[QM31; ROUNDS], point: &[QM31; ROUNDS]) -> Vec<Kernel> {
    let eq = eq_vector(&point[..STEP_LOG]);
    let groups = (0..GROUPS).map(|group| column(group).zip(eq.iter().copied()).collect::<Vec<_>>());
    let links = Link::ALL.map(|link| link.entries().into_iter().map(|(to, from)| (column(0).start + from, eq[to])).collect());
    let padded = |(reading, mut cells): (usize, Vec<(usize, QM31)>)| {
        cells.extend(pad(reading).zip(coordinates(point[STEP_LOG])));
        Kernel(cells)
    };
    let pads = ROUND_PADS.zip(round_weights(rho, point).into_iter().flat_map(coordinates));
    groups.chain(links).enumerate().map(padded).chain([Kernel(pads.collect())]).collect()
}

/// Weights of a leaf's symbols: `eq(θ, row)`, and that of the next index for the mask. The weight of symbol [`ROWS`] is the mask's own.
#[must_use]
pub fn symbol_weights(theta: &[QM31]) -> [QM31; SYMBOLS] {
    let eq = eq_vector(theta);
    let mask = coordinates(eq[ROWS]);
    std::array::from_fn(|i| if i < ROWS { eq[i] } else { mask[i - ROWS] })
}

/// One position, or one cell, of all rows and the mask, combined.
#[must_use]
pub fn combined(weights: &[QM31; SYMBOLS], symbols: &[M31; SYMBOLS]) -> QM31 {
    weights.iter().zip(symbols).fold(ZERO, |sum, (&weight, &symbol)| sum + weight * symbol)
}
