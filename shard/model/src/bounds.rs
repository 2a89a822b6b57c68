//! Defines the integer bounds that make a model provable. The quantiser uses them to choose
//! parameters, and the model check uses them to reject models.
//!
//! All bounds are on integers; p = 2^31 - 1 is the modulus of the proof's field. A window is the
//! range that a value is allowed to take. Requantisation shifts an accumulator right by `e` bits
//! and then scales it by a multiplier `m`.

use crate::tables::NORM_L2;
use std::ops::RangeInclusive;

/// The proof's modulus.
pub const P: i64 = (1 << 31) - 1;
/// Allowed values of `e`, the right shift of an accumulator.
pub const E_RANGE: RangeInclusive<u8> = 4..=12;
/// Allowed values of the requantisation multiplier m.
pub(crate) const M_RANGE: RangeInclusive<i32> = 1..=255;
/// Largest weight magnitude.
pub(crate) const WEIGHT_MAX: i64 = 127;
/// Largest embedding sum: the word, position and token type embeddings, each at full scale.
pub(crate) const EMBED_SUM_MAX: i64 = 3 * WEIGHT_MAX;
/// Smallest eps of a norm. Even an all-zero row must have an inverse square root.
pub(crate) const NORM_EPS_MIN: u64 = 1 << 14;
/// Largest eps of a norm. For every wide norm, the model check also ensures that eps plus the sum
/// of squares stays within the circuit's `MAX_SUM_OF_SQUARES`. Norms with two limbs allow less,
/// which the circuit enforces at registration.
pub(crate) const NORM_EPS_MAX: u64 = 1 << 56;
/// Largest width of an encoder.
pub(crate) const ENCODER_WIDTH_MAX: u32 = 8192;
/// Largest width of a decoder. Up to a width of 16,512, a sum of limb products together with its
/// two parts stays below p.
pub(crate) const DECODER_WIDTH_MAX: u32 = 16_384;
/// Largest residual shift, which keeps the scaled sum below `2^30`. At registration the circuit
/// checks whether the following norm can accept the result; an encoder's norm allows shifts up
/// to 6.
pub(crate) const RESIDUAL_SHIFT_MAX: u8 = 7;

/// Returns the largest accumulator magnitude for which requantisation by `2^e` has exactly one
/// witness mod p.
#[must_use]
pub fn accumulator_limit(e: u8) -> i64 {
    // The circuit writes the accumulator as a 16-bit result times `2^e`, of magnitude at most
    // `tau`, plus an overflow of magnitude at most `top` and a remainder. `no_wrap` keeps that
    // equation below p, and `covered` keeps the accumulator within the range that it can express.
    let tau = 1i64 << (15 + e);
    let top = 1i64 << 30;
    let no_wrap = P - 1 - (top + tau + (1 << e));
    let covered = top - tau - (1 << (e - 1));
    no_wrap.min(covered)
}

/// Returns the largest Q with `4 d_h Q^2 + 3 * 2^(16+g) < p`, where `d_h` is `head_dim` and `g` is
/// `score_shift`. Queries and keys clipped to Q give attention scores that cannot wrap.
#[must_use]
pub fn score_window(head_dim: u32, score_shift: u8) -> i32 {
    let headroom = P - 1 - (3i64 << (16 + score_shift.min(12)));
    let q = (headroom / (4 * i64::from(head_dim.max(1)))).max(0) as u64;
    q.isqrt().min(32_767) as i32
}

/// Returns whether the equation for `2^shift x + rho` (a residual sum `x` and its rounding
/// remainder `rho`) keeps `|x| < 127 * 2^16`, given the largest magnitude of its right-hand side.
#[must_use]
pub(crate) fn residual_fits(magnitude: i64, shift: u8) -> bool {
    magnitude + (1 << shift) < 254i64 << (shift + 15)
}

/// Returns the Cauchy-Schwarz bound on the product of one weight row `q` with a norm's output:
/// `ceil(||q||_2) * 32320`, where 32320 (`NORM_L2`) bounds the L2 norm of that output. A norm
/// reader is a matrix whose input is a norm's output.
#[must_use]
pub(crate) fn norm_reader_bound(row: &[i8]) -> i64 {
    let sum_of_squares: u64 = row
        .iter()
        .map(|&q| u64::from(q.unsigned_abs()).pow(2))
        .sum();
    let root = sum_of_squares.isqrt();
    let ceil = if root * root == sum_of_squares {
        root
    } else {
        root + 1
    };
    ceil as i64 * NORM_L2
}

/// Returns the largest `|sum q_k x_k|` over inputs `x_k` in `[lo, hi]`, where `q_k` are the weights
/// in `row`.
#[must_use]
pub fn window_bound(row: &[i8], lo: i64, hi: i64) -> i64 {
    let (min_sum, max_sum) = row_span(row, &vec![(lo, hi); row.len()]);
    max_sum.abs().max(min_sum.abs())
}

/// Returns the smallest and largest `sum q_k x_k`, where each input `x_k` ranges over its own
/// interval in `windows`.
#[must_use]
pub(crate) fn row_span(row: &[i8], windows: &[(i64, i64)]) -> (i64, i64) {
    let mut max_sum = 0i64;
    let mut min_sum = 0i64;
    for (&q, &(lo, hi)) in row.iter().zip(windows) {
        let a = i64::from(q) * lo;
        let b = i64::from(q) * hi;
        max_sum += a.max(b);
        min_sum += a.min(b);
    }
    (min_sum, max_sum)
}

/// Returns the minimum and maximum of an activation table.
#[must_use]
pub(crate) fn activation_window(table: &[i16]) -> (i64, i64) {
    let lo = table.iter().copied().min().unwrap_or(0);
    let hi = table.iter().copied().max().unwrap_or(0);
    (i64::from(lo), i64::from(hi))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn score_windows_for_common_head_dimensions_match_the_documentation() {
        assert_eq!(
            [32, 64, 128].map(|d| score_window(d, 7)),
            [4071, 2879, 2035]
        );
    }

    #[test]
    fn accumulator_limits_satisfy_both_conditions_and_are_tight() {
        for e in E_RANGE {
            let h = 1i64 << (14 - e);
            let l = (1i64 << (16 + e)) * h + (1 << (15 + e)) + (1 << e);
            let satisfies_both = |b: i64| {
                l + b < P && b + (1 << (e - 1)) <= (1i64 << (16 + e)) * h - (1 << (15 + e))
            };
            assert!(
                satisfies_both(accumulator_limit(e)) && !satisfies_both(accumulator_limit(e) + 1),
                "e = {e}"
            );
        }
    }

    #[test]
    fn row_bounds_match_hand_computed_values() {
        assert_eq!(norm_reader_bound(&[3, -4]), 5 * NORM_L2);
        assert_eq!(norm_reader_bound(&[1, 1]), 2 * NORM_L2);
        assert_eq!(window_bound(&[2, -3], -1, 10), 32);
    }
}
