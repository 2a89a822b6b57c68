//! Works on a chunk of LogUp leaves without computing their denominators.
//!
//! A leaf's denominator is an affine function of base-field entries. So is every factor of the
//! first two sumcheck rounds, which is therefore computed from the entries directly. That takes a
//! quarter of the multiplications that extension elements would.

use super::base_lines::{BaseLines, Halves};
use super::combine::{inner_product, set_combination};
use super::lines::{Batching, Factors, Lines, weighted_products};
use super::range_pairs::RangePairs;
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
        if let (None, [_]) = (&self.numerators, self.entries.as_slice()) {
            return RangePairs::new(self).fractions();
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
