//! Computes the softmax's exponential table, `E(i) = round(2^18 e^(-i / 4096))`. It uses only
//! integer arithmetic, so the table is the same on every machine.

use std::sync::{Arc, LazyLock};

use super::attention::ExpTables;
use super::int16::RopeCache;
use super::rotation_cache::RotationCache;

/// Number of fractional bits of the running product. Rounding over 65,536 steps loses at most 17 of
/// them.
const FRACTION_BITS: u32 = 96;
/// Number of table rows over which the exponent falls by 1.
const STEPS_PER_UNIT: u128 = 4096;
const ROWS: usize = 1 << 16;

/// Multiplies fixed-point numbers: returns `floor(a b / 2^96)` for `a, b <= 2^96`.
fn fixed_mul(a: u128, b: u128) -> u128 {
    let low = u128::from(u64::MAX);
    let a1 = a >> 64;
    let a0 = a & low;
    let b1 = b >> 64;
    let b0 = b & low;
    let middle = ((a0 * b0) >> 64) + a1 * b0 + a0 * b1;
    ((a1 * b1) << 32) + (middle >> 32)
}

/// Computes `e^(-1/4096)` in fixed point from its Taylor series.
fn step_factor() -> u128 {
    let mut term = 1u128 << FRACTION_BITS;
    let mut sum = term;
    for k in 1.. {
        term /= STEPS_PER_UNIT * k;
        if term == 0 {
            break;
        }
        sum = if k % 2 == 1 { sum - term } else { sum + term };
    }
    sum
}

/// `E(-1) = round(2^18 e^(1/4096))`.
const EXP_AT_MINUS_ONE: i32 = 262_208;
/// `E(-1)` for int16 decoders: `round(2^15 e^(1/1024))`.
const INT16_EXP_AT_MINUS_ONE: i32 = 32_800;
/// `E(-1)` for fine attention: `round(2^20 e^(1/1024))`.
const FINE_EXP_AT_MINUS_ONE: i32 = 1_049_601;

/// Returns the tables `E(i)` and `E(i - 1)` of both exponentials, with empty rotary caches.
/// Encoders and int8 decoders use `i` in `[0, 2^16)`; int16 decoders use
/// `E(i) = round(2^15 e^(-i / 1024))` with `i` in `[0, 2^14)`.
#[must_use]
pub fn exp_tables() -> ExpTables {
    let [[at, before], int16, _] = COLUMNS.clone();
    ExpTables {
        at,
        before,
        language: int16,
        rotations: RotationCache::default(),
        rope_cache: RopeCache::default(),
    }
}

/// Returns `E(i)` and `E(i - 1)` of fine attention, where `E(i) = round(2^20 e^(-i / 1024))`.
pub(super) fn fine_exp_columns() -> [Arc<Vec<i32>>; 2] {
    COLUMNS[2].clone()
}

/// The tables are constants, so they are computed once per process.
static COLUMNS: LazyLock<[[Arc<Vec<i32>>; 2]; 3]> = LazyLock::new(compute_columns);

/// Computes `[E(i), E(i - 1)]` for encoders and int8 decoders, for int16 decoders, and for fine
/// attention.
fn compute_columns() -> [[Arc<Vec<i32>>; 2]; 3] {
    let step = step_factor();
    let mut value = 1u128 << FRACTION_BITS;
    let mut at = Vec::with_capacity(ROWS);
    let mut int16 = Vec::with_capacity(ROWS / 4);
    let mut fine = Vec::with_capacity(ROWS / 4);
    let rounded =
        |value: u128, bits: u32| (((value >> (FRACTION_BITS - 1 - bits)) + 1) >> 1) as i32;
    for i in 0..ROWS {
        at.push(rounded(value, 18));
        // One step of the int16 table equals four steps of this table.
        if i % 4 == 0 {
            int16.push(rounded(value, 15));
            fine.push(rounded(value, 20));
        }
        value = fixed_mul(value, step);
    }
    [
        (at, EXP_AT_MINUS_ONE),
        (int16, INT16_EXP_AT_MINUS_ONE),
        (fine, FINE_EXP_AT_MINUS_ONE),
    ]
    .map(|(at, first)| {
        let before = std::iter::once(first)
            .chain(at[..at.len() - 1].iter().copied())
            .collect();
        [Arc::new(at), Arc::new(before)]
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equals_floating_point_where_that_is_unambiguous() {
        let tables = exp_tables();
        let mut compared = 0;
        for i in 0..ROWS {
            let exact = 262_144.0 * (-(i as f64) / 4096.0).exp();
            if (exact - exact.floor() - 0.5).abs() > 1e-6 {
                assert_eq!(tables.at[i], exact.round() as i32, "row {i}");
                compared += 1;
            }
        }
        assert!(compared > ROWS - 10);
        assert_eq!(
            tables.before[0],
            (262_144.0 * (1.0f64 / 4096.0).exp()).round() as i32
        );
        assert_eq!(tables.at.iter().rposition(|&v| v > 0), Some(53_943));
        assert!(tables.at.windows(2).all(|w| w[0] >= w[1]));
    }

    #[test]
    fn int16_table_matches_the_coarser_exponential() {
        let [at, before] = exp_tables().language;
        for (i, &v) in at.iter().enumerate() {
            let exact = 32_768.0 * (-(i as f64) / 1024.0).exp();
            assert!((exact - f64::from(v)).abs() < 0.5 + 1e-6, "row {i}: {v}");
        }
        assert_eq!(
            before[0],
            (32_768.0 * (1.0f64 / 1024.0).exp()).round() as i32
        );
        assert_eq!(
            (at.len(), before.len(), before[1..] == at[..at.len() - 1]),
            (1 << 14, 1 << 14, true)
        );
        assert_eq!(at.iter().rposition(|&v| v > 0), Some(11_356));
    }

    #[test]
    fn fine_table_matches_its_exponential_and_its_steps_bound_its_entries() {
        let [at, before] = fine_exp_columns();
        let exact = |i: f64| (1_048_576.0 * (-i / 1024.0).exp()).round() as i32;
        for (i, (&at, &before)) in at.iter().zip(before.iter()).enumerate() {
            assert_eq!([at, before], [i as f64, i as f64 - 1.0].map(exact), "{i}");
            // These bounds keep a row's sums from wrapping, and its slacks within 16 bits.
            let step = before - at;
            assert!((0..=1025).contains(&step) && at <= 1024 * (step + 1), "{i}");
            assert!(1023 * (step - 1) <= at, "{i}");
        }
        assert_eq!(at.len(), 1 << 14);
        assert_eq!(at.iter().rposition(|&v| v > 0), Some(14_905));
    }
}
