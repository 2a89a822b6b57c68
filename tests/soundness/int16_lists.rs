//! Forges token lists of int16 decoders: gaps, anchors, likeliest tokens, sums of probabilities and
//! the tokens of truncated answers.

use crate::harness::{EQUATION_ERROR, Forger};
use crate::int16_forger::{Case, assert_rejected, forger_claiming, verdict};
use obelysk_model::IntegerModel;
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::score::{GivenCompletion, ScoreError, measure};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::decoding::Decoding;
use obelysk_protocol::circuit::lists::{
    self, ListedToken, ListsError, SequenceLists, TokenList, Truncation,
};
use obelysk_protocol::circuit::{PublicInput, Sampling, TokenBlocks};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::{CompletionScore, Tolerance, VerifyError};
use obelysk_shard::job::{self, JobError};
use obelysk_test_models::reference::int16::run_reference;
use std::sync::OnceLock;

const PROMPT: [u32; 2] = [4, 9];
const SERVED: [u32; 3] = [8, 2, 11];
const FRACTION: u8 = 24;
const SAMPLING: Sampling = Sampling {
    temperature: 900,
    seed: 3,
};

fn model() -> IntegerModel {
    toy::int16(&Int16Toy {
        seed: 5,
        layers: 1,
        fraction: Some(FRACTION),
        ..Int16Toy::default()
    })
}

fn case() -> &'static Case {
    static CASE: OnceLock<Case> = OnceLock::new();
    CASE.get_or_init(|| Case::new(model(), &[(2, 1)]))
}

fn served() -> GivenCompletion {
    GivenCompletion::new(PROMPT.to_vec(), SERVED.to_vec())
}

fn true_lists(case: &Case, given: &GivenCompletion) -> SequenceLists {
    let model = &case.toy.model;
    measure(&model.descriptor, &model.weights, given)
        .unwrap()
        .lists
}

fn statement(given: &GivenCompletion, lists: &SequenceLists) -> PublicInput {
    PublicInput {
        ids: given.ids(),
        sequences: vec![given.sequence()],
        output: lists::encode(std::slice::from_ref(lists)),
    }
}

/// Returns a prover that runs the model honestly, and claims these lists.
fn forger(case: &'static Case, given: &GivenCompletion, lists: &SequenceLists) -> Forger {
    let claimed = statement(given, lists);
    let trace = run_reference(&case.toy.model, &claimed).unwrap();
    Forger {
        output: claimed.output.clone(),
        ..forger_claiming(case, &trace, &claimed)
    }
}

/// Returns the logits that precede each served token.
fn logits() -> Vec<Vec<i32>> {
    let input = statement(&served(), &SequenceLists::default());
    let acc = run_reference(&case().toy.model, &input).unwrap().head.acc;
    let rows = TokenBlocks::blocks(SERVED.len()).rows();
    let vocab = case().model_descriptor().vocab as usize;
    let row = |row| {
        acc.iter()
            .copied()
            .skip(row)
            .step_by(rows)
            .take(vocab)
            .collect()
    };
    (0..SERVED.len()).map(row).collect()
}

/// Returns the name of the block of logits that has `token`, and the cell of its first row.
fn first_row_cell(token: u32) -> (String, usize) {
    let logit_log = case().model_descriptor().logit_log();
    let row_log = TokenBlocks::blocks(SERVED.len()).log;
    (
        format!("gap.{}", token >> logit_log),
        (token as usize % (1 << logit_log)) << row_log,
    )
}

/// Adds to a token's gap in the first row, in both of its parts.
fn add_gap(forger: &mut Forger, token: u32, gap: i64) {
    let head = case().head_segment();
    let (name, cell) = first_row_cell(token);
    forger.add(head, &format!("{name}.0"), cell, gap & 0xffff);
    forger.add(head, &format!("{name}.1"), cell, gap >> 16);
    forger.recount(head);
}

/// Asserts that a proof satisfies every equation. The functions without a policy then refuse it
/// only for having lists.
#[track_caller]
fn assert_valid(case: &Case, forger: &Forger) {
    let proved = forger.prove();
    assert_eq!(proved.violations, [""; 0]);
    let refusal = verdict(case, &proved.proof).unwrap_err().to_string();
    assert!(
        refusal.contains("accept only plain exact answers"),
        "{refusal}"
    );
}

/// Asserts that the honest prover reports these lists as false, instead of proving them.
#[track_caller]
fn assert_prover_refuses(given: &GivenCompletion, lists: &SequenceLists) {
    let input = statement(given, lists);
    let model = &case().toy.model;
    let state = &run_reference(model, &input).unwrap().layers[0].ffn.x;
    let outcome = job::forward(model, &input, case().head_segment(), state);
    assert!(matches!(outcome, Err(JobError::Completion { .. })));
}

#[test]
fn true_lists_are_proved_with_and_without_noise_and_log_probabilities() {
    for sampling in [None, Some(SAMPLING)] {
        for logprobs in [None, Some(3)] {
            let given = served().sampled(sampling).logprobs(logprobs);
            assert_valid(case(), &forger(case(), &given, &true_lists(case(), &given)));
        }
    }
}

#[test]
fn scores_equal_those_of_the_reference_logits() {
    let model = &case().toy.model;
    let score = measure(
        &model.descriptor,
        &model.weights,
        &served().logprobs(Some(2)),
    )
    .unwrap()
    .score;
    assert_eq!(score.exact_tokens(), 0);
    for (token, logits) in score.tokens().iter().zip(logits()) {
        let nats: Vec<f64> = logits
            .iter()
            .map(|&logit| f64::from(logit) / f64::from(1 << FRACTION))
            .collect();
        let largest = nats.iter().copied().fold(f64::MIN, f64::max);
        let normaliser = nats.iter().map(|nats| nats.exp()).sum::<f64>().ln();
        assert_eq!(nats[token.choice as usize], largest);
        assert_eq!(token.gap, largest - nats[token.id as usize]);
        let top = token.top.iter().map(|top| (top.id, top.logprob));
        for (id, logprob) in top.chain([(token.id, token.logprob.unwrap())]) {
            assert!(
                (logprob - nats[id as usize] + normaliser).abs() <= score.logprob_error().unwrap()
            );
        }
    }
}

#[test]
fn an_understated_gap_is_rejected() {
    let mut lists = true_lists(case(), &served());
    lists.choices.get_mut(&0).unwrap().others[0].difference += 1;
    assert_prover_refuses(&served(), &lists);
    let head = case().head_segment();
    let mut forger = forger(case(), &served(), &lists);
    assert_rejected(
        case(),
        &forger,
        &[&first_row_cell(SERVED[0]).0],
        head,
        EQUATION_ERROR,
    );
    // The token's equation holds if its committed gap makes up the difference.
    add_gap(&mut forger, SERVED[0], 1);
    assert_rejected(case(), &forger, &["gap.0.own.0"], head, EQUATION_ERROR);
}

#[test]
fn omitting_a_row_or_a_likelier_token_is_rejected() {
    let honest = true_lists(case(), &served());
    let mut without_row = honest.clone();
    without_row.choices.remove(&0);
    // The second likeliest token poses as the model's choice.
    let mut false_anchor = honest.clone();
    let mut list = TokenList::from_logits(&logits()[0], 3, Some(SERVED[0])).unwrap();
    list.others
        .retain(|token| token.id != honest.choices[&0].anchor);
    false_anchor.choices.insert(0, list);
    // The five likeliest tokens lack the third.
    let mut without_third = honest.clone();
    let mut list = TokenList::from_logits(&logits()[1], 5, Some(SERVED[1])).unwrap();
    let omitted = list
        .ranking()
        .into_iter()
        .skip(2)
        .find(|token| token.id != SERVED[1])
        .unwrap();
    list.others.retain(|token| token.id != omitted.id);
    without_third.choices.insert(1, list);
    for lists in [without_row, false_anchor, without_third] {
        assert_prover_refuses(&served(), &lists);
        let forger = forger(case(), &served(), &lists);
        assert_rejected(
            case(),
            &forger,
            &["in r14"],
            case().head_segment(),
            VerifyError::Lookups,
        );
    }
}

#[test]
fn a_tie_goes_to_the_smaller_id_and_the_other_token_is_not_exact() {
    static TIED: OnceLock<Case> = OnceLock::new();
    let tied = TIED.get_or_init(|| {
        let mut model = model();
        model.weights.segments[2].matrices[0].data.fill(0);
        model.weights.segments[2].matrices[0].high.fill(0);
        Case::new(model, &[(2, 1)])
    });
    let given = GivenCompletion::new(PROMPT.to_vec(), vec![1]);
    let mut lists = true_lists(tied, &given);
    assert_valid(tied, &forger(tied, &given, &lists));
    let score = CompletionScore::claimed(&tied.toy.model.descriptor, &statement(&given, &lists))
        .unwrap()
        .remove(0);
    assert_eq!((score.tokens()[0].choice, score.largest_gap()), (0, 0.0));
    assert!(!Tolerance::EXACT.admits(&score));
    assert_eq!(score.least_tolerance(), Tolerance::new(0.001).ok());
    lists
        .choices
        .insert(0, TokenList::new(1, vec![ListedToken::new(2, 0)]));
    let forger = forger(tied, &given, &lists);
    assert_rejected(
        tied,
        &forger,
        &["in r14"],
        tied.head_segment(),
        VerifyError::Lookups,
    );
}

/// One relation on whole gaps would accept this forgery.
#[test]
fn gaps_that_add_up_to_p_are_rejected() {
    const FORGED: usize = 16;
    let mut lists = true_lists(case(), &served());
    let mut list = TokenList::from_logits(&logits()[0], 20, Some(SERVED[0])).unwrap();
    let mut gaps = [1 << 27; FORGED];
    gaps[0] -= 1;
    assert_eq!(
        gaps.iter().sum::<i64>(),
        i64::from(obelysk_protocol::field::P)
    );
    for (token, gap) in list.others.iter_mut().zip(gaps) {
        token.difference += gap as i32;
    }
    lists.choices.insert(0, list.clone());
    let mut forger = forger(case(), &served(), &lists);
    for (token, gap) in list.others.iter().zip(gaps) {
        add_gap(&mut forger, token.id, gap);
    }
    let violated = ["gap.0.own.0", "gap.0.own.1"];
    assert_rejected(
        case(),
        &forger,
        &violated,
        case().head_segment(),
        EQUATION_ERROR,
    );
}

#[test]
fn a_list_cannot_change_after_the_seed() {
    let mut lists = true_lists(case(), &served());
    let mut proof = forger(case(), &served(), &lists).prove().proof;
    // The longer list is true as well, and the first segment's circuit does not depend on it.
    lists.choices.insert(
        0,
        TokenList::from_logits(&logits()[0], 4, Some(SERVED[0])).unwrap(),
    );
    proof.header.output = statement(&served(), &lists).output;
    let error = verdict(case(), &proof).unwrap_err();
    assert!(
        matches!(
            error,
            VerifyError::Grinding(_) | VerifyError::Segment { index: 0, .. }
        ),
        "{error}"
    );
}

#[test]
fn the_next_position_must_read_the_served_token_and_not_the_anchor() {
    let honest = true_lists(case(), &served());
    let anchor = honest.choices[&0].anchor;
    let steered = GivenCompletion::new(PROMPT.to_vec(), vec![anchor, SERVED[1], SERVED[2]]);
    let mut lists = true_lists(case(), &steered);
    let trace = run_reference(&case().toy.model, &statement(&steered, &lists)).unwrap();
    lists.choices.insert(0, honest.choices[&0].clone());
    let claimed = statement(&served(), &lists);
    let forger = Forger {
        output: claimed.output.clone(),
        ..forger_claiming(case(), &trace, &claimed)
    };
    let error = verdict(case(), &forger.prove().proof).unwrap_err();
    assert!(
        matches!(error, VerifyError::Segment { index: 0, .. }),
        "{error}"
    );
}

#[test]
fn an_altered_sum_of_probabilities_is_rejected() {
    let given = served().logprobs(Some(1));
    let head = case().head_segment();
    for limb in 0..2 {
        let mut lists = true_lists(case(), &given);
        lists.scores[0].mass[limb] -= 1;
        assert_prover_refuses(&given, &lists);
        let mut forger = forger(case(), &given, &lists);
        let sum = format!("mass.0.{limb}");
        assert_rejected(
            case(),
            &forger,
            &[&format!("{sum}.claimed")],
            head,
            EQUATION_ERROR,
        );
        forger.add(head, &sum, 0, -1);
        assert_rejected(
            case(),
            &forger,
            &[&format!("{sum}.sum")],
            head,
            EQUATION_ERROR,
        );
        forger.add(head, &format!("gap.0.{}", limb + 2), 0, -1);
        forger.recount(head);
        assert_rejected(case(), &forger, &["in mass"], head, VerifyError::Lookups);
    }
}

fn refusal(input: PublicInput) -> String {
    LazyStatement::new::<Blake2s>(&case().toy.registered, input, 1)
        .unwrap_err()
        .to_string()
}

#[test]
fn a_truncated_answer_must_be_the_one_that_its_seed_draws() {
    let model = &case().toy.model;
    let truncation = Truncation::new(Some(4), Some(0.9)).unwrap();
    let mut generator = BatchGenerator::new(&model.descriptor).unwrap();
    generator
        .join_with(
            &PROMPT,
            &Decoding::from(truncation.unwrap()).with_sampling(Some(SAMPLING)),
        )
        .unwrap();
    let drawn: Vec<u32> = (0..3)
        .map(|_| generator.step(&model.weights).unwrap()[0].id)
        .collect();
    let given = |ids: Vec<u32>| {
        GivenCompletion::new(PROMPT.to_vec(), ids)
            .sampled(Some(SAMPLING))
            .truncated(truncation)
    };
    let lists = true_lists(case(), &given(drawn.clone()));
    assert_valid(case(), &forger(case(), &given(drawn.clone()), &lists));

    let not_sampled = ListsError::NotSampled {
        sequence: 0,
        index: 2,
    };
    for other in lists.choices[&2]
        .tokens()
        .filter(|token| token.id != drawn[2])
    {
        let forged = given(vec![drawn[0], drawn[1], other.id]);
        assert!(refusal(statement(&forged, &lists)).contains(&not_sampled.to_string()));
        assert_eq!(
            measure(&model.descriptor, &model.weights, &forged),
            Err(ScoreError::Lists(not_sampled.clone()))
        );
    }
    // With fewer than k ranked tokens, the prover could leave out the winner.
    let mut too_short = lists;
    too_short.choices.remove(&2);
    assert!(refusal(statement(&given(drawn), &too_short)).contains(&not_sampled.to_string()));
}

#[test]
fn malformed_lists_are_refused() {
    let honest = true_lists(case(), &served());
    let served_token = |difference| ListedToken::new(SERVED[0], difference);
    let other = |id| ListedToken::new(id, -1);
    for (list, reason) in [
        (
            TokenList::new(0, vec![other(9), served_token(-1)]),
            "out of order",
        ),
        (
            TokenList::new(0, vec![served_token(-1), served_token(-2)]),
            "repeated",
        ),
        (
            TokenList::new(SERVED[0], vec![served_token(-1)]),
            "repeated",
        ),
        (TokenList::new(0, vec![other(9)]), "omits its served token"),
        (
            TokenList::new(SERVED[0], Vec::new()),
            "only its served token",
        ),
        (
            TokenList::new(21, vec![served_token(-1)]),
            "outside the vocabulary",
        ),
        (
            TokenList::new(0, vec![served_token(-1), other(21)]),
            "outside the vocabulary",
        ),
        (
            TokenList::new(0, (1..=128).map(other).collect()),
            "too many tokens",
        ),
        (
            TokenList::new(0, vec![served_token(-(1 << 29))]),
            "too large",
        ),
        (TokenList::new(0, vec![served_token(i32::MIN)]), "too large"),
    ] {
        let mut lists = honest.clone();
        lists.choices.insert(0, list);
        let refusal = refusal(statement(&served(), &lists));
        assert!(refusal.contains(reason), "{refusal}");
    }
    let given = served().logprobs(Some(1));
    let scored = true_lists(case(), &given);
    type Edit<'a> = &'a dyn Fn(&mut SequenceLists);
    let edits: [(Edit<'_>, &str); 4] = [
        (
            &|lists| lists.scores[0].mass[0] += obelysk_protocol::field::P,
            "too large",
        ),
        (&|lists| lists.scores.truncate(2), "only some tokens"),
        (
            &|lists| lists.choices.clone_from(&honest.choices),
            "two lists",
        ),
        (
            &|lists| lists.truncation = Truncation::new(Some(2), None).unwrap(),
            "greedy",
        ),
    ];
    for (edit, reason) in edits {
        let mut lists = scored.clone();
        edit(&mut lists);
        let refusal = refusal(statement(&given, &lists));
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn every_statement_has_one_encoding() {
    let given = served().sampled(Some(SAMPLING)).logprobs(Some(2));
    let honest = statement(&given, &true_lists(case(), &given));
    for index in 0..honest.output.len() {
        for bit in 0..64 {
            let mut input = honest.clone();
            input.output[index] ^= 1 << bit;
            if let Ok(lists) = lists::decode(&input) {
                assert_eq!(lists::encode(&lists), input.output);
            }
        }
        let mut cut = honest.clone();
        cut.output.truncate(index);
        assert_eq!(lists::decode(&cut).is_ok(), index == 0);
    }
    let mut longer = honest;
    longer.output.push(0);
    assert!(lists::decode(&longer).is_err());
}
