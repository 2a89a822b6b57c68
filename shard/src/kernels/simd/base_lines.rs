//! Rearranges the base-field vectors from which the lowest LogUp layers are computed.

use crate::packed::wide::Term;
use crate::packed::{PackedM31, Registers, cast_packs, cast_packs_mut, vectorised};
use obelysk_protocol::field::QM31;

/// A base-field vector that is split into the values of the even and the odd fractions.
pub(super) struct Halves(pub Vec<PackedM31>);

impl Halves {
    pub fn new(registers: Registers, values: &[PackedM31]) -> Self {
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

    /// Returns the even fractions' values for child 0, and the odd fractions' for child 1.
    pub fn of(&self, child: usize) -> &[PackedM31] {
        let len = self.0.len() / 2;
        &self.0[child * len..][..len]
    }
}

/// A base-field vector as lines in the first variable of the sumcheck.
pub(super) struct BaseLines {
    at_zero: Halves,
    pub slopes: Halves,
}

impl BaseLines {
    pub fn new(registers: Registers, values: &[PackedM31]) -> Self {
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
    pub fn push_terms<'a>(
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
