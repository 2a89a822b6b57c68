//! Forges answers in token lists of the formats 4 and 7: their candidates, their bounds and their encoding. The
//! proofs are exported for the second verifier, like those of `exported.rs`.

use crate::aggregated_forger::NoCheat;
use crate::exported::{ROW_LOG, SECURITY, Sample, VIOLATED, check_and_export, sample};
use crate::groups_forger::{Pieces, prove, prove_with_security};
use crate::harness::Forger;
use crate::int16_forger::{Case, forger_claiming};
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::score::{GivenCompletion, measure};
use obelysk_model::toy::{Int16Toy, int16_with_features};
use obelysk_protocol::circuit::decoding::DecodingOption::{
    FrequencyPenalty, MinP, PresencePenalty, RepetitionPenalty, TopK, TopP,
};
use obelysk_protocol::circuit::decoding::{Candidate, Decoding, DecodingOption};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::int16::LOGIT_TOP;
use obelysk_protocol::circuit::lists::{self, ListsError, SequenceLists, TokenMask};
use obelysk_protocol::circuit::{PublicInput, Sampling};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::{Rejection, SamplingPolicy, VerifyOptions, Warning, verify};
use obelysk_shard::job::{self, JobError};
use obelysk_test_models::reference::int16::run_reference;
use std::sync::LazyLock;

const PROMPT: [u32; 2] = [4, 9];
const HEAD: usize = 2;
/// The embedding with the layer, and the head.
const GROUPS: [usize; 2] = [2, 1];
const SAMPLING: Option<Sampling> = Some(Sampling {
    temperature: 900,
    seed: 3,
});

static CASE: LazyLock<Case> = LazyLock::new(|| {
    let toy = Int16Toy {
        layers: 1,
        fraction: Some(24),
        ..Int16Toy::default()
    };
    let mut model = int16_with_features(&toy, &[]);
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!()
    };
    descriptor.row_log = ROW_LOG;
    Case::new(model, &[(2, 1)])
});

fn decoding(sampling: Option<Sampling>, options: &[(DecodingOption, f64)]) -> Decoding {
    let add = |decoding: Decoding, &(option, value)| decoding.with_option(option, value).unwrap();
    options.iter().fold(Decoding::new(sampling), add)
}

fn everything() -> Decoding {
    let options = [
        (TopK, 5.0),
        (TopP, 0.9),
        (MinP, 0.01),
        (RepetitionPenalty, 1.3),
        (PresencePenalty, 1.5),
        (FrequencyPenalty, -0.25),
    ];
    let decoding = decoding(SAMPLING, &options).with_top_logprobs(Some(2));
    decoding.with_logit_bias([(2, -100.0), (8, 0.5)]).unwrap()
}

fn all_but(forbidden: &[u32]) -> TokenMask {
    let ids = 0..CASE.model_descriptor().vocab;
    ids.filter(|id| !forbidden.contains(id)).collect()
}

/// An answer with what a statement claims about it.
#[derive(Clone)]
struct Answer {
    given: GivenCompletion,
    lists: SequenceLists,
}

impl Answer {
    /// Returns the model's answer, with one token for each mask.
    fn honest(decoding: Decoding, masks: &[TokenMask]) -> Self {
        let model = &CASE.toy.model;
        let mut generator = BatchGenerator::new(&model.descriptor).unwrap();
        let sequence = generator.join_with(&PROMPT, &decoding).unwrap();
        let next = |mask: &TokenMask| {
            generator.set_mask(sequence, mask.clone()).unwrap();
            generator.step(&model.weights).unwrap()[0].id
        };
        let given = GivenCompletion::new(PROMPT.to_vec(), masks.iter().map(next).collect());
        let given = given.decoded(decoding).masked(masks.to_vec());
        let measured = measure(&model.descriptor, &model.weights, &given);
        Self {
            lists: measured.unwrap().lists,
            given,
        }
    }

    fn unmasked(decoding: Decoding, tokens: usize) -> Self {
        Self::honest(decoding, &vec![TokenMask::free(); tokens])
    }

    fn token(&self, index: usize) -> u32 {
        self.given.ids()[PROMPT.len() + index]
    }

    fn candidates(&mut self, index: usize) -> &mut Vec<Candidate> {
        &mut self.lists.bounded.as_mut().unwrap().candidates[index]
    }

    /// Keeps the tokens and their logits, but states other options.
    fn stating(mut self, decoding: &Decoding) -> Self {
        self.lists.bounded.as_mut().unwrap().rules = decoding.rules();
        self
    }

    fn with_masks(mut self, masks: &[TokenMask]) -> Self {
        self.lists.masks = masks.to_vec();
        self
    }
}

fn statement(answers: &[Answer]) -> PublicInput {
    let all_lists: Vec<_> = answers.iter().map(|answer| answer.lists.clone()).collect();
    PublicInput {
        ids: answers.iter().flat_map(|it| it.given.ids()).collect(),
        sequences: answers.iter().map(|it| it.given.sequence()).collect(),
        output: lists::encode(&all_lists),
    }
}

/// Returns a prover that runs the model honestly, and claims these answers.
fn forger(answers: &[Answer]) -> Forger {
    let claimed = statement(answers);
    let trace = run_reference(&CASE.toy.model, &claimed).unwrap();
    Forger {
        output: claimed.output.clone(),
        ..forger_claiming(&CASE, &trace, &claimed)
    }
}

/// Like [`forger`], after checking that an honest prover refuses the answer.
fn forger_of_false(answer: Answer) -> Forger {
    let answers = [answer];
    let claimed = statement(&answers);
    let model = &CASE.toy.model;
    let state = &run_reference(model, &claimed).unwrap().layers[0].ffn.x;
    let outcome = job::forward(model, &claimed, HEAD, state);
    assert!(matches!(outcome, Err(JobError::Completion { .. })));
    forger(&answers)
}

fn proved(name: &'static str, forger: &Forger, verdict: &'static str) -> Sample {
    let pieces = prove_with_security(forger, &GROUPS, SECURITY, &NoCheat);
    sample(name, pieces, verdict)
}

/// Adds 1 to `best` and to every gap in the only row.
fn shift_row(forger: &mut Forger) {
    let model = CASE.model_descriptor();
    forger.add(HEAD, "best.0.0", 0, 1);
    for token in 0..model.head_outputs() {
        let limb = |k: usize| format!("gap.{}.{k}", token >> model.logit_log());
        let cell = token % (1 << model.logit_log());
        let carry = i64::from(forger.get(HEAD, &limb(0), cell) == 0xffff);
        forger.add(HEAD, &limb(0), cell, 1 - (carry << 16));
        forger.add(HEAD, &limb(1), cell, carry);
    }
    forger.recount(HEAD);
}

/// Returns answers with every kind of row that format 4 has, for one proof.
fn mixed_answers() -> [Answer; 6] {
    let masks = [
        all_but(&[3]),
        TokenMask::free(),
        TokenMask::from_iter([2, 7]),
    ];
    let scored = Decoding::new(SAMPLING).with_top_logprobs(Some(1));
    [
        Answer::honest(everything(), &masks),
        Answer::unmasked(decoding(SAMPLING, &[(RepetitionPenalty, 0.5)]), 3),
        Answer::honest(decoding(SAMPLING, &[(TopK, 3.0)]), &masks),
        Answer::honest(scored.clone(), &masks),
        Answer::honest(scored.with_sampling(None), &masks[2..]),
        Answer::unmasked(decoding(SAMPLING, &[(TopK, 2.0)]), 1),
    ]
}

#[test]
fn false_candidates_and_bounds_are_rejected() {
    let penalty = || decoding(None, &[(RepetitionPenalty, 1.3)]);
    let honest = Answer::unmasked(penalty(), 1);
    let best = honest.token(0);

    // The runner-up has its true logit, but the best token exceeds its bound.
    let second = Answer::honest(penalty(), &[all_but(&[best])]);
    let runner_up = second.token(0);
    let second_best = second.with_masks(&[]);
    let bias = penalty().with_logit_bias([(runner_up, 30.0)]).unwrap();
    let ignored_bias = honest.clone().stating(&bias);

    // The first token is repeated although the stated penalties favour all others.
    let repeating = decoding(None, &[(FrequencyPenalty, -2.0), (PresencePenalty, -2.0)]);
    let repeated = Answer::honest(
        repeating,
        &[
            TokenMask::from_iter([runner_up]),
            TokenMask::from_iter([runner_up]),
        ],
    );
    let ignored_penalty = repeated
        .with_masks(&[TokenMask::from_iter([runner_up]), TokenMask::free()])
        .stating(&decoding(
            None,
            &[(RepetitionPenalty, 10.0), (PresencePenalty, 2.0)],
        ));

    // Top-k has true candidates, but one of the likeliest is left out.
    let top_k = || decoding(SAMPLING, &[(TopK, 3.0), (MinP, 0.001)]);
    let omitted = Answer::honest(top_k(), &[all_but(&[best])]).with_masks(&[]);

    // The candidate's gap makes up for its overstated logit.
    let mut overstated = honest.clone();
    overstated.candidates(0)[0].logit += 1;
    let overstated = forger_of_false(overstated);

    // The equation of every gap holds, because `best` makes up for the understated logit.
    let mut understated = honest.clone();
    understated.candidates(0)[0].logit -= 1;
    let mut shifted = forger_of_false(understated);
    shift_row(&mut shifted);
    assert_eq!(shifted.prove().violations, ["2 best.0.bounded"]);

    // Beside log-probabilities, a mask frees only the cells that it forbids.
    let scored = Decoding::default().with_top_logprobs(Some(1));
    let unbiased = Answer::unmasked(Decoding::default(), 1).token(0);
    let masked = Answer::honest(scored, &[all_but(&[unbiased])]);
    let mut false_sum = masked.clone();
    false_sum.lists.scores[0].mass[1] -= 1;
    let widened = masked.with_masks(&[all_but(&[])]);

    check_and_export(
        "decoding",
        &[
            proved("honest", &forger(&mixed_answers()), "Ok(())"),
            proved("second-best", &forger_of_false(second_best), "Lookups"),
            proved("ignored-bias", &forger_of_false(ignored_bias), "Lookups"),
            proved(
                "ignored-penalty",
                &forger_of_false(ignored_penalty),
                "Lookups",
            ),
            proved("omitted-candidate", &forger_of_false(omitted), "Lookups"),
            proved("overstated-logit", &overstated, VIOLATED),
            proved("shifted-logits", &shifted, VIOLATED),
            proved("widened-mask", &forger_of_false(widened), "Lookups"),
            proved("masked-sum", &forger_of_false(false_sum), VIOLATED),
        ],
    );
}

/// Returns the answers of one token that these options give with many seeds.
fn answers_by_seed(options: &[(DecodingOption, f64)]) -> impl Iterator<Item = Answer> {
    (0..100).map(|seed| {
        let sampling = SAMPLING.map(|sampling| Sampling { seed, ..sampling });
        Answer::unmasked(decoding(sampling, options), 1)
    })
}

/// Claims that the likeliest token was drawn, and lists only that one.
fn with_likeliest_token(mut answer: Answer) -> Answer {
    let candidates = answer.candidates(0);
    let best = *candidates.iter().max_by_key(|it| it.logit).unwrap();
    *candidates = vec![best];
    let given = GivenCompletion::new(PROMPT.to_vec(), vec![best.id]);
    answer.given = given.decoded(answer.given.decoding().clone());
    answer
}

#[test]
fn a_growing_list_cannot_hide_the_drawn_token() {
    let likeliest = Answer::unmasked(Decoding::default(), 1).token(0);
    let top_p = || decoding(SAMPLING, &[(TopP, 0.6)]);
    let masks = [all_but(&[3]), TokenMask::free(), all_but(&[likeliest])];
    let honest = [
        Answer::unmasked(top_p(), 4),
        Answer::honest(top_p().with_top_logprobs(Some(1)), &masks),
        Answer::unmasked(everything().with_option(TopK, 101.0).unwrap(), 3),
        Answer::unmasked(decoding(SAMPLING, &[(MinP, 0.2)]), 4),
        Answer::unmasked(everything(), 1),
    ];
    assert_eq!(lists::format(&statement(&honest)), Some(7));

    // The list ends before the token that the noise selects.
    let mut answers = answers_by_seed(&[(TopP, 0.99)]);
    let unlikely = answers.find(|answer| answer.token(0) != likeliest).unwrap();
    let cut_short = with_likeliest_token(unlikely);

    // The list is right, but for the likeliest token.
    let omitted = Answer::honest(top_p(), &[all_but(&[likeliest])]).with_masks(&[]);

    check_and_export(
        "growing",
        &[
            proved("honest", &forger(&honest), "Ok(())"),
            proved("cut-short", &forger_of_false(cut_short), "Lookups"),
            proved("omitted-candidate", &forger_of_false(omitted), "Lookups"),
        ],
    );
}

#[test]
fn a_growing_list_must_decide_its_token() {
    let honest = || answers_by_seed(&[(TopP, 0.6)]);
    let pieces = prove(&forger(&[honest().next().unwrap()]), &GROUPS, &NoCheat);
    let shortened = |mut answer: Answer| {
        let served = answer.token(0);
        let candidates = answer.candidates(0);
        let last = candidates.iter().min_by_key(|it| it.logit)?.id;
        candidates.retain(|it| it.id != last);
        (last != served).then_some(answer)
    };
    // The other shortened lists decide a token, but the head refutes their bounds.
    let model = CASE.model_descriptor();
    let is_refused =
        |answer: &Answer| lists::check(model, &statement(std::slice::from_ref(answer))).is_err();
    let undecided = honest().filter_map(shortened).find(is_refused).unwrap();
    let error = refusal(&pieces, undecided);
    assert!(error.contains("do not decide its token"), "{error}");

    // Each of the formats 4 and 7 has only its own top-k.
    let growing = honest().next().unwrap();
    let full = Answer::unmasked(everything(), 1);
    for answer in [growing, full] {
        let mut input = statement(&[answer]);
        input.output[0] ^= 4 ^ 7;
        assert!(lists::decode(&input).is_err());
    }
    let mut plain = Answer::unmasked(decoding(SAMPLING, &[(TopK, 100.0)]), 1);
    plain.lists.truncation = decoding(SAMPLING, &[(TopK, 101.0)]).truncation();
    let error = refusal(&pieces, plain);
    assert!(error.contains("out of range"), "{error}");
}

/// Returns the reason why the verifier refuses a statement before it reads any proof.
fn refusal(pieces: &Pieces, answer: Answer) -> String {
    let model = &pieces.registered;
    let outcome = LazyStatement::new::<Blake2s>(model, statement(&[answer]), pieces.header.mode);
    outcome.map(drop).unwrap_err().to_string()
}

#[test]
fn statements_that_the_circuit_would_not_protect_are_refused() {
    let top_k = || decoding(SAMPLING, &[(TopK, 3.0)]);
    let honest = Answer::honest(top_k(), &[all_but(&[])]);
    let pieces = prove(&forger(std::slice::from_ref(&honest)), &GROUPS, &NoCheat);
    let served = honest.token(0);
    let changed = |change: &dyn Fn(&mut Vec<Candidate>, usize)| {
        let mut answer = honest.clone();
        let candidates = answer.candidates(0);
        let other = candidates.iter().position(|it| it.id != served).unwrap();
        change(candidates, other);
        answer
    };
    let other = honest
        .clone()
        .candidates(0)
        .iter()
        .find(|it| it.id != served)
        .unwrap()
        .id;
    let mut not_drawn = honest.clone();
    not_drawn.given = GivenCompletion::new(PROMPT.to_vec(), vec![other]).decoded(top_k());
    let mut greedy = honest.clone();
    greedy.given = greedy.given.sampled(None);
    let mut with_list = honest.clone();
    with_list.lists.truncation = top_k().truncation();
    let padding = CASE.model_descriptor().vocab;
    let bias = top_k().with_logit_bias([(padding, 1.0)]).unwrap();
    let long_mask = TokenMask::from_iter([served, 100_000]);
    let top = LOGIT_TOP as i32;
    for (answer, reason) in [
        (not_drawn, "is not the one that this seed draws"),
        (greedy, "does not suit the model"),
        (with_list, "other lists"),
        (
            honest.clone().with_masks(&[long_mask]),
            "outside the vocabulary",
        ),
        (honest.clone().stating(&bias), "does not suit the model"),
        (honest.clone().with_masks(&[]), "without need"),
        (
            honest.clone().with_masks(&[all_but(&[other])]),
            "not an allowed token",
        ),
        (
            changed(&|all, _| all.push(Candidate::new(padding, 0))),
            "not an allowed token",
        ),
        (
            changed(&|all, other| _ = all.remove(other)),
            "wrong number of candidates",
        ),
        (
            changed(&|all, other| all[other].id = served),
            "repeated or out of order",
        ),
        (
            changed(&|all, _| all.retain(|it| it.id != served)),
            "omits its served token",
        ),
        (
            changed(&|all, other| all[other].logit = -top - 1),
            "a logit is too large",
        ),
        (
            changed(&|all, other| all[other].logit = -top),
            "a difference is too large",
        ),
    ] {
        let error = refusal(&pieces, answer);
        assert!(error.contains(reason), "{reason}: {error}");
    }
    let without_groups = &CASE.toy.registered;
    let outcome = LazyStatement::new::<Blake2s>(without_groups, statement(&[honest]), 1);
    assert_eq!(outcome.err(), Some(ListsError::NoGroups.into()));
}

#[test]
fn an_adjusted_answer_passes_only_with_its_own_decoding() {
    let decoding = everything().with_top_logprobs(None);
    let answers = [
        Answer::unmasked(decoding.clone(), 2),
        Answer::unmasked(Decoding::new(SAMPLING), 1),
    ];
    let pieces = prove_with_security(&forger(&answers), &GROUPS, SECURITY, &NoCheat);
    let proof = pieces.proof().write();
    let warnings = |options: VerifyOptions| {
        let verdict = verify(&pieces.registered, &proof, &options.weights_checked(true));
        verdict.map(|verdict| verdict.warnings().to_vec())
    };
    let exact = || VerifyOptions::default().sampling(SamplingPolicy::Exact(SAMPLING.unwrap()));
    let first = || exact().sequence(Some(0));
    let weaker = decoding.clone().with_option(PresencePenalty, 1.4).unwrap();
    for (options, name) in [
        (
            VerifyOptions::any_statement().any_masks(true),
            "frequency_penalty",
        ),
        (
            first().truncation(decoding.truncation()),
            "frequency_penalty",
        ),
        (first().decoding(&weaker), "presence_penalty"),
        (
            first().decoding(&decoding.clone().with_option(TopK, 6.0).unwrap()),
            "top_k",
        ),
        (
            first().decoding(&decoding.clone().with_logit_bias([]).unwrap()),
            "logit_bias",
        ),
        (exact().decoding(&decoding), "frequency_penalty"),
        (exact().sequence(Some(1)), "frequency_penalty"),
    ] {
        let rejection = warnings(options).unwrap_err();
        let is_named =
            matches!(rejection, Rejection::Decoding { parameter, .. } if parameter == name);
        assert!(is_named, "{name}: {rejection}");
    }
    let uncompared = |sequence| Warning::UncomparedDecoding(vec![sequence]);
    let accepted = warnings(first().decoding(&decoding)).unwrap();
    assert!(accepted.contains(&uncompared(1)) && !accepted.contains(&uncompared(0)));
    let waived = warnings(exact().any_decoding(true)).unwrap();
    assert!(waived.contains(&uncompared(0)));
}

#[test]
fn the_encoding_is_the_specified_one_and_is_canonical() {
    let options = decoding(None, &[(PresencePenalty, 1.5)]).with_logit_bias([(3, -1.0)]);
    let mut answer = Answer::honest(options.unwrap(), &[TokenMask::from_iter([7])]);
    let logit = answer.candidates(0)[0].logit.into();
    let pair = |value: &i64| [value & 0xffff_ffff, value >> 32];
    let pairs: Vec<_> = statement(&[answer]).output.iter().map(pair).collect();
    assert_eq!(
        pairs[..6],
        [[4, 0], [1, 1], [0, 1], [0, 1], [0, 1], [0, 1 << 7]]
    );
    assert_eq!(
        pairs[6..],
        [
            [0, 0],
            [1, 1],
            [5, 1_500_000],
            [3, -1_000_000],
            [1, 0],
            [7, logit]
        ]
    );

    let input = statement(&mixed_answers());
    let model = CASE.model_descriptor();
    for bit in 0..input.output.len() * 64 {
        let mut changed = input.clone();
        changed.output[bit / 64] ^= 1 << (bit % 64);
        if let Ok(lists) = lists::decode(&changed) {
            assert_eq!(lists::encode(&lists), changed.output);
            // No value may cause a panic.
            let _ =
                lists::check(model, &changed).and_then(|()| lists::check_choices(model, &changed));
        }
    }
}
