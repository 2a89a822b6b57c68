//! Works on the parents of range checks in the base field. Most lookups are range checks.
//!
//! Such a leaf is `1 / (c + w x)` for one base element `x`. Two leaves with the sum `s = x + y` and
//! the product `p = x y` have the parent `(2 c + w s) / (c² + c w s + w² p)`, which is affine in `s`
//! and `p`. The next layer, and the first round of the parents' sumcheck, therefore need no product
//! of extension elements.

use super::base_lines::{BaseLines, Halves};
use super::combine::{inner_product, set_combination};
use super::leaf_chunk::LeafChunk;
use super::lines::Lines;
use super::siblings::Run;
use crate::packed::wide::Term;
use crate::packed::{PackedM31, PackedQM31, Registers, cast_packs, cast_packs_mut, vectorised};
use obelysk_protocol::field::{QM31, signed};

/// The parents of one chunk of range checks.
pub(super) struct RangePairs {
    registers: Registers,
    c: QM31,
    w: QM31,
    sums: Vec<PackedM31>,
    products: Vec<PackedM31>,
}

impl RangePairs {
    /// Pairs up leaves that have one entry and the numerator 1.
    pub fn new(leaves: &LeafChunk<'_>) -> Self {
        let entry = &leaves.entries[0];
        let [mut sums, mut products] = unfilled::<PackedM31, 2>(leaves.packs / 2);
        vectorised!(leaves.registers, U => {
            let outputs = cast_packs_mut(&mut sums).iter_mut().zip(cast_packs_mut(&mut products));
            for ((sum, product), pair) in outputs.zip(cast_packs::<_, U>(&entry.values).chunks_exact(2)) {
                let (x, y) = pair[0].deinterleave(pair[1]);
                *sum = x + y;
                *product = x * y;
            }
        });
        Self {
            registers: leaves.registers,
            c: leaves.constant,
            w: entry.weight,
            sums,
            products,
        }
    }

    /// Returns the parents as extension elements.
    pub fn fractions(&self) -> Run {
        let Self {
            registers, c, w, ..
        } = *self;
        let [mut num, mut den] = unfilled(self.sums.len());
        set_combination(registers, &mut num, c + c, &[Term::new(w, &self.sums)]);
        let terms = [
            Term::new(c * w, &self.sums),
            Term::new(w * w, &self.products),
        ];
        set_combination(registers, &mut den, c * c, &terms);
        Run { num, den }
    }

    /// Returns the next layer above consecutive chunks.
    pub fn parents(chunks: &[Self]) -> Run {
        let len = chunks[0].sums.len() / 2;
        let [mut num, mut den] = unfilled(chunks.len() * len);
        for ((chunk, num), den) in chunks
            .iter()
            .zip(num.chunks_mut(len))
            .zip(den.chunks_mut(len))
        {
            chunk.write_parents(num, den);
        }
        Run { num, den }
    }

    /// Four leaves with the elementary symmetric polynomials `e_k` have the denominator
    /// `sum_k c^(4 - k) w^k e_k`. The numerator is its derivative by `c`.
    fn write_parents(&self, num: &mut [PackedQM31], den: &mut [PackedQM31]) {
        let Self {
            registers, c, w, ..
        } = *self;
        let [s, p] = [&self.sums, &self.products].map(|v| Halves::new(registers, v));
        let [mut e2, e3, e4] = cross_products(registers, &s, &p);
        let mut e1 = s.of(0).to_vec();
        vectorised!(registers, U => {
            let [s1, p0, p1] = [s.of(1), p.of(0), p.of(1)].map(cast_packs::<_, U>);
            let outputs = cast_packs_mut::<_, U>(&mut e1).iter_mut().zip(cast_packs_mut::<_, U>(&mut e2));
            for (i, (e1, e2)) in outputs.enumerate() {
                *e1 += s1[i];
                *e2 += p0[i] + p1[i];
            }
        });
        let (cc, ww) = (c * c, w * w);
        let [ccc, ccw, cww, www] = [cc * c, cc * w, c * ww, ww * w];
        let terms = [
            Term::new(ccw * signed(3), &e1),
            Term::new(cww + cww, &e2),
            Term::new(www, &e3),
        ];
        set_combination(registers, num, ccc * signed(4), &terms);
        let terms = [(ccc, &e1), (ccw, &e2), (cww, &e3), (www, &e4)]
            .map(|(weight, e)| Term::new(weight * w, e));
        set_combination(registers, den, ccc * c, &terms);
    }

    fn lines(&self) -> [BaseLines; 2] {
        [&self.sums, &self.products].map(|v| BaseLines::new(self.registers, v))
    }

    /// Returns the weighted sum of the leading coefficients of `n0 d1 + n1 d0 + mu d0 d1` in the
    /// first round. They are bilinear in the slopes of the two children's `s` and `p`.
    pub fn leading_sum(&self, weights: &[PackedQM31], mu: QM31) -> QM31 {
        let Self {
            registers, c, w, ..
        } = *self;
        let [s, p] = self.lines();
        let products = cross_products(registers, &s.slopes, &p.slopes);
        let [ss, sp, pp] = products.map(|values| inner_product(registers, &values, weights));
        let numerators = (c + c) * ss + w * sp;
        let denominators = c * (c * ss + w * sp) + w * w * pp;
        w * w * (numerators + mu * denominators)
    }

    /// Binds the first variable of consecutive chunks to `r`.
    pub fn bind(chunks: &[Self], r: QM31, mu: QM31) -> Lines {
        let len = chunks[0].sums.len() / 4;
        let [mut d0, mut combined, mut n0, mut d1] = unfilled(chunks.len() * len);
        for (index, chunk) in chunks.iter().enumerate() {
            let Self {
                registers, c, w, ..
            } = *chunk;
            let lines = chunk.lines();
            // The coefficients are those of 1, `s` and `p`.
            let write = |out: &mut [PackedQM31], child: usize, coefficients: &[QM31]| {
                let mut terms = Vec::with_capacity(4);
                for (lines, &weight) in lines.iter().zip(&coefficients[1..]) {
                    lines.push_terms(&mut terms, child, weight, Some(r));
                }
                set_combination(
                    registers,
                    &mut out[index * len..][..len],
                    coefficients[0],
                    &terms,
                );
            };
            let n = [c + c, w];
            let d = [c * c, c * w, w * w];
            write(&mut d0, 0, &d);
            write(
                &mut combined,
                1,
                &[n[0] + mu * d[0], n[1] + mu * d[1], mu * d[2]],
            );
            write(&mut n0, 0, &n);
            write(&mut d1, 1, &d);
        }
        Lines::new(chunks[0].registers, [d0, combined], Some([n0, d1]))
    }
}

fn unfilled<P: bytemuck::Pod, const N: usize>(packs: usize) -> [Vec<P>; N] {
    std::array::from_fn(|_| crate::unfilled::vec(packs))
}

/// Returns `s0 s1`, `s0 p1 + s1 p0` and `p0 p1`.
fn cross_products(registers: Registers, s: &Halves, p: &Halves) -> [Vec<PackedM31>; 3] {
    let mut out = unfilled::<PackedM31, 3>(s.of(0).len());
    vectorised!(registers, U => {
        let [s0, s1, p0, p1] = [s.of(0), s.of(1), p.of(0), p.of(1)].map(cast_packs::<_, U>);
        let [ss, sp, pp] = out.each_mut().map(|out| cast_packs_mut::<_, U>(out));
        for (i, ((ss, sp), pp)) in ss.iter_mut().zip(sp).zip(pp).enumerate() {
            *ss = s0[i] * s1[i];
            *sp = s0[i] * p1[i] + s1[i] * p0[i];
            *pp = p0[i] * p1[i];
        }
    });
    out
}
