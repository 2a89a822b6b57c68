//! Works on a chunk of LogUp leaves without computing their denominators.
//!
//! A leaf's denominator is an affine function of base-field entries. So is every factor of the
//! first two sumcheck rounds, which is therefore computed from the entries directly. That takes a
//! quarter of the multiplications that extension elements would.

use super::combine::{inner_product, set_combination};
use super::lines::{Batching, Factors, Lines, weighted_products};
use super::siblings::{Run, Siblings};
use crate::packed::wide::Term;
use crate::packed::{PackedM31, PackedQM31, Registers, cast_packs, cast_packs_mut, vectorised};
use obelysk_protocol::field::{ONE, QM31, ZERO, signed};
use std::borrow::Cow;

/// Consecutive leaves whose denominators are `constant + sum of weight · entry`.
pub(super) struct LeafChunk<'a> {
    pub registers: Registers,
    pub packs: usize,
    /// The numerators, or `None` if they are all 1.
    pub numerators: Option<Cow<'a, [PackedM31]>>,
    pub constant: QM31,
    pub entries: Vec<Entry<'a>>,
}

/// One entry of the leaves' tuples.
pub(super) struct Entry<'a> {
    pub weight: QM31,
    pub values: Cow<'a, [PackedM31]>,
}

/// A base-field vector that is split into the values of the even and the odd leaves.
struct Halves(Vec<PackedM31>);

impl Halves {
    fn new(registers: Registers, values: &[PackedM31]) -> Self {
        let mut out: Vec<PackedM31> = crate::unfilled::vec(values.len());
        vectorised!(registers, U => {
            let (even, odd) = cast_packs_mut::<_, U>(&mut out).split_at_mut(values.len() / 2);
            let pairs = cast_packs::<_, U>(values).chunks_exact(2);
            for ((even, odd), pair) in even.iter_mut().zip(odd).zip(pairs) {
                (*even, *odd) = pair[0].deinterleave(pair[1]);
            }
        });
        Self(out)
    }

    /// Returns the even leaves' values for child 0, and the odd leaves' for child 1.
    fn of(&self, child: usize) -> &[PackedM31] {
        let len = self.0.len() / 2;
        &self.0[child * len..][..len]
    }
}

/// A base-field vector as lines in the first variable of the sumcheck.
struct BaseLines {
    at_zero: Halves,
    slopes: Halves,
}

impl BaseLines {
    fn new(registers: Registers, values: &[PackedM31]) -> Self {
        let len = values.len() / 4;
        let [mut at_zero, mut slopes] =
            [(); 2].map(|()| crate::unfilled::vec::<PackedM31>(2 * len));
        vectorised!(registers, U => {
            let at_zero = cast_packs_mut::<_, U>(&mut at_zero);
            let slopes = cast_packs_mut::<_, U>(&mut slopes);
            for (i, v) in cast_packs::<_, U>(values).chunks_exact(4).enumerate() {
                let low = v[0].deinterleave(v[1]);
                let high = v[2].deinterleave(v[3]);
                let even = low.0.deinterleave(high.0);
                let odd = low.1.deinterleave(high.1);
                at_zero[i] = even.0;
                at_zero[len + i] = odd.0;
                slopes[i] = even.1 - even.0;
                slopes[len + i] = odd.1 - odd.0;
            }
        });
        Self {
            at_zero: Halves(at_zero),
            slopes: Halves(slopes),
        }
    }

    /// Adds the terms of one child's lines at `r` to `terms`, or those of their slopes if there is
    /// no `r`.
    fn push_terms<'a>(
        &'a self,
        terms: &mut Vec<Term<'a>>,
        child: usize,
        weight: QM31,
        r: Option<QM31>,
    ) {
        if r.is_some() {
            terms.push(Term::new(weight, self.at_zero.of(child)));
        }
        let slope_weight = r.map_or(weight, |r| weight * r);
        terms.push(Term::new(slope_weight, self.slopes.of(child)));
    }
}

/// The factors of the summand, as [`Lines`] defines them, before they are turned into lines.
struct Summand {
    first: Factors,
    second: Option<Factors>,
}

impl LeafChunk<'_> {
    /// Returns `constant + terms` for every pair of leaves.
    fn per_pair(&self, constant: QM31, terms: &[Term<'_>]) -> Vec<PackedQM31> {
        let mut out = crate::unfilled::vec(self.packs / 2);
        set_combination(self.registers, &mut out, constant, terms);
        out
    }

    /// Returns the numerators, also if they are all 1.
    pub(super) fn explicit_numerators(&self) -> Cow<'_, [PackedM31]> {
        match &self.numerators {
            Some(numerators) => Cow::Borrowed(numerators),
            None => Cow::Owned(vec![PackedM31::broadcast(signed(1)); self.packs]),
        }
    }

    /// Writes the denominators to the start of `out`.
    pub(super) fn write_denominators(&self, out: &mut [PackedQM31]) {
        let terms: Vec<_> = self
            .entries
            .iter()
            .map(|e| Term::new(e.weight, &e.values))
            .collect();
        set_combination(
            self.registers,
            &mut out[..self.packs],
            self.constant,
            &terms,
        );
    }

    /// Returns the denominators of the even and the odd leaves.
    fn sibling_denominators(&self) -> [Vec<PackedQM31>; 2] {
        let halves = |entry: &Entry<'_>| Halves::new(self.registers, &entry.values);
        let halves: Vec<Halves> = self.entries.iter().map(halves).collect();
        [0, 1].map(|child| {
            let terms = self.entries.iter().zip(&halves);
            let terms = terms.map(|(entry, halves)| Term::new(entry.weight, halves.of(child)));
            self.per_pair(self.constant, &terms.collect::<Vec<_>>())
        })
    }

    /// Returns the leaves as extension elements.
    pub(super) fn siblings(&self) -> Siblings {
        let numerators = Halves::new(self.registers, &self.explicit_numerators());
        Siblings {
            num: [0, 1].map(|child| self.per_pair(ZERO, &[Term::new(ONE, numerators.of(child))])),
            den: self.sibling_denominators(),
        }
    }

    /// Returns the leaves' parents.
    pub(super) fn sums(&self) -> Run {
        if let (None, [entry]) = (&self.numerators, self.entries.as_slice()) {
            return self.sums_of_single_entry(entry);
        }
        let [mut num, mut den] = self.sibling_denominators();
        if let Some(numerators) = &self.numerators {
            let numerators = Halves::new(self.registers, numerators);
            let numerators = [numerators.of(0), numerators.of(1)];
            return Run::from_leaves(self.registers, numerators, [&num, &den]);
        }
        vectorised!(self.registers, U => {
            for (d0, d1) in cast_packs_mut::<_, U>(&mut num).iter_mut().zip(cast_packs_mut::<_, U>(&mut den)) {
                (*d0, *d1) = (*d0 + *d1, *d0 * *d1);
            }
        });
        Run { num, den }
    }

    /// Uses `1/(c + w x) + 1/(c + w y) = (2 c + w (x + y)) / (c² + c w (x + y) + w² x y)`.
    fn sums_of_single_entry(&self, entry: &Entry<'_>) -> Run {
        let mut buffer: Vec<PackedM31> = crate::unfilled::vec(self.packs);
        let (sums, products) = buffer.split_at_mut(self.packs / 2);
        vectorised!(self.registers, U => {
            let pairs = cast_packs::<_, U>(&entry.values).chunks_exact(2);
            for ((sum, product), pair) in cast_packs_mut(sums).iter_mut().zip(cast_packs_mut(products)).zip(pairs) {
                let (x, y) = pair[0].deinterleave(pair[1]);
                *sum = x + y;
                *product = x * y;
            }
        });
        let c = self.constant;
        let w = entry.weight;
        Run {
            num: self.per_pair(c + c, &[Term::new(w, sums)]),
            den: self.per_pair(c * c, &[Term::new(c * w, sums), Term::new(w * w, products)]),
        }
    }

    /// Writes the factors' values at `r`, or their slopes if there is no `r`, as chunk `index` of
    /// `out`. `out` may be a single product only if all numerators are 1.
    fn write_summand(&self, out: &mut Summand, index: usize, r: Option<QM31>, batching: Batching) {
        let lines = |values: &[PackedM31]| BaseLines::new(self.registers, values);
        let entries: Vec<BaseLines> = self.entries.iter().map(|e| lines(&e.values)).collect();
        let numerators = self.numerators.as_deref().map(lines);
        // Writes `offset + scale · denominator`, plus the numerator if `with_numerator` is set.
        let write =
            |out: &mut [PackedQM31], child, offset, scale: Option<QM31>, with_numerator: bool| {
                let mut constant = offset;
                let mut terms = Vec::with_capacity(2 * entries.len() + 2);
                if let Some(scale) = scale {
                    constant += scale * self.constant;
                    for (entry, lines) in self.entries.iter().zip(&entries) {
                        lines.push_terms(&mut terms, child, scale * entry.weight, r);
                    }
                }
                match &numerators {
                    Some(lines) if with_numerator => lines.push_terms(&mut terms, child, ONE, r),
                    None if with_numerator => constant += ONE,
                    _ => {}
                }
                let out = &mut out[index * self.packs / 4..][..self.packs / 4];
                set_combination(self.registers, out, r.map_or(ZERO, |_| constant), &terms);
            };
        let offset = out.second.as_ref().map_or(batching.inverse, |_| ZERO);
        write(&mut out.first[0], 0, offset, Some(ONE), false);
        write(&mut out.first[1], 1, ZERO, Some(batching.mu), true);
        if let Some([n0, d1]) = &mut out.second {
            write(n0, 0, ZERO, None, true);
            write(d1, 1, ZERO, Some(ONE), false);
        }
    }

    /// Returns the summand of consecutive chunks at `r`, or its slopes if there is no `r`.
    fn summand(chunks: &[Self], r: Option<QM31>, batching: Batching) -> Summand {
        let packs = chunks.iter().map(|chunk| chunk.packs / 4).sum();
        let factors = || [(); 2].map(|()| crate::unfilled::vec(packs));
        let has_numerators = chunks.iter().any(|chunk| chunk.numerators.is_some());
        let mut out = Summand {
            first: factors(),
            second: (has_numerators || batching.mu == ZERO).then(factors),
        };
        for (index, chunk) in chunks.iter().enumerate() {
            chunk.write_summand(&mut out, index, r, batching);
        }
        out
    }

    /// Returns the weighted sum of the summand's leading coefficients in the first round.
    pub(super) fn leading_sum(&self, weights: &[PackedQM31], batching: Batching) -> QM31 {
        let registers = self.registers;
        if let (None, [entry]) = (&self.numerators, self.entries.as_slice()) {
            let Halves(mut slopes) = BaseLines::new(registers, &entry.values).slopes;
            let (even, odd) = slopes.split_at_mut(self.packs / 4);
            vectorised!(registers, U => {
                for (even, &odd) in cast_packs_mut::<_, U>(even).iter_mut().zip(cast_packs::<_, U>(odd)) {
                    *even = *even * odd;
                }
            });
            return inner_product(registers, even, weights)
                * batching.mu
                * entry.weight
                * entry.weight;
        }
        let slopes = Self::summand(std::slice::from_ref(self), None, batching);
        weighted_products(
            registers,
            &slopes.first,
            slopes.second.as_ref(),
            weights,
            0,
            1,
        )
    }

    /// Binds the first variable of one or two consecutive chunks to `r`.
    pub(super) fn bind(chunks: &[Self], r: QM31, batching: Batching) -> Lines {
        let bound = Self::summand(chunks, Some(r), batching);
        Lines::new(chunks[0].registers, bound.first, bound.second)
    }
}
