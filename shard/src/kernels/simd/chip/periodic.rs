//! Runs the sumcheck of monomials `a(t) b(t, c)`, whose first factor is a short column that repeats.
//! A norm has five of them for every cell, because it multiplies limbs by each token's scale.
//!
//! The eq weights are a product, so while `t` is bound the sum is over a short product:
//!
//! ```text
//! sum_(t, c) eq(z, (t, c)) a(t) b(t, c) = sum_t eq(z_t, t) a(t) b(t, z_c)
//! ```
//!
//! Once `t` is bound to `r`, `a(r)` is a constant, and all monomials add up to one short vector over
//! `c`. Each long column is thus read twice, and stays in the base field.

use super::super::SimdExt;
use super::super::combine::{combination, combine_base_rows};
use super::super::common_factors::Monomial;
use super::super::ext::{eq, evaluate_slots, weighted_sum};
use super::super::proof::Column;
use super::super::shared::SharedPacks;
use super::{Part, Rows};
use crate::kernels::proof::Evals;
use crate::packed::{N_LANES, Registers};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::{ONE, QM31, ZERO, eq_vector};
use std::collections::BTreeMap;

/// The fewest repetitions of the short column for which this saves time.
const MIN_PERIODS: usize = 4;

/// The coefficients of monomials, by the index of their short column and then of their long one.
type Coefficients = BTreeMap<usize, BTreeMap<usize, QM31>>;

/// Monomials whose short columns have the same length, while variables of `t` are left.
pub(super) struct PeriodicPart {
    /// Each short column, followed by the combination of `b(t, z_c)` that it multiplies.
    products: Part,
    coefficients: Coefficients,
    long_columns: BTreeMap<usize, SharedPacks>,
    point: Vec<QM31>,
    challenges: Vec<QM31>,
}

/// Returns a part for each length of short columns, and the monomials that have another form.
pub(super) fn split_off(
    registers: Registers,
    circuit: &Circuit,
    point: &[QM31],
    monomials: &[Monomial],
    columns: &[Column],
) -> (Vec<PeriodicPart>, Vec<Monomial>) {
    let rows = 1 << point.len();
    let short_and_long = |(_, factors): &Monomial| {
        let [a, b] = factors[..] else { return None };
        let mut indices = [circuit.witness_index(a)?, circuit.witness_index(b)?];
        indices.sort_by_key(|&index| columns[index].len);
        let [period, len] = indices.map(|index| columns[index].len);
        (len == rows && (N_LANES..=rows / MIN_PERIODS).contains(&period)).then_some(indices)
    };
    let mut by_period: BTreeMap<usize, Coefficients> = BTreeMap::new();
    let mut others = Vec::new();
    for monomial in monomials {
        let Some([short, long]) = short_and_long(monomial) else {
            others.push(monomial.clone());
            continue;
        };
        let coefficients = by_period.entry(columns[short].len).or_default();
        let of_short = coefficients.entry(short).or_default();
        *of_short.entry(long).or_insert(ZERO) += monomial.0;
    }
    let part =
        |(period, coefficients)| PeriodicPart::new(registers, point, period, coefficients, columns);
    (by_period.into_iter().map(part).collect(), others)
}

impl PeriodicPart {
    fn new(
        registers: Registers,
        point: &[QM31],
        period: usize,
        coefficients: Coefficients,
        columns: &[Column],
    ) -> Self {
        let log = period.ilog2();
        let long_columns: BTreeMap<usize, SharedPacks> = (coefficients.values().flatten())
            .map(|(&long, _)| (long, columns[long].packs.clone()))
            .collect();
        let weights = eq_vector(&point[log as usize..]);
        let contracted: BTreeMap<usize, SimdExt> = Vec::from_iter(&long_columns)
            .into_par_iter()
            .map(|(&long, packs)| (long, combine_base_rows(registers, packs, log, &weights)))
            .collect();
        let pairs = coefficients.iter().map(|(&short, terms)| {
            let terms = terms.iter().map(|(long, &w)| (&contracted[long], w));
            let factor = combination(registers, period, &[(&columns[short].packs, ONE)]);
            [factor, weighted_sum(registers, &Vec::from_iter(terms))]
        });
        Self {
            products: Part::of_products(log as usize, pairs.collect()),
            coefficients,
            long_columns,
            point: point.to_vec(),
            challenges: Vec::new(),
        }
    }

    pub(crate) fn round(&self, registers: Registers) -> Evals {
        let later = &self.point[self.challenges.len()..][1..self.products.unbound_vars];
        self.products.round(registers, &eq(registers, later))
    }

    /// Binds the lowest variable. After the last one of `t`, it returns the part that replaces this.
    pub(crate) fn bind(&mut self, registers: Registers, r: QM31) -> Option<Part> {
        self.challenges.push(r);
        self.products.bind(registers, r);
        (self.products.unbound_vars == 0).then(|| self.linear_part(registers))
    }

    /// Returns `sum a(r) b(r, c)` over the monomials, as a vector over `c`.
    fn linear_part(&self, registers: Registers) -> Part {
        let factors = self.products.sources.iter().step_by(2).map(Rows::first);
        let mut weights: BTreeMap<usize, QM31> = BTreeMap::new();
        for (terms, factor) in self.coefficients.values().zip(factors) {
            for (&long, &coefficient) in terms {
                *weights.entry(long).or_insert(ZERO) += coefficient * factor;
            }
        }
        let terms = (weights.iter()).map(|(long, &weight)| (&*self.long_columns[long], weight));
        let sum = combination(registers, 1 << self.point.len(), &Vec::from_iter(terms));
        Part {
            sources: vec![Rows::Ext(evaluate_slots(registers, &sum, &self.challenges))],
            terms: vec![(ONE, vec![0])],
            unbound_vars: self.point.len() - self.challenges.len(),
        }
    }
}
