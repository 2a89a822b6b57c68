//! Constrains the scale factor of the int16 decoder's RMSNorm, one per row.
//!
//! The factor `R = R_1 + 2^-8 R_0` approximates `32000 2^14 / sqrt(S)`, where `S = sum x^2 + eps`
//! sums over the row's channels of the residual stream `x`. It scales the row to an L2 length of
//! about 32000, with 14 fractional bits.
//!
//! 1. `S` is computed exactly: the sums of products of the residual stream's limbs are split into
//!    16-bit words, which a carry chain adds up.
//! 2. `sigma` is the smallest integer with `i = S >> 2 sigma < 16320`.
//! 3. A lookup table gives `recip = floor(32000 2^7 / sqrt(i))`.
//! 4. `2^8 R_1 + R_0 = M = floor(recip 2^(15 - sigma))`.
//!
//! A column with one value per token is small compared with one that spans the channels, so this
//! module commits such columns freely.

use super::super::builder::Builder;
use super::super::expr::Expr;
use super::super::segment::{Factor, log2_ceil};
use super::super::shape::{Logical, kappa, rho};
use super::super::table::{RowIndex, TableColumn};
use super::{Limbs, StreamBits};
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};

/// Range of the table index `i`: `[4080, 16320)`.
pub const INDEX: (i64, i64) = (4_080, 16_320);
/// Range of `sigma`, which covers `S` in `[2^14, 2^63)`.
pub const SIGMA: RangeInclusive<usize> = 1..=25;
/// Largest `sigma` for which `M` is an exact multiple of `recip`. Above it, `M` is a quotient.
pub const EXACT: usize = 15;
/// Number of base-4 digits of `i`.
const INDEX_DIGITS: usize = 7;
/// Number of base-4 digits of `S`.
const DIGITS: usize = 32;
/// Number of 16-bit words of `S`.
const WORDS: usize = 4;
/// log2 of the bound on a carry between words. The terms of one word's equation, including `eps`
/// and the incoming carry, add up to less than `800 * 2^16`.
const CARRY_LOG: usize = 10;
/// Tag that separates the reciprocal table's lookups from those of other tables.
const TAG_RECIPROCAL: u32 = 320;

/// The rows of one norm: tokens, or pairs of a token and a head.
#[derive(Clone, Copy)]
pub(super) struct NormRows<'a> {
    /// The prefix of the norm's column names.
    pub name: &'a str,
    /// log2 of the number of rows. They are the low variables of the input.
    pub log: usize,
}

/// The epsilon of a norm, as its 16-bit words from the lowest on.
#[derive(Clone)]
pub(super) struct Epsilon([Expr; WORDS]);

const fn word_of(eps: u64, k: usize) -> i32 {
    (eps >> (16 * k) & 0xffff) as i32
}

impl From<u64> for Epsilon {
    fn from(eps: u64) -> Self {
        Self(std::array::from_fn(|k| {
            Expr::constant(word_of(eps, k).into())
        }))
    }
}

impl Epsilon {
    /// Takes one epsilon for each head of a norm whose rows are (token, head).
    pub(crate) fn of_heads(builder: &mut Builder, eps: &[u64]) -> Self {
        Self(std::array::from_fn(|k| {
            let words: Vec<i32> = eps.iter().map(|&eps| word_of(eps, k)).collect();
            Expr::param(builder.param(&words))
        }))
    }
}

/// The scale factor of each row, in the two parts that multiply the row's elements.
pub(super) struct Scale {
    /// Integer part `R_1`, below 2^22.
    pub integer_part: Expr,
    /// Fractional part `R_0`, below 2^8.
    pub fraction: Expr,
}

/// The two columns of the reciprocal table: `i` and `recip`.
type Reciprocals = (Arc<Vec<i32>>, Arc<Vec<i32>>);

/// Returns the table of `floor(32000 2^7 / sqrt(i))` for `i` in [`INDEX`], computed exactly.
/// Padding rows repeat the first row.
#[must_use]
pub fn reciprocals() -> Reciprocals {
    static TABLE: OnceLock<Reciprocals> = OnceLock::new();
    let make = || {
        // Computed as floor(sqrt(N / (i 2^14))) with N = (32000 2^14)^2, which avoids dividing by a
        // rounded square root.
        let numerator = (32_000u64 << 14).pow(2);
        let row = |i: i64| (i as i32, (numerator / ((i as u64) << 14)).isqrt() as i32);
        let mut rows: Vec<(i32, i32)> = (INDEX.0..INDEX.1).map(row).collect();
        rows.resize(1 << 14, row(INDEX.0));
        let (index, value) = rows.into_iter().unzip();
        (Arc::new(index), Arc::new(value))
    };
    TABLE.get_or_init(make).clone()
}

/// Adds the scale factor of every row of `x`, which has `width` channels.
pub(super) fn add_scale_factor(
    builder: &mut Builder,
    rows: NormRows<'_>,
    x: &Limbs,
    width: usize,
    bits: StreamBits,
    eps: Epsilon,
) -> Scale {
    let digits: Vec<u32> = (0..DIGITS)
        .map(|k| row_column(builder, rows, &format!("g{k}"), (0, 3)))
        .collect();
    constrain_sum_of_squares(builder, rows, x, width, bits, &digits, eps);
    let onehot = sigma_one_hot(builder, rows);
    let recip = look_up_reciprocal(builder, rows, &digits, &onehot);
    constrain_mantissa(builder, rows, recip, &onehot)
}

/// Adds a column with one value per row, range-checked to `window`.
fn row_column(builder: &mut Builder, rows: NormRows<'_>, column: &str, window: (i64, i64)) -> u32 {
    let NormRows { name, log: row_log } = rows;
    builder.bound_column(&[name, ".row.", column].concat(), row_log, window)
}

/// Constrains the digits of `S` to be the sum of squares of the limbs of `x`, plus `eps`.
///
/// The sum over the channels of the product of limbs `i` and `j` is split as `low + 2^16 high`.
/// Word `k` of `S` then satisfies `digits + 2^16 carry = (parts of weight 2^(16 k) and 2^(16 k +
/// 8)) + previous carry + eps`.
fn constrain_sum_of_squares(
    builder: &mut Builder,
    rows: NormRows<'_>,
    x: &Limbs,
    width: usize,
    bits: StreamBits,
    digits: &[u32],
    eps: Epsilon,
) {
    let NormRows { name, log: row_log } = rows;
    let vars = x.log + log2_ceil(x.block_count());
    let first_limb = usize::from(x.limbs[0].is_empty());
    let claims: Vec<Factor> = x
        .limbs
        .iter()
        .enumerate()
        .skip(first_limb)
        .map(|(l, columns)| {
            let limb = Logical {
                blocks: columns.clone(),
                lo: x.log,
                hi: vars - x.log,
            };
            builder.claim(&format!("{name}.x{l}"), limb.at(&kappa(0, vars)))
        })
        .collect();
    let mut words = vec![Expr::default(); WORDS];
    for i in first_limb..x.limbs.len() {
        for j in i..x.limbs.len() {
            let max = width as i64 * bits.limb_bound(i) * bits.limb_bound(j);
            let min = if i == j { 0 } else { -max };
            let factors = vec![
                Factor::Eq {
                    offset: 0,
                    coords: rho(0, row_log),
                },
                claims[i - first_limb].clone(),
                claims[j - first_limb].clone(),
            ];
            let sum = builder.sum(
                &format!("{name}.s{i}{j}"),
                vec![(vars, factors)],
                row_log,
                (min, max),
            );
            let low = row_column(builder, rows, &format!("s{i}{j}l"), (0, (1 << 16) - 1));
            // The range of `high` must not be wider: parts that add up to p would be a second
            // witness for 0.
            let high = row_column(builder, rows, &format!("s{i}{j}h"), (min >> 16, max >> 16));
            let parts = Expr::col(low) + Expr::col(high).scale(1 << 16);
            builder.constrain(&format!("{name}.s{i}{j}.parts"), parts - sum, row_log, &[]);
            let weight = if i == j { 1 } else { 2 };
            for (column, shift) in [(low, 8 * (i + j)), (high, 8 * (i + j) + 16)] {
                let word = &mut words[shift / 16];
                *word = std::mem::take(word) + Expr::col(column).scale(weight << (shift % 16));
            }
        }
    }
    let mut carry = Expr::default();
    for (k, (word, eps)) in words.into_iter().zip(eps.0).enumerate() {
        let word_digits = &digits[8 * k..8 * (k + 1)];
        let right = word + std::mem::take(&mut carry) + eps;
        let mut left = base4(word_digits);
        if k + 1 < WORDS {
            carry = Expr::col(row_column(
                builder,
                rows,
                &format!("c{k}"),
                (-(1 << CARRY_LOG), (1 << CARRY_LOG) - 1),
            ));
            left = left + carry.clone().scale(1 << 16);
        }
        builder.constrain(&format!("{name}.word{k}"), left - right, row_log, &[]);
    }
}

/// Returns the value of base-4 digits, least significant first.
fn base4(digits: &[u32]) -> Expr {
    Expr::weighted(digits.iter().enumerate().map(|(k, &g)| (g, 1 << (2 * k))))
}

/// Adds a one-hot encoding of `sigma`: one bit column per possible value, exactly one of them set.
fn sigma_one_hot(builder: &mut Builder, rows: NormRows<'_>) -> Vec<(usize, u32)> {
    let NormRows { name, log: row_log } = rows;
    let bits: Vec<(usize, u32)> = SIGMA
        .map(|s| (s, builder.column(&format!("{name}.row.o{s}"), row_log)))
        .collect();
    for &(s, o) in &bits {
        // The only roots of o^2 = o mod p are 0 and 1, so `o` needs no prior range check.
        builder.force_zero(
            &format!("{name}.o{s}"),
            Expr::col(o) * Expr::col(o) - Expr::col(o),
            row_log,
        );
        builder.assume_window(o, (0, 1));
    }
    let sum = Expr::weighted(bits.iter().map(|&(_, o)| (o, 1)));
    builder.constrain(
        &format!("{name}.one_sigma"),
        sum - Expr::constant(1),
        row_log,
        &[],
    );
    bits
}

/// Adds the lookup of `recip` at `i = S >> 2 sigma`. Also constrains the digits of `S` above `i` to
/// be zero, and `sigma` to be minimal.
fn look_up_reciprocal(
    builder: &mut Builder,
    rows: NormRows<'_>,
    digits: &[u32],
    onehot: &[(usize, u32)],
) -> u32 {
    let NormRows { name, log: row_log } = rows;
    let selectors: Vec<u32> = onehot.iter().map(|&(_, o)| o).collect();
    // The number in the `count` digits that start `below` digits below the selected `sigma`.
    let selected_digits = |below: usize, count: usize| {
        Expr::bilinear(digits, &selectors, |digit, selector| {
            match (digit + below).checked_sub(onehot[selector].0) {
                Some(place) if place < count => 1 << (2 * place),
                _ => 0,
            }
        })
    };
    let digits_above_index = Expr::bilinear(digits, &selectors, |digit, selector| {
        i64::from(digit >= onehot[selector].0 + INDEX_DIGITS)
    });
    builder.constrain(&format!("{name}.above"), digits_above_index, row_log, &[]);
    // `sigma` is minimal if the index that `sigma - 1` would give lies beyond the table.
    let previous_excess = selected_digits(1, INDEX_DIGITS + 1) - Expr::constant(INDEX.1);
    builder.virtual_range(
        &format!("{name}.least_sigma"),
        previous_excess,
        16,
        row_log,
        &[],
    );
    let table = builder.table(
        "language.reciprocal",
        TAG_RECIPROCAL,
        14,
        RowIndex::First { offset: INDEX.0 },
        || {
            let (index, value) = reciprocals();
            vec![TableColumn::Function(index), TableColumn::Function(value)]
        },
    );
    let recip = builder.column(&format!("{name}.row.recip"), row_log);
    let index = selected_digits(0, INDEX_DIGITS);
    builder.lookup_over_integers(
        &format!("{name}.index"),
        table,
        vec![index, Expr::col(recip)],
        row_log,
        None,
        &[],
    );
    recip
}

/// Constrains `M = 2^8 R_1 + R_0` to equal `recip 2^(15 - sigma)`. If `sigma` is above 15, `M` is
/// the quotient `floor(recip / 2^(sigma - 15))`, and its remainder is committed as well.
fn constrain_mantissa(
    builder: &mut Builder,
    rows: NormRows<'_>,
    recip: u32,
    onehot: &[(usize, u32)],
) -> Scale {
    let NormRows { name, log: row_log } = rows;
    let [whole, fraction] =
        ["r1", "r0"].map(|c| builder.column(&format!("{name}.row.{c}"), row_log));
    let high = row_column(builder, rows, "r1.top", (0, 63));
    let low = Expr::col(whole) - Expr::col(high).scale(1 << 16);
    // `high` has 6 bits and the lookup below limits the rest to 16, so `R_1` has 22 bits.
    builder.assume_window(whole, (0, (1 << 22) - 1));
    builder.virtual_range(&format!("{name}.row.r1.low"), low, 16, row_log, &[]);
    builder.bind(fraction, (0, 255));
    let m = Expr::col(whole).scale(1 << 8) + Expr::col(fraction);
    let quotient = row_column(builder, rows, "quotient", (0, (1 << 15) - 1));
    let remainder = row_column(builder, rows, "rest", (0, 1023));
    // Pairs `term` with the bit of each sigma that is on the same side of `EXACT` as `from`.
    // `sigma_one_hot` proves that only one bit is set.
    let select = |from: usize, term: &dyn Fn(usize) -> Expr| {
        let bits = onehot
            .iter()
            .filter(|(s, _)| (*s > EXACT) == (from > EXACT));
        bits.map(|&(s, o)| (o, term(s))).collect::<Vec<_>>()
    };
    let multiple_equation = select(0, &|s| Expr::col(recip).scale(1 << (EXACT - s)) - m.clone());
    builder.constrain_selected(&format!("{name}.multiple"), multiple_equation, row_log);
    let division_equation = |s: usize| {
        Expr::col(recip) - Expr::col(quotient).scale(1 << (s - EXACT)) - Expr::col(remainder)
    };
    builder.constrain_selected(
        &format!("{name}.quotient"),
        select(EXACT + 1, &division_equation),
        row_log,
    );
    builder.constrain_selected(
        &format!("{name}.same"),
        select(EXACT + 1, &|_| m.clone() - Expr::col(quotient)),
        row_log,
    );
    // Enforces remainder < 2^(sigma - 15).
    let max_sigma = *SIGMA.end();
    builder.range_check_selected(
        &format!("{name}.rest"),
        select(EXACT + 1, &|s| {
            Expr::col(remainder).scale(1 << (max_sigma - s))
        }),
        10,
        row_log,
    );
    Scale {
        integer_part: Expr::col(whole),
        fraction: Expr::col(fraction),
    }
}
