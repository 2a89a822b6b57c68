//! Fills the columns of a norm in the int16 decoder: its output and, for every row, the steps from
//! the sum of squares to the scale.
//!
//! For a row's sum of squares `s`, the table entry `recip` is the reciprocal square root of
//! `s >> 2 sigma`. The scale is `mantissa = floor(recip 2^(15 - sigma))`, committed as its low byte
//! `r0` and the rest `r1`. The output is `u`.

use super::ColumnBuilder;
use super::row_blocks::{RowBlock, TraceRows, mapped};
use obelysk_model::infer::int16::NormTrace;
use obelysk_model::wide;
use obelysk_protocol::circuit::int16::{EXACT, SIGMA};
use std::convert::identity;

/// Number of bits per word in the carry chain.
const WORD_LOG: usize = 16;

/// Fills the columns of the norm `name`, applied to the residual stream `x`.
pub(super) fn fill(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    name: &str,
    x: &[i32],
    trace: &NormTrace,
    eps: u64,
) {
    for block in 0..rows.count {
        fill_block(
            builder,
            rows,
            block,
            &format!("{name}.{block}"),
            x,
            trace,
            eps,
        );
    }
}

/// Like [`fill`], for one block of rows.
pub(super) fn fill_block(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    block: usize,
    name: &str,
    x: &[i32],
    trace: &NormTrace,
    eps: u64,
) {
    fill_rows(builder, rows, block, name, x, trace, &|_| eps);
}

/// Like [`fill_block`], with an epsilon for each row of the block.
pub(super) fn fill_rows(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    block: usize,
    name: &str,
    x: &[i32],
    trace: &NormTrace,
    eps: &dyn Fn(usize) -> u64,
) {
    builder.set_row_block(
        RowBlock {
            rows,
            block,
            channels: x.len() / rows.rows(),
        },
        name,
        ".u",
        0,
        &mapped(&trace.u, identity),
    );
    let mut set_row_column = |column: &str, value: &dyn Fn(usize) -> i64| {
        builder.set(
            &format!("{name}.row.{column}"),
            rows.rows_of(block).map(value),
        );
    };
    // The 64-bit sum of squares, as 32 base-4 digits.
    for k in 0..32 {
        set_row_column(&format!("g{k}"), &|i| (trace.s[i] >> (2 * k) & 3) as i64);
    }
    // One-hot flags for `sigma`.
    for sigma in SIGMA {
        set_row_column(&format!("o{sigma}"), &|i| {
            (usize::from(trace.sigma[i]) == sigma).into()
        });
    }
    set_row_column("recip", &|i| trace.recip[i].into());
    set_row_column("r1", &|i| (trace.mantissa[i] >> 8).into());
    set_row_column("r0", &|i| (trace.mantissa[i] & 255).into());
    set_row_column("r1.top", &|i| (trace.mantissa[i] >> 24).into());
    // For `sigma` above `EXACT`, the scale is `recip` shifted right, with remainder `rest`.
    let dropped_bits = |i: usize| usize::from(trace.sigma[i]).saturating_sub(EXACT);
    set_row_column("quotient", &|i| {
        if dropped_bits(i) == 0 {
            0
        } else {
            (trace.recip[i] >> dropped_bits(i)).into()
        }
    });
    set_row_column("rest", &|i| {
        (trace.recip[i] & ((1 << dropped_bits(i)) - 1)).into()
    });
    fill_squares(builder, name, x, rows, block, trace, eps);
}

/// Fills the sum of squares: the sums of limb products, their low and high parts, and the carries
/// between words.
fn fill_squares(
    builder: &mut ColumnBuilder<'_>,
    name: &str,
    x: &[i32],
    rows: TraceRows,
    block: usize,
    trace: &NormTrace,
    eps: &dyn Fn(usize) -> u64,
) {
    let first = rows.rows_of(block).start;
    let size = rows.rows_of(block).len();
    // `s{i}{j}` is the sum of the products of limbs `i` and `j`. It has weight `2^(8 (i + j))`,
    // doubled if `i != j`. Add its low and high parts to the 16-bit words that they fall in.
    let mut words = vec![[0i64; 4]; size];
    for (i, j) in [(0, 0), (0, 1), (0, 2), (1, 1), (1, 2), (2, 2)] {
        let mut sums = vec![0i64; size];
        let [mask_i, mask_j] = [i, j].map(|limb| if limb < 2 { 255 } else { -1 });
        wide!(for channel in x.chunks_exact(rows.rows()) {
            for (sum, &x) in sums.iter_mut().zip(&channel[first..]) {
                *sum += i64::from((x >> (8 * i) & mask_i) * (x >> (8 * j) & mask_j));
            }
        });
        builder.set(&format!("{name}.s{i}{j}"), sums.iter().copied());
        builder.set(
            &format!("{name}.row.s{i}{j}l"),
            sums.iter().map(|s| s & 0xffff),
        );
        builder.set(
            &format!("{name}.row.s{i}{j}h"),
            sums.iter().map(|s| s >> WORD_LOG),
        );
        let weight = if i == j { 1 } else { 2 };
        for (words, s) in words.iter_mut().zip(&sums) {
            for (part, shift) in [
                (s & 0xffff, 8 * (i + j)),
                (s >> WORD_LOG, 8 * (i + j) + WORD_LOG),
            ] {
                words[shift / WORD_LOG] += part * (weight << (shift % WORD_LOG));
            }
        }
    }
    let mut carry = vec![0i64; size];
    for k in 0..3 {
        let word = |v: u64| (v >> (WORD_LOG * k) & 0xffff) as i64;
        for (row, (carry, words)) in carry.iter_mut().zip(&words).enumerate() {
            let s = trace.s[first + row];
            *carry = (words[k] + *carry + word(eps(row)) - word(s)) >> WORD_LOG;
        }
        builder.set(&format!("{name}.row.c{k}"), carry.iter().copied());
    }
}
