//! Defines how a backend answers several rounds of a sumcheck from one pass over its data, so that
//! the host waits for it less often. Those rounds form a *stage*.
//!
//! A stage's variables only mix rows within a run of adjacent rows. For a product of two factors,
//! its rounds therefore follow from the Gram matrix of a run, summed over all runs (Bagad, Domb and
//! Thaler 2024, "The sum-check protocol over fields of small characteristic").

use super::proof::{Evals, ProofKernels};
use obelysk_protocol::field::{ONE, QM31, ZERO, eq_eval, eq_vector, multiply, signed, signed_ext};

/// The number of rounds that the tables of [`StageKernels`] answer at least.
pub const STAGE_ROUNDS: usize = 3;

/// The sum over `x` of `eq(point, x)` times a polynomial in columns or vectors.
pub struct MonomialSum<'a, V> {
    /// One coordinate for each variable of the factors.
    pub point: Vec<QM31>,
    /// The monomials, each as its coefficient and at most three factors.
    pub terms: Vec<(QM31, Vec<&'a V>)>,
}

/// The kernels that run the product sumcheck in stages.
pub trait StageKernels<K: ProofKernels> {
    /// Returns the table of each sum's first variables.
    fn column_tables(&self, sums: &[MonomialSum<'_, K::Base>]) -> Vec<SumTable>;
    /// Like [`Self::column_tables`], for vectors.
    fn vector_tables(&self, sums: &[MonomialSum<'_, K::Ext>]) -> Vec<SumTable>;
    /// Binds the lowest variables of each vector. One with fewer variables ignores the last
    /// challenges.
    fn bind_stage(&self, vectors: &mut [&mut K::Ext], challenges: &[QM31]);
}

/// A sum in which only the variables of one stage are left. It has one *axis*, a copy of those
/// variables, for each factor of a monomial, and is multilinear in each. The summand is its diagonal.
#[derive(Clone)]
pub struct SumTable {
    /// The coordinates of the eq factor for the unbound variables.
    point: Vec<QM31>,
    axes: usize,
    /// The first axis takes the lowest bits of an index.
    entries: Vec<QM31>,
    /// The sum's weight, with the eq factors of the bound variables.
    scale: QM31,
}

impl SumTable {
    /// Wraps `2^(axes point.len())` entries. There are at most three axes.
    #[must_use]
    pub fn new(point: &[QM31], axes: usize, entries: Vec<QM31>) -> Self {
        debug_assert_eq!(entries.len(), 1 << (axes * point.len()));
        Self {
            point: point.to_vec(),
            axes,
            entries,
            scale: ONE,
        }
    }

    /// Multiplies the weight that [`Self::round`] and [`Self::value`] apply.
    pub(crate) fn scaled(mut self, factor: QM31) -> Self {
        self.scale *= factor;
        self
    }

    /// Returns the next round's polynomial without its weight and its variable's eq factor. Once all
    /// variables are bound, it is constant.
    #[must_use]
    pub fn evals(&self) -> Evals {
        let Some(rest) = self.point.get(1..) else {
            return [self.entries[0]; 4];
        };
        let offset = |corner: usize| -> usize {
            let bit = |axis: usize| (corner >> axis & 1) << (axis * self.point.len());
            (0..self.axes).map(bit).sum()
        };
        let corners = 1usize << self.axes;
        // Entry k is the coefficient of `X^k (1 - X)^(axes - k)`.
        let mut coefficients = [ZERO; 4];
        for (i, weight) in eq_vector(rest).into_iter().enumerate() {
            let entries = &self.entries[2 * i * offset(corners - 1)..];
            for corner in 0..corners {
                coefficients[corner.count_ones() as usize] +=
                    multiply(weight, entries[offset(corner)]);
            }
        }
        let axes = self.axes as u32;
        [0i64, 1, 2, 3].map(|x| {
            let terms = (0..=axes).zip(coefficients);
            terms.fold(ZERO, |sum, (k, coefficient)| {
                sum + coefficient * signed(x.pow(k) * (1 - x).pow(axes - k))
            })
        })
    }

    /// Returns the next round's whole polynomial. A variable must be left.
    pub(crate) fn round(&self) -> Evals {
        let evals = self.evals();
        let eq = |x: usize| eq_eval(&self.point[..1], &[signed_ext(x as i64)]);
        std::array::from_fn(|x| self.scale * eq(x) * evals[x])
    }

    /// Returns the weighted summand once all variables are bound.
    pub(crate) fn value(&self) -> QM31 {
        self.scale * self.entries[0]
    }

    /// Binds the next variable, if there is one.
    pub fn bind(&mut self, r: QM31) {
        if self.point.is_empty() {
            return;
        }
        self.scale *= eq_eval(&[self.point.remove(0)], &[r]);
        for axis in 0..self.axes {
            let stride = 1 << (axis * self.point.len());
            let len = self.entries.len() / 2;
            for i in 0..len {
                let even = 2 * i - i % stride;
                let difference = self.entries[even + stride] - self.entries[even];
                self.entries[i] = self.entries[even] + multiply(r, difference);
            }
            self.entries.truncate(len);
        }
    }
}
