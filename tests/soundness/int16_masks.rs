//! Forges constrained answers of int16 decoders: their tokens, their masks and their encoding.

use crate::harness::{EQUATION_ERROR, Forger};
use crate::int16_forger::{Case, assert_rejected, forger_claiming, verdict};
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::score::{GivenCompletion, measure};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::lists::{
    self, MAX_LONG_MASKED_TOKENS, MAX_MASKED_TOKENS, SequenceLists, TokenMask,
};
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence};
use obelysk_protocol::verifier::{Rejection, VerifyError, VerifyOptions, verify};
use obelysk_shard::job::{self, JobError};
use obelysk_test_models::reference::int16::run_reference;
use std::sync::OnceLock;

const PROMPT: [u32; 2] = [4, 9];
const SAMPLING: Sampling = Sampling {
    temperature: 900,
    seed: 3,
};

fn case() -> &'static Case {
    static CASE: OnceLock<Case> = OnceLock::new();
    let toy = Int16Toy {
        seed: 5,
        layers: 1,
        fraction: Some(24),
        ..Int16Toy::default()
    };
    CASE.get_or_init(|| Case::new(toy::int16(&toy), &[(2, 1)]))
}

fn all_but(forbidden: &[u32]) -> TokenMask {
    (0..case().model_descriptor().vocab)
        .filter(|id| !forbidden.contains(id))
        .collect()
}

fn generate(masks: &[TokenMask], sampling: Option<Sampling>) -> Vec<u32> {
    let model = &case().toy.model;
    let mut generator = BatchGenerator::new(&model.descriptor).unwrap();
    let sequence = generator.join_with(&PROMPT, &sampling.into()).unwrap();
    let next = |mask: &TokenMask| {
        generator.set_mask(sequence, mask.clone()).unwrap();
        generator.step(&model.weights).unwrap()[0].id
    };
    masks.iter().map(next).collect()
}

/// Returns the model's three best tokens after the prompt.
fn ranking(sampling: Option<Sampling>) -> Vec<u32> {
    let mut best = Vec::new();
    for _ in 0..3 {
        best.extend(generate(&[all_but(&best)], sampling));
    }
    best
}

fn statement(completion: &[u32], masks: &[TokenMask], sampling: Option<Sampling>) -> PublicInput {
    PublicInput {
        ids: [&PROMPT, completion].concat(),
        sequences: vec![Sequence {
            sampling,
            ..Sequence::greedy(2, completion.len() as u32)
        }],
        output: lists::encode(&[SequenceLists::masked(masks.to_vec())]),
    }
}

/// Appends a greedy sequence to a statement.
fn followed_by(mut input: PublicInput, token: u32, lists: SequenceLists) -> PublicInput {
    let first = lists::decode(&input).unwrap().remove(0);
    input.ids.extend([PROMPT[0], PROMPT[1], token]);
    input.sequences.push(Sequence::greedy(2, 1));
    input.output = lists::encode(&[first, lists]);
    input
}

/// Returns a prover that runs the model honestly, and claims this statement.
fn forger(claimed: &PublicInput) -> Forger {
    let trace = run_reference(&case().toy.model, claimed).unwrap();
    Forger {
        output: claimed.output.clone(),
        ..forger_claiming(case(), &trace, claimed)
    }
}

#[track_caller]
fn assert_false(claimed: &PublicInput) {
    let head = case().head_segment();
    assert_rejected(
        case(),
        &forger(claimed),
        &["in r14"],
        head,
        VerifyError::Lookups,
    );
    let model = &case().toy.model;
    let state = &run_reference(model, claimed).unwrap().layers[0].ffn.x;
    let outcome = job::forward(model, claimed, head, state);
    assert!(matches!(outcome, Err(JobError::Completion { .. })));
}

#[test]
fn a_true_answer_satisfies_the_circuit_but_passes_no_policy_for_other_answers() {
    for sampling in [None, Some(SAMPLING)] {
        let masks = [
            all_but(&ranking(sampling)),
            TokenMask::from_iter([7]),
            all_but(&[]),
        ];
        let proved = forger(&statement(&generate(&masks, sampling), &masks, sampling)).prove();
        assert_eq!(proved.violations, [""; 0]);
        let refusal = verdict(case(), &proved.proof).unwrap_err().to_string();
        assert!(
            refusal.contains("accept only plain exact answers"),
            "{refusal}"
        );
        for options in [
            VerifyOptions::default(),
            VerifyOptions::any_statement().scored(true),
        ] {
            let outcome = verify(&case().toy.registered, &proved.proof.write(), &options);
            assert_eq!(outcome, Err(Rejection::Masked));
        }
    }
}

#[test]
fn the_second_best_allowed_token_is_rejected() {
    for sampling in [None, Some(SAMPLING)] {
        let best = ranking(sampling);
        assert_false(&statement(&[best[2]], &[all_but(&best[..1])], sampling));
    }
}

#[test]
fn a_mask_does_not_excuse_a_free_position() {
    let best = ranking(None);
    let masks = [TokenMask::free(), all_but(&[])];
    assert_false(&statement(
        &[best[1], 7],
        &[masks[0].clone(), TokenMask::from_iter([7])],
        None,
    ));
    let honest = forger(&statement(&generate(&masks, None), &masks, None)).prove();
    assert_eq!(honest.violations, [""; 0]);
}

#[test]
fn a_mask_does_not_excuse_another_sequence() {
    let best = ranking(None);
    let masked = statement(&[best[1]], &[all_but(&best[..1])], None);
    assert_false(&followed_by(masked, best[1], SequenceLists::default()));
}

#[test]
fn the_best_logit_cannot_be_raised_above_the_served_one() {
    let best = ranking(None);
    let mask = TokenMask::from_iter([best[1], best[2]]);
    let mut forger = forger(&statement(&[best[2]], &[mask], None));
    let head = case().head_segment();
    let model = case().model_descriptor();
    // Every equation of a gap still holds, and no allowed gap is negative.
    forger.add(head, "best.0.1", 0, 1 << 11);
    for token in 0..model.head_outputs() {
        let name = format!("gap.{}.1", token >> model.logit_log());
        forger.add(head, &name, token % (1 << model.logit_log()), 1 << 11);
    }
    forger.recount(head);
    assert_rejected(case(), &forger, &["gap.0.own"], head, EQUATION_ERROR);
}

#[test]
fn masks_cannot_be_changed_or_dropped_after_the_seed() {
    let best = ranking(None);
    let honest = forger(&statement(&[best[0]], &[all_but(&best[1..])], None))
        .prove()
        .proof;
    // Both other statements are true as well.
    for masks in [&[all_but(&best[2..])][..], &[]] {
        let mut proof = honest.clone();
        proof.header.output = statement(&[best[0]], masks, None).output;
        let error = verdict(case(), &proof).unwrap_err();
        assert!(
            matches!(
                error,
                VerifyError::Grinding(_) | VerifyError::Segment { index: 0, .. }
            ),
            "{error}"
        );
    }
}

#[test]
fn statements_that_the_circuit_would_not_protect_are_refused() {
    let model = &case().toy.model;
    let given = GivenCompletion::new(PROMPT.to_vec(), vec![8]);
    let lists_of = |given| {
        measure(&model.descriptor, &model.weights, &given)
            .unwrap()
            .lists
    };
    let masked = statement(&[8], &[all_but(&[])], None);
    let mut with_gap = lists_of(given.clone());
    with_gap.masks = vec![all_but(&[])];
    // Only format 4 has masks beside log-probabilities.
    let mut scored = followed_by(masked.clone(), 8, lists_of(given.logprobs(Some(1))));
    let masks_start = scored.output.len() - masked.output.len() + 1;
    let counts = scored.output.remove(1);
    scored.output.insert(masks_start - 1, counts);
    scored.output[0] -= 1;
    let padding = TokenMask::from_iter([8, case().model_descriptor().vocab]);
    let many = MAX_LONG_MASKED_TOKENS + 1;
    for (input, reason) in [
        (
            statement(&[8], &[all_but(&[8])], None),
            "omits its served token",
        ),
        (statement(&[8, 8], &[all_but(&[])], None), "cut off"),
        (statement(&[8], &[padding], None), "outside the vocabulary"),
        (
            statement(&vec![8; many], &vec![all_but(&[]); many], None),
            "too many tokens",
        ),
        (
            PublicInput {
                output: lists::encode(&[with_gap]),
                ..masked
            },
            "other lists",
        ),
        (scored, "log-probabilities"),
    ] {
        let error = lists::check(case().model_descriptor(), &input).unwrap_err();
        assert!(error.to_string().contains(reason), "{reason}: {error}");
    }
}

fn to_pairs(input: &PublicInput) -> Vec<[i64; 2]> {
    let pair = |value: &i64| [value & 0xffff_ffff, value >> 32];
    input.output.iter().map(pair).collect()
}

fn assert_canonical(input: &PublicInput) {
    for bit in 0..input.output.len() * 64 {
        let mut changed = input.clone();
        changed.output[bit / 64] ^= 1 << (bit % 64);
        if let Ok(lists) = lists::decode(&changed) {
            assert_eq!(lists::encode(&lists), changed.output);
        }
    }
}

#[test]
fn free_positions_are_left_out_of_the_encoding_and_count_against_no_limit() {
    let [free, one] = [TokenMask::free(), TokenMask::from_iter([1])];
    let masks = [&free, &one, &one, &free, &one].map(TokenMask::clone);
    let input = statement(&[1; 5], &masks, None);
    let pairs = to_pairs(&input);
    assert_eq!(pairs[..5], [[3, 0], [1, 0], [0, 2], [1, 2], [4, 1]]);
    assert_eq!(pairs[5..], [[0, 1], [0, 2], [1, 0], [1, 0]]);
    assert_eq!(lists::decode(&input).unwrap()[0].masks, masks);
    assert_canonical(&input);
    assert_eq!(statement(&[1], &masks[..1], None).output, [0; 0]);

    let format = |masked: usize| {
        let masks = [vec![free.clone(); 2000], vec![one.clone(); masked]].concat();
        let input = statement(&vec![1; masks.len()], &masks, None);
        lists::decode(&input).map(|_| lists::format(&input))
    };
    assert_eq!(format(MAX_MASKED_TOKENS), Ok(Some(3)));
    assert_eq!(format(MAX_MASKED_TOKENS + 1), Ok(Some(4)));
    assert_eq!(format(MAX_LONG_MASKED_TOKENS), Ok(Some(4)));
    let error = format(MAX_LONG_MASKED_TOKENS + 1).unwrap_err();
    assert!(error.to_string().contains("too many tokens"), "{error}");
}

#[test]
fn the_encoding_is_the_specified_one_and_is_canonical() {
    let masks =
        [&[1, 33, 64][..], &[1], &[1, 33, 65], &[1]].map(|ids| ids.iter().copied().collect());
    let input = statement(&[1; 4], &masks, None);
    let pairs = to_pairs(&input);
    assert_eq!(pairs[..3], [[2, 0], [1, 0], [0, 0]]);
    assert_eq!(pairs[3..7], [[0, 3], [0, 2], [1, 2], [2, 1]]);
    assert_eq!(pairs[7..], [[0, 1], [0, 2], [1, 1], [2, 3], [2, 0]]);
    assert_eq!(lists::decode(&input).unwrap()[0].masks, masks);
    assert_canonical(&input);
}
