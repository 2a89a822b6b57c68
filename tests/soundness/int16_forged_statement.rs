//! Forges statements about int16 decoders: wrong completions, wrong prompts, the larger id of two
//! tied tokens, tokens outside the vocabulary, and headers and values changed after proving.

use crate::harness::{EQUATION_ERROR, Forger, Honest, segment_error};
use crate::int16_forger::{
    Case, assert_rejected, forger, forger_claiming, gated_case, ungated_case, verdict,
};
use obelysk_protocol::circuit::int16::{ABSENT, GAP_LOGS};
use obelysk_protocol::circuit::{PublicInput, Sequence, TokenBlocks};
use obelysk_protocol::field::{ONE, signed};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_test_models::reference::int16::run_reference;
use obelysk_test_support::sample;
use std::sync::OnceLock;

/// Index of the last of the three checked rows, which are the rows that predict a completion token.
const LAST_ROW: usize = 2;

/// Returns the logit of `token` in a checked row. The token may be one that pads the vocabulary.
fn logit(case: &Case, row: usize, token: usize) -> i64 {
    let descriptor = case.model_descriptor();
    let rows = TokenBlocks::blocks(case.input.checked().len()).rows();
    let bias = if token < descriptor.vocab as usize {
        descriptor.head.bias.get(token).copied().unwrap_or(0)
    } else {
        ABSENT
    };
    i64::from(case.honest_trace.head.acc[token * rows + row]) + i64::from(bias)
}

/// Returns the statement with the last token of the second completion replaced.
fn with_last_token(case: &Case, token: usize) -> PublicInput {
    let mut input = case.input.clone();
    *input.ids.last_mut().unwrap() = token as u32;
    input
}

/// Splits a gap (a logit's distance below the maximum) into its low and high range-checked parts.
fn split_gap(gap: i64) -> [i64; 2] {
    [gap & ((1 << GAP_LOGS[0]) - 1), gap >> GAP_LOGS[0]]
}

/// Sets the maximum logit of a row and recomputes all its gaps, split into two parts by `parts`.
fn set_max_logit(
    case: &Case,
    dishonest_prover: &mut Forger,
    row: usize,
    max_logit: i64,
    target: usize,
    parts: impl Fn(i64) -> [i64; 2],
) {
    let head_segment = case.head_segment();
    let rows = TokenBlocks::blocks(case.input.checked().len()).rows();
    for (k, part) in [max_logit & 0xffff, max_logit >> 16]
        .into_iter()
        .enumerate()
    {
        dishonest_prover.column(head_segment, &format!("best.0.{k}"))[row] = signed(part);
    }
    let block = dishonest_prover.column(head_segment, "gap.0.0").len() / rows;
    // Tokens below `target` must be strictly smaller than the maximum, because ties go to the
    // smallest id. Each gap column covers `block` tokens of the vocabulary.
    for j in 0..case.model_descriptor().head_outputs() {
        for (k, part) in parts(max_logit - logit(case, row, j) - i64::from(j < target))
            .into_iter()
            .enumerate()
        {
            dishonest_prover.column(head_segment, &format!("gap.{}.{k}", j / block))
                [(j % block) * rows + row] = signed(part);
        }
    }
    dishonest_prover.recount(head_segment);
}

#[test]
fn forging_a_completion_token_is_rejected() {
    for case in [gated_case(), ungated_case()] {
        let best_token = *case.input.ids.last().unwrap() as usize;
        let head_segment = case.head_segment();
        for token in sample(
            1,
            [0, 7, 20].into_iter().filter(|&token| token != best_token),
        ) {
            // With the claimed token's logit as the maximum, the true maximum has a negative gap,
            // which has no valid parts.
            let mut dishonest_prover =
                forger_claiming(case, &case.honest_trace, &with_last_token(case, token));
            assert_rejected(
                case,
                &dishonest_prover,
                &["in r14"],
                head_segment,
                VerifyError::Lookups,
            );
            // Reduced mod p, the negative gap is too large for the two parts.
            set_max_logit(
                case,
                &mut dishonest_prover,
                LAST_ROW,
                logit(case, LAST_ROW, token),
                token,
                |v| split_gap(v.rem_euclid((1 << 31) - 1)),
            );
            assert_rejected(
                case,
                &dishonest_prover,
                &["in r14"],
                head_segment,
                VerifyError::Lookups,
            );
            // A gap claimed to be zero does not equal the difference of the logits.
            set_max_logit(
                case,
                &mut dishonest_prover,
                LAST_ROW,
                logit(case, LAST_ROW, token),
                token,
                |v| split_gap(v.max(0)),
            );
            let forged = dishonest_prover.prove_with(head_segment, &|_| &Honest);
            let is_gap_equation = |b: &String| {
                b.starts_with(&format!("{head_segment} gap."))
                    && !b.ends_with(".own")
                    && !b.ends_with(".sum")
            };
            assert!(
                !forged.violations.is_empty() && forged.violations.iter().all(is_gap_equation),
                "{:?}",
                forged.violations
            );
            assert_eq!(
                verdict(case, &forged.proof),
                segment_error(head_segment, EQUATION_ERROR)
            );
            // With the true maximum logit, the claimed token's gap is not zero.
            set_max_logit(
                case,
                &mut dishonest_prover,
                LAST_ROW,
                logit(case, LAST_ROW, best_token) + 1,
                token,
                split_gap,
            );
            assert_rejected(
                case,
                &dishonest_prover,
                &["gap.0.own"],
                head_segment,
                EQUATION_ERROR,
            );
        }
    }
}

#[test]
fn forging_an_input_token_is_rejected() {
    // Change a prompt token, or a completion token that is the input of the next row.
    for (case, position) in [
        (gated_case(), 0),
        (ungated_case(), 0),
        (gated_case(), 3),
        (ungated_case(), 5),
    ] {
        let mut claimed = case.input.clone();
        claimed.ids[position] = (claimed.ids[position] + 1) % 21;
        let dishonest_prover = forger_claiming(case, &case.honest_trace, &claimed);
        let blocks = dishonest_prover.circuits[0]
            .sums
            .iter()
            .filter(|s| s.name.starts_with("x."))
            .count();
        let equation_names = |suffix: &str| {
            (0..blocks)
                .map(|i| format!("x.{i}.{suffix}"))
                .collect::<Vec<_>>()
        };
        let assert_embedding_rejected = |dishonest_prover: &Forger, violated: &[String]| {
            assert_rejected(
                case,
                dishonest_prover,
                &violated.iter().map(String::as_str).collect::<Vec<_>>(),
                0,
                EQUATION_ERROR,
            );
        };
        // The registered embedding rows of the claimed ids differ from the entries that the witness
        // uses.
        assert_embedding_rejected(&dishonest_prover, &equation_names("sum"));
        // With the claimed ids' entries in place, the residual stream no longer matches the
        // entries.
        let mut with_claimed_entries = dishonest_prover.clone();
        let consistent = forger_claiming(
            case,
            &run_reference(&case.toy.model, &claimed).unwrap(),
            &claimed,
        );
        for i in 0..blocks {
            let sum = dishonest_prover.circuits[0].columns.len()
                + dishonest_prover.circuits[0]
                    .sums
                    .iter()
                    .position(|s| s.name == format!("x.{i}.sum"))
                    .unwrap();
            with_claimed_entries.columns[0][sum].clone_from(&consistent.columns[0][sum]);
        }
        assert_embedding_rejected(&with_claimed_entries, &equation_names("entry"));
    }
}

/// Returns a model in which the last generated token and another token have identical head weights,
/// and the two token ids in ascending order.
fn tied_tokens() -> &'static (Case, [usize; 2]) {
    static CASE: OnceLock<(Case, [usize; 2])> = OnceLock::new();
    CASE.get_or_init(|| {
        let mut model = gated_case().toy.model.clone();
        let best = *gated_case().input.ids.last().unwrap() as usize;
        let twin = if best == 20 { 19 } else { best + 1 };
        let m = &mut model.weights.segments.last_mut().unwrap().matrices[0];
        let row = best * m.inputs..(best + 1) * m.inputs;
        m.data.copy_within(row.clone(), twin * m.inputs);
        m.high.copy_within(row, twin * m.inputs);
        (
            Case::new(model, &[(3, 2), (2, 1)]),
            [best.min(twin), best.max(twin)],
        )
    })
}

#[test]
fn forging_the_larger_of_two_equal_tokens_is_rejected() {
    let (case, [first, second]) = tied_tokens();
    assert_eq!(*case.input.ids.last().unwrap() as usize, *first);
    assert_eq!(
        logit(case, LAST_ROW, *first),
        logit(case, LAST_ROW, *second)
    );
    let dishonest_prover =
        forger_claiming(case, &case.honest_trace, &with_last_token(case, *second));
    assert_rejected(
        case,
        &dishonest_prover,
        &["in r14"],
        case.head_segment(),
        VerifyError::Lookups,
    );
}

#[test]
fn token_outside_the_vocabulary_is_rejected() {
    let case = gated_case();
    for token in [21, 23, 24, u32::MAX] {
        let mut proof = honest_proof().clone();
        *proof.header.ids.last_mut().unwrap() = token;
        assert!(
            matches!(verdict(case, &proof), Err(VerifyError::Input(_))),
            "{token}"
        );
    }
    // Treat a padding token's logit as zero instead of absent. It would then be the maximum of a
    // row of negative logits.
    let mut dishonest_prover = forger(case, &case.honest_trace);
    let head_segment = case.head_segment();
    let rows = 4;
    let block = dishonest_prover.column(head_segment, "gap.0.0").len() / rows;
    let j = case.model_descriptor().vocab as usize;
    let target = *case.input.ids.last().unwrap() as usize;
    for (k, part) in split_gap(logit(case, LAST_ROW, target))
        .into_iter()
        .enumerate()
    {
        dishonest_prover.column(head_segment, &format!("gap.{}.{k}", j / block))
            [(j % block) * rows + LAST_ROW] = signed(part);
    }
    dishonest_prover.recount(head_segment);
    assert_rejected(
        case,
        &dishonest_prover,
        &[&format!("gap.{}", j / block)],
        head_segment,
        EQUATION_ERROR,
    );
}

fn honest_proof() -> &'static Proof {
    static PROOF: OnceLock<Proof> = OnceLock::new();
    PROOF.get_or_init(|| {
        forger(gated_case(), &gated_case().honest_trace)
            .prove()
            .proof
    })
}

#[test]
fn forging_the_header_is_rejected() {
    fn sequences_of(lengths: &[(u32, u32)]) -> Vec<Sequence> {
        lengths
            .iter()
            .map(|&(prompt, completion)| Sequence::greedy(prompt, completion))
            .collect()
    }
    type Change = fn(&mut Proof);
    let changes: [(&str, Change); 9] = [
        ("a prompt longer, its reply shorter", |p| {
            p.header.sequences = sequences_of(&[(4, 1), (2, 1)])
        }),
        ("a prompt shorter, its reply longer", |p| {
            p.header.sequences = sequences_of(&[(2, 3), (2, 1)])
        }),
        ("a sequence longer, the next shorter", |p| {
            p.header.sequences = sequences_of(&[(3, 3), (1, 1)])
        }),
        ("sequences joined", |p| {
            p.header.sequences = sequences_of(&[(3, 5)])
        }),
        ("a token of a prompt", |p| {
            p.header.ids[0] = (p.header.ids[0] + 1) % 21
        }),
        ("a token of a reply", |p| {
            p.header.ids[3] = (p.header.ids[3] + 1) % 21
        }),
        ("the last token", |p| {
            p.header.ids[7] = (p.header.ids[7] + 1) % 21
        }),
        ("stream and norm exchanged", |p| {
            p.header.boundaries.swap(0, 1)
        }),
        ("boundaries exchanged", |p| {
            p.header.boundaries.rotate_left(2)
        }),
    ];
    assert_eq!(verdict(gated_case(), honest_proof()), Ok(()));
    for (description, change) in changes {
        let mut forged = honest_proof().clone();
        change(&mut forged);
        assert!(verdict(gated_case(), &forged).is_err(), "{description}");
    }
    let mut too_long = honest_proof().clone();
    too_long.header.sequences = sequences_of(&[(300, 1)]);
    too_long.header.ids = vec![0; 301];
    let columns = gated_case().toy.registered.descriptor.boundary_columns(300);
    too_long
        .header
        .boundaries
        .resize((too_long.segments.len() - 1) * columns, ONE);
    assert!(
        matches!(verdict(gated_case(), &too_long), Err(VerifyError::Input(_))),
        "beyond the positions"
    );
}

#[test]
#[ignore = "slow"]
fn every_value_that_a_proof_claims_is_checked() {
    let take_claim_lists = |p: &mut Proof, segment: usize| {
        let product = &mut p.segments[segment].claims.product;
        [
            std::mem::take(&mut product.accumulators),
            std::mem::take(&mut product.claims),
            std::mem::take(&mut product.weights),
        ]
    };
    for segment in 0..honest_proof().segments.len() {
        let honest = take_claim_lists(&mut honest_proof().clone(), segment);
        for (list, values) in honest.iter().enumerate() {
            for i in (0..values.len()).step_by(1 + values.len() / 10) {
                let mut forged = honest_proof().clone();
                let product = &mut forged.segments[segment].claims.product;
                [
                    &mut product.accumulators,
                    &mut product.claims,
                    &mut product.weights,
                ][list][i] += ONE;
                assert!(
                    matches!(verdict(gated_case(), &forged), Err(VerifyError::Segment { index, .. }) if index == segment),
                    "{list} {i} of {segment}"
                );
            }
        }
    }
    for i in 0..honest_proof().header.boundaries.len() {
        let mut forged = honest_proof().clone();
        forged.header.boundaries[i] += ONE;
        assert!(
            matches!(
                verdict(gated_case(), &forged),
                Err(VerifyError::Segment { .. })
            ),
            "boundary {i}"
        );
    }
}
