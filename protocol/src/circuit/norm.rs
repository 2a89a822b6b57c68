//! Constrains integer LayerNorm and RMSNorm for encoders and int8 decoders.
//!
//! LayerNorm computes `u = norm(x)`, where `x` is defined by `2^w x + rho_w = rhs` and is never
//! committed itself: it is the caller's expression `rhs` without its `w` low bits `rho_w`. RMSNorm
//! takes an input that is committed in limbs, and normalises per token or per (token, head). Both
//! scale a row to an L2 length of about 32000.
//!
//! For each element, `z = x - mu` is committed in limbs. A rounded shift gives `x'`, by
//! `z 2^7 + half = x' 2^sigma + rho` with the rounding constant `half` and the remainder `rho`, and
//! the output is `u = floor((x' R + 2^13) / 2^14)`.
//!
//! For each row:
//!
//! - The mean `mu` is the integer with `0 <= sum z + floor(d/2) < d`, for `d` channels.
//! - `S = sum z^2 + eps` is computed in base-4 digits by a carry chain ([`squares`]).
//! - `sigma` is the smallest integer with `i = S >> 2 sigma < 65280`.
//! - A lookup table gives `R = floor(32000 2^7 / sqrt(i))`.

use super::builder::{Builder, Case};
use super::expr::{Expr, Source};
use super::segment::{Coord, Eval, Relation};
use super::shape::{Blocks, Logical, join, rho};
use super::table::{RowIndex, TableColumn};
use std::sync::{Arc, OnceLock};

pub mod squares;

/// Exclusive upper bound on the index `i` of the reciprocal table.
pub const INDEX_END: i64 = 65_280;
/// Smallest index `i` of the reciprocal table. `eps >= 2^14` keeps `i` at or above it.
pub const INDEX_BEGIN: i64 = 16_320;
/// Number of base-4 digits of `i`.
const INDEX_DIGITS: usize = 8;
/// Range of the top limb of `z`, which gives `|z| <= 255 * 2^16`. Enforcing it takes two lookups,
/// but it keeps `2^7 z + x'` below p, and a range one step wider would not.
const TOP_LIMB: (i64, i64) = (-255, 254);
/// Number of bits by which `z` is shifted left before it is shifted right by `sigma`.
const PRE_SHIFT: usize = 7;
/// Largest `sigma` of any norm. With one more, `x' 2^(sigma - 7)` would reach p.
const MAX_SIGMA: usize = PRE_SHIFT + 15;
/// Largest `S` that a shift by `MAX_SIGMA` maps into the reciprocal table. A larger `S` has no
/// witness, so registration rejects models that could produce one. That is possible only above
/// 15,000 channels.
pub const MAX_SUM_OF_SQUARES: u64 = ((INDEX_END as u64) << (2 * MAX_SIGMA)) - 1;

/// Base tag of the `(sigma, rho)` tables. The largest `sigma` (at most 63), which determines the
/// table's content, is added to it.
const TAG_SIGMA: u32 = 192;
const TAG_RECIPROCAL: u32 = 161;

/// The sizes of a norm's columns, derived from its width.
#[derive(Clone, Copy, Debug)]
pub struct NormShape {
    /// Number of base-4 digits of `S`.
    pub digits: usize,
    /// Largest value of `sigma`.
    pub sigma_max: usize,
    /// Bits in the high limb of a signed carry between the per-byte equations for `S`.
    pub carry_bits: usize,
    /// Bits in the high part of a split sum of products, if the norm is so wide that the per-byte
    /// equations would reach p. `None` if the sums are not split.
    pub part_bits: Option<usize>,
    /// Number of bits needed for `d - 1`.
    pub width_bits: usize,
}

impl NormShape {
    /// Returns the sizes for a LayerNorm of width `d`.
    #[must_use]
    pub fn new(d: usize, eps: u64) -> Self {
        Self::of(255 << 16 | 0xffff, d, 3, eps)
    }

    /// Returns the sizes for a norm of width `d` whose inputs have `limbs` limbs and magnitude at
    /// most `z_max`.
    #[must_use]
    pub fn of(z_max: u128, d: usize, limbs: usize, eps: u64) -> Self {
        let s_max = (d as u128 * z_max * z_max + u128::from(eps)).min(MAX_SUM_OF_SQUARES.into());
        let bits = 128 - s_max.leading_zeros() as usize;
        let sigma_max = (0..=MAX_SIGMA)
            .find(|s| s_max >> (2 * s) < INDEX_END as u128)
            .unwrap_or(MAX_SIGMA);
        let width_bits = d.next_power_of_two().trailing_zeros() as usize;
        let last_byte_digit = 4 * (2 * limbs.max(1) - 2);
        let digits = bits.div_ceil(2).max(last_byte_digit + INDEX_DIGITS);
        let carry_bits = squares::carry_bits(d);
        let part_bits = squares::part_bits(d);
        Self {
            digits,
            sigma_max,
            carry_bits,
            part_bits,
            width_bits,
        }
    }
}

/// Returns `(P1, P2, half)` such that the rounded shift by `sigma` is `z P2 + half = x' P1 + rho`,
/// with `rho` in `[0, P1)`.
#[must_use]
pub fn shift_powers(sigma: usize) -> (i64, i64, i64) {
    if sigma <= PRE_SHIFT {
        (1, 1 << (PRE_SHIFT - sigma), 0)
    } else {
        (1 << (sigma - PRE_SHIFT), 1, 1 << (sigma - PRE_SHIFT - 1))
    }
}

/// A two-column table that does not depend on the model. It is computed once and shared by all
/// circuits.
type SharedTable = (Arc<Vec<i32>>, Arc<Vec<i32>>);

fn shared_table(rows: &[(i32, i32)]) -> SharedTable {
    (
        Arc::new(rows.iter().map(|r| r.0).collect()),
        Arc::new(rows.iter().map(|r| r.1).collect()),
    )
}

/// Returns the two columns of the `(sigma, rho)` table and log2 of its row count. The table lists
/// every valid remainder `rho` for each `sigma`. Padding rows repeat the first row.
#[must_use]
pub fn sigma_table(sigma_max: usize) -> (Arc<Vec<i32>>, Arc<Vec<i32>>, usize) {
    static TABLES: [OnceLock<SharedTable>; MAX_SIGMA + 1] =
        [const { OnceLock::new() }; MAX_SIGMA + 1];
    let sigma_max = sigma_max.min(MAX_SIGMA);
    let make = || {
        let mut rows: Vec<(i32, i32)> = Vec::new();
        for s in 0..=sigma_max {
            rows.extend((0..shift_powers(s).0).map(|r| (s as i32, r as i32)));
        }
        rows.resize(rows.len().next_power_of_two(), (0, 0));
        shared_table(&rows)
    };
    let (sigma, rho) = TABLES[sigma_max].get_or_init(make).clone();
    let log = sigma.len().trailing_zeros() as usize;
    (sigma, rho, log)
}

/// Returns the table of `floor(32000 * 2^7 / sqrt(i))` for `i` in `[16320, 65280)`, computed
/// exactly. Padding rows repeat the first row.
#[must_use]
pub fn reciprocal_table() -> (Arc<Vec<i32>>, Arc<Vec<i32>>) {
    static TABLE: OnceLock<SharedTable> = OnceLock::new();
    let make = || {
        // Computed as floor(sqrt(N / (i 2^14))) with N = (32000 2^14)^2, which avoids dividing by a
        // rounded square root.
        let numerator = (32_000u64 << 14).pow(2);
        let row = |i: i64| (numerator / ((i as u64) << 14)).isqrt() as i32;
        let mut rows: Vec<(i32, i32)> = (INDEX_BEGIN..INDEX_END)
            .map(|i| (i as i32, row(i)))
            .collect();
        let first = rows[0];
        rows.resize(1 << 16, first);
        shared_table(&rows)
    };
    TABLE.get_or_init(make).clone()
}

/// The columns with one value per normalised row, used by both the per-element and the per-row
/// constraints.
struct RowColumns {
    /// The mean, or zero for RMSNorm.
    mu: Expr,
    /// `p1`, `p2` and `half` hold the values of [`shift_powers`] for the row's `sigma`.
    p1: u32,
    p2: u32,
    half: u32,
    sigma: u32,
    /// The index `i` into the reciprocal table.
    index: u32,
    /// The reciprocal table's value `R`.
    recip: u32,
    /// The values that `sigma`, `p1`, `p2` and `half` can take together, for the interval check.
    onehot_cases: Vec<Case>,
}

/// One group of a norm's input channels: its limbs, low limb first, and a name for each block. A
/// norm sums over the channels of all its groups.
pub(crate) struct ChannelGroup {
    /// One logical column per limb. Its low variables index the rows.
    pub limbs: Vec<Logical>,
    /// One name per block.
    pub names: Vec<String>,
}

/// The input of a norm: `2^vars` rows, each spanning the channels of all groups.
struct NormInput<'a> {
    vars: usize,
    groups: &'a [ChannelGroup],
}

impl NormInput<'_> {
    /// Returns the number of channels in a row.
    fn width(&self) -> usize {
        let group_width = |s: &ChannelGroup| {
            s.limbs
                .first()
                .map_or(0, |l| l.blocks.len() << (l.lo - self.vars))
        };
        self.groups.iter().map(group_width).sum()
    }

    /// Returns the number of limbs of an input value.
    fn limbs(&self) -> usize {
        self.groups.first().map_or(0, |s| s.limbs.len())
    }
}

/// Adds the LayerNorm named `name` and returns its output. `rhs[b]` is the value `2^w x + rho_w` of
/// block `b`, with `w = shift`.
pub fn norm(
    builder: &mut Builder,
    name: &str,
    blocks: Blocks,
    shift: usize,
    rhs: &[Expr],
    eps: u64,
) -> Logical {
    let row_log = builder.circuit().token_log;
    let n = row_log + blocks.log;
    let d = blocks.count << blocks.log;
    let shape = NormShape::new(d, eps);
    let row = row_columns(builder, name, row_log, &shape, true);
    let mut limbs: [Vec<u32>; 3] = Default::default();
    let mut out = Vec::new();
    for (i, rhs) in rhs.iter().enumerate() {
        let prefix = format!("{name}.{i}");
        let z0 = builder.bound_column(&format!("{prefix}.z0"), n, (0, 255));
        let z1 = builder.bound_column(&format!("{prefix}.z1"), n, (0, 255));
        let z2 = builder.bound_column(&format!("{prefix}.z2"), n, TOP_LIMB);
        for (l, z) in limbs.iter_mut().zip([z0, z1, z2]) {
            l.push(z);
        }
        let z = limb_sum(&[z0, z1, z2]);
        let rho_w = builder.bound_column(&format!("{prefix}.rho_w"), n, (0, (1 << shift) - 1));
        let x = z.clone() + row.mu.clone();
        builder.constrain(
            &format!("{prefix}.input"),
            x.scale(1 << shift) + Expr::col(rho_w) - rhs.clone(),
            n,
            &[],
        );
        out.push(normalise_block(builder, &prefix, n, &shape, &row, z));
    }
    constrain_mean(builder, name, blocks, &shape, &limbs);
    let limbs = limbs
        .into_iter()
        .map(|columns| Logical {
            blocks: columns,
            lo: n,
            hi: blocks.hi(),
        })
        .collect();
    let groups = [ChannelGroup {
        limbs,
        names: Vec::new(),
    }];
    row_equations(
        builder,
        name,
        &NormInput {
            vars: row_log,
            groups: &groups,
        },
        &row,
        &shape,
        eps,
    );
    Logical {
        blocks: out,
        lo: n,
        hi: blocks.hi(),
    }
}

/// Adds the RMSNorm named `name` and returns its output `u` for each channel group. The input is
/// given in limbs, has `2^vars` rows and has magnitude at most `bound`.
pub(crate) fn rms_norm(
    builder: &mut Builder,
    name: &str,
    vars: usize,
    groups: &[ChannelGroup],
    bound: i64,
    eps: u64,
) -> Vec<Logical> {
    let input = NormInput { vars, groups };
    let shape = NormShape::of(
        bound.unsigned_abs().into(),
        input.width(),
        input.limbs(),
        eps,
    );
    let row = row_columns(builder, name, vars, &shape, false);
    let mut out = Vec::new();
    for group in groups {
        let Some(first) = group.limbs.first() else {
            continue;
        };
        let mut blocks = Vec::new();
        for (i, prefix) in group.names.iter().enumerate() {
            let cols: Vec<u32> = group
                .limbs
                .iter()
                .filter_map(|l| l.blocks.get(i).copied())
                .collect();
            blocks.push(normalise_block(
                builder,
                prefix,
                first.lo,
                &shape,
                &row,
                limb_sum(&cols),
            ));
        }
        out.push(Logical {
            blocks,
            lo: first.lo,
            hi: first.hi,
        });
    }
    row_equations(builder, name, &input, &row, &shape, eps);
    out
}

/// Returns `sum limb_k 2^(8k)`, the value of 8-bit limbs.
#[must_use]
pub(crate) fn limb_sum(limbs: &[u32]) -> Expr {
    Expr::weighted(limbs.iter().enumerate().map(|(k, &l)| (l, 1 << (8 * k))))
}

/// Returns the value of base-4 digits, least significant first.
fn base4(digits: &[u32]) -> Expr {
    Expr::weighted(digits.iter().enumerate().map(|(k, &g)| (g, 1 << (2 * k))))
}

/// Adds the per-element columns `x'`, `rho` and `u` of one block with their constraints, and
/// returns `u`.
fn normalise_block(
    builder: &mut Builder,
    prefix: &str,
    n: usize,
    shape: &NormShape,
    row: &RowColumns,
    z: Expr,
) -> u32 {
    let shifted_input =
        builder.bound_column(&format!("{prefix}.xp"), n, (-(1 << 15), (1 << 15) - 1));
    let remainder = builder.column(&format!("{prefix}.rho"), n);
    let u = builder.bound_column(&format!("{prefix}.u"), n, (-(1 << 15), (1 << 15) - 1));
    let sigma_max = shape.sigma_max;
    let (s, r, log) = sigma_table(sigma_max);
    let mut starts = vec![0usize];
    starts.extend((0..=sigma_max).scan(0usize, |end, s| {
        *end += shift_powers(s).0 as usize;
        Some(*end)
    }));
    let runs = RowIndex::Runs {
        starts: Arc::new(starts),
    };
    let table = builder.table(
        &format!("sigma.{sigma_max}"),
        TAG_SIGMA + sigma_max as u32,
        log,
        runs,
        || vec![TableColumn::Function(s), TableColumn::Function(r)],
    );
    builder.lookup(
        table,
        vec![Expr::col(row.sigma), Expr::col(remainder)],
        n,
        false,
    );
    let equation = z * Expr::col(row.p2) + Expr::col(row.half)
        - Expr::col(shifted_input) * Expr::col(row.p1)
        - Expr::col(remainder);
    builder.constrain(&format!("{prefix}.shift"), equation, n, &row.onehot_cases);
    let scaled = Expr::col(shifted_input) * Expr::col(row.recip) + Expr::constant(1 << 13)
        - Expr::col(u).scale(1 << 14);
    builder.virtual_range(&format!("{prefix}.scale"), scaled, 14, n, &[]);
    u
}

/// Commits the per-token columns in a fixed order. [`row_equations`] adds their constraints.
fn row_columns(
    builder: &mut Builder,
    name: &str,
    row_log: usize,
    shape: &NormShape,
    subtracts_mean: bool,
) -> RowColumns {
    let checked_column = |builder: &mut Builder, s: &str, w| {
        builder.bound_column(&format!("{name}.row.{s}"), row_log, w)
    };
    let mu = if subtracts_mean {
        let mu0 = checked_column(builder, "mu0", (0, 65_535));
        let mu1 = checked_column(builder, "mu1", (-128, 127));
        Expr::col(mu0) + Expr::col(mu1).scale(1 << 16)
    } else {
        Expr::default()
    };
    let unchecked_column =
        |builder: &mut Builder, s: &str| builder.column(&format!("{name}.row.{s}"), row_log);
    let sigma = unchecked_column(builder, "sigma");
    let p1 = unchecked_column(builder, "p1");
    let p2 = unchecked_column(builder, "p2");
    let half = unchecked_column(builder, "half");
    let index = unchecked_column(builder, "index");
    let recip = unchecked_column(builder, "recip");
    let table = builder.table(
        "reciprocal",
        TAG_RECIPROCAL,
        16,
        RowIndex::First {
            offset: INDEX_BEGIN,
        },
        || {
            let (i, r) = reciprocal_table();
            vec![TableColumn::Function(i), TableColumn::Function(r)]
        },
    );
    builder.lookup(
        table,
        vec![Expr::col(index), Expr::col(recip)],
        row_log,
        false,
    );
    // `row_equations` constrains sigma, p1, p2 and half to be linear functions of a one-hot vector,
    // which implies these ranges.
    let powers: Vec<(i64, i64, i64)> = (0..=shape.sigma_max).map(shift_powers).collect();
    let max = |f: fn(&(i64, i64, i64)) -> i64| powers.iter().map(f).max().unwrap_or(0);
    builder.assume_window(sigma, (0, shape.sigma_max as i64));
    builder.assume_window(p1, (1, max(|p| p.0)));
    builder.assume_window(p2, (1, max(|p| p.1)));
    builder.assume_window(half, (0, max(|p| p.2)));
    let onehot_cases = powers
        .iter()
        .enumerate()
        .map(|(s, p)| {
            let c = |id, v| (Source::Col(id), v);
            vec![c(sigma, s as i64), c(p1, p.0), c(p2, p.1), c(half, p.2)]
        })
        .collect();
    RowColumns {
        mu,
        p1,
        p2,
        half,
        sigma,
        index,
        recip,
        onehot_cases,
    }
}

/// Adds the per-row constraints on the sum of squares `S`, on `sigma` and on the table index `i`.
fn row_equations(
    builder: &mut Builder,
    name: &str,
    input: &NormInput<'_>,
    row: &RowColumns,
    shape: &NormShape,
    eps: u64,
) {
    let row_log = input.vars;
    let digits: Vec<u32> = (0..shape.digits)
        .map(|k| builder.bound_column(&format!("{name}.row.g{k}"), row_log, (0, 3)))
        .collect();
    squares::constrain_sum_of_squares(builder, name, input, shape, &digits, eps);
    let onehot: Vec<u32> = (0..=shape.sigma_max)
        .map(|s| builder.column(&format!("{name}.row.o{s}"), row_log))
        .collect();
    for &o in &onehot {
        // The only roots of o^2 = o mod p are 0 and 1, so `o` needs no prior range check.
        builder.force_zero(
            &format!("{name}.bit"),
            Expr::col(o) * Expr::col(o) - Expr::col(o),
            row_log,
        );
        builder.assume_window(o, (0, 1));
    }
    let sum = Expr::weighted(onehot.iter().map(|&o| (o, 1)));
    builder.constrain(
        &format!("{name}.one_sigma"),
        sum - Expr::constant(1),
        row_log,
        &[],
    );
    for (s, c, f) in [
        ("sigma", row.sigma, 0usize),
        ("p1", row.p1, 1),
        ("p2", row.p2, 2),
        ("half", row.half, 3),
    ] {
        let value = |k: usize| {
            let p = shift_powers(k);
            [k as i64, p.0, p.1, p.2][f]
        };
        let chosen = Expr::weighted(onehot.iter().enumerate().map(|(k, &o)| (o, value(k))));
        builder.constrain(&format!("{name}.{s}"), Expr::col(c) - chosen, row_log, &[]);
    }
    index_equations(builder, name, row_log, row.index, &digits, &onehot);
}

/// Constrains the mean by `0 <= sum z + floor(d/2) < d`, with carries between the sums of the
/// limbs.
fn constrain_mean(
    builder: &mut Builder,
    name: &str,
    blocks: Blocks,
    shape: &NormShape,
    limbs: &[Vec<u32>; 3],
) {
    let row_log = builder.circuit().token_log;
    let d = (blocks.count << blocks.log) as i64;
    let carry = 1i64 << (shape.width_bits + 1);
    // `val` is `sum z + floor(d/2)`, and `k0` and `k1` are the carries.
    let val = builder.bound_column(&format!("{name}.row.val"), row_log, (0, d - 1));
    let k0 = builder.bound_column(&format!("{name}.row.k0"), row_log, (-carry, carry - 1));
    let k1 = builder.bound_column(&format!("{name}.row.k1"), row_log, (-carry, carry - 1));
    // A limb evaluated with its channel variables at 1/2 gives its mean, which the coefficient
    // turns into its sum.
    let sum = |l: usize| {
        let lo = join(&[rho(0, row_log), vec![Coord::Half; blocks.log]]);
        (
            1i64 << (blocks.log + blocks.hi()),
            Eval {
                blocks: limbs[l].clone(),
                lo,
                hi: vec![Coord::Half; blocks.hi()],
            },
        )
    };
    let at = |c: u32| Eval {
        blocks: vec![c],
        lo: rho(0, row_log),
        hi: Vec::new(),
    };
    let mut add_relation = |n: &str, terms: Vec<(i64, Eval)>, constant: i64| {
        let constant = (constant != 0).then(|| (constant, 1, Vec::new()));
        builder.relate(
            Relation {
                name: format!("{name}.{n}"),
                terms,
                constant,
                values: Vec::new(),
            },
            0,
        );
    };
    add_relation(
        "mean0",
        vec![sum(0), (1 << 8, at(k0)), (-1, at(val))],
        d / 2,
    );
    add_relation("mean1", vec![sum(1), (-1, at(k0)), (-(1 << 8), at(k1))], 0);
    add_relation("mean2", vec![sum(2), (1, at(k1))], 0);
}

/// Constrains `i = S >> 2 sigma`, the digits of `S` above `i` to be zero, and `sigma` to be
/// minimal.
fn index_equations(
    builder: &mut Builder,
    name: &str,
    row_log: usize,
    index: u32,
    digits: &[u32],
    onehot: &[u32],
) {
    let digit_slice = |from: usize, count: usize| {
        base4(
            digits
                .get(from..digits.len().min(from + count))
                .unwrap_or_default(),
        )
    };
    debug_assert!(onehot.len() <= digits.len());
    let by_sigma = || onehot.iter().map(|&o| Expr::col(o)).enumerate();
    let value = Expr::col(index)
        - by_sigma()
            .map(|(s, o)| o * digit_slice(s, INDEX_DIGITS))
            .sum();
    let high = |s: usize| Expr::weighted(digits.iter().skip(s + INDEX_DIGITS).map(|&g| (g, 1)));
    let above = by_sigma().map(|(s, o)| o * high(s)).sum();
    let end = || Expr::constant(INDEX_END);
    // `sigma` is minimal if it is 0, or if the index that `sigma - 1` would give lies beyond the
    // table. `q0` and `q1` prove that this excess is not negative.
    let previous_excess: Expr = by_sigma()
        .skip(1)
        .map(|(s, o)| o * (digit_slice(s - 1, INDEX_DIGITS + 1) - end()))
        .sum();
    builder.constrain(&format!("{name}.index"), value, row_log, &[]);
    builder.constrain(&format!("{name}.above"), above, row_log, &[]);
    let q0 = builder.bound_column(&format!("{name}.row.q0"), row_log, (0, 65_535));
    let q1 = builder.bound_column(&format!("{name}.row.q1"), row_log, (0, 3));
    let minimality = previous_excess - Expr::col(q0) - Expr::col(q1).scale(1 << 16);
    builder.constrain(&format!("{name}.least_sigma"), minimality, row_log, &[]);
}
