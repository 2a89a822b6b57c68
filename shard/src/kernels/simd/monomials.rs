//! Evaluates a sum of monomials of base-field columns, row by row.

use crate::packed::lockstep::lockstep;
use crate::packed::{N_LANES, PackedM31, Registers, Unit, vectorised};
use obelysk_protocol::field::{M31, P};

/// Number of packs whose sums stay in registers while all monomials are added.
const PACKS_PER_STEP: usize = 4;
/// Number of packs by which prefetching runs ahead. A factor is often a part of a column whose next
/// part is read soon, so prefetching does not stop at its end.
const PREFETCH_PACKS: usize = 32;

/// Monomials whose factors have the same number of rows.
#[derive(Default)]
pub(crate) struct Monomials<'a> {
    constant: M31,
    /// Each monomial's coefficient, and the end of its entries in `factors`.
    terms: Vec<(M31, usize)>,
    factors: Vec<&'a [M31]>,
}

impl<'a> Monomials<'a> {
    /// Adds `coefficient` times the product of the factors.
    pub(crate) fn push(&mut self, coefficient: M31, factors: impl IntoIterator<Item = &'a [M31]>) {
        let start = self.factors.len();
        self.factors.extend(factors);
        if self.factors.len() == start {
            self.constant += coefficient;
        } else {
            self.terms.push((coefficient, self.factors.len()));
        }
    }

    /// Writes the canonical sum of each row.
    pub(crate) fn write(&self, registers: Registers, out: &mut [M31]) {
        let (steps, rest) = out.as_chunks_mut::<{ PACKS_PER_STEP * N_LANES }>();
        for (row, out) in (steps.as_flattened().len()..).zip(rest) {
            *out = self.row(row);
        }
        vectorised!(registers, U => for (step, out) in steps.iter_mut().enumerate() {
            let sums = self.packs::<U>(step * out.len());
            for (out, sum) in out.as_chunks_mut::<N_LANES>().0.iter_mut().zip(&sums) {
                sum.canonical().store(out);
            }
        });
    }

    fn row(&self, row: usize) -> M31 {
        let mut sum = self.constant;
        let mut start = 0;
        for &(coefficient, end) in &self.terms {
            let factors = self.factors[start..end].iter();
            sum += factors.fold(coefficient, |product, factor| product * factor[row]);
            start = end;
        }
        sum
    }

    #[inline(always)]
    fn packs<U: Unit>(&self, row: usize) -> [PackedM31<U>; PACKS_PER_STEP] {
        let mut sums = [PackedM31::<U>::broadcast(self.constant); PACKS_PER_STEP];
        let mut start = 0;
        for &(coefficient, end) in &self.terms {
            let mut products = load::<U>(self.factors[start], row);
            for factor in &self.factors[start + 1..end] {
                let values = load(factor, row);
                products = lockstep!(k => products[k] * values[k]);
            }
            sums = match coefficient.0 {
                1 => lockstep!(k => sums[k] + products[k]),
                c if c == P - 1 => lockstep!(k => sums[k] - products[k]),
                _ => lockstep!(k => sums[k] + products[k] * PackedM31::broadcast(coefficient)),
            };
            start = end;
        }
        sums
    }
}

#[inline(always)]
fn load<U: Unit>(values: &[M31], row: usize) -> [PackedM31<U>; PACKS_PER_STEP] {
    let values = &values[row..][..PACKS_PER_STEP * N_LANES];
    lockstep!(k => U::prefetch(values.as_ptr().wrapping_add((PREFETCH_PACKS + k) * N_LANES)));
    lockstep!(k => PackedM31::load(&values[k * N_LANES..]))
}
