//! Works on the lowest LogUp layers in the base field.
//!
//! A leaf's numerator and denominator are affine functions of a few base elements, its *inputs*. So
//! are the factors of the summand after any rounds, which are therefore computed from the inputs.
//!
//! Most leaves are range checks, `1 / (c + w x)`. The sum of `m` of them has the denominator
//! `sum_k c^(m - k) w^k e_k`, where `e_k` are the elementary symmetric polynomials of the `x`. Its
//! numerator is the derivative by `c`. The next two layers are thus affine too, with inputs `e_k`.

use super::combine::set_combination;
use super::lines::{At, Batching, DENOMINATORS, Form, LINE_LOG, LINE_PACKS, Lines, NUMERATORS};
use crate::packed::affine::AffineMap;
use crate::packed::wide::Term;
use crate::packed::{
    N_LANES, PackedM31, PackedQM31, Registers, Unit, cast_packs, cast_packs_mut, vectorised,
};
use obelysk_protocol::field::{ONE, QM31, ZERO, eq_vector, multiply, signed};
use std::borrow::Cow;

/// The highest layer that is affine above range checks.
pub(super) const MAX_AFFINE_LEVEL: usize = 2;
/// Number of packs by which prefetching runs ahead in a column, also into the next chunk.
const PREFETCH_PACKS: usize = 32;

/// Consecutive fractions with the same affine functions.
pub(super) struct AffineChunk<'a> {
    pub registers: Registers,
    /// Number of packs of leaves.
    pub packs: usize,
    /// The leaves' inputs. The last is the numerator, unless that is 1.
    pub columns: Vec<Cow<'a, [PackedM31]>>,
    /// Number of layers below the fractions.
    level: usize,
    /// The constant term, and then the coefficient of each input.
    pub num: Vec<QM31>,
    pub den: Vec<QM31>,
    /// The factor of the odd numerators, in the leaves of a weighted tree.
    pub odd_weight: Option<QM31>,
}

/// A factor of the summand: an affine function of the even or the odd child's inputs.
struct Factor<'a> {
    child: usize,
    coefficients: &'a [QM31],
}

impl<'a> AffineChunk<'a> {
    /// Describes leaves whose denominators have the coefficients `den` for 1 and each column.
    pub(crate) fn leaves(
        registers: Registers,
        packs: usize,
        mut columns: Vec<Cow<'a, [PackedM31]>>,
        mut den: Vec<QM31>,
        numerators: Option<Cow<'a, [PackedM31]>>,
    ) -> Self {
        let mut num = vec![ZERO; den.len()];
        if let Some(numerators) = numerators {
            columns.push(numerators);
            num.push(ONE);
            den.push(ZERO);
        } else {
            num[0] = ONE;
        }
        Self {
            registers,
            packs,
            columns,
            level: 0,
            num,
            den,
            odd_weight: None,
        }
    }

    /// Returns the layer `level` above these leaves, which must be range checks unless it is 0.
    pub(crate) fn at_level(self, level: usize) -> Self {
        if level == 0 {
            return self;
        }
        let [c, w] = [self.den[0], self.den[1]];
        let mut num = Vec::new();
        let mut den = vec![c, w];
        for _ in 1..1 << level {
            num = den;
            den = num
                .iter()
                .map(|&v| multiply(v, c))
                .chain(num.last().map(|&v| multiply(v, w)))
                .collect();
        }
        for (exponent, coefficient) in (1..).zip(num.iter_mut().rev()) {
            *coefficient *= signed(exponent);
        }
        num.push(ZERO);
        Self {
            level,
            num,
            den,
            ..self
        }
    }

    pub(crate) fn input_count(&self) -> usize {
        self.den.len() - 1
    }

    fn has_unit_numerators(&self) -> bool {
        self.level == 0 && self.num[0] == ONE
    }

    /// Returns the numerators of leaves.
    pub(crate) fn numerators(&self) -> Cow<'_, [PackedM31]> {
        match self.columns.last() {
            Some(numerators) if !self.has_unit_numerators() => Cow::Borrowed(numerators),
            _ => Cow::Owned(vec![PackedM31::broadcast(signed(1)); self.packs]),
        }
    }

    /// Returns the denominators of leaves.
    pub(crate) fn denominators(&self) -> Vec<PackedQM31> {
        let terms = self.den[1..].iter().zip(&self.columns);
        let terms: Vec<_> = terms
            .map(|(&weight, column)| Term::new(weight, column))
            .collect();
        let mut out = crate::unfilled::vec(self.packs);
        set_combination(self.registers, &mut out, self.den[0], &terms);
        out
    }

    /// Allocates the buffer of [`Self::load`].
    pub(crate) fn buffer(&self, width: usize) -> Vec<PackedM31> {
        // A constant lookup has no inputs, but its buffer is sliced all the same.
        crate::unfilled::vec(width * self.input_count().max(1))
    }

    /// Loads step `step` of the chunk, with `width` consecutive fractions for each lane. Their
    /// inputs are at [`Self::place`].
    #[inline(always)]
    pub(crate) fn load<U: Unit>(&self, step: usize, width: usize, buffer: &mut [PackedM31<U>]) {
        let leaves = width << self.level;
        for (i, column) in self.columns.iter().enumerate() {
            let column = &cast_packs::<_, U>(column)[step * leaves..];
            for pack in 0..leaves {
                U::prefetch(column.as_ptr().wrapping_add(PREFETCH_PACKS + pack));
            }
            U::transpose(&column[..leaves], &mut buffer[i * leaves..][..leaves]);
        }
        if self.level > 0 {
            for [x, y] in buffer.as_chunks_mut().0 {
                (*x, *y) = (*x + *y, *x * *y);
            }
        }
        if self.level > 1 {
            for inputs in buffer.as_chunks_mut().0 {
                let [s0, p0, s1, p1] = *inputs;
                *inputs = [s0 + s1, s0 * s1 + p0 + p1, s0 * p1 + s1 * p0, p0 * p1];
            }
        }
    }

    /// Returns where [`Self::load`] puts an input of a fraction.
    #[inline(always)]
    pub(crate) fn place(&self, width: usize, fraction: usize, input: usize) -> usize {
        (fraction << self.level)
            + if self.level == 0 {
                input * width
            } else {
                input
            }
    }

    /// Prepares a factor whose first variables are summed with the weights `eq`.
    #[inline(always)]
    fn map<U: Unit>(&self, width: usize, factor: &Factor<'_>, eq: &[QM31]) -> AffineMap<U> {
        let mut terms = Vec::with_capacity(eq.len() * self.input_count());
        for (input, &coefficient) in factor.coefficients[1..]
            .iter()
            .enumerate()
            .filter(|&(_, &c)| c != ZERO)
        {
            for (x, &weight) in eq.iter().enumerate() {
                let weight = if weight == ONE {
                    coefficient
                } else {
                    multiply(weight, coefficient)
                };
                terms.push((self.place(width, 2 * x + factor.child, input), weight));
            }
        }
        AffineMap::new(factor.coefficients[0], &terms)
    }

    /// Writes lines of [`Form::Fractions`].
    pub(crate) fn write_fractions(&self, out: &mut [PackedQM31]) {
        self.write_lines(&self.factors(&self.odd_num()), &[], false, out);
    }

    /// Returns the coefficients of an odd fraction's numerator.
    fn odd_num(&self) -> Cow<'_, [QM31]> {
        match self.odd_weight {
            Some(weight) => self.num.iter().map(|&it| multiply(it, weight)).collect(),
            None => Cow::Borrowed(&self.num),
        }
    }

    fn factors<'b>(&'b self, second: &'b [QM31]) -> [Factor<'b>; 4] {
        [
            (0, &self.den[..]),
            (1, second),
            (0, &self.num),
            (1, &self.den),
        ]
        .map(|(child, coefficients)| Factor {
            child,
            coefficients,
        })
    }

    /// Returns the summand's factors with the first variables bound. They are valid at `points`.
    pub(crate) fn bound(&self, challenges: &[QM31], batching: Batching, points: &[At]) -> Lines {
        let len = (self.packs * N_LANES) >> (LINE_LOG + self.level + challenges.len());
        let odd_num = self.odd_num();
        let batched = odd_num
            .iter()
            .zip(&self.den)
            .map(|(&n, &d)| n + multiply(batching.mu, d));
        let batched: Vec<QM31> = batched.collect();
        let mut shifted = self.den.clone();
        shifted[0] += batching.inverse;
        let mut factors = self.factors(&batched);
        let (form, factors) = if self.has_unit_numerators() && batching.mu != ZERO {
            factors[0].coefficients = &shifted;
            (Form::OneProduct, &factors[..2])
        } else {
            (Form::TwoProducts, &factors[..])
        };
        let mut lines = Lines::unfilled(form, len);
        self.write_lines(
            factors,
            challenges,
            points == [At::Infinity],
            &mut lines.packs,
        );
        lines
    }

    fn write_lines(
        &self,
        factors: &[Factor<'_>],
        challenges: &[QM31],
        only_slopes: bool,
        out: &mut [PackedQM31],
    ) {
        let eq = eq_vector(challenges);
        let width = 4 * eq.len();
        let half = self.place(width, width / 2, 0);
        let mut buffer = self.buffer(width);
        vectorised!(self.registers, U => {
            let buffer = cast_packs_mut::<_, U>(&mut buffer);
            let out = cast_packs_mut::<_, U>(out);
            let mut maps = Vec::with_capacity(factors.len());
            for factor in factors {
                maps.push(self.map::<U>(width, factor, &eq));
            }
            for step in 0..out.len() / (2 * maps.len()) {
                self.load(step, width, buffer);
                for column in 0..self.columns.len() {
                    let (at_zero, at_one) = buffer[2 * half * column..].split_at_mut(half);
                    for (slope, &at_zero) in at_one.iter_mut().zip(&*at_zero) {
                        *slope = *slope - at_zero;
                    }
                }
                for side in usize::from(only_slopes)..2 {
                    for (index, map) in ((2 * step + side) * maps.len()..).zip(&maps) {
                        if let Some(later) = out.get(index + LINE_PACKS) {
                            later.prefetch();
                        }
                        map.write(&buffer[side * half..], side == 0, &mut out[index]);
                    }
                }
            }
        });
    }

    /// Writes the parents of the leaves of a weighted tree, if all their numerators are 1. Those of
    /// the parents are then affine too: `d1 + t d0`, and the odd ones times `parent_weight`.
    pub(crate) fn write_weighted_parents(&self, parent_weight: QM31, out: &mut [PackedQM31]) {
        const WIDTH: usize = 8;
        let mut buffer = self.buffer(WIDTH);
        let weight = self.odd_weight.unwrap_or(ONE);
        let numerator = |factor: QM31| {
            let factors = [multiply(weight, factor), factor];
            let mut terms = Vec::new();
            for (input, &coefficient) in self.den[1..].iter().enumerate() {
                let term = |child| {
                    (
                        self.place(WIDTH, child, input),
                        multiply(coefficient, factors[child]),
                    )
                };
                terms.extend([0, 1].map(term));
            }
            (multiply(self.den[0], factors[0] + factors[1]), terms)
        };
        let [even, odd] = [ONE, parent_weight].map(numerator);
        vectorised!(self.registers, U => {
            let buffer = cast_packs_mut::<_, U>(&mut buffer);
            let map = self.map::<U>(WIDTH, &Factor { child: 0, coefficients: &self.den }, &[ONE]);
            let numerators = [AffineMap::<U>::new(even.0, &even.1), AffineMap::<U>::new(odd.0, &odd.1)];
            let mut den = [PackedQM31::<U>::broadcast(ZERO); 2];
            for (step, line) in cast_packs_mut::<_, U>(out).as_chunks_mut::<LINE_PACKS>().0.iter_mut().enumerate() {
                self.load(step, WIDTH, buffer);
                for parent in 0..WIDTH / 2 {
                    let inputs = &buffer[2 * parent..];
                    let side = &mut line[parent / 2 * 4..];
                    for (child, den) in den.iter_mut().enumerate() {
                        map.write(&inputs[child..], true, den);
                    }
                    side[DENOMINATORS[parent % 2]].set_product(&den[0], &den[1]);
                    numerators[parent % 2].write(inputs, true, &mut side[NUMERATORS[parent % 2]]);
                }
                for f in 0..4 {
                    line[4 + f] = line[4 + f] - line[f];
                }
            }
        });
    }

    /// Writes the parents of leaves without weights, as lines of [`Form::Fractions`].
    pub(crate) fn write_parents(&self, out: &mut [PackedQM31]) {
        const WIDTH: usize = 8;
        let mut buffer = self.buffer(WIDTH);
        let has_unit_numerators = self.has_unit_numerators();
        vectorised!(self.registers, U => {
            let buffer = cast_packs_mut::<_, U>(&mut buffer);
            let map = self.map::<U>(WIDTH, &Factor { child: 0, coefficients: &self.den }, &[ONE]);
            let mut den = [PackedQM31::<U>::broadcast(ZERO); WIDTH];
            for (step, line) in cast_packs_mut::<_, U>(out).as_chunks_mut::<LINE_PACKS>().0.iter_mut().enumerate() {
                self.load(step, WIDTH, buffer);
                for (leaf, den) in den.iter_mut().enumerate() {
                    line[leaf].prefetch();
                    map.write(&buffer[leaf..], true, den);
                }
                for (parent, [d0, d1]) in den.as_chunks().0.iter().enumerate() {
                    let side = &mut line[parent / 2 * 4..];
                    side[DENOMINATORS[parent % 2]].set_product(d0, d1);
                    side[NUMERATORS[parent % 2]] = if has_unit_numerators {
                        *d0 + *d1
                    } else {
                        let num = &buffer[buffer.len() - WIDTH + 2 * parent..];
                        *d1 * num[0] + *d0 * num[1]
                    };
                }
                for f in 0..4 {
                    line[4 + f] = line[4 + f] - line[f];
                }
            }
        });
    }
}
