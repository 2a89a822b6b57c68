//! Forges answers that have a suppressed token. The proofs are exported for the second verifier, like
//! those of `exported.rs`.

use crate::aggregated_forger::NoCheat;
use crate::exported::{ROW_LOG, SECURITY, Sample, VIOLATED, check_and_export, sample};
use crate::groups_forger::prove_with_security;
use crate::harness::Forger;
use crate::int16_forger::{Case, forger_claiming};
use obelysk_model::IntegerModel;
use obelysk_model::check::check;
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::run;
use obelysk_model::infer::int16::score::{GivenCompletion, ScoreError, measure};
use obelysk_model::toy::{Int16Toy, int16_of, int16_with_features};
use obelysk_protocol::circuit::decoding::{Candidate, Decoding, DecodingOption};
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model, LayerFeatures};
use obelysk_protocol::circuit::int16::{ABSENT, LOGIT_TOP, dimensions};
use obelysk_protocol::circuit::lists::{self, SequenceLists, TokenMask};
use obelysk_protocol::circuit::padded::Padded;
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence};
use obelysk_test_models::reference::int16::run_reference;
use std::sync::LazyLock;

const PROMPT: [u32; 2] = [4, 9];
const HEAD: usize = 2;
/// Padding rows would choose the first, and the prompt has the second.
const SUPPRESSED: [u32; 3] = [0, 9, 17];
const SAMPLING: Option<Sampling> = Some(Sampling {
    temperature: 900,
    seed: 3,
});

fn descriptor_of(model: &mut IntegerModel) -> &mut Int16Model {
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!()
    };
    descriptor
}

fn toy(layers: usize, suppressed: &[u32]) -> IntegerModel {
    let toy = Int16Toy {
        layers,
        fraction: Some(24),
        ..Int16Toy::default()
    };
    let mut features = vec![LayerFeatures::default(); layers];
    features[layers - 1].suppressed_tokens = suppressed.to_vec();
    let mut model = int16_with_features(&toy, &features);
    descriptor_of(&mut model).row_log = ROW_LOG;
    model
}

static CASE: LazyLock<Case> = LazyLock::new(|| Case::new(toy(1, &SUPPRESSED), &[(2, 1)]));

/// Returns the model's answer, with one token for each mask, and its lists.
fn answer(decoding: Decoding, masks: &[TokenMask]) -> (GivenCompletion, SequenceLists) {
    let model = &CASE.toy.model;
    let mut generator = BatchGenerator::new(&model.descriptor).unwrap();
    let sequence = generator.join_with(&PROMPT, &decoding).unwrap();
    let next = |mask: &TokenMask| {
        generator.set_mask(sequence, mask.clone()).unwrap();
        generator.step(&model.weights).unwrap()[0].id
    };
    let completion: Vec<u32> = masks.iter().map(next).collect();
    assert!(completion.iter().all(|id| !SUPPRESSED.contains(id)));
    let given = GivenCompletion::new(PROMPT.to_vec(), completion);
    let given = given.decoded(decoding).masked(masks.to_vec());
    let measured = measure(&model.descriptor, &model.weights, &given);
    (given, measured.unwrap().lists)
}

/// Returns a decoding that would choose a suppressed token, if a bias could bring it back.
fn biased(sampling: Option<Sampling>) -> Decoding {
    let decoding = Decoding::new(sampling).with_logit_bias([(17, 100.0)]);
    decoding.unwrap()
}

/// Returns a statement with an answer in each way of decoding.
fn honest_statement() -> PublicInput {
    let free = vec![TokenMask::free(); 2];
    // The second mask has fewer tokens than top-k, once the suppressed ones are left out.
    let masks = [
        TokenMask::from_iter(0..12),
        TokenMask::from_iter([0, 5, 17]),
    ];
    let top_k = |decoding: Decoding| decoding.with_option(DecodingOption::TopK, 3.0).unwrap();
    let answers = [
        answer(Decoding::default().with_top_logprobs(Some(2)), &free),
        answer(Decoding::new(SAMPLING), &free),
        answer(top_k(Decoding::new(SAMPLING)), &free),
        answer(Decoding::default(), &masks),
        answer(Decoding::new(SAMPLING), &masks),
        answer(biased(None), &free),
        answer(top_k(biased(SAMPLING)), &masks),
    ];
    PublicInput {
        ids: answers.iter().flat_map(|(given, _)| given.ids()).collect(),
        sequences: answers.iter().map(|(given, _)| given.sequence()).collect(),
        output: lists::encode(&answers.map(|(_, lists)| lists)),
    }
}

/// Returns the statement that a suppressed token follows the prompt.
fn false_statement(sampling: Option<Sampling>, lists: SequenceLists) -> PublicInput {
    let sequence = Sequence {
        sampling,
        ..Sequence::greedy(2, 1)
    };
    PublicInput {
        ids: [&PROMPT[..], &[17]].concat(),
        sequences: vec![sequence],
        output: lists::encode(&[lists]),
    }
}

/// Returns a prover that runs the model honestly, and claims a statement.
fn forger(claimed: &PublicInput) -> Forger {
    let trace = run_reference(&CASE.toy.model, claimed).unwrap();
    Forger {
        output: claimed.output.clone(),
        ..forger_claiming(&CASE, &trace, claimed)
    }
}

fn proved(name: &'static str, forger: &Forger, verdict: &'static str) -> Sample {
    let pieces = prove_with_security(forger, &[2, 1], SECURITY, &NoCheat);
    sample(name, pieces, verdict)
}

#[test]
fn a_prover_who_writes_a_suppressed_token_is_rejected() {
    let honest = honest_statement();
    let model = &CASE.toy.model;
    assert!(run(model, &honest).unwrap().head == run_reference(model, &honest).unwrap().head);

    // With the token's logit as the largest, every other token has a negative gap.
    let greedy = forger(&false_statement(None, SequenceLists::default()));

    // This prover commits to the true largest logit and to true gaps, but claims 0 for the token's.
    let mut true_gaps = forger(&false_statement(None, SequenceLists::default()));
    let trace = run_reference(model, &false_statement(None, SequenceLists::default())).unwrap();
    let descriptor = CASE.model_descriptor();
    let logit =
        |id: usize| match SUPPRESSED.contains(&(id as u32)) || id >= descriptor.vocab as usize {
            true => i64::from(ABSENT),
            false => trace.head.acc[id].into(),
        };
    let best = logit(trace.head.tokens[0] as usize) + 1;
    let mut set = |column: &str, cell: usize, value: i64| {
        true_gaps.column(HEAD, column)[cell] = obelysk_protocol::field::signed(value);
    };
    set("best.0.0", 0, best & 0xffff);
    set("best.0.1", 0, best >> 16);
    for id in 0..descriptor.head_outputs() {
        let gap = if id == 17 {
            0
        } else {
            best - logit(id) - i64::from(id < 17)
        };
        let (block, cell) = (
            id >> descriptor.logit_log(),
            id % (1 << descriptor.logit_log()),
        );
        set(&format!("gap.{block}.0"), cell, gap & 0xffff);
        set(&format!("gap.{block}.1"), cell, gap >> 16);
    }
    true_gaps.recount(HEAD);

    check_and_export(
        "suppressed",
        &[
            proved("honest", &forger(&honest), "Ok(())"),
            proved("greedy", &greedy, "Lookups"),
            proved("true-gaps", &true_gaps, VIOLATED),
        ],
    );
}

fn padded(ordinary: &PublicInput) -> PublicInput {
    let padded = Padded::new(&CASE.toy.model.descriptor, ordinary);
    padded.unwrap().input()
}

#[test]
fn filler_may_have_a_suppressed_token_but_a_padded_answer_may_not() {
    let model = CASE.model_descriptor();
    let padded_answer = |mask: TokenMask| {
        let (given, lists) = answer(Decoding::default(), &[mask]);
        padded(&PublicInput {
            ids: given.ids(),
            sequences: vec![given.sequence()],
            output: lists::encode(&[lists]),
        })
    };
    let mut honest = [TokenMask::free(), TokenMask::from_iter([5, 17])].map(padded_answer);
    for input in &mut honest {
        for position in PROMPT.len() + 1..input.ids.len() {
            input.ids[position] = 17;
            assert_eq!(lists::check(model, input), Ok(()), "{position}");
        }
    }

    let chosen = SequenceLists::masked(vec![TokenMask::from_iter([17])]);
    let refusal = lists::check(model, &padded(&false_statement(None, chosen))).unwrap_err();
    assert!(refusal.to_string().contains("has a suppressed token"));
    // Without choices, the circuit refuses the token, as it does without padding.
    let free = padded(&false_statement(None, SequenceLists::default()));
    check_and_export(
        "suppressed-padded",
        &[
            proved("honest-filler", &forger(&honest[0]), "Ok(())"),
            proved("honest-choices", &forger(&honest[1]), "Ok(())"),
            proved("answer", &forger(&free), "Lookups"),
        ],
    );
}

#[test]
fn a_suppressed_token_is_no_candidate_has_no_gap_and_cannot_fill_a_mask() {
    let model = &CASE.toy.model;
    let top_k = biased(SAMPLING).with_option(DecodingOption::TopK, 3.0);
    let (given, mut lists) = answer(top_k.unwrap(), &[TokenMask::free()]);
    let token = given.ids()[PROMPT.len()];
    let candidates = &mut lists.bounded.as_mut().unwrap().candidates[0];
    let other = candidates.iter_mut().find(|it| it.id != token).unwrap();
    *other = Candidate::new(17, -LOGIT_TOP as i32);
    candidates.sort_by_key(|candidate| candidate.id);
    let mut statement = false_statement(SAMPLING, lists);
    statement.ids[PROMPT.len()] = token;
    let refusal = lists::check(int16_of(model), &statement).unwrap_err();
    assert!(
        refusal.to_string().contains("not an allowed token"),
        "{refusal}"
    );

    // Neither a mask nor a list of gaps admits the token to an answer.
    let served = GivenCompletion::new(PROMPT.to_vec(), vec![5]);
    let gaps = measure(&model.descriptor, &model.weights, &served).unwrap();
    let masks = [vec![5, 17], vec![17]].map(|ids| vec![TokenMask::from_iter(ids)]);
    let all_lists = masks.map(SequenceLists::masked).into_iter();
    for lists in all_lists.chain([gaps.lists]) {
        let refusal = lists::check(int16_of(model), &false_statement(None, lists)).unwrap_err();
        assert!(refusal.to_string().contains("has a suppressed token"));
    }

    let given = GivenCompletion::new(PROMPT.to_vec(), vec![3, 17]);
    let measured = measure(&model.descriptor, &model.weights, &given);
    assert_eq!(measured, Err(ScoreError::TooFar(1)));

    let mut generator = BatchGenerator::new(&model.descriptor).unwrap();
    let sequence = generator.join(&PROMPT).unwrap();
    let mask = TokenMask::from_iter([0, 17]);
    assert!(generator.set_mask(sequence, mask).is_err());
}

#[test]
fn registration_needs_a_canonical_list_in_the_last_layer_and_rows_of_zeros() {
    let honest = toy(2, &SUPPRESSED);
    check(&honest.descriptor, &honest.weights).unwrap();
    let changes: [fn(&mut Int16Model); 6] = [
        |model| model.set_suppressed_tokens(&[9, 0]),
        |model| model.set_suppressed_tokens(&[9, 9]),
        |model| model.set_suppressed_tokens(&[0, model.vocab]),
        |model| model.set_suppressed_tokens(&Vec::from_iter(0..model.vocab)),
        |model| model.layers.swap(0, 1),
        |model| model.head.bias = vec![1; model.vocab as usize],
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut descriptor = int16_of(&honest).clone();
        change(&mut descriptor);
        let refusal = dimensions(&descriptor).unwrap_err();
        assert!(refusal.contains("suppressed"), "{case}: {refusal}");
    }
    let mut with_weights = honest;
    descriptor_of(&mut with_weights).set_suppressed_tokens(&[0, 5]);
    let refusal = check(&with_weights.descriptor, &with_weights.weights).unwrap_err();
    assert!(refusal.to_string().contains("suppressed token"));
}
