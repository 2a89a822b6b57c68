//! Constrains the requantisation of a matrix product's accumulator `acc` (scheme R1).
//!
//! The steps are `t = floor((acc + 2^(e-1)) / 2^e)`, `t^ = clip16(t)` and
//! `y = floor((t^ m + b) / 2^k)`, with a per-channel multiplier `m` and bias `b`. `e` and `k` are
//! the numbers of bits that are dropped, and `clip16` clips to signed 16 bits.
//!
//! The accumulator is not committed. It is written as `acc = v + 2^e tau - 2^(e-1)`, where `tau`
//! has 16 bits and `(v, s, c)` is a row of the R1 table for `e`. `v` holds the rounding remainder
//! and the bits of `t` above 16, `s` flags that `t` overflows 16 bits, and `c` is the clip value.
//! Then `t^ = (1 - s) tau + c`.
//!
//! Channels are split into power-of-two blocks, each with its own columns. `rho` is the random
//! point at which accumulators are claimed (`rho_t` over tokens, `rho_n` over outputs), and `kappa`
//! is the end point of the product sumcheck.

use super::builder::{Builder, Case};
use super::descriptor::{Requant, Stop};
use super::expr::{Expr, Source};
use super::segment::{Eval, Factor, Relation, Value};
use super::shape::{Blocks, Logical, kappa};
use super::table::{RowIndex, TableColumn};
use std::sync::Arc;

/// Base tag of the R1 tables; `e` is added to it. A tag separates a table's lookups from those of
/// other tables.
const TAG_R1: u32 = 64;
const TAG_ACTIVATION: u32 = 162;
/// log2 of the number of rows in an R1 table, the same for every `e`.
pub const R1_LOG: usize = 15;

/// Returns the largest `|acc|` that R1 represents without wrapping mod p, for `1 <= e <= 13`. Every
/// accumulator within this bound has exactly one witness.
#[must_use]
pub fn r1_bound(e: u8) -> i64 {
    // The bits of `t` above 16 lie in `[-half_rows, half_rows)`. `max_magnitude` bounds
    // `v + 2^e tau - 2^(e-1)`, and `table_bound` is a magnitude that the table covers in both
    // directions.
    let half_rows = 1i64 << (14 - e);
    let max_magnitude = (1i64 << (16 + e)) * half_rows + (1i64 << (15 + e)) + (1i64 << e);
    let no_wrap_bound = i64::from(crate::field::P) - 1 - max_magnitude;
    let table_bound = (1i64 << (16 + e)) * half_rows - (1i64 << (15 + e)) - (1i64 << (e - 1));
    no_wrap_bound.min(table_bound)
}

/// The rounded and clipped accumulator `t^` of every block of channels, as expressions.
pub struct Rounded {
    /// One expression per block.
    pub t_hat: Vec<Expr>,
    /// For each block, the value pairs that the saturation flag and the clip value can take
    /// together.
    pub cases: Vec<Vec<Case>>,
}

/// Adds the columns `v`, `s`, `c` and `tau` of every block, and the relation that ties them to
/// accumulator `acc`.
pub fn rounded(builder: &mut Builder, name: &str, blocks: Blocks, e: u8, acc: usize) -> Rounded {
    rounded_sum(builder, name, blocks, e, &[acc])
}

/// Like [`rounded`], for the sum of several accumulators. The caller must guarantee that the sum
/// stays within [`r1_bound`].
pub(crate) fn rounded_sum(
    builder: &mut Builder,
    name: &str,
    blocks: Blocks,
    e: u8,
    accs: &[usize],
) -> Rounded {
    let n = builder.circuit().token_log + blocks.log;
    if !(1..=13).contains(&e) {
        builder.fail_shape(format!("{name}: e = {e} is outside 1..=13"));
        return Rounded {
            t_hat: vec![Expr::default(); blocks.count],
            cases: vec![Vec::new(); blocks.count],
        };
    }
    let columns = r1_columns(builder, name, blocks, n, e);
    let eval_at_rho = |cols: Vec<u32>| {
        Logical {
            blocks: cols,
            lo: n,
            hi: blocks.hi(),
        }
        .at_rho()
    };
    let v_eval = eval_at_rho(columns.v);
    let constant = Some((-(1i64 << (e - 1)), blocks.count, v_eval.hi.clone()));
    let terms = vec![(1, v_eval), (1 << e, eval_at_rho(columns.tau))];
    let values = accs.iter().map(|&a| (1, Value::Accumulator(a))).collect();
    builder.relate(
        Relation {
            name: format!("{name}.acc"),
            terms,
            constant,
            values,
        },
        r1_bound(e),
    );
    columns.rounded
}

/// The committed columns of R1. Their lookups are in place, but the caller must still tie them to
/// an accumulator.
pub(crate) struct R1Columns {
    /// The column `v` of each block.
    pub v: Vec<u32>,
    /// The column `tau` of each block.
    pub tau: Vec<u32>,
    /// The rounded and clipped value `t^`.
    pub rounded: Rounded,
}

/// Adds the columns `v`, `s`, `c` and `tau` of every block, each with `2^n` rows, and their
/// lookups.
pub(crate) fn r1_columns(
    builder: &mut Builder,
    name: &str,
    blocks: Blocks,
    n: usize,
    e: u8,
) -> R1Columns {
    let columns = || {
        vec![
            TableColumn::R1Value { e },
            TableColumn::R1Saturated { e },
            TableColumn::R1Clip { e },
        ]
    };
    let table = builder.table(
        &format!("r1.{e}"),
        TAG_R1 + u32::from(e),
        R1_LOG,
        RowIndex::R1 { e },
        columns,
    );
    let mut v = Vec::new();
    let mut tau = Vec::new();
    let mut rounded = Rounded {
        t_hat: Vec::new(),
        cases: Vec::new(),
    };
    for i in 0..blocks.count {
        let prefix = format!("{name}.{i}");
        let [v_column, s, c] = ["v", "s", "c"].map(|x| builder.column(&format!("{prefix}.{x}"), n));
        let tau_column =
            builder.bound_column(&format!("{prefix}.tau"), n, (-(1 << 15), (1 << 15) - 1));
        builder.lookup(
            table,
            vec![Expr::col(v_column), Expr::col(s), Expr::col(c)],
            n,
            false,
        );
        rounded
            .t_hat
            .push((Expr::constant(1) - Expr::col(s)) * Expr::col(tau_column) + Expr::col(c));
        let case = |flag, clip| vec![(Source::Col(s), flag), (Source::Col(c), clip)];
        rounded.cases.push(vec![
            case(0, 0),
            case(1, i64::from(i16::MAX)),
            case(1, i64::from(i16::MIN)),
        ]);
        v.push(v_column);
        tau.push(tau_column);
    }
    R1Columns { v, tau, rounded }
}

/// The lookup that enforces the range of a requantised output.
pub enum Output {
    /// Range lookups for `[lo, hi]`.
    Range,
    /// A lookup in the activation table (65,536 entries), indexed by `y`. The layer's output is the
    /// table's value.
    Activation(Arc<Vec<i32>>),
}

/// Adds a linear layer's requantisation and returns `y`, or the activation of `y`.
pub fn requantised(
    builder: &mut Builder,
    name: &str,
    blocks: Blocks,
    spec: &Requant,
    acc: usize,
    output: &Output,
) -> Logical {
    let all_channels = Slice { spec, first: 0 };
    requantised_slice(builder, name, blocks, all_channels, acc, output)
}

/// The subset of a requantisation's channels that one matrix computes.
#[derive(Clone, Copy)]
pub struct Slice<'a> {
    /// Parameters of all channels.
    pub spec: &'a Requant,
    /// First channel of the slice.
    pub first: usize,
}

/// Like [`requantised`], for the channels of a slice.
pub(crate) fn requantised_slice(
    builder: &mut Builder,
    name: &str,
    blocks: Blocks,
    Slice { spec, first }: Slice<'_>,
    acc: usize,
    output: &Output,
) -> Logical {
    let n = builder.circuit().token_log + blocks.log;
    let rounded = rounded(builder, name, blocks, spec.e, acc);
    let multipliers = spec.m.get(first..).unwrap_or(&[]);
    let biases = spec.b.get(first..).unwrap_or(&[]);
    let mut out = Vec::new();
    for (i, t_hat) in rounded.t_hat.iter().enumerate() {
        let prefix = format!("{name}.{i}");
        let multiplier = builder.param(blocks.slice(i, multipliers));
        let bias = builder.param(blocks.slice(i, biases));
        let y = match output {
            Output::Range => builder.bound_column(
                &format!("{prefix}.y"),
                n,
                (i64::from(spec.lo), i64::from(spec.hi)),
            ),
            Output::Activation(_) => builder.column(&format!("{prefix}.y"), n),
        };
        out.push(y);
        if let Output::Activation(f) = output {
            let g = builder.column(&format!("{prefix}.g"), n);
            let f = f.clone();
            let table = builder.table(
                "activation",
                TAG_ACTIVATION,
                16,
                RowIndex::First { offset: -(1 << 15) },
                || {
                    vec![
                        TableColumn::Identity { offset: -(1 << 15) },
                        TableColumn::Function(f),
                    ]
                },
            );
            builder.lookup(table, vec![Expr::col(y), Expr::col(g)], n, false);
            out[i] = g;
        }
        let k = usize::from(spec.k);
        let remainder = t_hat.clone() * Expr::param(multiplier) + Expr::param(bias)
            - Expr::col(y).scale(1 << k);
        builder.virtual_range(&format!("{prefix}.rem"), remainder, k, n, &[]);
    }
    Logical {
        blocks: out,
        lo: n,
        hi: blocks.hi(),
    }
}

/// Adds a linear layer's rounding and clipping only, and returns `t^` without rescaling it.
pub fn stopped(
    builder: &mut Builder,
    name: &str,
    blocks: Blocks,
    spec: &Stop,
    acc: usize,
) -> Rounded {
    rounded(builder, name, blocks, spec.e, acc)
}

/// Adds the product `acc(rho_t, rho_n) = sum_k x(rho_t, k) W(k, rho_n)` and returns its index. `W`
/// is the weight matrix, and `k` runs over its inputs. `input` is the claim on `x` at
/// `(rho_t, kappa)`.
pub(crate) fn weight_product(
    builder: &mut Builder,
    name: &str,
    input: &Factor,
    inputs: usize,
    outputs: usize,
) -> usize {
    let matrix = builder.matrix(inputs, outputs);
    let vars = super::segment::log2_ceil(inputs);
    builder.product(name, vars, vec![input.clone(), Factor::Weight(matrix)])
}

/// Adds the products of one matrix with several inputs of the same shape.
pub(crate) fn weight_products(
    builder: &mut Builder,
    name: &str,
    limbs: &[Factor],
    inputs: usize,
    outputs: usize,
) -> Vec<usize> {
    let matrix = builder.matrix(inputs, outputs);
    let vars = super::segment::log2_ceil(inputs);
    let product = |(l, x): (usize, &Factor)| {
        builder.product(
            &format!("{name}.{l}"),
            vars,
            vec![x.clone(), Factor::Weight(matrix)],
        )
    };
    limbs.iter().enumerate().map(product).collect()
}

/// Adds the claim on a logical column at `(rho_t, kappa[0..])`, which weight products take as
/// input.
pub(crate) fn input_claim(builder: &mut Builder, name: &str, x: &Logical) -> Factor {
    let token_log = builder.circuit().token_log;
    let point = [
        super::shape::rho(0, token_log),
        kappa(0, x.lo + x.hi - token_log),
    ]
    .concat();
    builder.claim(name, x.at(&point))
}

/// Returns the evaluation of a logical column at a boundary point.
#[must_use]
pub(crate) fn boundary_eval(x: &Logical, coord: fn(usize) -> super::segment::Coord) -> Eval {
    let point: Vec<_> = (0..x.lo + x.hi).map(coord).collect();
    x.at(&point)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn r1_bound_for_e_8_matches_the_specification() {
        // The specification rounds down to a multiple of 2^20.
        assert_eq!(r1_bound(8) >> 20, 1_064_304_640 >> 20);
    }

    #[test]
    fn every_accumulator_has_exactly_one_witness() {
        let p = i64::from(crate::field::P);
        for e in [4u8, 8, 10, 12] {
            let bound = r1_bound(e);
            for acc in [
                0,
                1,
                -1,
                bound,
                -bound,
                bound - 3,
                77_777,
                -123_456_789 % bound,
            ] {
                let mut witnesses = 0;
                for row in 0..1usize << R1_LOG {
                    let v = TableColumn::R1Value { e }.value(row, R1_LOG);
                    // acc = v + 2^e tau - 2^(e-1) mod p: solve for tau.
                    let rhs = (acc + (1 << (e - 1)) - v).rem_euclid(p);
                    let inv = (1i64 << (31 - e)).rem_euclid(p); // 2^-e = 2^(31-e) mod 2^31-1
                    let tau =
                        ((i128::from(rhs) * i128::from(inv)).rem_euclid(i128::from(p))) as i64;
                    let tau = if tau > p / 2 { tau - p } else { tau };
                    witnesses += usize::from((-(1 << 15)..1 << 15).contains(&tau));
                }
                assert_eq!(witnesses, 1, "e {e} acc {acc}");
            }
        }
    }
}
