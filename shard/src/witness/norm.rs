//! Fills the columns of a LayerNorm, which subtracts the mean, or of an RMSNorm, per token or per
//! (token, head).
//!
//! Rows are the low bits of a cell's index, so the row of cell `k` is `k` modulo the number of
//! rows.
//!
//! `z` is the input minus its mean `mu`, if any, and is committed in 8-bit limbs. The scaled input
//! `xp` is defined by the rounded shift `z p2 + half = xp p1 + rho`, where `rho` is the remainder
//! and `sigma` determines the other constants.

use super::ColumnBuilder;
use crate::hidden_state::limb;
use obelysk_model::infer::NormTrace;
use obelysk_protocol::circuit::norm::squares::WORD_LOG;
use obelysk_protocol::circuit::norm::{INDEX_END, shift_powers};

/// Splits `v` by floor division into `(low, high)`, with `low` in `[0, 2^bits)`.
fn split(v: i64, bits: u32) -> (i64, i64) {
    (v & ((1 << bits) - 1), v >> bits)
}

/// The intermediate values of a norm. The first four have one entry per row, the others one per
/// cell.
#[derive(Clone, Copy)]
pub(crate) struct NormValues<'a> {
    /// The sum of squares S.
    pub(crate) sum_of_squares: &'a [u64],
    /// The shift that brings S into the range of the reciprocal square root table.
    pub(crate) sigma: &'a [u8],
    /// The index into that table.
    pub(crate) index: &'a [u32],
    /// The entry of that table.
    pub(crate) recip: &'a [i32],
    /// The input, rescaled according to `sigma`.
    pub(crate) x_scaled: &'a [i32],
    /// The normalised output.
    pub(crate) u: &'a [i16],
}

/// Fills the LayerNorm named `name`; `dropped_bits` are the bits that rounding dropped before it.
pub(super) fn fill_layer_norm(
    builder: &mut ColumnBuilder<'_>,
    name: &str,
    dropped_bits: &[i32],
    trace: &NormTrace,
    eps: u64,
) {
    let rows = trace.mu.len();
    let z: Vec<i32> = trace
        .x
        .iter()
        .enumerate()
        .map(|(i, &x)| x - trace.mu[i % rows])
        .collect();
    builder.set_blocks(name, ".rho_w", dropped_bits);
    for l in 0..3 {
        builder.fill(name, &format!(".z{l}"), z.len(), |k| {
            limb(z[k], l, 3).into()
        });
    }
    builder.set_row(name, "mu0", rows, |i| split(trace.mu[i].into(), 16).0);
    builder.set_row(name, "mu1", rows, |i| split(trace.mu[i].into(), 16).1);
    fill_mean(builder, name, &z, rows);
    let values = NormValues {
        sum_of_squares: &trace.s,
        sigma: &trace.sigma,
        index: &trace.index,
        recip: &trace.recip,
        x_scaled: &trace.x_scaled,
        u: &trace.u,
    };
    fill(builder, name, &z, 3, values, eps);
}

/// Fills the columns that all norms have in common, for an input `z` with `limbs` limbs.
pub(crate) fn fill(
    builder: &mut ColumnBuilder<'_>,
    name: &str,
    z: &[i32],
    limbs: usize,
    values: NormValues<'_>,
    eps: u64,
) {
    let rows = values.sum_of_squares.len();
    builder.set_blocks(name, ".xp", values.x_scaled);
    builder.fill(name, ".rho", z.len(), |k| {
        let (p1, p2, half) = shift_powers(values.sigma[k % rows].into());
        i64::from(z[k]) * p2 + half - i64::from(values.x_scaled[k]) * p1
    });
    builder.set_blocks(name, ".u", values.u);
    fill_scale(builder, name, values);
    fill_squares(builder, name, z, limbs, values.sum_of_squares, eps);
}

/// Fills sigma and the columns that are derived from it.
fn fill_scale(builder: &mut ColumnBuilder<'_>, name: &str, values: NormValues<'_>) {
    let rows = values.sum_of_squares.len();
    let powers = |i: usize| shift_powers(values.sigma[i].into());
    builder.set_row(name, "sigma", rows, |i| values.sigma[i].into());
    builder.set_row(name, "p1", rows, |i| powers(i).0);
    builder.set_row(name, "p2", rows, |i| powers(i).1);
    builder.set_row(name, "half", rows, |i| powers(i).2);
    builder.set_row(name, "index", rows, |i| values.index[i].into());
    builder.set_row(name, "recip", rows, |i| values.recip[i].into());
    for s in (0..)
        .take_while(|s| builder.has_column(&format!("{name}.row.o{s}")))
        .collect::<Vec<usize>>()
    {
        builder.set_row(name, &format!("o{s}"), rows, |i| {
            i64::from(usize::from(values.sigma[i]) == s)
        });
    }
    // A non-negative excess shows that `sigma` is minimal: with `sigma - 1`, the index would be
    // beyond the table.
    let excess = |i: usize| {
        let sigma = u32::from(values.sigma[i]);
        if sigma == 0 {
            0
        } else {
            (values.sum_of_squares[i] >> (2 * sigma - 2)) as i64 - INDEX_END
        }
    };
    builder.set_row(name, "q0", rows, |i| split(excess(i), 16).0);
    builder.set_row(name, "q1", rows, |i| split(excess(i), 16).1);
}

/// Fills the columns that prove the mean of each row, from the centred values `z`.
fn fill_mean(builder: &mut ColumnBuilder<'_>, name: &str, z: &[i32], rows: usize) {
    let width = (z.len() / rows) as i64;
    let mut sums = vec![[0i64; 3]; rows];
    for (k, &v) in z.iter().enumerate() {
        (0..3).for_each(|l| sums[k % rows][l] += i64::from(limb(v, l, 3)));
    }
    builder.set_row(name, "val", rows, |i| {
        sums[i][0] + (sums[i][1] << 8) + (sums[i][2] << 16) + width / 2
    });
    // `S0`, `S1` and `S2` are the sums of each limb, `d` is the width, and `k0` and `k1` are
    // carries: `S0 + floor(d/2) + 2^8 k0 = val`, `S1 - k0 = 2^8 k1` and `S2 = -k1`. The mean is
    // correct if `0 <= val < d`.
    builder.set_row(name, "k0", rows, |i| sums[i][1] + (sums[i][2] << 8));
    builder.set_row(name, "k1", rows, |i| -sums[i][2]);
}

/// Fills the base-4 digits of the sum of squares S and the carries of its carry chain
/// (`circuit::norm::squares`). In a wide norm, which has so many channels that the chain could wrap
/// around the field, it also fills the low and high parts of every sum of products.
fn fill_squares(
    builder: &mut ColumnBuilder<'_>,
    name: &str,
    z: &[i32],
    limbs: usize,
    sum_of_squares: &[u64],
    eps: u64,
) {
    let rows = sum_of_squares.len();
    for k in (0..)
        .take_while(|k| builder.has_column(&format!("{name}.row.g{k}")))
        .collect::<Vec<usize>>()
    {
        // If the circuit has more digits than S, the upper digits are zero.
        builder.set_row(name, &format!("g{k}"), rows, |i| {
            sum_of_squares[i].checked_shr(2 * k as u32).unwrap_or(0) as i64 & 3
        });
    }
    let is_wide = builder.has_column(&format!("{name}.row.s00l"));
    // The top position of the chain has no carry, so its products are needed only for the parts of
    // a wide norm.
    let pairs = (0..limbs).flat_map(|x| (x..limbs).map(move |y| (x, y)));
    let sums: Vec<LimbProductSum> = pairs
        .filter(|(x, y)| is_wide || x + y < 2 * limbs - 2)
        .map(|(x, y)| LimbProductSum::new(z, x, y, limbs, rows))
        .collect();
    let terms: Vec<Addend> = if is_wide {
        fill_parts(builder, name, &sums)
    } else {
        sums.iter().map(LimbProductSum::byte_addend).collect()
    };
    fill_carries(
        builder,
        name,
        &terms,
        eps,
        rows,
        if is_wide { limbs - 1 } else { 2 * limbs - 2 },
        is_wide,
    );
}

/// The sums of the products of limbs x and y, one per row.
struct LimbProductSum {
    x: usize,
    y: usize,
    values: Vec<i64>,
}

/// A weighted term that is added, in every row, at one position of a carry chain.
struct Addend {
    position: usize,
    weight: i64,
    values: Vec<i64>,
}

impl LimbProductSum {
    fn new(z: &[i32], x: usize, y: usize, limbs: usize, rows: usize) -> Self {
        let product = |v: i32| i64::from(limb(v, x, limbs)) * i64::from(limb(v, y, limbs));
        let mut values = vec![0i64; rows];
        for row in z.chunks(rows) {
            values
                .iter_mut()
                .zip(row)
                .for_each(|(sum, &v)| *sum += product(v));
        }
        Self { x, y, values }
    }

    const fn weight(&self) -> i64 {
        if self.x == self.y { 1 } else { 2 }
    }

    /// Returns this sum as a term of a carry chain in base 256.
    fn byte_addend(&self) -> Addend {
        Addend {
            position: self.x + self.y,
            weight: self.weight(),
            values: self.values.clone(),
        }
    }
}

/// Fills the low and high parts of every sum, and returns them as terms of a carry chain of words.
/// Bits above a position's word go to a higher position.
fn fill_parts(builder: &mut ColumnBuilder<'_>, name: &str, sums: &[LimbProductSum]) -> Vec<Addend> {
    let mut out = Vec::new();
    for sum in sums {
        let (low, high): (Vec<i64>, Vec<i64>) = sum
            .values
            .iter()
            .map(|&v| split(v, WORD_LOG as u32))
            .unzip();
        for (suffix, shift, values) in [("l", 0, low), ("h", WORD_LOG, high)] {
            builder.set(
                &format!("{name}.row.s{}{}{suffix}", sum.x, sum.y),
                values.iter().copied(),
            );
            let bits = 8 * (sum.x + sum.y) + shift;
            out.push(Addend {
                position: bits / WORD_LOG,
                weight: sum.weight() << (bits % WORD_LOG),
                values,
            });
        }
    }
    out
}

/// Fills the carries out of the lowest `count` positions of a carry chain of words or bytes.
fn fill_carries(
    builder: &mut ColumnBuilder<'_>,
    name: &str,
    terms: &[Addend],
    eps: u64,
    rows: usize,
    count: usize,
    in_words: bool,
) {
    let digit_bits = if in_words { WORD_LOG } else { 8 };
    let mut carry = vec![0i64; rows];
    for k in 0..count {
        let eps_digit = (eps >> (digit_bits * k) & ((1 << digit_bits) - 1)) as i64;
        carry.iter_mut().for_each(|c| *c += eps_digit);
        for term in terms.iter().filter(|term| term.position == k) {
            carry
                .iter_mut()
                .zip(&term.values)
                .for_each(|(c, v)| *c += term.weight * v);
        }
        carry.iter_mut().for_each(|c| *c >>= digit_bits);
        if in_words {
            builder.set_row(name, &format!("c{k}"), rows, |i| carry[i]);
        } else {
            builder.set_row(name, &format!("c{k}l"), rows, |i| split(carry[i], 16).0);
            builder.set_row(name, &format!("c{k}h"), rows, |i| split(carry[i], 16).1);
        }
    }
}
