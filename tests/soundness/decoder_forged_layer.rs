//! Forges the layers of int8 decoders: norms, the gated product, two-limb accumulators, residual
//! branches, the embedding and segment boundaries.
//!
//! `t^` is an accumulator after rounding and clipping to 16 bits, and sigma is the shift that
//! brings a norm's sum of squares into the range of the reciprocal table.
//!
//! Below, a violation is named by its segment and its equation: `1 in r8` is a failed lookup in
//! segment 1's table of 8-bit values. Columns are split into blocks of channels, whose index is
//! part of the name.

use crate::decoder_forger::{
    Case, ROWS, Stage, all_options_case, assert_rejected, branch, cell, forger, plain_case,
    recompute, rms, verdict,
};
use crate::harness::{EQUATION_ERROR, Forger, Honest, segment_error};
use obelysk_model::infer::decoder::{self, DecoderLayerTrace, DecoderTrace};
use obelysk_model::weights::DecoderSlots;
use obelysk_protocol::circuit::input::TokenRow;
use obelysk_protocol::field::signed;
use obelysk_protocol::verifier::VerifyError;
use obelysk_test_models::toy::decoder_of;

/// Returns a trace whose first layer is changed at `stage`, with all later steps recomputed
/// honestly.
fn forged_trace(
    case: &Case,
    stage: Stage,
    change: impl Fn(&mut DecoderLayerTrace),
) -> DecoderTrace {
    let mut t = case.honest_trace.clone();
    change(&mut t.layers[0]);
    recompute(case, &mut t, 0, stage);
    t
}

#[test]
fn forging_sigma_is_rejected() {
    for (case, sigma_offset) in [
        (plain_case(), 1),
        (plain_case(), -1),
        (all_options_case(), 1),
        (all_options_case(), -1),
    ] {
        let eps = case.layer(0).ffn_norm.eps;
        let t = forged_trace(case, Stage::Gate, |x| {
            x.ffn_norm = rms(&x.attn.x, eps, sigma_offset)
        });
        let forged = forger(case, &t).prove_with(1, &|_| &Honest);
        assert!(
            forged.violations.contains(&"1 in reciprocal".to_owned()),
            "{:?}",
            forged.violations
        );
        let is_norm_violation = |b: &String| b.starts_with("1 in ") || b.starts_with("1 ffn_norm.");
        assert!(
            forged.violations.iter().all(is_norm_violation),
            "{:?}",
            forged.violations
        );
        assert_eq!(
            verdict(case, &forged.proof),
            segment_error(1, VerifyError::Lookups)
        );
    }
}

#[test]
fn forging_a_sum_of_squares_is_rejected() {
    // Compute the sum without its epsilon, and with a larger epsilon.
    for (case, eps) in [
        (plain_case(), 0),
        (plain_case(), 1 << 20),
        (all_options_case(), 0),
        (all_options_case(), 1 << 40),
    ] {
        let t = forged_trace(case, Stage::Gate, |x| x.ffn_norm = rms(&x.attn.x, eps, 0));
        let forged = forger(case, &t).prove_with(1, &|_| &Honest);
        assert!(!forged.violations.is_empty());
        assert!(
            forged
                .violations
                .iter()
                .all(|b| b.starts_with("1 ffn_norm.square")),
            "{:?}",
            forged.violations
        );
        assert_eq!(
            verdict(case, &forged.proof),
            segment_error(1, EQUATION_ERROR)
        );
    }
}

#[test]
fn forging_a_gated_product_is_rejected() {
    for case in [plain_case(), all_options_case()] {
        let spec = case.layer(0);
        let ffn = case.descriptor().ffn as usize;
        let honest_layer = &case.honest_trace.layers[0];
        let block = |k: usize| k / (ROWS << ffn.trailing_zeros());
        // Skip the clipping of the up projection: multiply the gate by the unclipped value.
        let unclipped =
            |k: usize| (i64::from(honest_layer.up.acc[k]) + (1 << (spec.up.e - 1))) >> spec.up.e;
        if let Some(k) = (0..honest_layer.act.len()).find(|&k| {
            honest_layer.act[k] != 0 && unclipped(k) != i64::from(honest_layer.up.t_hat[k])
        }) {
            let t = forged_trace(case, Stage::Product, |x| {
                x.product.acc[k] = (i64::from(x.act[k]) * unclipped(k)) as i32
            });
            assert_rejected(
                case,
                &forger(case, &t),
                &[&format!("1 product.{}.acc", block(k))],
                1,
                EQUATION_ERROR,
            );
        }
        // Set the product to one more than its rounded value.
        let k = (0..honest_layer.act.len())
            .find(|&k| honest_layer.act[k] != 0 && honest_layer.product.t_hat[k].abs() < 30_000)
            .unwrap();
        let t = forged_trace(case, Stage::Hidden, |x| x.product.t_hat[k] += 1);
        assert_rejected(
            case,
            &forger(case, &t),
            &[&format!("1 product.{}.h", block(k))],
            1,
            EQUATION_ERROR,
        );
        // Use a different row of the activation table.
        let y = (honest_layer.gate.y[k] + (1 << 15)) as usize;
        let other = (0..1 << 16)
            .map(|d| spec.activation[(y + d) % (1 << 16)])
            .find(|&g| g != honest_layer.act[k])
            .unwrap();
        let t = forged_trace(case, Stage::Act, |x| x.act[k] = other);
        assert_rejected(
            case,
            &forger(case, &t),
            &["1 in activation"],
            1,
            VerifyError::Lookups,
        );
    }
}

#[test]
fn up_projection_saturates_in_some_toy() {
    // `forging_a_gated_product_is_rejected` only exercises the clipping if this is true.
    let clipped = |case: &Case| {
        case.honest_trace.layers[0]
            .up
            .t_hat
            .iter()
            .filter(|t| **t == i16::MAX || **t == i16::MIN)
            .count()
    };
    assert!(clipped(plain_case()) + clipped(all_options_case()) > 0);
}

#[test]
fn forging_limbs_of_a_product_is_rejected() {
    // Represent the same value with different limbs, and keep both limbs' accumulators and
    // witnesses consistent with them.
    let case = all_options_case();
    let down =
        &case.toy.model.weights.segments[1].matrices[DecoderSlots::new(case.descriptor()).down];
    let k = 5 * ROWS + 1;
    let t = forged_trace(case, Stage::Down, |x| {
        for n in 0..down.outputs {
            let w = i32::from(down.row(n)[k / ROWS]);
            x.down.acc[0][n * ROWS + k % ROWS] += 256 * w;
            x.down.acc[1][n * ROWS + k % ROWS] -= w;
        }
    });
    let mut forged_witness = forger(case, &t);
    for (limb, delta) in [(0, 256), (1, -1)] {
        let (name, row) = cell(&forged_witness, 1, &|b| format!("product.{b}.h{limb}"), k);
        forged_witness.add(1, &name, row, delta);
    }
    forged_witness.recount(1);
    assert_rejected(case, &forged_witness, &["1 in r8"], 1, VerifyError::Lookups);
}

/// Finds a row of the two-limb `o` projection whose (r, d, h) satisfy `fits`. Returns the row and
/// the column names.
///
/// For the limbs' accumulators `A_0` and `A_1` and the rounding shift `e`, the equation `low` is
/// `A_0 + 2^(e-1) = r + 2^8 d + 2^e h` and the equation `high` is `A_1 = 2^(e-8) (t - h) - d`. `t`
/// is the rounded accumulator, and `tau` is its signed low 16 bits.
fn find_two_limb_row(
    forged_witness: &Forger,
    fits: impl Fn(i64, i64, i64) -> bool,
) -> (usize, [String; 4]) {
    let names = ["r", "d", "h", "tau"].map(|c| format!("o.0.{c}"));
    let value = |c: usize, row: usize| forged_witness.get(1, &names[c], row);
    let row = (0..16 * ROWS)
        .find(|&row| fits(value(0, row), value(1, row), value(2, row)))
        .unwrap();
    (row, names)
}

#[test]
fn forging_a_second_witness_of_two_limbs_is_rejected() {
    let case = all_options_case();
    let e = case.layer(0).o.e;
    let unit = 1i64 << (e - 8);
    let honest = forger(case, &case.honest_trace);
    let attempt = |changes: [i64; 4],
                   fits: &dyn Fn(i64, i64, i64) -> bool,
                   violations: &[&str],
                   reason: VerifyError| {
        let mut forged_witness = honest.clone();
        let (row, names) = find_two_limb_row(&forged_witness, fits);
        for (name, delta) in names.iter().zip(changes) {
            forged_witness.add(1, name, row, delta);
        }
        forged_witness.recount(1);
        let forged = forged_witness.prove_with(1, &|_| &Honest);
        // Values that depend on t^ are not recomputed here: these attempts leave t^ unchanged
        // unless stated.
        assert_eq!(forged.violations, violations, "{changes:?}");
        assert_eq!(verdict(case, &forged.proof), segment_error(1, reason));
    };
    // Increase d by one and adjust the remainder: the second equation also contains d, and fails.
    attempt(
        [-256, 1, 0, 0],
        &|r, d, _| r >= 256 && d + 1 < unit,
        &["1 o.high"],
        EQUATION_ERROR,
    );
    // Trade one unit of h for the equivalent in d: both equations hold, but d is out of range.
    attempt(
        [0, unit, -1, 0],
        &|_, _, _| true,
        &[&format!("1 in r{}", e - 8)],
        VerifyError::Lookups,
    );
    // Increase h by one: the remainder is out of range and the second equation fails.
    attempt(
        [-(1 << e), 0, 1, 0],
        &|_, _, _| true,
        &[&format!("1 in r{e}"), "1 o.high"],
        VerifyError::Lookups,
    );
    attempt(
        [0, 0, 1, 0],
        &|_, _, _| true,
        &["1 o.low", "1 o.high"],
        EQUATION_ERROR,
    );
}

#[test]
fn forging_t_hat_of_two_limbs_is_rejected() {
    // Increase t^ of the down projection by one, and recompute the residual stream from it.
    let case = all_options_case();
    let e = case.layer(0).down.e;
    let k = (0..case.honest_trace.layers[0].down.t_hat.len())
        .find(|&k| case.honest_trace.layers[0].down.t_hat[k].abs() < 30_000)
        .unwrap();
    let t = forged_trace(case, Stage::Down, |x| x.down.t_hat[k] += 1);
    let mut forged_witness = forger(case, &t);
    let at =
        |forged_witness: &Forger, c: &str| cell(forged_witness, 1, &|b| format!("down.{b}.{c}"), k);
    let (tau, row) = at(&forged_witness, "tau");
    forged_witness.add(1, &tau, row, 1);
    forged_witness.recount(1);
    assert_rejected(case, &forged_witness, &["1 down.high"], 1, EQUATION_ERROR);
    // If h and the remainder are adjusted to match, only the remainder's range check fails.
    for (c, delta) in [("h", 1), ("r", -(1i64 << e))] {
        let (name, row) = at(&forged_witness, c);
        forged_witness.add(1, &name, row, delta);
    }
    forged_witness.recount(1);
    assert_rejected(
        case,
        &forged_witness,
        &[&format!("1 in r{e}")],
        1,
        VerifyError::Lookups,
    );
}

#[test]
fn forging_a_branch_is_rejected() {
    for case in [plain_case(), all_options_case()] {
        let spec = &case.layer(0).attn_branch;
        let input = case.honest_trace.segment_input(1).to_vec();
        // Use another channel's multiplier.
        let mut swapped = spec.clone();
        swapped.mult.swap(0, 1);
        let t = forged_trace(case, Stage::Mid, |x| {
            x.attn = branch(&swapped, &input, &x.o.t_hat)
        });
        assert_rejected(
            case,
            &forger(case, &t),
            &["1 attn.x.0.sum"],
            1,
            EQUATION_ERROR,
        );
        // Drop the incoming residual stream.
        let t = forged_trace(case, Stage::Mid, |x| {
            x.attn = branch(spec, &vec![0; input.len()], &x.o.t_hat)
        });
        assert_rejected(
            case,
            &forger(case, &t),
            &["1 attn.x.0.sum"],
            1,
            EQUATION_ERROR,
        );
        // Add one to the result and subtract it from the remainder (the dropped bits).
        let t = forged_trace(case, Stage::Mid, |x| {
            x.attn.x[9] += 1;
            x.attn.rho[9] -= 1 << spec.shift;
        });
        assert_rejected(
            case,
            &forger(case, &t),
            &[&format!("1 in r{}", spec.shift)],
            1,
            VerifyError::Lookups,
        );
    }
}

#[test]
fn forging_the_norm_of_a_branch_is_rejected() {
    let case = all_options_case();
    let spec = &case.layer(0).attn_branch;
    let input = case.honest_trace.segment_input(1).to_vec();
    let skip_norm = |x: &mut DecoderLayerTrace, keeps_norm_trace: bool| {
        let mut without_norm = spec.clone();
        without_norm.norm = None;
        let out = branch(&without_norm, &input, &x.o.t_hat);
        let norm = if keeps_norm_trace {
            x.attn.norm.clone()
        } else {
            None
        };
        x.attn = decoder::BranchTrace { norm, ..out };
    };
    let t = forged_trace(case, Stage::Mid, |x| skip_norm(x, true));
    assert_rejected(
        case,
        &forger(case, &t),
        &["1 attn.x.0.sum"],
        1,
        EQUATION_ERROR,
    );
    // Use a wrong multiplier before the norm.
    let mut swapped = spec.clone();
    swapped.norm.as_mut().unwrap().mult.swap(2, 3);
    let t = forged_trace(case, Stage::Mid, |x| {
        x.attn = branch(&swapped, &input, &x.o.t_hat)
    });
    assert_rejected(
        case,
        &forger(case, &t),
        &["1 attn.y.0.scale"],
        1,
        EQUATION_ERROR,
    );
    // Add one to y and subtract it from the remainder (the dropped bits).
    let shift = spec.norm.as_ref().unwrap().shift;
    let t = forged_trace(case, Stage::Mid, |x| {
        let n = x.attn.norm.as_mut().unwrap();
        n.y[4] += 1;
        n.rho[4] -= 1 << shift;
        n.norm = rms(&n.y, spec.norm.as_ref().unwrap().norm.eps, 0);
        let mut without_norm = spec.clone();
        without_norm.norm = None;
        let out = branch(&without_norm, &input, &n.norm.u);
        x.attn = decoder::BranchTrace {
            norm: x.attn.norm.clone(),
            ..out
        };
    });
    assert_rejected(
        case,
        &forger(case, &t),
        &[&format!("1 in r{shift}")],
        1,
        VerifyError::Lookups,
    );
}

/// Returns a trace whose embedding is computed from the given token rows.
fn trace_with_token_rows(case: &Case, rows: &[TokenRow]) -> DecoderTrace {
    let mut t = case.honest_trace.clone();
    t.embed = decoder::embed(
        case.descriptor(),
        &case.toy.model.weights.segments[0],
        rows,
        ROWS,
    )
    .unwrap();
    t
}

#[test]
fn forging_the_embedding_is_rejected() {
    for (case, violations) in [
        (plain_case(), &["0 embed.0.acc"][..]),
        (all_options_case(), &["0 embed.0.acc", "0 embed.1.acc"]),
    ] {
        let honest = case.input.rows();
        let mut other = honest.clone();
        other[1].id = (other[1].id + 1) % decoder_of(&case.toy.model).vocab;
        let mut swapped = honest.clone();
        let j = (1..honest.len())
            .find(|&j| honest[j].id != honest[0].id)
            .unwrap();
        swapped[0].id = honest[j].id;
        swapped[j].id = honest[0].id;
        // Embed a token in a padding row.
        let mut longer = honest.clone();
        longer.push(TokenRow {
            id: 3,
            position: 2,
            start: 4,
        });
        for rows in [other, swapped, longer] {
            assert_rejected(
                case,
                &forger(case, &trace_with_token_rows(case, &rows)),
                violations,
                0,
                EQUATION_ERROR,
            );
        }
        let mut t = case.honest_trace.clone();
        t.embed.x[11] += 1;
        t.embed.rho[11] -= 1 << case.descriptor().embed.shift;
        assert_rejected(
            case,
            &forger(case, &t),
            &[&format!("0 in r{}", case.descriptor().embed.shift)],
            0,
            VerifyError::Lookups,
        );
    }
    // Represent the same entry with different limbs. This fails because each limb is bound to its
    // own matrix.
    let case = all_options_case();
    let mut t = case.honest_trace.clone();
    let k = (0..t.embed.a[0].len())
        .find(|&k| t.embed.a[0][k] < -127 + 1 && t.embed.a[1][k] > -128)
        .unwrap_or(0);
    t.embed.a[0][k] += 255;
    t.embed.a[1][k] -= 1;
    let forged = forger(case, &t).prove_with(0, &|_| &Honest);
    assert!(
        ["0 embed.0.acc", "0 embed.1.acc"]
            .iter()
            .all(|b| forged.violations.contains(&(*b).to_owned())),
        "{:?}",
        forged.violations
    );
    assert!(!forged.violations.contains(&"0 x.0.scale".to_owned()));
    assert!(verdict(case, &forged.proof).is_err());
}

/// Moves a carry between the two low limbs of a value, and updates the carries of the norm that
/// reads the value.
fn move_carry(
    forged_witness: &mut Forger,
    segment: usize,
    prefix: &str,
    row: usize,
    norm: Option<(&str, u64)>,
) {
    forged_witness.add(segment, &format!("{prefix}.0.0"), row, 256);
    forged_witness.add(segment, &format!("{prefix}.0.1"), row, -1);
    if let Some((norm, eps)) = norm {
        // Redo the carry chain of each token's sum of squares, with one equation (`line`) per byte.
        // The columns `g` hold the sum's base-4 digits, and each carry `c` has a low 16-bit part
        // `l` and a high part `h`.
        for t in 0..ROWS {
            let cells = (t..16 * ROWS).step_by(ROWS);
            let limbs: Vec<[i64; 3]> = cells
                .map(|k| {
                    [0, 1, 2].map(|l| forged_witness.get(segment, &format!("{prefix}.0.{l}"), k))
                })
                .collect();
            let mut carry = 0;
            for line in 0..4usize {
                let sum: i64 = limbs
                    .iter()
                    .map(|z| {
                        (0..3)
                            .flat_map(|a| (0..3).map(move |b| (a, b)))
                            .filter(|p| p.0 + p.1 == line)
                            .map(|(a, b)| z[a] * z[b])
                            .sum::<i64>()
                    })
                    .sum();
                let digit = |j: usize| {
                    forged_witness.get(segment, &format!("{norm}.row.g{}", 4 * line + j), t)
                        << (2 * j)
                };
                let left =
                    sum + carry + (eps >> (8 * line) & 255) as i64 - (0..4).map(digit).sum::<i64>();
                assert_eq!(left % 256, 0);
                carry = left >> 8;
                forged_witness.column(segment, &format!("{norm}.row.c{line}l"))[t] =
                    signed(carry & 0xffff);
                forged_witness.column(segment, &format!("{norm}.row.c{line}h"))[t] =
                    signed(carry >> 16);
            }
        }
    }
    forged_witness.recount(segment);
}

#[test]
fn forging_limbs_between_two_segments_is_rejected() {
    // The values on both sides of the boundary are equal; only their limbs differ.
    let case = plain_case();
    let eps = case.layer(0).attn_norm.eps;
    let mut forged_witness = forger(case, &case.honest_trace);
    move_carry(
        &mut forged_witness,
        1,
        "input",
        21,
        Some(("attn_norm", eps)),
    );
    assert_rejected(
        case,
        &forged_witness,
        &["1 boundary_in.0", "1 boundary_in.1"],
        1,
        EQUATION_ERROR,
    );
    let mut receiver_values = forged_witness.clone();
    receiver_values.boundary_from_receiver = true;
    assert_rejected(
        case,
        &receiver_values,
        &["0 boundary_out.0", "0 boundary_out.1"],
        0,
        EQUATION_ERROR,
    );
    // If the sending segment uses the same limbs as the receiving segment, its own range checks
    // reject them.
    move_carry(&mut forged_witness, 0, "x", 21, None);
    assert_rejected(case, &forged_witness, &["0 in r8"], 0, VerifyError::Lookups);
}

#[test]
fn forging_the_residual_stream_between_segments_is_rejected() {
    // The receiving segment runs honestly, but on a different input state.
    let case = plain_case();
    for l in 0..case.descriptor().layers.len() {
        let mut t = case.honest_trace.clone();
        let rows = case.input.rows();
        let x = if l == 0 {
            &mut t.embed.x
        } else {
            &mut t.layers[l - 1].ffn.x
        };
        x[13] ^= 1;
        let x = x.clone();
        t.layers[l] = decoder::layer(
            case.descriptor(),
            case.layer(l),
            &case.toy.model.weights.segments[l + 1],
            &x,
            &rows,
            ROWS,
        )
        .unwrap();
        recompute(case, &mut t, l, Stage::Out);
        let mut forged_witness = forger(case, &t);
        forged_witness.columns[..=l]
            .clone_from_slice(&forger(case, &case.honest_trace).columns[..=l]);
        assert_rejected(
            case,
            &forged_witness,
            &[&format!("{} boundary_in.0", l + 1)],
            l + 1,
            EQUATION_ERROR,
        );
        forged_witness.boundary_from_receiver = true;
        assert_rejected(
            case,
            &forged_witness,
            &[&format!("{l} boundary_out.0")],
            l,
            EQUATION_ERROR,
        );
    }
}
