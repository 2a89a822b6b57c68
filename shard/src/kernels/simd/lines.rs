//! Holds a chunk of a LogUp layer, adds its fractions in pairs, and runs a sumcheck round on it.
//!
//! The summand `n0 d1 + n1 d0 + mu d0 d1` has four factors, or two if all numerators are 1. Each is
//! linear in the round's variable. A *line* holds 64 fractions: a pack of every factor's values at
//! 0, followed by a pack of every factor's slopes. The tree, the sums and the binding all read that
//! form, front to back.

use super::SimdExt;
use crate::packed::wide::WideSum;
use crate::packed::{
    Multiplier, PackedQM31, Registers, Unit, cast_packs, cast_packs_mut, vectorised,
};
use obelysk_protocol::field::{FieldExpOps, ONE, QM31, ZERO};

/// log2 of the number of fractions in a line.
pub(super) const LINE_LOG: usize = 6;
/// Number of packs in a line of four factors.
pub(super) const LINE_PACKS: usize = 8;
/// The most lines in a chunk.
pub(super) const CHUNK_LINES: usize = 128;
/// Number of packs by which prefetching runs ahead.
const PREFETCH_PACKS: usize = 24;

/// The challenge that batches the claim on the denominators with that on the numerators.
#[derive(Clone, Copy)]
pub(super) struct Batching {
    pub mu: QM31,
    /// `1 / mu`, or zero if `mu` is zero. In that case no chunk has [`Form::OneProduct`].
    pub inverse: QM31,
    /// `t / mu`, where t is the numerator of the odd leaves of that form.
    pub excess: QM31,
}

impl Batching {
    pub(crate) fn new(mu: QM31, odd_numerator: QM31) -> Self {
        let inverse = if mu == ZERO { ZERO } else { mu.inverse() };
        Self {
            mu,
            inverse,
            excess: odd_numerator * inverse,
        }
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

impl At {
    pub(crate) const ALL: [Self; 3] = [Self::Zero, Self::One, Self::Infinity];
}

/// A quadratic polynomial's values, indexed by [`At`].
pub(super) type Quadratic = [QM31; 3];

/// The factors that a line holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// `d0`, `n1`, `n0` and `d1`, until the first variable is bound.
    Fractions,
    /// `d0`, `n1 + mu d1`, `n0` and `d1`.
    TwoProducts,
    /// `d0 + 1/mu` and `t + mu d1`, whose product exceeds the summand by `t/mu`. The odd numerator t
    /// is 1, unless the tree is weighted.
    OneProduct,
}

impl Form {
    fn factors(self) -> usize {
        if self == Self::OneProduct { 2 } else { 4 }
    }
}

/// Consecutive lines, whose number is a power of two.
pub(super) struct Lines {
    pub form: Form,
    pub packs: Vec<PackedQM31>,
}

impl Lines {
    /// Allocates lines that the caller writes.
    pub(crate) fn unfilled(form: Form, len: usize) -> Self {
        let packs = crate::unfilled::vec(2 * form.factors() * len);
        Self { form, packs }
    }

    pub(crate) fn len(&self) -> usize {
        self.packs.len() / (2 * self.form.factors())
    }

    /// Joins chunks that have a bound variable, and pads them to `len` lines.
    pub(crate) fn concat(
        registers: Registers,
        chunks: Vec<Self>,
        len: usize,
        batching: Batching,
    ) -> Self {
        let single = chunks.iter().filter(|chunk| chunk.form == Form::OneProduct);
        let form = if single.map(Self::len).sum::<usize>() == len {
            Form::OneProduct
        } else {
            Form::TwoProducts
        };
        let mut out = Self::unfilled(form, len);
        let mut rest = out.packs.as_mut_slice();
        for chunk in chunks {
            let part;
            (part, rest) = rest.split_at_mut(2 * form.factors() * chunk.len());
            if chunk.form == form {
                part.copy_from_slice(&chunk.packs);
            } else {
                write_two_products(registers, &chunk.packs, batching, part);
            }
        }
        write_padding(rest, batching.mu);
        out
    }

    /// Binds the previous variable to `r` in place, if there is one. Returns the sums of the
    /// products at `points`, with one pack of weights for each new line.
    ///
    /// Binding is linear, so `n1 + mu d1` is stored only afterwards, for half as many lines. The
    /// first round therefore writes nothing, and normally reads only the slopes.
    pub(crate) fn round(
        &mut self,
        registers: Registers,
        r: Option<QM31>,
        mu: QM31,
        points: &[At],
        weights: &[PackedQM31],
    ) -> Quadratic {
        let factors = self.form.factors();
        let width = 2 * factors;
        let len = self.len() >> usize::from(r.is_some());
        let needs_batching = self.form == Form::Fractions;
        let mut totals = [ZERO; 3];
        vectorised!(registers, U => {
            let packs = cast_packs_mut::<_, U>(&mut self.packs);
            let multiplier = Multiplier::<U>::new(r.unwrap_or_default());
            let mu = Multiplier::<U>::new(mu);
            let mut sums = [WideSum::<U>::zero(); 3];
            let mut bound = [PackedQM31::<U>::broadcast(ZERO); LINE_PACKS];
            let mut batched = bound[0];
            let mut products = bound[0];
            for i in 0..len {
                let start = i * width;
                // Prefetching is spread over the binding and the sums, to keep the memory busy.
                let mut ahead = start << usize::from(r.is_some());
                if r.is_some() {
                    for (k, bound) in bound[..width].iter_mut().enumerate() {
                        prefetch(packs, &mut ahead, 1);
                        let at = 2 * start + k + (k & factors);
                        bound.set_plus_scaled(&packs[at], &packs[at + factors], &multiplier);
                    }
                    if needs_batching {
                        for [_, n1, _, d1] in bound.as_chunks_mut().0 {
                            *n1 = n1.plus_scaled(d1, &mu);
                        }
                    }
                    write_line(&bound[..width], &mut packs[start..][..width]);
                } else if points == [At::Infinity] {
                    ahead += factors;
                }
                let line = &packs[start..][..width];
                for &point in points {
                    let at_one;
                    let values = match point {
                        At::Zero => &line[..factors],
                        At::Infinity => &line[factors..],
                        At::One => {
                            at_one = values_at_one(bytemuck::cast_slice(line));
                            cast_packs::<_, U>(&at_one)
                        }
                    };
                    prefetch(packs, &mut ahead, 1);
                    if let [a, b, c, d] = values {
                        prefetch(packs, &mut ahead, 2);
                        let b = if needs_batching && r.is_none() {
                            batched.set_plus_scaled(b, d, &mu);
                            &batched
                        } else {
                            b
                        };
                        products.set_sum_of_products([a, b], [c, d]);
                    } else {
                        products.set_product(&values[0], &values[1]);
                    }
                    prefetch(packs, &mut ahead, 1);
                    sums[point as usize].add_product(&products, &cast_packs::<_, U>(weights)[i]);
                }
            }
            for &point in points {
                totals[point as usize] = sums[point as usize].total();
            }
        });
        self.packs.truncate(len * width);
        if needs_batching && r.is_some() {
            self.form = Form::TwoProducts;
        }
        totals
    }

    /// Returns the values of four factors.
    pub(crate) fn into_host(mut self, registers: Registers, batching: Batching) -> [Vec<QM31>; 4] {
        if self.form == Form::OneProduct {
            let mut out = Self::unfilled(Form::TwoProducts, self.len());
            write_two_products(registers, &self.packs, batching, &mut out.packs);
            self = out;
        }
        self.factor_values()
    }

    /// Returns the values of lines that have four factors.
    pub(crate) fn factor_values(&self) -> [Vec<QM31>; 4] {
        [0, 1, 2, 3].map(|f| {
            let lines = self.packs.as_chunks::<LINE_PACKS>().0.iter();
            let pairs =
                lines.flat_map(|line| SimdExt::elements(&line[f..=f]).zip(line[4 + f].to_array()));
            pairs
                .flat_map(|(at_zero, slope)| [at_zero, at_zero + slope])
                .collect()
        })
    }
}

/// Prefetches `count` packs that are needed soon after the one at `index`, and advances it.
#[inline(always)]
fn prefetch<U: Unit>(packs: &[PackedQM31<U>], index: &mut usize, count: usize) {
    for _ in 0..count {
        if let Some(pack) = packs.get(*index + PREFETCH_PACKS) {
            pack.prefetch();
        }
        *index += 1;
    }
}

/// Writes a line, given the first pack of every factor's values and then the second.
#[inline(always)]
fn write_line<U: Unit>(values: &[PackedQM31<U>], line: &mut [PackedQM31<U>]) {
    let factors = line.len() / 2;
    let (at_zero, slopes) = line.split_at_mut(factors);
    for f in 0..factors {
        values[f].write_line(&values[factors + f], &mut at_zero[f], &mut slopes[f]);
    }
}

/// A proof needs the factors' values at 1 only for a zero challenge, so this is portable arithmetic.
#[cold]
fn values_at_one(line: &[PackedQM31]) -> Vec<PackedQM31> {
    let (at_zero, slopes) = line.split_at(line.len() / 2);
    at_zero.iter().zip(slopes).map(|(&a, &b)| a + b).collect()
}

/// Writes lines of the fraction 0/1 as two products. With a `mu` of zero, they are fractions.
pub(super) fn write_padding(out: &mut [PackedQM31], mu: QM31) {
    for line in out.as_chunks_mut().0 {
        *line = [ONE, mu, ZERO, ONE, ZERO, ZERO, ZERO, ZERO].map(PackedQM31::broadcast);
    }
}

/// Rewrites one product as two.
fn write_two_products(
    registers: Registers,
    lines: &[PackedQM31],
    batching: Batching,
    out: &mut [PackedQM31],
) {
    vectorised!(registers, U => {
        let inverse = Multiplier::<U>::new(batching.inverse);
        let sides = cast_packs::<_, U>(lines).as_chunks().0.iter().zip(cast_packs_mut::<_, U>(out).as_chunks_mut().0);
        for (i, (&[first, second], out)) in sides.enumerate() {
            // Constants do not change a slope.
            let offset = PackedQM31::broadcast([batching.inverse, ZERO][i % 2]);
            let excess = PackedQM31::broadcast([batching.excess, ZERO][i % 2]);
            *out = [first - offset, second, PackedQM31::broadcast([ONE, ZERO][i % 2]), second * inverse - excess];
        }
    });
}

/// The places of the even and the odd child's numerator among the factors.
pub(super) const NUMERATORS: [usize; 2] = [2, 1];
/// The places of their denominators.
pub(super) const DENOMINATORS: [usize; 2] = [0, 3];

/// Adds the fractions of `lines` in pairs, which gives half as many lines. In a weighted tree, the
/// numerators of the odd sums are multiplied by `odd_weight`.
pub(super) fn write_parents(
    registers: Registers,
    lines: &[PackedQM31],
    odd_weight: Option<QM31>,
    out: &mut [PackedQM31],
) {
    vectorised!(registers, U => {
        let weight = Multiplier::<U>::new(odd_weight.unwrap_or(ONE));
        let lines = cast_packs::<_, U>(lines);
        let out = cast_packs_mut::<_, U>(out);
        let mut at_one = [PackedQM31::<U>::broadcast(ZERO); 4];
        let mut parents = [at_one; 2];
        let [mut next_input, mut next_output] = [0; 2];
        for (i, pair) in lines.as_chunks::<4>().0.as_chunks::<4>().0.iter().enumerate() {
            // The values at 0 give the even parents, and those at 1 the odd ones.
            for (side, mut values) in pair.iter().enumerate() {
                prefetch(lines, &mut next_input, 2);
                if side % 2 == 1 {
                    for (f, at_one) in at_one.iter_mut().enumerate() {
                        *at_one = pair[side - 1][f] + values[f];
                    }
                    values = &at_one;
                }
                let [d0, n1, n0, d1] = values;
                parents[side / 2][NUMERATORS[side % 2]].set_sum_of_products([n1, d0], [n0, d1]);
                prefetch(lines, &mut next_input, 2);
                prefetch(out, &mut next_output, 2);
                parents[side / 2][DENOMINATORS[side % 2]].set_product(d0, d1);
            }
            if odd_weight.is_some() {
                for parents in &mut parents {
                    parents[NUMERATORS[1]] = parents[NUMERATORS[1]] * weight;
                }
            }
            write_line(parents.as_flattened(), &mut out[LINE_PACKS * i..][..LINE_PACKS]);
        }
    });
}
