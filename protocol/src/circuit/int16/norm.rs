//! Constrains the int16 decoder's RMSNorm of the residual stream `x`, without a gain.
//!
//! Each output is `u = floor((x R_1 + floor(x / 2^8) R_0 + 2^13) / 2^14)`, where `R = R_1 + 2^-8
//! R_0` is the scale factor of the token's row (see the `scale` module). The norm scales a row to
//! an L2 length of about 32000, and every output row satisfies `||u||_2 <= 32320`.

use super::super::builder::{Builder, Window};
use super::super::expr::Expr;
use super::super::shape::{Blocks, Logical};
use super::scale::{Epsilon, NormRows, Scale, add_scale_factor};
use super::{Context, Limbs, StreamBits};

/// Range of the output `u`: a signed 16-bit integer.
pub const WINDOW: Window = (-(1 << 15), (1 << 15) - 1);
/// Number of low bits that are rounded away after scaling.
const SHIFT: usize = 14;
/// Strict upper bound on `|x R_1 + floor(x / 2^8) R_0|`. With `S` the row's sum of squares,
/// `|x| <= sqrt(S)`, and `R <= 32000 2^14 / sqrt(S)` up to a relative error of 1/8,000. The `R_0`
/// term adds at most `2^8 (2^19 + 1)`.
const PRODUCT_BOUND: i64 = (1 << 29) + (1 << 28);

/// Adds the RMSNorm of one block of tokens to the circuit and returns the output `u`.
pub(super) fn norm(
    builder: &mut Builder,
    context: &Context<'_>,
    name: &str,
    x: &Limbs,
    eps: u64,
) -> Logical {
    let rows = NormRows {
        name,
        log: builder.circuit().token_log,
    };
    norm_rows(builder, rows, x, context.stream_bits(), eps)
}

/// Like [`norm`], for any rows and for values of `bits` bits.
pub(super) fn norm_rows(
    builder: &mut Builder,
    rows: NormRows<'_>,
    x: &Limbs,
    bits: StreamBits,
    eps: impl Into<Epsilon>,
) -> Logical {
    norm_with_fraction(builder, rows, x, bits, eps, 0).0
}

/// Like [`norm_rows`], but also commits the leading `fraction_bits` bits of each remainder, unless
/// that number is 0. Returns their columns after the output.
pub(super) fn norm_with_fraction(
    builder: &mut Builder,
    rows: NormRows<'_>,
    x: &Limbs,
    bits: StreamBits,
    eps: impl Into<Epsilon>,
    fraction_bits: usize,
) -> (Logical, Vec<u32>) {
    let name = rows.name;
    let width = Blocks {
        count: x.block_count(),
        log: x.log - rows.log,
    };
    let Scale {
        integer_part: whole,
        fraction,
    } = add_scale_factor(builder, rows, x, width.count << width.log, bits, eps.into());
    let mut blocks = Vec::new();
    let mut fractions = Vec::new();
    for i in 0..width.count {
        let u = builder.bound_column(&format!("{name}.{i}.u"), x.log, WINDOW);
        let high = Expr::weighted([(x.limbs[1][i], 1), (x.limbs[2][i], 1 << 8)]);
        let product = x.value(i) * whole.clone() + high * fraction.clone();
        let mut remainder =
            product + Expr::constant(1 << (SHIFT - 1)) - Expr::col(u).scale(1 << SHIFT);
        if fraction_bits > 0 {
            let column = builder.bound_column(
                &format!("{name}.{i}.fraction"),
                x.log,
                (0, (1 << fraction_bits) - 1),
            );
            remainder = remainder - Expr::col(column).scale(1 << (SHIFT - fraction_bits));
            fractions.push(column);
        }
        let remainder_bound = PRODUCT_BOUND + (1 << (SHIFT - 1)) + (1 << (15 + SHIFT));
        let range = builder.range_table(SHIFT - fraction_bits);
        builder.lookup_over_integers(
            &format!("{name}.{i}.rest"),
            range,
            vec![remainder],
            x.log,
            None,
            &[Some((-remainder_bound, remainder_bound))],
        );
        blocks.push(u);
    }
    let u = Logical {
        blocks,
        lo: x.log,
        hi: width.hi(),
    };
    (u, fractions)
}
