//! Constrains the requantisation of a matrix product whose inputs have two limbs (scheme R2). The
//! accumulator is `acc = A_0 + 2^8 A_1`, with one accumulator per limb, each below p/2.
//!
//! To round off `e` bits, the equations are `A_0 + 2^(e-1) = r + 2^8 d + 2^e h` and
//! `A_1 = 2^(e-8) (t - h) - d`, with the remainder `r` in `[0, 2^e)`. The helper values `d` in
//! `[0, 2^(e-8))` and `h` link the two equations. Adding 2^8 times the second to the first gives
//! `acc + 2^(e-1) = r + 2^e t`, so `t` is the rounded accumulator.
//!
//! `t` is split as `2^16 H + tau`, and `(H, s, c)` is a row of a lookup table: `s` flags that `t`
//! overflows 16 bits, and `c` is the clip value. The clipped result is `t^ = (1 - s) tau + c`.

use super::builder::{Builder, Case};
use super::expr::{Expr, Source};
use super::linear::Rounded;
use super::segment::{Relation, Value};
use super::shape::{Blocks, Logical};
use super::table::{RowIndex, TableColumn};
use std::ops::RangeInclusive;

/// Number of bits in the low limb.
pub(crate) const LIMB_LOG: usize = 8;
/// Supported values of the rounding shift `e`.
pub const E_RANGE: RangeInclusive<u8> = 9..=16;
/// Base tag of the saturation tables; log2 of the row count is added to it. A tag separates a
/// table's lookups from those of other tables.
const TAG_SATURATION: u32 = 176;

/// Returns log2 of the number of rows in the saturation table, chosen so that `2^(e-8) |t|` can
/// reach `2^30`.
#[must_use]
pub const fn saturation_log(e: u8) -> usize {
    23 - e as usize
}

/// Returns the largest `|A_0|` and `|A_1|` that R2 represents without wrapping mod p. Accumulators
/// within these bounds have exactly one witness.
#[must_use]
pub fn r2_bounds(e: u8) -> (i64, i64) {
    let p = i64::from(crate::field::P);
    let e = i64::from(e);
    let high = 1i64 << 30;
    // The first bound avoids wrapping with r, d and h at their extremes. The second is the range
    // that h alone covers: |A_0| up to 2^30 - 2^e.
    let low_limb_bound = (p - 1 - high - (1 << (e + 1))).min(high - (1 << e) - (1 << (e - 1)));
    let outer = 1i64 << (30 - LIMB_LOG as i64);
    // t covers 2^30 in units of 2^-(e-8), less a margin for tau, h and d.
    let high_limb_bound =
        (p - 1 - high - outer - (1 << e)).min(high - (1 << (e + 8)) - outer - (1 << (e - 8)));
    (low_limb_bound, high_limb_bound)
}

/// Adds the columns `r`, `d`, `h`, `H`, `s`, `c` and `tau` of every block, and the relations that
/// tie them to the sums of the `accumulators` of limb 0 and limb 1. The caller must
/// guarantee that those sums stay within [`r2_bounds`].
pub(crate) fn round_wide(
    builder: &mut Builder,
    name: &str,
    blocks: Blocks,
    e: u8,
    accumulators: [&[usize]; 2],
) -> Rounded {
    let [low, high] = accumulators;
    let log_size = builder.circuit().token_log + blocks.log;
    if !E_RANGE.contains(&e) {
        builder.fail_shape(format!(
            "{name}: e = {e} is outside 9..=16, the range supported for two limbs"
        ));
        return Rounded {
            t_hat: vec![Expr::default(); blocks.count],
            cases: vec![Vec::new(); blocks.count],
        };
    }
    let table = saturation_table(builder, e);
    let shift = usize::from(e);
    let limit = 1i64 << (30 - shift);
    let mut columns: [Vec<u32>; 5] = Default::default();
    let mut out = Rounded {
        t_hat: Vec::new(),
        cases: Vec::new(),
    };
    for i in 0..blocks.count {
        let prefix = format!("{name}.{i}");
        let r = builder.bound_column(&format!("{prefix}.r"), log_size, (0, (1 << shift) - 1));
        let d = builder.bound_column(
            &format!("{prefix}.d"),
            log_size,
            (0, (1 << (shift - LIMB_LOG)) - 1),
        );
        let h = builder.bound_column(&format!("{prefix}.h"), log_size, (-limit, limit - 1));
        let [top, s, c] =
            ["top", "s", "c"].map(|x| builder.column(&format!("{prefix}.{x}"), log_size));
        let tau = builder.bound_column(
            &format!("{prefix}.tau"),
            log_size,
            (-(1 << 15), (1 << 15) - 1),
        );
        builder.lookup(
            table,
            vec![Expr::col(top), Expr::col(s), Expr::col(c)],
            log_size,
            false,
        );
        out.t_hat
            .push((Expr::constant(1) - Expr::col(s)) * Expr::col(tau) + Expr::col(c));
        let case = |flag, clip| -> Case { vec![(Source::Col(s), flag), (Source::Col(c), clip)] };
        out.cases.push(vec![
            case(0, 0),
            case(1, i64::from(i16::MAX)),
            case(1, i64::from(i16::MIN)),
        ]);
        for (column, id) in columns.iter_mut().zip([r, d, h, top, tau]) {
            column.push(id);
        }
    }
    let [r, d, h, top, tau] = columns.map(|cols| {
        Logical {
            blocks: cols,
            lo: log_size,
            hi: blocks.hi(),
        }
        .at_rho()
    });
    let values = |accs: &[usize]| accs.iter().map(|&a| (1, Value::Accumulator(a))).collect();
    let bounds = r2_bounds(e);
    let constant = Some((-(1i64 << (shift - 1)), blocks.count, r.hi.clone()));
    let terms = vec![(1, r), (1 << LIMB_LOG, d.clone()), (1 << shift, h.clone())];
    builder.relate(
        Relation {
            name: format!("{name}.low"),
            terms,
            constant,
            values: values(low),
        },
        bounds.0,
    );
    let unit = 1i64 << (shift - LIMB_LOG);
    let terms = vec![(unit << 16, top), (unit, tau), (-unit, h), (-1, d)];
    builder.relate(
        Relation {
            name: format!("{name}.high"),
            terms,
            constant: None,
            values: values(high),
        },
        bounds.1,
    );
    out
}

/// Returns the table of rows `(H, [H != 0], clip value)` for `H` in `[-2^(n-1), 2^(n-1))`, where
/// `n` is `saturation_log(e)`.
fn saturation_table(builder: &mut Builder, e: u8) -> usize {
    let log = saturation_log(e);
    let half = 1i32 << (log - 1);
    builder.table(
        &format!("saturation.{log}"),
        TAG_SATURATION + log as u32,
        log,
        RowIndex::First {
            offset: -i64::from(half),
        },
        || {
            let tops = -half..half;
            let clip = |h: i32| match h {
                0 => 0,
                h if h > 0 => i32::from(i16::MAX),
                _ => i32::from(i16::MIN),
            };
            vec![
                TableColumn::Identity {
                    offset: -i64::from(half),
                },
                TableColumn::Function(std::sync::Arc::new(
                    tops.clone().map(|h| i32::from(h != 0)).collect(),
                )),
                TableColumn::Function(std::sync::Arc::new(tops.map(clip).collect())),
            ]
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns all in-range `(r, d, h, t)` that solve both equations mod p.
    fn witnesses(e: u8, a0: i64, a1: i64) -> Vec<(i64, i64, i64, i64)> {
        let p = i64::from(crate::field::P);
        let e = i64::from(e);
        let limit = 1i64 << (30 - e);
        let units = 1i64 << (e - 8);
        let t_limit = 1i64 << (38 - e);
        let signed = |v: i64| {
            if v.rem_euclid(p) > p / 2 {
                v.rem_euclid(p) - p
            } else {
                v.rem_euclid(p)
            }
        };
        let inverse = 1i64 << ((31 - (e - 8)) % 31);
        let mut out = Vec::new();
        for d in 0..units {
            // t - h = (A_1 + d) / 2^(e-8) mod p.
            let x = signed(
                ((i128::from(a1 + d) * i128::from(inverse)).rem_euclid(i128::from(p))) as i64,
            );
            for h in [-limit, -1, 0, limit - 1]
                .into_iter()
                .chain((a0 >> e) - 2..=(a0 >> e) + 2)
            {
                let r = (a0 + (1 << (e - 1)) - (d << 8) - (h << e)).rem_euclid(p);
                let t = signed(x + h);
                let in_range =
                    (-limit..limit).contains(&h) && r < 1 << e && (-t_limit..t_limit).contains(&t);
                if in_range && !out.contains(&(r, d, h, t)) {
                    out.push((r, d, h, t));
                }
            }
        }
        out
    }

    #[test]
    fn every_pair_of_accumulators_has_exactly_one_witness() {
        for e in [9u8, 12, 16] {
            let (low_limb_bound, high_limb_bound) = r2_bounds(e);
            assert!(
                low_limb_bound > 1 << 29 && high_limb_bound > 1 << 29,
                "two limbs admit 2^15 weights: {low_limb_bound} {high_limb_bound}"
            );
            for a0 in [
                0,
                1,
                -1,
                low_limb_bound,
                -low_limb_bound,
                12_345,
                -777_777_777 % low_limb_bound,
            ] {
                for a1 in [
                    0,
                    1,
                    -1,
                    high_limb_bound,
                    -high_limb_bound,
                    54_321,
                    -99_999_999,
                ] {
                    let solutions = witnesses(e, a0, a1);
                    assert_eq!(solutions.len(), 1, "e {e}, {a0} {a1}: {solutions:?}");
                    let t = (a0 + (a1 << 8) + (1 << (e - 1))) >> e;
                    assert_eq!(solutions[0].3, t, "e {e}, {a0} {a1}");
                }
            }
        }
    }
}
