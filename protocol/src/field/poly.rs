//! Represents the univariate polynomial of a sumcheck round by its values at `0, 1, .., degree`,
//! with the value at 1 omitted.

use super::{Element, M31, P, QM31, ZERO, multiply, signed, signed_ext};
use std::ops::{AddAssign, Mul};

/// A round polynomial `s` of degree `D`, sent as its values at `0, 2, 3, .., D`.
///
/// The value at 1 is not sent: it is `claim - s(0)`, so the round equation `s(0) + s(1) = claim`
/// holds by construction and a wrong polynomial only shows in the final claim, as in every
/// compressed sumcheck.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoundPoly<const D: usize, V = QM31>(pub [V; D]);

impl<const D: usize> RoundPoly<D> {
    /// Builds the message from all values `s(0), s(1), .., s(D)`.
    #[must_use]
    pub fn from_values(values: &[QM31]) -> Self {
        debug_assert_eq!(values.len(), D + 1);
        let mut out = [ZERO; D];
        let mut sent = values.iter().enumerate().filter(|(i, _)| *i != 1);
        for slot in &mut out {
            if let Some((_, &v)) = sent.next() {
                *slot = v;
            }
        }
        Self(out)
    }

    /// Returns the Lagrange coefficient of `s(i)` in `s(r)`, for the nodes `0..=D`.
    fn lagrange_coefficient<E: Element>(i: usize, r: E) -> E {
        let others = || (0..=D as i64).filter(move |&j| j != i as i64);
        let numerator = others().map(|j| r - signed_ext(j).into()).reduce(multiply);
        let scale = others().fold(signed(1), |scale, j| scale * small_inverse(i as i64 - j));
        numerator.unwrap_or(E::ONE) * scale
    }
}

/// Returns `1 / n`. The differences of nodes up to 4 need no exponentiation.
fn small_inverse(n: i64) -> M31 {
    let p = i64::from(P);
    let inverse = match n.abs() {
        1 => 1,
        2 => (p + 1) / 2,
        3 => (2 * p + 1) / 3,
        4 => (p + 1) / 4,
        _ => return signed(n).inverse(),
    };
    signed(if n < 0 { -inverse } else { inverse })
}

impl<const D: usize, V: Copy> RoundPoly<D, V> {
    /// Returns `s(r)`, given the claim `s(0) + s(1)`. `F` is a field element or a linear form, so
    /// this also works in zero-knowledge proofs, where sent values are masked by one-time pads.
    #[must_use]
    pub fn eval<F: From<V> + AddAssign + Mul<QM31, Output = F>>(&self, claim: F, r: QM31) -> F {
        self.eval_at(claim, r)
    }

    /// Like [`Self::eval`], on any machine.
    #[must_use]
    pub(crate) fn eval_at<E, F>(&self, claim: F, r: E) -> F
    where
        E: Element,
        F: From<V> + AddAssign + Mul<E, Output = F>,
    {
        // s(1) = claim - s(0), so the coefficient of s(1) multiplies the claim and is subtracted
        // from that of s(0).
        let at_one = RoundPoly::<D>::lagrange_coefficient(1, r);
        let mut value = claim * at_one;
        for (i, &sent) in self.0.iter().enumerate() {
            let weight = if i == 0 {
                RoundPoly::<D>::lagrange_coefficient(0, r) - at_one
            } else {
                RoundPoly::<D>::lagrange_coefficient(i + 1, r)
            };
            value += F::from(sent) * weight;
        }
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interpolates_exactly() {
        let r = QM31::from_u32_unchecked(9, 8, 7, 6);
        let f = |x: QM31| x * x * x * x - x * x + signed_ext(5);
        let values: Vec<QM31> = (0..5).map(|i| f(signed_ext(i))).collect();
        let p = RoundPoly::<4>::from_values(&values);
        assert_eq!(p.eval(values[0] + values[1], r), f(r));
    }
}
