//! Verifies all matrix products and sums of a segment in one sumcheck (Thaler 2013) of degree 3,
//! low bits first. Mirrors `protocol/src/verifier/product.rs`.
//!
//! `sum_m lambda^m acc_m = sum_y sum_m lambda^m prod factors_m(y) prod_{j >= vars_m} (1 - y_j)`.
//!
//! Here `acc_m` is the claimed value (accumulator) of product `m`, which sums over the first
//! `vars_m` bits of `y`, and `lambda` is the batching challenge. The sumcheck ends at the point
//! `kappa`. `q` is the size of QM31.

use crate::field::kernel::not_step;
use crate::field::{QM31, mul_add, one, zero};
use crate::points::{Points, Rows, eq_factor, real_tokens, selection_eval};
use crate::program::Circuit;
use crate::words::{Words, WordsTrait};
use crate::transcript::{Transcript, TranscriptTrait};

/// Absorbs the accumulators and draws lambda. Returns lambda and the sumcheck's initial claim.
pub fn claim(ref t: Transcript, accumulators: Span<QM31>) -> (QM31, QM31) {
    t.absorb_felts('product.accumulators', accumulators);
    let lambda = t.draw('product.lambda');
    (lambda, batched(accumulators, lambda))
}

/// Returns `sum_m lambda^m acc_m`.
pub fn batched(mut accumulators: Span<QM31>, lambda: QM31) -> QM31 {
    let mut claim = zero();
    while let Option::Some(a) = accumulators.pop_back() {
        claim = mul_add(claim, lambda, *a);
    }
    claim
}

/// Reads the products and returns their batched value at kappa, which must be the reduced claim.
///
/// # Soundness
/// The error is `3 / q` per round and `products / q` for lambda. The caller must absorb the claims
/// and weights, and prove them.
#[inline(never)]
pub fn sum(
    ref w: Words, c: Box<Circuit>, rows: Rows, points: Box<Points>, lambda: QM31, claims: Span<QM31>, weights: Span<QM31>,
) -> QM31 {
    let corners = corners(points.kappa);
    let selections = selections(c, rows, points);
    let (mut power, mut expected, mut left) = (one(), zero(), c.header.products);
    while left != 0 {
        let vars = w.next();
        let mut value = *corners.at(points.kappa.len() - vars);
        let mut factors = w.next();
        while factors != 0 {
            value = value * factor(ref w, c, selections, points, claims, weights);
            factors -= 1;
        }
        expected = mul_add(power, value, expected);
        power = power * lambda;
        left -= 1;
    }
    expected
}

/// Evaluates every selection at kappa once, because each is a factor of many products.
#[inline(never)]
fn selections(c: Box<Circuit>, rows: Rows, points: Box<Points>) -> Span<QM31> {
    let (mut out, mut left) = (array![], c.selections);
    while let Option::Some(s) = left.pop_front() {
        out.append(selection_eval(c, s, rows, points));
    }
    out.span()
}

/// Returns `prod_{j >= len - i} (1 - z_j)` for each i from 0 to `len`.
pub fn corners(mut z: Span<QM31>) -> Span<QM31> {
    let mut product = one();
    let mut out: Array<QM31> = array![product];
    while let Option::Some(v) = z.pop_back() {
        product = not_step(product, *v);
        out.append(product);
    }
    out.span()
}

/// Reads a factor and returns its value at kappa.
#[inline(never)]
fn factor(
    ref w: Words, c: Box<Circuit>, selections: Span<QM31>, points: Box<Points>, claims: Span<QM31>, weights: Span<QM31>,
) -> QM31 {
    // The kinds are a claimed value of an input, a claimed value of a weight matrix, an `eq`
    // polynomial, a selection (a public matrix of zeros and ones), and the indicator of the rows
    // that are not padding.
    match w.next() {
        0 => *claims.at(w.next()),
        1 => *weights.at(w.next()),
        2 => eq_factor(ref w, points),
        3 => *selections.at(w.next()),
        4 => real_tokens(c, points),
        _ => core::panic_with_felt252('kind of factor'),
    }
}
