//! Fills the columns of the two requantisations, which round an accumulator to a saturated 16-bit
//! value: R1, with one accumulator, and R2, with one for each limb of the input.

use super::ColumnBuilder;

/// Fills the columns of R1, where t is the accumulator divided by `2^shift` and rounded: `tau` is t
/// wrapped to 16 bits, `s` flags an overflow, `c` is the saturation value, and `v` holds the
/// remainder and the overflow bits.
pub(crate) fn fill_rounding(builder: &mut ColumnBuilder<'_>, name: &str, shift: u8, acc: &[i32]) {
    let parts = |k: usize| {
        let biased = i64::from(acc[k]) + (1i64 << (shift - 1));
        let t = biased >> shift;
        let remainder = biased & ((1 << shift) - 1);
        let high = (t + (1 << 15)) >> 16;
        (remainder + (high << (16 + shift)), high, t - (high << 16))
    };
    builder.fill(name, ".v", acc.len(), |k| parts(k).0);
    builder.fill(name, ".s", acc.len(), |k| i64::from(parts(k).1 != 0));
    builder.fill(name, ".c", acc.len(), |k| saturation_value(parts(k).1));
    builder.fill(name, ".tau", acc.len(), |k| parts(k).2);
}

/// Fills the columns of R2 from the accumulators of both limbs (`circuit::wide`). Here t is
/// `low + 2^8 high` divided by `2^shift` and rounded, with remainder `r`. `d` pads `high` up to a
/// multiple of `2^(shift - 8)`, and `h` is t minus that quotient. `top` holds the overflow bits, so
/// `t = 2^16 top + tau`; `s` and `c` are as in R1.
pub(crate) fn fill_wide_rounding(
    builder: &mut ColumnBuilder<'_>,
    name: &str,
    shift: u8,
    low: &[i32],
    high: &[i32],
) {
    let count = low.len().min(high.len());
    let total = |k: usize| i64::from(low[k]) + (i64::from(high[k]) << 8) + (1i64 << (shift - 1));
    let unit = shift - 8;
    let d = |k: usize| -i64::from(high[k]) & ((1 << unit) - 1);
    let t = |k: usize| total(k) >> shift;
    let top = |k: usize| (t(k) + (1 << 15)) >> 16;
    builder.fill(name, ".r", count, |k| total(k) & ((1 << shift) - 1));
    builder.fill(name, ".d", count, d);
    builder.fill(name, ".h", count, |k| {
        t(k) - ((i64::from(high[k]) + d(k)) >> unit)
    });
    builder.fill(name, ".top", count, top);
    builder.fill(name, ".s", count, |k| i64::from(top(k) != 0));
    builder.fill(name, ".c", count, |k| saturation_value(top(k)));
    builder.fill(name, ".tau", count, |k| t(k) - (top(k) << 16));
}

/// Returns the saturation value, given the bits of t above the lowest 16. It is 0 if t does not
/// overflow.
fn saturation_value(high: i64) -> i64 {
    match high {
        0 => 0,
        h if h > 0 => i16::MAX.into(),
        _ => i16::MIN.into(),
    }
}
