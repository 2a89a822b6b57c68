//! Holds a chunk of a LogUp layer during its sumcheck, and runs one round on it.
//!
//! The summand `n0 d1 + n1 d0 + mu d0 d1` is stored as two products, `d0 (n1 + mu d1) + n0 d1`. If
//! all numerators are 1, it is the single product `(d0 + 1/mu) (1 + mu d1)` minus `1/mu`.
//!
//! Each factor is a line in the round's variable. A pack of values at 0 is followed by a pack of
//! slopes, which is the form that both the round's sums and the next binding read.

use super::SimdExt;
use super::siblings::Siblings;
use crate::packed::wide::WideSum;
use crate::packed::{Multiplier, PackedQM31, Registers, cast_packs, cast_packs_mut, vectorised};
use obelysk_protocol::field::{FieldExpOps, ONE, QM31, ZERO};

/// The two factors of a product.
pub(super) type Factors = [Vec<PackedQM31>; 2];

/// The challenge that batches the claim on the denominators with that on the numerators.
#[derive(Clone, Copy)]
pub(super) struct Batching {
    pub mu: QM31,
    /// `1 / mu`, or zero if `mu` is zero. In that case no chunk has the form of a single product.
    pub inverse: QM31,
}

impl Batching {
    pub(super) fn new(mu: QM31) -> Self {
        let inverse = if mu == ZERO { ZERO } else { mu.inverse() };
        Self { mu, inverse }
    }
}

/// A value of the round's variable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum At {
    Zero,
    One,
    /// Selects the leading coefficient of the round polynomial, and the slope of a line.
    Infinity,
}

/// The factors of the summand over one chunk.
pub(super) struct Lines {
    /// `d0` and `n1 + mu d1`, or the factors of the single product.
    first: Factors,
    /// `n0` and `d1`, unless the summand is a single product.
    second: Option<Factors>,
}

impl Lines {
    /// Converts the factors' values into lines in the lowest variable.
    pub(super) fn new(registers: Registers, first: Factors, second: Option<Factors>) -> Self {
        let mut lines = Self { first, second };
        for factor in lines.factors_mut() {
            into_lines(registers, factor);
        }
        lines
    }

    pub(super) fn from_siblings(registers: Registers, siblings: Siblings, mu: QM31) -> Self {
        let [n0, mut n1] = siblings.num;
        let [d0, d1] = siblings.den;
        vectorised!(registers, U => {
            let mu = Multiplier::<U>::new(mu);
            let [n0, d0, d1] = [&n0, &d0, &d1].map(|factor| cast_packs::<_, U>(factor));
            for (i, n1) in cast_packs_mut::<_, U>(&mut n1).iter_mut().enumerate() {
                // The other two factors arrive from main memory meanwhile.
                n0[i].prefetch();
                d0[i].prefetch();
                *n1 = n1.plus_scaled(&d1[i], &mu);
            }
        });
        Self::new(registers, [d0, n1], Some([n0, d1]))
    }

    /// Returns a chunk of the fraction 0/1 with `packs` packs in each factor.
    pub(super) fn padding(packs: usize, mu: QM31) -> Self {
        Self {
            first: [constant(ONE, packs), constant(mu, packs)],
            second: Some([constant(ZERO, packs), constant(ONE, packs)]),
        }
    }

    fn factors_mut(&mut self) -> impl Iterator<Item = &mut Vec<PackedQM31>> {
        let second = self.second.iter_mut().flatten();
        self.first.iter_mut().chain(second)
    }

    /// Rewrites a single product as two.
    fn expand(&mut self, registers: Registers, batching: Batching) {
        if self.second.is_some() {
            return;
        }
        let [d0, combined] = &mut self.first;
        let packs = d0.len();
        let mut d1 = constant(-batching.inverse, packs);
        vectorised!(registers, U => {
            let inverse = PackedQM31::<U>::broadcast(batching.inverse);
            for at_zero in cast_packs_mut::<_, U>(d0).iter_mut().step_by(2) {
                *at_zero = *at_zero - inverse;
            }
        });
        super::combine::add_scaled(registers, &mut d1, combined, batching.inverse);
        self.second = Some([constant(ONE, packs), d1]);
    }

    /// Binds the round's variable to `r` in place. That frees half of the chunk, which is filled
    /// with the bound `next` chunk, if the layer has more than one.
    pub(super) fn bind(
        mut self,
        registers: Registers,
        mut next: Option<Self>,
        r: QM31,
        batching: Batching,
    ) -> Self {
        if let Some(next) = &mut next
            && next.second.is_some() != self.second.is_some()
        {
            next.expand(registers, batching);
            self.expand(registers, batching);
        }
        let mut next_factors = next.iter_mut().flat_map(Self::factors_mut);
        let mut factors = self.factors_mut().peekable();
        while let Some(factor) = factors.next() {
            let next = next_factors.next().map_or(&[][..], |next| next.as_slice());
            let upcoming = factors.peek().map_or(&[][..], |factor| factor.as_slice());
            bind_factor(registers, factor, next, upcoming, r);
            into_lines(registers, factor);
        }
        drop(factors);
        self
    }

    /// Returns the weighted sum of the summand at `point`. The weights must add up to 1.
    pub(super) fn sum(
        &self,
        registers: Registers,
        point: At,
        weights: &[PackedQM31],
        batching: Batching,
    ) -> QM31 {
        let sum = |offset: usize, first: &Factors, second: Option<&Factors>| {
            weighted_products(registers, first, second, weights, offset, 2)
        };
        let second = self.second.as_ref();
        let products = match point {
            At::Infinity => return sum(1, &self.first, second),
            At::Zero => sum(0, &self.first, second),
            At::One => sum(
                0,
                &moved_to_one(&self.first),
                second.map(moved_to_one).as_ref(),
            ),
        };
        match second {
            Some(_) => products,
            None => products - batching.inverse,
        }
    }

    /// Returns the values of `d0`, `n1 + mu d1`, `n0` and `d1`.
    pub(super) fn into_host(mut self, registers: Registers, batching: Batching) -> Vec<Vec<QM31>> {
        self.expand(registers, batching);
        let values = |line: &[PackedQM31]| {
            let pairs = SimdExt::elements(&line[..1]).zip(SimdExt::elements(&line[1..]));
            let values = pairs.flat_map(|(at_zero, slope)| [at_zero, at_zero + slope]);
            values.collect::<Vec<_>>()
        };
        self.factors_mut()
            .map(|factor| factor.chunks_exact(2).flat_map(values).collect())
            .collect()
    }
}

/// Replaces a factor's values with its lines in the lowest variable.
fn into_lines(registers: Registers, factor: &mut [PackedQM31]) {
    vectorised!(registers, U => {
        for pair in cast_packs_mut::<_, U>(factor).chunks_exact_mut(2) {
            let (at_zero, at_one) = pair[0].deinterleave(pair[1]);
            pair[0] = at_zero;
            pair[1] = at_one - at_zero;
        }
    });
}

/// Replaces a factor's lines with their values at `r`, followed by those of the lines in `next`.
///
/// A chunk comes from main memory, and its factors are too short for the hardware prefetcher. So
/// each pass prefetches the input of the following one, of which `upcoming` is the last.
fn bind_factor(
    registers: Registers,
    factor: &mut Vec<PackedQM31>,
    next: &[PackedQM31],
    upcoming: &[PackedQM31],
    r: QM31,
) {
    let own_lines = factor.len() / 2;
    let len = own_lines + next.len() / 2;
    vectorised!(registers, U => {
        let r = Multiplier::<U>::new(r);
        let factor = cast_packs_mut::<_, U>(factor);
        let next = cast_packs::<_, U>(next);
        let upcoming = cast_packs::<_, U>(upcoming);
        for i in 0..len {
            let (line, later) = match i.checked_sub(own_lines) {
                None => (&factor[2 * i..][..2], next.get(2 * i..2 * i + 2)),
                Some(j) => (&next[2 * j..][..2], upcoming.get(2 * j..2 * j + 2)),
            };
            for pack in later.unwrap_or_default() {
                pack.prefetch();
            }
            factor[i] = line[0].plus_scaled(&line[1], &r);
        }
    });
    factor.truncate(len);
}

/// Returns the lines of a constant factor.
fn constant(value: QM31, packs: usize) -> Vec<PackedQM31> {
    [value, ZERO].map(PackedQM31::broadcast).repeat(packs / 2)
}

/// Returns lines that start at the given lines' values at 1. A proof needs this only for a zero
/// challenge, so it uses portable arithmetic.
fn moved_to_one(factors: &Factors) -> Factors {
    factors.each_ref().map(|factor| {
        let lines = factor.chunks_exact(2);
        lines
            .flat_map(|line| [line[0] + line[1], line[1]])
            .collect()
    })
}

/// Returns the sum over `i` of `weights[i]` times the products of the factors' packs at
/// `offset + stride i`.
pub(super) fn weighted_products(
    registers: Registers,
    first: &Factors,
    second: Option<&Factors>,
    weights: &[PackedQM31],
    offset: usize,
    stride: usize,
) -> QM31 {
    vectorised!(registers, U => {
        let a = cast_packs::<_, U>(&first[0]);
        let b = cast_packs::<_, U>(&first[1]);
        let mut sum = WideSum::<U>::zero();
        for (i, &weight) in cast_packs(weights).iter().enumerate() {
            let at = offset + stride * i;
            let mut products = a[at] * b[at];
            if let Some([c, d]) = second {
                products += cast_packs::<_, U>(c)[at] * cast_packs(d)[at];
            }
            sum.add_product(products, weight);
        }
        sum.total()
    })
}
