//! Adds the small steps that a delta slice repeats: roundings, decays and wrapping sums.

use super::super::super::builder::{Builder, Window};
use super::super::super::expr::{Expr, Source};
use super::super::projection::WINDOW;
use super::super::residual::Carry;
use super::tables::{DECAY_LOG, decay_table, overflow_table};

/// Number of bits of the low limb of an update or a state. It is centred on zero.
pub const LIMB_BITS: u8 = 10;
/// Number of bits of an update.
pub const UPDATE_BITS: u8 = 20;
/// Number of bits of an entry of the state.
pub const STATE_BITS: u8 = 22;
/// Number of bits of a head's output.
pub const OUTPUT_BITS: u8 = 26;
/// Number of bits that are rounded off the high accumulator of an update or a state.
pub const SETTLE_SHIFT: u8 = DECAY_LOG as u8 - LIMB_BITS;
/// An index whose decay is 0, even after any clock within a chunk is subtracted from it.
pub const FAR: i32 = (1 << 20) + (1 << DECAY_LOG);
/// Number of bits of an index's multiple of 2^14. No index reaches `2 FAR - 2^15`.
const FAR_BITS: usize = 7;

/// Largest length of a norm's output.
pub(super) const NORM_LENGTH: i64 = 32_320;

pub(super) const fn symmetric(bound: i64) -> Window {
    (-bound, bound)
}

const fn signed_bits(bits: u8) -> Window {
    (-(1 << (bits - 1)), (1 << (bits - 1)) - 1)
}

/// Adds the two limbs of a number with `bits` bits.
pub(super) fn limb_columns(
    builder: &mut Builder,
    [low, high]: [String; 2],
    log_size: usize,
    bits: u8,
) -> [u32; 2] {
    [(low, LIMB_BITS), (high, bits - LIMB_BITS)]
        .map(|(name, bits)| builder.bound_column(&name, log_size, signed_bits(bits)))
}

/// Returns the number that two limbs stand for.
pub(super) fn joined([low, high]: [Expr; 2]) -> Expr {
    low + high.scale(1 << LIMB_BITS)
}

/// Rounds `shift` bits off `value`, and returns the column of the 16-bit result.
pub(super) fn round(
    builder: &mut Builder,
    name: &str,
    value: Expr,
    shift: usize,
    log_size: usize,
) -> u32 {
    round_where(builder, name, value, shift, log_size, None)
}

/// Like [`round`], but leaves the result free in the rows where a public mask is 0.
pub(super) fn round_where(
    builder: &mut Builder,
    name: &str,
    value: Expr,
    shift: usize,
    log_size: usize,
    mask: Option<Source>,
) -> u32 {
    let result = builder.bound_column(name, log_size, WINDOW);
    let remainder = value + Expr::constant(1 << (shift - 1)) - Expr::col(result).scale(1 << shift);
    let range = builder.range_table(shift);
    builder.lookup_over_integers(name, range, vec![remainder], log_size, mask, &[]);
    result
}

/// Requires that `result` is the accumulator with `shift` bits rounded off, wrapped to 16 bits.
///
/// # Soundness
/// The caller must bound `result` to 16 bits. The lookup is meant mod p: result and table then have
/// fewer than p combinations, so any residue that the weights give has at most one.
pub(super) fn require_wrapped(
    builder: &mut Builder,
    accumulator: Expr,
    result: u32,
    shift: u8,
    log_size: usize,
) {
    let rest = accumulator + Expr::constant(1 << (shift - 1)) - Expr::col(result).scale(1 << shift);
    let table = overflow_table(builder, shift, 16);
    builder.lookup(table, vec![rest], log_size, false);
}

/// Returns the column of `2^14 exp(-index / 1024)`, for an index in `[0, 2^21)`.
pub(super) fn fade(builder: &mut Builder, name: &str, index: Expr, log_size: usize) -> u32 {
    let far = builder.bound_column(&format!("{name}.far"), log_size, (0, (1 << FAR_BITS) - 1));
    let decay = builder.column(name, log_size);
    let table = decay_table(builder);
    let tuple = vec![
        index - Expr::col(far).scale(1 << DECAY_LOG),
        Expr::col(decay),
    ];
    builder.lookup_over_integers(name, table, tuple, log_size, None, &[]);
    // Without this, a prover could revive a decay that has ended.
    builder.force_zero(name, Expr::col(far) * Expr::col(decay), log_size);
    decay
}

/// Requires that `result`, which has `bits` bits, is `(2^10 high + low) / 2^14`, rounded and wrapped.
/// Neither accumulator may exceed 10^9.
pub(super) fn settle(
    builder: &mut Builder,
    name: &str,
    result: Expr,
    [low, high]: [Expr; 2],
    bits: u8,
    log_size: usize,
) {
    let [wrap, top] =
        ["wrap", "top"].map(|part| builder.column(&format!("{name}.{part}"), log_size));
    let table = overflow_table(builder, SETTLE_SHIFT, bits);
    builder.lookup(table, vec![Expr::col(wrap)], log_size, false);
    let half = Expr::constant(1 << (SETTLE_SHIFT - 1));
    let carry = result.scale(1 << SETTLE_SHIFT) + Expr::col(wrap) - high - half;
    Carry::new(builder, LIMB_BITS.into(), top).require(builder, name, carry, low, log_size);
}
