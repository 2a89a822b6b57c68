//! Forges the attention of int8 decoders: masked keys, positions, rotary embeddings, query groups,
//! score caps and per-head norms.
//!
//! The softmax subtracts each score from a normaliser (Lambda) and looks up the attention weight
//! `p` at that index; `p_before` is the previous table entry, which shows that Lambda is minimal.
//!
//! Throughout, `l` is a layer, `hh` a query head, `i` a query row and `j` a key row. A violation is
//! named by its segment and its equation; `in rN` is a failed range check of `N` bits.

use crate::decoder_forger::{
    Case, ROWS, Stage, all_options_case, assert_rejected, cell, channel_index, forger,
    normalise_row, plain_case, recompute, recompute_with_mask, scores,
};
use crate::harness::{AttentionPair, EQUATION_ERROR, Forger};
use obelysk_model::infer::decoder::{self, DecoderTrace, RmsTrace, softmax_input};
use obelysk_model::tables::exp_ref;
use obelysk_protocol::circuit::descriptor::Rotated;
use obelysk_protocol::circuit::input::TokenRow;
use obelysk_protocol::circuit::rotary::{coefficients, cos_sin};
use obelysk_protocol::verifier::VerifyError;
use obelysk_test_support::sample;

/// Returns the column name `score.{r}.{hi}.{what}` and the row, at (query, `lo`, key), of a
/// query-key pair. `r` is the head's position in its query group, and `hi` and `lo` are the high
/// and low bits of its key head's index.
fn pair_cell(case: &Case, at: AttentionPair, what: &str) -> (String, usize) {
    let AttentionPair {
        head: hh,
        query: i,
        key: j,
    } = at;
    let descriptor = case.descriptor();
    let kv_heads = case.descriptor().kv_heads as usize;
    let r = hh / kv_heads;
    let kv = hh % kv_heads;
    let b = descriptor.kv_low_log();
    let hi = kv >> b;
    let lo = kv & ((1 << b) - 1);
    (format!("score.{r}.{hi}.{what}"), i + ROWS * (lo + (j << b)))
}

/// Returns a forged run in which layer `l` also attends to the pair `at`, with that pair's
/// probabilities committed.
fn forger_with_extra_key(case: &'static Case, l: usize, at: AttentionPair) -> Forger {
    let mut trace = case.honest_trace.clone();
    recompute_with_mask(case, &mut trace, l, Stage::Scores, &|hh, i, j| {
        case.is_visible(l, i, j) || AttentionPair::new(hh, i, j) == at
    });
    let mut forged_witness = forger(case, &trace);
    let AttentionPair {
        head: hh,
        query: i,
        key: j,
    } = at;
    let x = &trace.layers[l];
    let index = x.lambda[hh * ROWS + i]
        - softmax_input(case.layer(l), x.scores[(hh * ROWS + j) * ROWS + i]);
    let tables = exp_ref();
    let [p, before] =
        [&tables.0, &tables.1].map(|t| i64::from(t.get(index as usize).copied().unwrap_or(0)));
    assert!(
        p > 0,
        "the pair has zero attention weight; choose another pair"
    );
    for (what, value, limb) in [("p", p, "d"), ("p_before", before, "e")] {
        let (name, row) = pair_cell(case, at, what);
        forged_witness.add(l + 1, &name, row, value);
        // Keep the softmax row sum consistent with the changed column. `d` is the slack of the sum
        // of `p` below its bound and `e` that of `p_before` above it, each in two limbs.
        let score = name.split('.').collect::<Vec<_>>();
        let b = case.descriptor().kv_low_log();
        let softmax_column = format!("softmax.{}.{}.{limb}", score[1], score[2]);
        let row = row & ((ROWS << b) - 1);
        let [low, high] =
            [0, 1].map(|k| forged_witness.get(l + 1, &format!("{softmax_column}{k}"), row));
        let total = low + (high << 16) + if what == "p" { -value } else { value };
        forged_witness.add(
            l + 1,
            &format!("{softmax_column}0"),
            row,
            (total & 0xffff) - low,
        );
        forged_witness.add(
            l + 1,
            &format!("{softmax_column}1"),
            row,
            (total >> 16) - high,
        );
    }
    forged_witness.recount(l + 1);
    forged_witness
}

/// Returns the pair of `i` and `j` for the head in which query `i` would give key `j` the most
/// weight.
fn strongest_pair(case: &'static Case, l: usize, i: usize, j: usize) -> AttentionPair {
    let spec = case.layer(l);
    let trace = &case.honest_trace.layers[l];
    let key = |hh: usize, j: usize| softmax_input(spec, trace.scores[(hh * ROWS + j) * ROWS + i]);
    let best_head = (0..case.descriptor().heads as usize)
        .max_by_key(|&hh| key(hh, j) - key(hh, i))
        .unwrap();
    AttentionPair::new(best_head, i, j)
}

#[test]
fn attending_to_a_masked_key_is_rejected() {
    // Rows 0..4 are the first sequence, 4..6 the second and 6..8 padding. The second layer has a
    // sliding window of 2.
    let pairs = [
        ("a later key", 0, 1, 2),
        ("a later key in the window", 1, 2, 3),
        ("a key before the window", 1, 3, 0),
        ("another sequence's key", 0, 4, 1),
        ("an adjacent key of another sequence", 1, 4, 3),
        ("a padding key", 0, 5, 6),
        ("a padding query attending to a real key", 0, 6, 0),
        (
            "a padding query attending to the previous padding row",
            1,
            7,
            6,
        ),
    ];
    for (description, l, i, j) in pairs {
        let case = plain_case();
        assert!(!case.is_visible(l, i, j), "{description}");
        let at = strongest_pair(case, l, i, j);
        let forged_witness = forger_with_extra_key(case, l, at);
        let (name, _) = pair_cell(case, at, "masked_p");
        let violations = [
            format!("{} {name}", l + 1),
            format!("{} {name}_before", l + 1),
        ];
        assert_rejected(
            case,
            &forged_witness,
            &[&violations[0], &violations[1]],
            l + 1,
            EQUATION_ERROR,
        );
    }
}

#[test]
fn omitting_a_visible_key_is_rejected() {
    // Omit the row's first key. The prover can then choose any index for it, but its lookup is
    // still active.
    let case = plain_case();
    let l = 0;
    let mut trace = case.honest_trace.clone();
    recompute_with_mask(case, &mut trace, l, Stage::Scores, &|hh, i, j| {
        case.is_visible(l, i, j) && (hh, i, j) != (1, 2, 0)
    });
    let mut forged_witness = forger(case, &trace);
    for (what, limb, sign) in [("p", "d", 1), ("p_before", "e", -1)] {
        let (name, row) = pair_cell(case, AttentionPair::new(1, 2, 0), what);
        let value = forged_witness.get(1, &name, row);
        forged_witness.add(1, &name, row, -value);
        let softmax_column = format!(
            "softmax.{}.{limb}",
            &name["score.".len()..name.len() - what.len() - 1]
        );
        let at = row & ((ROWS << case.descriptor().kv_low_log()) - 1);
        let [low, high] =
            [0, 1].map(|k| forged_witness.get(1, &format!("{softmax_column}{k}"), at));
        let total = low + (high << 16) + sign * value;
        forged_witness.add(1, &format!("{softmax_column}0"), at, (total & 0xffff) - low);
        forged_witness.add(1, &format!("{softmax_column}1"), at, (total >> 16) - high);
    }
    forged_witness.recount(1);
    assert_rejected(
        case,
        &forged_witness,
        &["1 in exp"],
        1,
        VerifyError::Lookups,
    );
}

/// Returns a run whose first layer applies rotary embeddings at the positions set by `change`.
fn trace_with_positions(
    case: &'static Case,
    change: impl Fn(usize, &mut TokenRow),
) -> DecoderTrace {
    let mut rows = case.input.rows();
    rows.iter_mut()
        .enumerate()
        .for_each(|(i, row)| change(i, row));
    let mut trace = case.honest_trace.clone();
    let w = &case.toy.model.weights.segments[1];
    trace.layers[0] = decoder::layer(
        case.descriptor(),
        case.layer(0),
        w,
        trace.segment_input(1),
        &rows,
        ROWS,
    )
    .unwrap();
    recompute(case, &mut trace, 0, Stage::Out);
    trace
}

#[test]
fn forging_positions_is_rejected() {
    for case in [plain_case(), all_options_case()] {
        let table = format!("1 in r{}", case.layer(0).q.rotary.shift);
        let honest = trace_with_positions(case, |_, _| ());
        assert!(honest == case.honest_trace);
        let shifted = trace_with_positions(case, |_, row| row.position += 1);
        let not_restarting = trace_with_positions(case, |i, row| row.position = i as u32);
        let swapped = trace_with_positions(case, |i, row| {
            row.position = if i < 2 {
                1 - row.position
            } else {
                row.position
            }
        });
        for trace in [shifted, not_restarting, swapped] {
            assert_rejected(
                case,
                &forger(case, &trace),
                &[&table],
                1,
                VerifyError::Lookups,
            );
        }
    }
}

#[test]
fn forging_a_rotated_value_is_rejected() {
    for case in [plain_case(), all_options_case()] {
        let table = format!("1 in r{}", case.layer(0).q.rotary.shift);
        for (is_query, delta) in sample(2, [(true, 1), (true, -1), (false, 1), (false, -1)]) {
            let mut trace = case.honest_trace.clone();
            let x = &mut trace.layers[0];
            let rot = if is_query { &mut x.q.rot } else { &mut x.k.rot };
            rot[3 * ROWS + 2] += delta;
            recompute(case, &mut trace, 0, Stage::Rotated);
            assert_rejected(
                case,
                &forger(case, &trace),
                &[&table],
                1,
                VerifyError::Lookups,
            );
        }
    }
}

#[test]
fn forging_swapped_halves_is_rejected() {
    // Swap the halves of both queries and keys, so that no score changes.
    for case in [plain_case(), all_options_case()] {
        let table = format!("1 in r{}", case.layer(0).q.rotary.shift);
        let mut trace = case.honest_trace.clone();
        let x = &mut trace.layers[0];
        for rot in [&mut x.q.rot, &mut x.k.rot] {
            let half = rot.len() / 2;
            rot.rotate_left(half);
        }
        recompute(case, &mut trace, 0, Stage::Rotated);
        assert!(trace.layers[0].scores == case.honest_trace.layers[0].scores);
        assert_rejected(
            case,
            &forger(case, &trace),
            &[&table],
            1,
            VerifyError::Lookups,
        );
    }
}

#[test]
fn forging_the_key_head_of_a_group_is_rejected() {
    // Member 1 of each query group computes its scores against the wrong key head.
    for (case, violations) in [
        (plain_case(), "1 score.1.acc"),
        (all_options_case(), "1 score.1.acc"),
    ] {
        let kv_heads = case.descriptor().kv_heads as usize;
        let mut trace = case.honest_trace.clone();
        let x = &trace.layers[0];
        let wrong_key_head = |hh: usize| {
            if hh / kv_heads == 1 {
                (hh + 1) % kv_heads
            } else {
                hh % kv_heads
            }
        };
        let wrong_scores = scores(case.descriptor(), &x.q.rot, &x.k.rot, &wrong_key_head);
        assert!(wrong_scores != x.scores);
        trace.layers[0].scores = wrong_scores;
        recompute(case, &mut trace, 0, Stage::Scores);
        assert_rejected(
            case,
            &forger(case, &trace),
            &[violations],
            1,
            EQUATION_ERROR,
        );
    }
}

#[test]
fn forging_the_value_of_another_key_head_is_rejected() {
    let case = plain_case();
    let descriptor = case.descriptor();
    let kv_heads = case.descriptor().kv_heads as usize;
    let mut trace = case.honest_trace.clone();
    let x = &mut trace.layers[0];
    // Swap the attention outputs of heads 0 and 1, which are both member 0 of their groups, in all
    // channel parts.
    for c in 0..descriptor.head_dim as usize {
        let [a, b] = [0, 1].map(|hh| {
            channel_index(
                descriptor,
                descriptor.heads as usize,
                descriptor.part_log(),
                hh,
                c,
            ) * ROWS
        });
        (0..ROWS).for_each(|i| (x.mix_acc.swap(a + i, b + i), x.mix.swap(a + i, b + i)).0);
    }
    assert_eq!(kv_heads, 2);
    recompute(case, &mut trace, 0, Stage::Mix);
    assert_rejected(
        case,
        &forger(case, &trace),
        &["1 mix.0.0.acc", "1 mix.1.0.acc", "1 mix.2.0.acc"],
        1,
        EQUATION_ERROR,
    );
}

#[test]
fn forging_a_capped_score_is_rejected() {
    // Lower the table value by one and raise the index by one. The softmax and all later steps stay
    // consistent with this.
    let case = all_options_case();
    let at = AttentionPair::new(1, 2, 1);
    let mut forged_witness = forger(case, &case.honest_trace);
    let (cap, row) = pair_cell(case, at, "cap");
    forged_witness.add(1, &cap, row, -1);
    forged_witness.add(1, &pair_cell(case, at, "idx").0, row, 1);
    forged_witness.recount(1);
    let forged = forged_witness.prove_with(1, &|_| &crate::harness::Honest);
    assert!(
        forged.violations.contains(&"1 in cap".to_owned()),
        "{:?}",
        forged.violations
    );
    let index = cap.replace("cap", "index");
    assert!(
        !forged.violations.contains(&format!("1 {index}")),
        "{:?}",
        forged.violations
    );
    assert_eq!(
        crate::decoder_forger::verdict(case, &forged.proof),
        crate::harness::segment_error(1, VerifyError::Lookups)
    );
    // If only the index changes, the equation that links it to the table value fails instead.
    let mut forged_witness = forger(case, &case.honest_trace);
    forged_witness.add(1, &pair_cell(case, at, "idx").0, row, 1);
    forged_witness.recount(1);
    let forged = forged_witness.prove_with(1, &|_| &crate::harness::Honest);
    assert!(
        forged.violations.contains(&format!("1 {index}")),
        "{:?}",
        forged.violations
    );
    assert!(crate::decoder_forger::verdict(case, &forged.proof).is_err());
}

/// Applies the rotary embedding to `u`, which is in the proof's channel order.
fn rotate(case: &Case, spec: &Rotated, heads: usize, u: &[i16]) -> Vec<i32> {
    let descriptor = case.descriptor();
    let half = case.descriptor().head_dim as usize / 2;
    let rows = case.input.rows();
    let mut out = vec![0; u.len()];
    for (hh, j, t) in
        (0..heads).flat_map(|hh| (0..half).flat_map(move |j| (0..ROWS).map(move |t| (hh, j, t))))
    {
        let position = u64::from(rows.get(t).map_or(0, |r| r.position));
        let (cos, sin) = cos_sin(position.wrapping_mul(descriptor.frequencies[j]));
        let at = [j, j + half]
            .map(|c| channel_index(descriptor, heads, descriptor.pair_log(), hh, c) * ROWS + t);
        let gain = [j, j + half].map(|c| spec.rotary.gain[c]);
        let value = |half: usize, cos_or_sin: i64| {
            i64::from(coefficients(gain[half], cos_or_sin)) * i64::from(u[at[half]])
        };
        let rounded =
            |total: i64| ((total + (1 << (spec.rotary.shift - 1))) >> spec.rotary.shift) as i32;
        out[at[0]] = rounded(value(0, cos) - value(1, sin));
        out[at[1]] = rounded(value(0, sin) + value(1, cos));
    }
    out
}

#[test]
fn forging_the_norm_of_another_head_is_rejected() {
    // Normalise every head with the next head's sum of squares. With `shift` 0, the recomputation
    // must reproduce the honest trace.
    let case = all_options_case();
    let descriptor = case.descriptor();
    let spec = &case.layer(0).q;
    let heads = descriptor.heads as usize;
    for shift in [0, 1] {
        let mut trace = case.honest_trace.clone();
        let x = &mut trace.layers[0].q;
        let honest = x.norm.clone().unwrap();
        let mut norm = RmsTrace {
            x_scaled: vec![0; x.y.len()],
            u: vec![0; x.y.len()],
            ..RmsTrace::default()
        };
        for hh in 0..heads {
            for row in 0..ROWS {
                let cell = |c: usize| {
                    channel_index(descriptor, heads, descriptor.pair_log(), hh, c) * ROWS + row
                };
                let cells: Vec<usize> = (0..descriptor.head_dim as usize).map(cell).collect();
                let from = ((hh + shift) % heads) * ROWS + row;
                normalise_row(
                    &mut norm,
                    &x.y,
                    &cells,
                    honest.s[from],
                    honest.sigma[from].into(),
                );
            }
        }
        x.rot = rotate(case, spec, heads, &norm.u);
        x.norm = Some(norm);
        recompute(case, &mut trace, 0, Stage::Rotated);
        if shift == 0 {
            assert!(trace == case.honest_trace);
            continue;
        }
        let forged = forger(case, &trace).prove_with(1, &|_| &crate::harness::Honest);
        assert!(!forged.violations.is_empty());
        // Each row has the wrong sum of squares. Only the sum-of-squares equations detect this,
        // unless an element overflows 16 bits.
        let is_square_equation = |b: &String| b.starts_with("1 q.norm.") && b.contains(".square");
        assert!(
            forged.violations.iter().any(is_square_equation),
            "{:?}",
            forged.violations
        );
        assert!(
            forged
                .violations
                .iter()
                .all(|b| is_square_equation(b) || b.starts_with("1 in ") || b.ends_with(".shift")),
            "{:?}",
            forged.violations
        );
        assert!(crate::decoder_forger::verdict(case, &forged.proof).is_err());
    }
}

#[test]
fn forging_a_limb_of_a_head_norm_is_rejected() {
    let case = all_options_case();
    let name = |b: usize| format!("q.norm.{b}.0.0");
    let forged_witness = forger(case, &case.honest_trace);
    let (low, row) = cell(&forged_witness, 1, &name, 5);
    let high = format!("{}1", &low[..low.len() - 1]);
    // Move a carry between the limbs: the value is the same, but the low limb exceeds 8 bits.
    let mut moved = forged_witness.clone();
    moved.add(1, &low, row, 256);
    moved.add(1, &high, row, -1);
    moved.recount(1);
    let forged = moved.prove_with(1, &|_| &crate::harness::Honest);
    assert!(
        forged.violations.contains(&"1 in r8".to_owned()),
        "{:?}",
        forged.violations
    );
    assert!(
        !forged.violations.iter().any(|b| b.ends_with(".limbs")),
        "{:?}",
        forged.violations
    );
    assert!(crate::decoder_forger::verdict(case, &forged.proof).is_err());
    // Change the value: the limbs no longer match the projection's output.
    let mut changed = forged_witness;
    let delta = if changed.get(1, &low, row) == 255 {
        -1
    } else {
        1
    };
    changed.add(1, &low, row, delta);
    changed.recount(1);
    let forged = changed.prove_with(1, &|_| &crate::harness::Honest);
    assert!(
        forged.violations.iter().any(|b| b.ends_with(".limbs")),
        "{:?}",
        forged.violations
    );
    assert!(crate::decoder_forger::verdict(case, &forged.proof).is_err());
}
