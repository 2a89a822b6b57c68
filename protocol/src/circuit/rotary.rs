//! Computes rotary position embeddings (RoPE) in integer arithmetic: cosine and sine of an angle
//! given in turns, coefficient tables, and bounds on rotated values.
//!
//! These functions accept any descriptor: a missing frequency or gain counts as zero. Validation is
//! left to registration.

use super::descriptor::{Decoder, Rotated};

/// Number of fractional bits in the results of [`cos_sin`].
pub const UNIT_LOG: u32 = 30;
/// Upper bound on the L2 norm of a normalisation layer's output.
pub const NORM_L2: i64 = 32_320;

/// Number of fractional bits used while evaluating the Taylor series.
const SERIES_BITS: u32 = 62;
/// `pi / 2` in units of 2^-62, rounded to nearest.
const HALF_PI: i64 = 7_244_019_458_077_122_842;
/// Number of series terms after the first. For angles up to an eighth of a turn, the next term is
/// below 2^-80.
const TERMS: i64 = 10;

/// Returns the cosine and sine of `turns / 2^64` of a full turn, in units of 2^-30.
///
/// Reduction to an eighth of a turn is exact; the series is evaluated with 62 fraction bits and
/// rounded once, so each result is within `1/2 + 2^-27` units of the real value, and multiples of a
/// quarter turn are exact.
#[must_use]
pub fn cos_sin(turns: u64) -> (i64, i64) {
    // Splits the angle into the nearest quarter turn and an offset, which `x` holds in radians.
    let quarter = turns.wrapping_add(1 << 61) >> 62;
    let offset_from_quarter = turns.wrapping_sub(quarter << 62).cast_signed();
    let x = fixed_mul(offset_from_quarter, HALF_PI);
    let square = fixed_mul(x, x);
    let one = 1i64 << SERIES_BITS;
    let mut cos = one;
    let mut sin = one;
    for k in (1..=TERMS).rev() {
        cos = one - fixed_mul(square, cos) / ((2 * k - 1) * 2 * k);
        sin = one - fixed_mul(square, sin) / (2 * k * (2 * k + 1));
    }
    let round = |v: i64| (v + (1 << (SERIES_BITS - UNIT_LOG - 1))) >> (SERIES_BITS - UNIT_LOG);
    let cos = round(cos);
    let sin = round(fixed_mul(x, sin));
    match quarter {
        0 => (cos, sin),
        1 => (-sin, cos),
        2 => (-cos, -sin),
        _ => (sin, -cos),
    }
}

fn fixed_mul(a: i64, b: i64) -> i64 {
    ((i128::from(a) * i128::from(b)) >> SERIES_BITS) as i64
}

/// Returns `floor((gain value + 2^29) / 2^30)`: a gain times a cosine or sine from [`cos_sin`],
/// rounded to the nearest integer.
#[must_use]
pub fn coefficients(gain: i32, value: i64) -> i32 {
    ((i64::from(gain) * value + (1 << (UNIT_LOG - 1))) >> UNIT_LOG) as i32
}

/// Returns the coefficient tables `[C_a, S_b, S_a, C_b]` for one part (a power-of-two group) of a
/// head's channel pairs, `pair_part` in `0..model.delta()`. `C` and `S` are the cosine and sine
/// times the gain of the channel in the subscript. The entry for row `t` and channel `c` of the
/// part, in `0..2^pair_log`, is at `t + c * positions.len()`.
///
/// Row `t` is rotated by the angle `positions[t] * frequencies[j]` (wrapping), where `j` is the
/// channel's index within its half of the head. `a` is channel `j` of a head and `b` is channel
/// `j + head_dim / 2`. `gain` is in the natural order of a head's channels.
#[must_use]
pub fn tables(model: &Decoder, gain: &[i32], positions: &[u32], pair_part: usize) -> [Vec<i32>; 4] {
    let channels = 1usize << model.pair_log();
    let half = model.head_dim as usize / 2;
    let mut out = [(); 4].map(|()| Vec::with_capacity(channels * positions.len()));
    for j in pair_part * channels..(pair_part + 1) * channels {
        let frequency = model.frequencies.get(j).copied().unwrap_or(0);
        let [first, second] = [j, j + half].map(|c| gain.get(c).copied().unwrap_or(0));
        for &position in positions {
            let (cos, sin) = cos_sin(u64::from(position).wrapping_mul(frequency));
            let row = [(first, cos), (second, sin), (first, sin), (second, cos)];
            for (column, (gain, value)) in out.iter_mut().zip(row) {
                column.push(coefficients(gain, value));
            }
        }
    }
    out
}

/// Bounds on rotated values that hold for every input and every angle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RotationBounds {
    /// Largest `|C_a a - S_b b|` or `|S_a a + C_b b|`, before the shift.
    pub product: i64,
    /// Largest magnitude of both channels of each pair: `head_dim / 2` entries.
    pub pairs: Vec<i64>,
    /// Largest L2 norm of one head.
    pub l2: i64,
}

/// Returns bounds on the output of a query or key projection after rotation.
///
/// Each coefficient is within `1/2 + 2^-15` of the gain times the real cosine or sine, so a product
/// is within `|a| + |b|` of the exact rotation of the pair `(G_a a, G_b b)`, where `G_a` and `G_b`
/// are the gains of the two channels.
///
/// - Without a head norm, `|a|, |b| <= Y`, the bound of the projection's range, so that pair has
///   length at most `Y sqrt(G_a^2 + G_b^2)`.
/// - With a head norm, the whole head, and hence `(a, b)`, has length at most 32320. The pair then
///   has length at most `32320 max(|G_a|, |G_b|)`, and `(1/2 + 2^-15)(|a| + |b|) <= 32320`. Over
///   the whole head, rounding the coefficients adds at most `(1 + 2^-14) 32320` in L2, and rounding
///   the shift adds half a unit per channel.
#[must_use]
pub fn rotation_bounds(projection: &Rotated) -> RotationBounds {
    let window = i64::from(projection.linear.lo)
        .abs()
        .max(i64::from(projection.linear.hi).abs());
    let (first, second) = projection
        .rotary
        .gain
        .split_at(projection.rotary.gain.len() / 2);
    let shift = projection.rotary.shift.clamp(1, 31);
    let magnitude = |g: i32| i64::from(g).abs();
    let mut product = 0;
    let pairs: Vec<i64> = first
        .iter()
        .zip(second)
        .map(|(&a, &b)| {
            let bound = if projection.norm.is_some() {
                NORM_L2 * (magnitude(a).max(magnitude(b)) + 1)
            } else {
                let gains = i128::from(a).pow(2) + i128::from(b).pow(2);
                ceil_sqrt(gains * i128::from(window).pow(2)) + 2 * window
            };
            product = product.max(bound);
            (bound + (1 << (shift - 1))) >> shift
        })
        .collect();
    let mut l2 = ceil_sqrt(pairs.iter().map(|&p| 2 * i128::from(p).pow(2)).sum());
    if projection.norm.is_some() {
        let gain = projection
            .rotary
            .gain
            .iter()
            .copied()
            .map(magnitude)
            .max()
            .unwrap_or(0);
        let rounding_l2 = ceil_sqrt(projection.rotary.gain.len() as i128) / 2 + 1;
        l2 = l2.min(((NORM_L2 * (gain + 2)) >> shift) + 1 + rounding_l2);
    }
    RotationBounds { product, pairs, l2 }
}

/// Returns a bound on the attention score `|sum q' k'|` over a head: the smaller of the bound from
/// the registered limits and the Cauchy-Schwarz bound.
#[must_use]
pub fn score_bound(q: &Rotated, k: &Rotated) -> i64 {
    let by_limit = i64::from(q.limit)
        .saturating_mul(i64::from(k.limit))
        .saturating_mul(q.rotary.gain.len() as i64);
    by_limit.min(rotation_bounds(q).l2.saturating_mul(rotation_bounds(k).l2))
}

/// Returns the square root, rounded up.
fn ceil_sqrt(square: i128) -> i64 {
    let square = square.unsigned_abs();
    let root = square.isqrt();
    i64::try_from(root + u128::from(root * root < square)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::super::descriptor::{HeadNorm, NormSpec, Requant, Rotary};
    use super::*;

    const UNIT: f64 = (1u64 << UNIT_LOG) as f64;

    fn test_angles() -> impl Iterator<Item = u64> {
        let near_boundaries = (0..64u64)
            .flat_map(|k| (0..5u64).map(move |d| (k << 58).wrapping_add(d).wrapping_sub(2)));
        near_boundaries.chain((0..200_000u64).map(|i| i.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
    }

    #[test]
    fn cosine_and_sine_are_within_half_a_unit() {
        for turns in test_angles() {
            let (cos, sin) = cos_sin(turns);
            // Using the signed fraction of a turn keeps the floating-point reference's angle error
            // below 2^-52.
            let x = turns.cast_signed() as f64 / 2f64.powi(64) * std::f64::consts::TAU;
            let error = (cos as f64 - x.cos() * UNIT)
                .abs()
                .max((sin as f64 - x.sin() * UNIT).abs());
            assert!(error < 0.5 + 2e-6, "{turns}: {error}");
        }
    }

    #[test]
    fn quarter_turns_are_exact_and_symmetric() {
        let one = 1 << UNIT_LOG;
        assert_eq!(
            [0u64, 1, 2, 3].map(|q| cos_sin(q << 62)),
            [(one, 0), (0, one), (-one, 0), (0, -one)]
        );
        for turns in test_angles() {
            let (cos, sin) = cos_sin(turns);
            assert_eq!(cos_sin(turns.wrapping_add(1 << 62)), (-sin, cos), "{turns}");
        }
    }

    #[test]
    fn coefficients_round_to_nearest() {
        assert_eq!(coefficients(1 << 14, 1 << 30), 1 << 14);
        assert_eq!(coefficients(-3, 1 << 29), -1);
        assert_eq!(coefficients(3, 1 << 29), 2);
        assert_eq!(coefficients(-(1 << 15), -(1 << 30)), 1 << 15);
    }

    fn rotated_projection(has_norm: bool, window: i32, gain: Vec<i32>, shift: u8) -> Rotated {
        let linear = Requant {
            e: 8,
            k: 8,
            m: Vec::new(),
            b: Vec::new(),
            lo: -window,
            hi: window,
        };
        let norm = has_norm.then_some(HeadNorm {
            norm: NormSpec { eps: 1 << 14 },
        });
        Rotated {
            linear,
            norm,
            rotary: Rotary { gain, shift },
            limit: 0,
        }
    }

    /// Returns the largest magnitude that any of `pairs` reaches over many angles, with the
    /// rounding that the integer model specifies.
    fn max_rotated(gains: [i32; 2], pairs: &[(i64, i64)], shift: u8) -> i64 {
        let mut worst = 0;
        for turns in (0..4096u64).map(|i| i.wrapping_mul(0x0123_4567_89ab_cdef)) {
            let (cos, sin) = cos_sin(turns);
            let at = |g: usize, v: i64| i64::from(coefficients(gains[g], v));
            for &(a, b) in pairs {
                let half = 1i64 << (shift - 1);
                let first = (at(0, cos) * a - at(1, sin) * b + half) >> shift;
                let second = (at(0, sin) * a + at(1, cos) * b + half) >> shift;
                worst = worst.max(first.abs()).max(second.abs());
            }
        }
        worst
    }

    #[test]
    fn rotation_bounds_are_valid_and_tight() {
        for (gains, shift) in [
            ([16_384, 16_384], 14),
            ([32_768, -20_000], 17),
            ([3, 1], 1),
            ([-32_768, 0], 16),
        ] {
            let bound =
                rotation_bounds(&rotated_projection(false, 2000, gains.to_vec(), shift)).pairs[0];
            let corners = [
                (2000, 2000),
                (-2000, 2000),
                (2000, -2000),
                (-2000, -2000),
                (2000, 0),
                (0, -2000),
            ];
            let observed = max_rotated(gains, &corners, shift);
            assert!(observed <= bound, "{gains:?}: {observed} > {bound}");
            assert!(
                observed * 100 >= bound * 98 || shift == 1,
                "{gains:?}: {observed} of {bound}"
            );
            let normed =
                rotation_bounds(&rotated_projection(true, 32_767, gains.to_vec(), shift)).pairs[0];
            let on_circle = [
                (32_320, 0),
                (0, 32_320),
                (22_853, 22_853),
                (-22_853, 22_853),
            ];
            let observed = max_rotated(gains, &on_circle, shift);
            assert!(
                observed <= normed && observed * 100 >= normed * 70,
                "{gains:?}: {observed} of {normed}"
            );
        }
    }

    #[test]
    fn a_norm_bounds_whole_heads() {
        let gains = vec![16_384; 128];
        let with_norm = rotation_bounds(&rotated_projection(true, 32_767, gains.clone(), 14));
        let without_norm = rotation_bounds(&rotated_projection(false, 32_320, gains, 14));
        assert!(with_norm.l2 < 32_340 && with_norm.pairs[0] < 32_340);
        assert!(without_norm.l2 > 300_000);
        let mut normed = rotated_projection(true, 32_767, vec![16_384; 128], 14);
        normed.limit = 32_339;
        assert_eq!(score_bound(&normed, &normed), with_norm.l2 * with_norm.l2);
        normed.limit = 100;
        assert_eq!(score_bound(&normed, &normed), 128 * 100 * 100);
    }
}
