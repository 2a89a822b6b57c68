//! Constrains the int16 decoder's residual connections: the output of a branch (attention or
//! feed-forward) is projected and added to the residual stream `x`.
//!
//! The result is `x' = x + floor((A_1 + floor((A_0 + 2^(a-1)) / 2^a) + bias + half) / 2^t)` mod N.
//! `A_0` and `A_1` are the accumulators of the input's low limb (`a` bits) and high limb, and N is
//! the stream's modulus. `t` is the projection's shift, `half` is the rounding constant `2^(t-1)`
//! (0 if `t` is 0), and `r` below is a remainder in `[0, 2^a)`.
//!
//! With the carry `c = floor((A_0 + 2^(a-1)) / 2^a)`, two equations express this:
//!
//! - `A_0 + 2^(a-1) = r + 2^a c`
//! - `A_1 + c + bias + half = 2^t (x' - x) + T`
//!
//! In `T = rho + 2^t N H`, `rho` is the `t` dropped bits and `H` counts how often the stream
//! wrapped around. The accumulators are uncommitted sums, so `c` and `r` are expressions. Only the
//! limbs of `x'`, `T` and the bits of `c` above the low 16 are committed.

use super::super::builder::Builder;
use super::super::descriptor::ResidualProjection;
use super::super::expr::Expr;
use super::super::segment::Factor;
use super::super::table::{Field, Table};
use super::projection::{Projection, ProjectionInput};
use super::{Context, Limbs, StreamBits};

/// Upper bound on `|A_0|`. Registration checks it for every row of weights, against input limbs in
/// `[0, 2^a)`.
const MAX_LOW_ACCUMULATOR: i64 = (1 << 30) - (1 << 16);
/// log2 of the number of rows in the tables of pairs `(r, high bits of c)` and `(T, top limb)`.
const PAIR_LOG: usize = 15;
/// Tag of the byte-pair table. A tag separates a table's lookups from those of other tables.
const TAG_BYTES: u32 = 321;
/// Base tag of the carry tables; `a` is added to it.
const TAG_CARRY: u32 = 324;
/// Base tag of the wrap tables; `8 t + R - 24` is added to it, where `R` is the stream's bit width.
const TAG_WRAP: u32 = 344;

/// Returns log2 of `2^t N`, the amount by which one wraparound changes `T`.
const fn wrap_unit_log(bits: StreamBits, spec: &ResidualProjection) -> usize {
    bits.0 as usize + spec.shift as usize
}

/// Returns the largest `|A_0|` that has a witness. The bound is tighter with hidden weights,
/// because some values near the smallest carry then have no witness.
#[must_use]
pub const fn low_top(hidden_weights: bool, low: u8) -> i64 {
    if hidden_weights {
        (1 << 30) - (1 << (16 + low))
    } else {
        MAX_LOW_ACCUMULATOR
    }
}

/// Returns the largest admissible `|A_1 + c + bias + half|`: two wraparounds less than `T` can
/// count.
#[must_use]
pub const fn high_top(bits: StreamBits, spec: &ResidualProjection) -> i64 {
    let unit = wrap_unit_log(bits, spec);
    if unit > 28 {
        0
    } else {
        (1 << 30) - (2 << unit)
    }
}

/// Returns whether the equations stay below p for these bit widths.
pub(super) const fn is_supported(bits: StreamBits, spec: &ResidualProjection) -> bool {
    spec.low >= 5 && spec.low <= 12 && wrap_unit_log(bits, spec) <= 28
}

/// The input of a branch's output projection, as claims on its two limbs.
pub(super) struct BranchInput {
    /// The low limb, then the high limb.
    pub limbs: [ProjectionInput; 2],
}

impl BranchInput {
    /// Wraps the claims on the limbs of a dense projection's input.
    pub(crate) fn dense(limbs: [Factor; 2]) -> Self {
        Self {
            limbs: limbs.map(ProjectionInput::Dense),
        }
    }
}

/// Rounds `shift` bits off one token block of the stream `x`, and returns the coarser stream.
pub(super) fn coarsen(
    builder: &mut Builder,
    context: &Context<'_>,
    token_block: usize,
    x: &[Expr],
    shift: u8,
) -> Vec<Expr> {
    if shift == 0 {
        return x.to_vec();
    }
    let log_size = context.tokens.log + context.channel_blocks().log;
    // The high limb has a spare bit, because the largest values round up to a power of two.
    let bound = 1i64 << (context.stream_bits().0 - 16 - shift);
    let round = |(i, value): (usize, &Expr)| {
        let name = format!("shifted.{}", token_block * x.len() + i);
        let low = builder.bound_column(&format!("{name}.0"), log_size, (0, 65_535));
        let high = builder.bound_column(&format!("{name}.1"), log_size, (-bound, bound - 1));
        let out = Expr::weighted([(low, 1), (high, 1 << 16)]);
        let remainder =
            value.clone() + Expr::constant(1 << (shift - 1)) - out.clone().scale(1 << shift);
        builder.virtual_range(&name, remainder, shift.into(), log_size, &[]);
        out
    };
    x.iter().enumerate().map(round).collect()
}

/// Adds a branch's projected output to one block of tokens of the residual stream `x`, and returns
/// the new stream.
pub(super) fn add_branch(
    builder: &mut Builder,
    context: &Context<'_>,
    name: &str,
    x: &[Expr],
    spec: &ResidualProjection,
    matrix: &Projection,
    branch_input: &BranchInput,
) -> Limbs {
    let accumulator = |builder: &mut Builder, name: &str, block: usize, limb: usize| {
        let input = &branch_input.limbs[limb];
        if limb == 0 {
            return matrix.sum(builder, name, block, input, MAX_LOW_ACCUMULATOR);
        }
        let bound = high_top(context.stream_bits(), spec);
        matrix.sum_with_bias(builder, name, block, input, bound, 1 << context.tokens.log)
    };
    add_accumulators(builder, context, name, x, spec, &accumulator)
}

/// Like [`add_branch`], for any accumulators. `accumulator` builds one from its name, block of
/// channels and limb. That of limb 0 must not exceed [`MAX_LOW_ACCUMULATOR`].
pub(super) fn add_accumulators(
    builder: &mut Builder,
    context: &Context<'_>,
    name: &str,
    x: &[Expr],
    spec: &ResidualProjection,
    accumulator: &dyn Fn(&mut Builder, &str, usize, usize) -> Expr,
) -> Limbs {
    let target = StreamShape {
        bits: context.stream_bits(),
        log_size: builder.circuit().token_log + context.channel_blocks().log,
    };
    add_in_shape(builder, target, name, x, spec, accumulator)
}

/// The size of the values to which a branch is added.
#[derive(Clone, Copy)]
pub(super) struct StreamShape {
    pub bits: StreamBits,
    /// log2 of the number of rows of a column.
    pub log_size: usize,
}

/// Like [`add_accumulators`], for other values than the residual stream.
pub(super) fn add_in_shape(
    builder: &mut Builder,
    StreamShape { bits, log_size }: StreamShape,
    name: &str,
    x: &[Expr],
    spec: &ResidualProjection,
    accumulator: &dyn Fn(&mut Builder, &str, usize, usize) -> Expr,
) -> Limbs {
    let low = usize::from(spec.low);
    let shift = usize::from(spec.shift);
    let mut limbs: [Vec<u32>; 3] = Default::default();
    for (i, x) in x.iter().enumerate() {
        let name = format!("{name}.{i}");
        // `x0` to `x2` are the limbs of `x'`, `wrap` is `T`, and `top` is the bits of `c` above the
        // low 16.
        let [x0, x1, x2, wrap, top] = ["x0", "x1", "x2", "wrap", "top"]
            .map(|s| builder.column(&format!("{name}.{s}"), log_size));
        let bytes = byte_pair_table(builder);
        let wraps = wrap_table(builder, bits, spec);
        let carry = Carry::new(builder, low, top);
        builder.lookup(bytes, vec![Expr::col(x0), Expr::col(x1)], log_size, false);
        builder.lookup(wraps, vec![Expr::col(wrap), Expr::col(x2)], log_size, false);
        let out = Expr::weighted([(x0, 1), (x1, 1 << 8), (x2, 1 << 16)]);
        let half = Expr::constant((1 << shift) >> 1);
        let high = accumulator(builder, &format!("{name}.high"), i, 1) + half;
        let value = (out - x.clone()).scale(1 << shift) + Expr::col(wrap) - high;
        let sum = accumulator(builder, &format!("{name}.low"), i, 0);
        carry.require(builder, &name, value, sum, log_size);
        limbs
            .iter_mut()
            .zip([x0, x1, x2])
            .for_each(|(limb, column)| limb.push(column));
    }
    Limbs {
        limbs,
        log: log_size,
    }
}

/// The rounding of a low accumulator to the unit of the high one.
pub(super) struct Carry {
    /// a: the number of bits that are rounded off.
    low: usize,
    table: usize,
    /// The column of the carry's bits above the low 16.
    top: u32,
}

impl Carry {
    /// Declares the table. [`Self::require`] must follow, which bounds `top`.
    pub(crate) fn new(builder: &mut Builder, low: usize, top: u32) -> Self {
        let limit = 1i64 << (14 - low);
        builder.assume_window(top, (-limit, limit - 1));
        let table = carry_table(builder, low);
        Self { low, table, top }
    }

    /// Requires that `carry` is the rounded `sum`, which must not exceed [`MAX_LOW_ACCUMULATOR`].
    pub(crate) fn require(
        self,
        builder: &mut Builder,
        name: &str,
        carry: Expr,
        sum: Expr,
        log_size: usize,
    ) {
        let Self { low, table, top } = self;
        let range = builder.range_table(16);
        builder.lookup_over_integers(
            &format!("{name}.carry"),
            range,
            vec![carry.clone() - Expr::col(top).scale(1 << 16)],
            log_size,
            None,
            &[],
        );
        let remainder = sum + Expr::constant(1 << (low - 1)) - carry.scale(1 << low);
        // By the previous lookup, the carry is an integer in [-2^(30-a), 2^(30-a)).
        let window = (
            -MAX_LOW_ACCUMULATOR - (1 << 30),
            MAX_LOW_ACCUMULATOR + (1 << 30) + (1 << low),
        );
        builder.lookup_over_integers(
            &format!("{name}.rest"),
            table,
            vec![remainder, Expr::col(top)],
            log_size,
            None,
            &[Some(window)],
        );
    }
}

/// Returns the lookup table of all pairs of bytes.
pub(super) fn byte_pair_table(builder: &mut Builder) -> usize {
    let byte = |from| {
        (
            0,
            vec![Field {
                from,
                len: 8,
                scale: 1,
            }],
        )
    };
    let (index, columns) = Table::of_fields(&[byte(0), byte(8)]);
    builder.table("bytes", TAG_BYTES, 16, index, || columns)
}

/// Returns the lookup table of pairs: `r` in `[0, 2^a)`, and the signed bits of `c` above the
/// low 16.
fn carry_table(builder: &mut Builder, low: usize) -> usize {
    let r = Field {
        from: 0,
        len: low as u8,
        scale: 1,
    };
    let top = Field {
        from: low as u8,
        len: (PAIR_LOG - low) as u8,
        scale: 1,
    };
    let (index, columns) = Table::of_fields(&[(0, vec![r]), (-(1 << (14 - low)), vec![top])]);
    let columns = builder.distinct(columns);
    builder.table(
        &format!("carry.{low}"),
        TAG_CARRY + low as u32,
        PAIR_LOG,
        index,
        || columns,
    )
}

/// Returns the lookup table of pairs: `T = rho + 2^t N H`, and the stream's signed top limb.
fn wrap_table(builder: &mut Builder, bits: StreamBits, spec: &ResidualProjection) -> usize {
    let unit = wrap_unit_log(bits, spec).min(28);
    let shift = spec.shift;
    let wrap_count_bits = (31 - unit) as u8;
    let rho = Field {
        from: 0,
        len: shift,
        scale: 1,
    };
    let count = Field {
        from: shift,
        len: wrap_count_bits,
        scale: 1 << unit,
    };
    let limb = Field {
        from: shift + wrap_count_bits,
        len: bits.0 - 16,
        scale: 1,
    };
    let (index, columns) = Table::of_fields(&[
        (-(1 << 30), vec![rho, count]),
        (-(1 << (bits.0 - 17)), vec![limb]),
    ]);
    let columns = builder.distinct(columns);
    let tag = TAG_WRAP + 8 * u32::from(shift) + u32::from(bits.0 - 24);
    builder.table(
        &format!("wrap.{shift}.{}", bits.0),
        tag,
        PAIR_LOG,
        index,
        || columns,
    )
}
