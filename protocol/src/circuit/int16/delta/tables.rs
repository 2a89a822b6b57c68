//! Computes the functions of a delta slice (`docs/specification/delta-rule.md`, "Tables").
//!
//! All follow in integers from the powers of one constant, so a registration stores none of them.
//! Executors index them directly, and circuits look them up.

use super::super::super::builder::Builder;
use super::super::super::table::{Field, RowIndex, Table, TableColumn};
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};

/// The fractional bits that the result of a convolution can have.
pub const SILU_FRACTIONS: RangeInclusive<u8> = 4..=FINEST_FRACTION;
/// The fractional bits that a gate can have. With more, the table would miss the softplus's tail.
pub const GATE_FRACTIONS: RangeInclusive<u8> = 4..=10;
/// Number of fractional bits that SiLU adds to those of its input.
pub const SILU_EXTRA_BITS: usize = 3;
/// log2 of 1 in a decay, and in every factor of a state or an update.
pub const DECAY_LOG: usize = 14;
/// The first index at which [`decays`] is 0.
pub const DECAY_END: i32 = 10_647;
/// Largest decay of one token, in 2^-24 nats. With a carried fraction it still has 28 bits.
pub const MAX_RATE: i32 = (1 << 28) - (1 << 14);

const FINEST_FRACTION: u8 = 18;
/// `floor(2^64 exp(-2^-18))`.
const FINEST_STEP: u128 = 0xffff_c000_07ff_ff55;
/// The clock counts in steps of 2^-10 nats.
const CLOCK_FRACTION: u8 = 10;
/// `2^14 (2^15 / 32000)^2`: a strength of 1, for keys that are 32,000 long in place of 2^15.
pub(super) const FULL_STRENGTH: i128 = 17_180;
/// Number of rows on each side of zero.
const HALF_ROWS: usize = 1 << 15;

const TAG_SLOWNESS: u32 = 480;
const TAG_STRENGTH: u32 = 481;
const TAG_RATE: u32 = 482;
const TAG_DECAY: u32 = 483;
/// Base tags, to which a table's parameters are added.
const TAG_OVERFLOW: u32 = 512;
const TAG_SILU: u32 = 640;
const TAG_SILU_BYTES: u32 = 660;

type Function = Arc<Vec<i32>>;

/// Returns `2^64 exp(-j / 2^fraction)` for j = 0, 1, ….
fn powers(fraction: u8) -> impl Iterator<Item = u128> {
    let step = (fraction..FINEST_FRACTION).fold(FINEST_STEP, |h, _| (h * h) >> 64);
    std::iter::successors(Some(1 << 64), move |q| Some((q * step) >> 64))
}

/// Returns `2^62 sigmoid(j / 2^fraction)` for all 16-bit j in ascending order.
fn sigmoids(fraction: u8) -> Vec<i128> {
    let sigmoid = |q: u128| ((1 << 126) / ((1 << 64) + q)) as i128;
    let upper: Vec<i128> = powers(fraction).take(HALF_ROWS + 1).map(sigmoid).collect();
    let lower = upper[1..].iter().rev().map(|value| (1 << 62) - value);
    lower.chain(upper[..HALF_ROWS].iter().copied()).collect()
}

const fn rounded(value: i128, bits: usize) -> i128 {
    (value + (1 << (bits - 1))) >> bits
}

fn function(values: impl Iterator<Item = i128>) -> Function {
    Arc::new(values.map(|value| value as i32).collect())
}

/// Returns the row of a 16-bit input.
#[must_use]
#[inline(always)]
pub const fn row(input: i16) -> usize {
    (input as i32 + HALF_ROWS as i32) as usize
}

/// SiLU, by [`row`].
#[derive(Debug)]
pub struct SiluTable {
    values: Function,
    /// The low byte of each value, and the rest.
    limbs: [Function; 2],
}

impl SiluTable {
    /// Returns the table for inputs with this many fractional bits, within [`SILU_FRACTIONS`].
    #[must_use]
    pub fn of(fraction: u8) -> &'static Self {
        static TABLES: [OnceLock<SiluTable>; FINEST_FRACTION as usize + 1] =
            [const { OnceLock::new() }; _];
        let fraction = fraction.min(FINEST_FRACTION);
        TABLES[usize::from(fraction)].get_or_init(|| {
            let inputs = sigmoids(fraction).into_iter().zip(-(HALF_ROWS as i128)..);
            let values = function(inputs.map(|(s, j)| rounded(s * j, 62 - SILU_EXTRA_BITS)));
            let limb = |part: fn(i32) -> i32| function(values.iter().map(|&v| part(v).into()));
            Self {
                limbs: [limb(|v| v & 255), limb(|v| v >> 8)],
                values,
            }
        })
    }

    /// Returns all values.
    #[must_use]
    pub fn values(&self) -> &[i32] {
        &self.values
    }
}

/// The functions of a head's two gates, by [`row`].
#[derive(Debug)]
#[non_exhaustive]
pub struct GateTables {
    /// `1024 ln(2^11 / softplus)`: an index of [`rates`], before a head's offset.
    pub slowness: Function,
    /// The sigmoid, with 20 fractional bits.
    pub sigmoid: Function,
    /// The sigmoid as a factor of two keys.
    pub strength: Function,
}

impl GateTables {
    /// Returns the tables for inputs with this many fractional bits, within [`GATE_FRACTIONS`].
    #[must_use]
    pub fn of(fraction: u8) -> &'static Self {
        static TABLES: [OnceLock<GateTables>; *GATE_FRACTIONS.end() as usize + 1] =
            [const { OnceLock::new() }; _];
        let fraction = fraction.min(*GATE_FRACTIONS.end());
        TABLES[usize::from(fraction)].get_or_init(|| Self::compute(fraction))
    }

    fn compute(fraction: u8) -> Self {
        let sigmoids = sigmoids(fraction);
        // In the unit of the sums below, these are 2^11 exp(-i / 1024).
        let thresholds = powers(CLOCK_FRACTION).take(HALF_ROWS);
        let thresholds: Vec<i128> = thresholds.map(|q| (q << (fraction + 9)) as i128).collect();
        // The softplus is the integral of the sigmoid.
        let slowness = sigmoids.iter().scan(0, |sum, &sigmoid| {
            *sum += sigmoid;
            let softplus = *sum - sigmoid / 2;
            Some(thresholds.partition_point(|&threshold| threshold > softplus) as i128)
        });
        Self {
            slowness: function(slowness),
            sigmoid: function(sigmoids.iter().map(|&s| rounded(s, 42))),
            strength: function(sigmoids.iter().map(|&s| rounded(s * FULL_STRENGTH, 62))),
        }
    }
}

/// Returns a token's decay in 2^-24 nats, for each sum of a slowness and a head's offset.
#[must_use]
pub fn rates() -> &'static Function {
    static TABLE: OnceLock<Function> = OnceLock::new();
    let rate = |q: u128| rounded(q as i128, 16).min(MAX_RATE.into());
    TABLE.get_or_init(|| function(powers(CLOCK_FRACTION).take(2 * HALF_ROWS).map(rate)))
}

/// Returns `2^14 exp(-i / 1024)` for i below 2^15.
#[must_use]
pub fn decays() -> &'static Function {
    static TABLE: OnceLock<Function> = OnceLock::new();
    let decay = |q: u128| rounded(q as i128, 64 - DECAY_LOG);
    TABLE.get_or_init(|| function(powers(CLOCK_FRACTION).take(HALF_ROWS).map(decay)))
}

/// Adds a table of functions of all 16-bit numbers from `offset` on.
fn function_table(
    builder: &mut Builder,
    name: &str,
    tag: u32,
    offset: i64,
    functions: &[&Function],
) -> usize {
    builder.table(name, tag, 16, RowIndex::First { offset }, || {
        let values = functions.iter().map(|&f| TableColumn::Function(f.clone()));
        std::iter::once(TableColumn::Identity { offset })
            .chain(values)
            .collect()
    })
}

const FIRST_SIGNED: i64 = -(HALF_ROWS as i64);

pub(super) fn silu_table(builder: &mut Builder, fraction: u8) -> usize {
    let name = format!("delta.silu.{fraction}");
    let tag = TAG_SILU + u32::from(fraction);
    let values = &SiluTable::of(fraction).values;
    function_table(builder, &name, tag, FIRST_SIGNED, &[values])
}

pub(super) fn silu_bytes_table(builder: &mut Builder, fraction: u8) -> usize {
    let name = format!("delta.silu.bytes.{fraction}");
    let tag = TAG_SILU_BYTES + u32::from(fraction);
    let limbs = SiluTable::of(fraction).limbs.each_ref();
    function_table(builder, &name, tag, FIRST_SIGNED, &limbs)
}

pub(super) fn slowness_table(builder: &mut Builder, fraction: u8) -> usize {
    let values = &GateTables::of(fraction).slowness;
    function_table(
        builder,
        "delta.slowness",
        TAG_SLOWNESS,
        FIRST_SIGNED,
        &[values],
    )
}

pub(super) fn strength_table(builder: &mut Builder, fraction: u8) -> usize {
    let tables = GateTables::of(fraction);
    let values = [&tables.sigmoid, &tables.strength];
    function_table(
        builder,
        "delta.strength",
        TAG_STRENGTH,
        FIRST_SIGNED,
        &values,
    )
}

pub(super) fn rate_table(builder: &mut Builder) -> usize {
    function_table(builder, "delta.rate", TAG_RATE, 0, &[rates()])
}

/// Returns the table of decays. Exactly 2^14 indices have the value 0, so that every larger index is
/// one of them plus one multiple of 2^14.
pub(super) fn decay_table(builder: &mut Builder) -> usize {
    static INDICES: OnceLock<Function> = OnceLock::new();
    let last = i128::from(DECAY_END) + (1 << DECAY_LOG) - 1;
    let indices = INDICES.get_or_init(|| function((0..HALF_ROWS as i128).map(|i| i.min(last))));
    let columns = || {
        [indices, decays()]
            .map(|f| TableColumn::Function(f.clone()))
            .into()
    };
    builder.table(
        "delta.decay",
        TAG_DECAY,
        15,
        RowIndex::First { offset: 0 },
        columns,
    )
}

/// Returns the table of the bits that a result of `bits` bits lacks: the `shift` that are rounded
/// off, and those that wrap around. With the result they cover every residue once.
pub(super) fn overflow_table(builder: &mut Builder, shift: u8, bits: u8) -> usize {
    let log_size = 31 - bits;
    let remainder = Field {
        from: 0,
        len: shift,
        scale: 1,
    };
    let wraps = Field {
        from: shift,
        len: log_size - shift,
        scale: 1 << (bits + shift),
    };
    let (index, columns) = Table::of_fields(&[(-(1 << 30), vec![remainder, wraps])]);
    let columns = builder.distinct(columns);
    let tag = TAG_OVERFLOW + 16 * u32::from(bits - 16) + u32::from(shift);
    let name = format!("delta.overflow.{shift}.{bits}");
    builder.table(&name, tag, log_size.into(), index, || columns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_within_a_step_of_the_real_functions() {
        let sigmoid = |x: f64| 1.0 / (1.0 + (-x).exp());
        for fraction in [4, 7, 10, 18] {
            let unit = f64::from(1 << fraction);
            for j in (i16::MIN..=i16::MAX).step_by(7) {
                let x = f64::from(j) / unit;
                let silu = f64::from(SiluTable::of(fraction).values()[row(j)]);
                assert!((silu - 8.0 * f64::from(j) * sigmoid(x)).abs() < 0.501);
                if !GATE_FRACTIONS.contains(&fraction) || x < -20.0 {
                    continue;
                }
                let gates = GateTables::of(fraction);
                let found = f64::from(gates.sigmoid[row(j)]);
                assert!((found - 1_048_576.0 * sigmoid(x)).abs() < 0.501);
                let softplus = x.max(0.0) + (-x.abs()).exp().ln_1p();
                let excess = f64::from(gates.slowness[row(j)]) - 1024.0 * (2048.0 / softplus).ln();
                assert!((-0.5..1.01).contains(&excess), "{fraction} {j} {excess}");
            }
        }
        for i in 0..HALF_ROWS {
            let real = (-(i as f64) / 1024.0).exp();
            assert!((f64::from(decays()[i]) - 16_384.0 * real).abs() < 0.501);
            assert_eq!(decays()[i] == 0, i as i32 >= DECAY_END);
            let rate = (2f64.powi(48) * real).min(MAX_RATE.into());
            assert!((f64::from(rates()[i]) - rate).abs() < 0.51);
        }
    }
}
