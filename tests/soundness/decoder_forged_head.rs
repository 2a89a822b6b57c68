//! Forges the LM head of int8 decoders: wrong next tokens, false logit gaps, wrong input rows, and
//! tokens from the vocabulary's padding.
//!
//! A checked row is one whose next token belongs to a completion. A token's gap is the claimed
//! maximum logit minus its own logit; every gap must be non-negative, and the chosen token's must
//! be zero.
//!
//! Gaps are committed as two 13-bit limbs; the violation `in r13` is a failed range check of one.

use crate::decoder_forger::{
    Case, ROWS, all_options_case, assert_rejected, forger, forger_claiming, plain_case, verdict,
};
use crate::harness::{EQUATION_ERROR, Forger, Honest, segment_error};
use obelysk_model::infer::decoder::{self, DecoderTrace};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::field::signed;
use obelysk_protocol::verifier::VerifyError;
use obelysk_test_models::toy::{self, DecoderToy, decoder_mut};
use obelysk_test_support::sample;
use std::sync::OnceLock;

/// Number of rows in the head: three checked rows and one padding row.
const HEAD_ROWS: usize = 4;

fn head_segment(case: &Case) -> usize {
    case.descriptor().layers.len() + 1
}

/// Returns logit `j` of checked row `s`, including the logits of padding tokens.
fn logit(case: &Case, s: usize, j: usize) -> i64 {
    let t = i64::from(case.honest_trace.head.linear.t_hat[j * HEAD_ROWS + s]);
    case.descriptor()
        .head
        .mult
        .get(j)
        .map_or(-(1 << 24), |&m| i64::from(m) * t)
}

/// Returns the statement with the second sequence's last token replaced. That token belongs to the
/// last checked row.
fn with_last_token(case: &Case, token: u32) -> PublicInput {
    let mut input = case.input.clone();
    *input.ids.last_mut().unwrap() = token;
    input
}

/// Sets the maximum logit of a row and recomputes all its gaps, split into two limbs by `limbs`.
fn set_max_logit(
    case: &Case,
    forged_witness: &mut Forger,
    s: usize,
    best: i64,
    target: usize,
    limbs: impl Fn(i64) -> (i64, i64),
) {
    let segment = head_segment(case);
    let low = best & 8191;
    let high = best >> 13;
    forged_witness.column(segment, "best.0")[s] = signed(low);
    forged_witness.column(segment, "best.1")[s] = signed(high);
    let block = forged_witness.column(segment, "gap.0.0").len() / HEAD_ROWS;
    for j in 0..case.descriptor().head_outputs() {
        let gap = limbs(best - logit(case, s, j) - i64::from(j < target));
        let row = (j % block) * HEAD_ROWS + s;
        forged_witness.column(segment, &format!("gap.{}.0", j / block))[row] = signed(gap.0);
        forged_witness.column(segment, &format!("gap.{}.1", j / block))[row] = signed(gap.1);
    }
    forged_witness.recount(segment);
}

/// Splits a gap into its low 13 bits and the remaining high part.
fn split_gap(v: i64) -> (i64, i64) {
    (v & 8191, v >> 13)
}

/// Index of the last checked row of the head.
const LAST_ROW: usize = 2;

#[test]
fn forging_the_next_token_is_rejected() {
    for (case, tokens) in [(plain_case(), &[0, 20][..]), (all_options_case(), &[7])] {
        let best = *case.input.ids.last().unwrap() as usize;
        let value = logit(case, LAST_ROW, best);
        for &token in sample(1, tokens.iter().filter(|&&t| t != best)) {
            let claimed = with_last_token(case, token as u32);
            // With the true maximum logit, the claimed token's gap is not zero. The tie-break
            // against smaller token ids can also fail.
            let mut forged_witness = forger_claiming(case, &case.honest_trace, &claimed);
            set_max_logit(case, &mut forged_witness, LAST_ROW, value, token, split_gap);
            let forged = forged_witness.prove_with(head_segment(case), &|_| &Honest);
            let own_gap = format!("{} gap.own", head_segment(case));
            assert!(
                forged.violations.contains(&own_gap),
                "{:?}",
                forged.violations
            );
            let range_check = format!("{} in r13", head_segment(case));
            assert!(
                forged
                    .violations
                    .iter()
                    .all(|b| *b == own_gap || *b == range_check),
                "{:?}",
                forged.violations
            );
            assert!(verdict(case, &forged.proof).is_err());
            // With the claimed token's logit as the maximum, the true maximum has a negative gap,
            // which has no valid limbs.
            let mut forged_witness = forger_claiming(case, &case.honest_trace, &claimed);
            set_max_logit(
                case,
                &mut forged_witness,
                LAST_ROW,
                logit(case, LAST_ROW, token),
                token,
                split_gap,
            );
            assert_rejected(
                case,
                &forged_witness,
                &[&range_check],
                head_segment(case),
                VerifyError::Lookups,
            );
            // Reduced mod p, the negative gap is too large for the two limbs.
            let residue = |v: i64| split_gap(v.rem_euclid((1 << 31) - 1));
            set_max_logit(
                case,
                &mut forged_witness,
                LAST_ROW,
                logit(case, LAST_ROW, token),
                token,
                residue,
            );
            assert_rejected(
                case,
                &forged_witness,
                &[&range_check],
                head_segment(case),
                VerifyError::Lookups,
            );
            // Claiming a gap of zero instead violates that logit's gap equation.
            set_max_logit(
                case,
                &mut forged_witness,
                LAST_ROW,
                logit(case, LAST_ROW, token),
                token,
                |v| split_gap(v.max(0)),
            );
            let forged = forged_witness.prove_with(head_segment(case), &|_| &Honest);
            assert!(
                !forged.violations.is_empty()
                    && forged.violations.iter().all(|b| b.contains(" gap.")),
                "{:?}",
                forged.violations
            );
            assert_eq!(
                verdict(case, &forged.proof),
                segment_error(head_segment(case), EQUATION_ERROR)
            );
        }
    }
}

#[test]
fn forging_the_gap_at_the_token_is_rejected() {
    // Claim a maximum above every logit: all gaps are non-negative, but the chosen token's gap is
    // not zero. The same applies to padding rows.
    for (s, excess) in [(LAST_ROW, 1), (LAST_ROW, 8192), (0, 5), (3, 1)] {
        let case = plain_case();
        let mut forged_witness = forger(case, &case.honest_trace);
        let target = case.input.checked().get(s).map_or(0, |c| c.target as usize);
        let value = if s == 3 { 0 } else { logit(case, s, target) };
        set_max_logit(
            case,
            &mut forged_witness,
            s,
            value + excess,
            target,
            split_gap,
        );
        assert_rejected(
            case,
            &forged_witness,
            &[&format!("{} gap.own", head_segment(case))],
            head_segment(case),
            EQUATION_ERROR,
        );
    }
}

/// Returns a model in which two tokens have identical head weights and tie for the maximum logit,
/// and the two token ids in ascending order.
fn tied_tokens() -> &'static (Case, usize, usize) {
    static CASE: OnceLock<(Case, usize, usize)> = OnceLock::new();
    CASE.get_or_init(|| {
        let toy = DecoderToy {
            seed: 5,
            group: 3,
            kv_heads: 2,
            head_dim: 12,
            window: 2,
            layers: 2,
            ..DecoderToy::default()
        };
        let best = *plain_case().input.ids.last().unwrap() as usize;
        let tied_token = if best == 20 { 19 } else { best + 1 };
        let mut model = toy::decoder(&toy);
        let m = &mut model.weights.segments.last_mut().unwrap().matrices[0];
        let row = m.data[best * m.inputs..(best + 1) * m.inputs].to_vec();
        m.data[tied_token * m.inputs..(tied_token + 1) * m.inputs].copy_from_slice(&row);
        let mult = &mut decoder_mut(&mut model).head.mult;
        mult[tied_token] = mult[best];
        (Case::new(model), best.min(tied_token), best.max(tied_token))
    })
}

#[test]
fn forging_the_larger_of_two_equal_tokens_is_rejected() {
    let (case, first, second) = tied_tokens();
    let s = case
        .input
        .checked()
        .iter()
        .rposition(|c| c.target == *first as u32)
        .expect("a completion with a tie");
    let at = case.input.checked()[s];
    assert_eq!(logit(case, s, *first), logit(case, s, *second));
    let mut claimed = case.input.clone();
    if s != LAST_ROW {
        // Only the last token of a sequence can change without affecting later rows, so the tie
        // must be at that token.
        let end = case.input.sequences[0];
        assert_eq!(at.row, end.prompt + end.completion - 2);
        claimed.ids[(end.prompt + end.completion - 1) as usize] = *second as u32;
    } else {
        *claimed.ids.last_mut().unwrap() = *second as u32;
    }
    let mut forged_witness = forger_claiming(case, &case.honest_trace, &claimed);
    set_max_logit(
        case,
        &mut forged_witness,
        s,
        logit(case, s, *second),
        *second,
        split_gap,
    );
    assert_rejected(
        case,
        &forged_witness,
        &[&format!("{} in r13", head_segment(case))],
        head_segment(case),
        VerifyError::Lookups,
    );
}

#[test]
fn token_outside_the_vocabulary_is_rejected() {
    let case = plain_case();
    for token in [21, 23, 24, u32::MAX] {
        let mut proof = forger(case, &case.honest_trace)
            .prove_with(0, &|_| &Honest)
            .proof;
        *proof.header.ids.last_mut().unwrap() = token;
        assert!(
            matches!(verdict(case, &proof), Err(VerifyError::Input(_))),
            "{token}"
        );
    }
    // Treat a padding token's logit as zero instead of absent. It would then be the maximum of a
    // row of negative logits.
    let mut forged_witness = forger(case, &case.honest_trace);
    let segment = head_segment(case);
    let block = forged_witness.column(segment, "gap.0.0").len() / HEAD_ROWS;
    let j = case.descriptor().vocab as usize;
    let value = logit(case, LAST_ROW, *case.input.ids.last().unwrap() as usize);
    let gap = split_gap(value);
    for (k, v) in [(0, gap.0), (1, gap.1)] {
        forged_witness.column(segment, &format!("gap.{}.{k}", j / block))
            [(j % block) * HEAD_ROWS + LAST_ROW] = signed(v);
    }
    forged_witness.recount(segment);
    assert_rejected(
        case,
        &forged_witness,
        &[&format!("{segment} gap.{}", j / block)],
        segment,
        EQUATION_ERROR,
    );
}

/// Returns a trace in which the head reads the given rows of the residual stream, after applying
/// `change` to the stream.
fn trace_with_head_rows(case: &Case, rows: &[u32], change: impl Fn(&mut Vec<i32>)) -> DecoderTrace {
    let mut t = case.honest_trace.clone();
    let mut x = t.segment_input(head_segment(case)).to_vec();
    change(&mut x);
    t.head = decoder::head(
        case.descriptor(),
        &case.toy.model.weights.segments[head_segment(case)],
        &x,
        rows,
        ROWS,
    )
    .unwrap();
    t
}

#[test]
fn forging_the_rows_of_the_head_is_rejected() {
    let case = plain_case();
    let segment = head_segment(case);
    let rows: Vec<u32> = case.input.checked().iter().map(|c| c.row).collect();
    assert_eq!(rows, [2, 3, 5]);
    let zero = |x: &mut Vec<i32>| (0..16).for_each(|c| x[c * ROWS + 5] = 0);
    let attempts = [
        // In order: a wrong row, two swapped rows, a padding row of the layers, a real row in place
        // of padding, and a zeroed row.
        trace_with_head_rows(case, &[1, 3, 5], |_| ()),
        trace_with_head_rows(case, &[3, 2, 5], |_| ()),
        trace_with_head_rows(case, &[2, 3, 6], |_| ()),
        trace_with_head_rows(case, &[2, 3, 5, 4], |_| ()),
        trace_with_head_rows(case, &[2, 3, 5], zero),
    ];
    for t in attempts {
        // These rows may produce a different token than the claimed token, in which case the head's
        // other equations fail too.
        let forged_witness = forger(case, &t);
        let forged = forged_witness.prove_with(segment, &|_| &Honest);
        let select = [0, 1, 2].map(|k| format!("{segment} select.{k}"));
        assert!(
            select.iter().all(|s| forged.violations.contains(s)),
            "{:?}",
            forged.violations
        );
        let is_expected = |b: &String| {
            select.contains(b)
                || *b == format!("{segment} gap.own")
                || *b == format!("{segment} in r13")
        };
        assert!(
            forged.violations.iter().all(is_expected),
            "{:?}",
            forged.violations
        );
        assert!(verdict(case, &forged.proof).is_err());
    }
}

#[test]
fn forging_the_head_input_is_rejected() {
    // Flip one bit in one channel of the last checked row.
    let case = plain_case();
    let segment = head_segment(case);
    let t = trace_with_head_rows(case, &[2, 3, 5], |x| x[4 * ROWS + 5] ^= 1);
    let mut forged_witness = forger(case, &t);
    let value = forged_witness.get(segment, "input.0.0", 4 * ROWS + 5);
    forged_witness.column(segment, "input.0.0")[4 * ROWS + 5] = signed(value ^ 1);
    forged_witness.recount(segment);
    let forged = forged_witness.prove_with(segment, &|_| &Honest);
    let first = format!("{segment} boundary_in.0");
    assert!(
        forged.violations.contains(&first),
        "{:?}",
        forged.violations
    );
    assert!(
        !forged.violations.iter().any(|b| b.contains("select")),
        "{:?}",
        forged.violations
    );
    assert!(verdict(case, &forged.proof).is_err());
}
