//! Forges token lists, masks and experts at full security, for another verifier. They are exported
//! like those of `exported.rs`.

use crate::aggregated_forger::NoCheat;
use crate::exported::{ROW_LOG, SECURITY, Sample, VIOLATED, check_and_export, sample};
use crate::groups_forger::prove_with_security;
use crate::harness::Forger;
use crate::int16_forger::{Case, forger_with_features};
use obelysk_model::IntegerModel;
use obelysk_model::infer::generate_batch;
use obelysk_model::infer::int16::score::{GivenCompletion, measure};
use obelysk_model::infer::int16::{FeatureTrace, layer_pass};
use obelysk_model::toy::{Int16Toy, int16_of, int16_with_features};
use obelysk_protocol::circuit::descriptor::{Descriptor, Experts, LayerFeatures};
use obelysk_protocol::circuit::lists::{self, SequenceLists, TokenMask};
use obelysk_protocol::circuit::{PublicInput, Segments, Sequence};
use obelysk_test_models::reference::int16::run_reference;
use std::sync::LazyLock;

const PROMPT: [u32; 2] = [4, 9];
const HEAD: usize = 2;

static CASE: LazyLock<Case> = LazyLock::new(|| {
    let toy = Int16Toy {
        layers: 1,
        fraction: Some(24),
        ..Int16Toy::default()
    };
    let mut features = LayerFeatures::default();
    features.experts = Some(Experts::new(3, 2, true, 11));
    let mut model = int16_with_features(&toy, &[features]);
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!()
    };
    descriptor.row_log = ROW_LOG;
    Case::new(model, &[(2, 1)])
});

/// Returns the statement that `token` follows the prompt, with these lists.
fn statement(token: u32, lists: SequenceLists) -> PublicInput {
    PublicInput {
        ids: [&PROMPT[..], &[token]].concat(),
        sequences: vec![Sequence::greedy(2, 1)],
        output: lists::encode(&[lists]),
    }
}

/// Returns a prover that runs `model`, changes the layer's trace, and claims a statement about the
/// registered model.
fn forger_of(model: &IntegerModel, claimed: &PublicInput, change: fn(&mut FeatureTrace)) -> Forger {
    let trace = run_reference(model, claimed).unwrap();
    let pass = Segments::new(&model.descriptor, claimed.tokens()).pass_after(0);
    let weights = &model.weights.segments[1];
    let (_, mut features) =
        layer_pass(int16_of(model), &pass, weights, &trace.embed.x, claimed).unwrap();
    change(&mut features);
    Forger {
        output: claimed.output.clone(),
        ..forger_with_features(&CASE, &trace, claimed, &features)
    }
}

fn forger(token: u32, lists: SequenceLists) -> Forger {
    forger_of(&CASE.toy.model, &statement(token, lists), |_| ())
}

fn proved(name: &'static str, forger: &Forger, verdict: &'static str) -> Sample {
    let pieces = prove_with_security(forger, &[2, 1], SECURITY, &NoCheat);
    sample(name, pieces, verdict)
}

fn true_lists(token: u32, top_logprobs: Option<u32>) -> SequenceLists {
    let model = &CASE.toy.model;
    let given = GivenCompletion::new(PROMPT.to_vec(), vec![token]).logprobs(top_logprobs);
    let measured = measure(&model.descriptor, &model.weights, &given);
    measured.unwrap().lists
}

/// Returns the three likeliest tokens after the prompt.
fn likeliest() -> [u32; 3] {
    let ranking = true_lists(0, Some(3)).scores[0].list.ranking();
    [0, 1, 2].map(|rank| ranking[rank].id)
}

#[test]
fn false_lists_and_masks_are_rejected() {
    let [_, second, third] = likeliest();

    // The token's equation holds, because its committed gap makes up the difference.
    let mut lists = true_lists(third, None);
    lists.choices.get_mut(&0).unwrap().others[0].difference += 1;
    let mut understated = forger(third, lists);
    let logit_log = CASE.model_descriptor().logit_log();
    let column = format!("gap.{}.0", third >> logit_log);
    understated.add(HEAD, &column, third as usize % (1 << logit_log), 1);
    understated.recount(HEAD);

    let mut lists = true_lists(third, Some(1));
    lists.scores[0].mass[1] -= 1;
    let false_sum = forger(third, lists);
    let mut committed_sum = false_sum.clone();
    committed_sum.add(HEAD, "mass.0.1", 0, -1);

    let masked = SequenceLists::masked(vec![TokenMask::from_iter([second, third])]);
    check_and_export(
        "lists",
        &[
            proved("honest", &forger(second, masked.clone()), "Ok(())"),
            proved("second-best-allowed", &forger(third, masked), "Lookups"),
            proved("understated-gap", &understated, VIOLATED),
            proved("stated-sum", &false_sum, VIOLATED),
            proved("committed-sum", &committed_sum, VIOLATED),
        ],
    );
}

#[test]
fn false_routes_are_rejected() {
    // The output stays the same, so only the ranking fails.
    let claimed = statement(likeliest()[0], SequenceLists::default());
    let swapped = forger_of(&CASE.toy.model, &claimed, |features| {
        features.experts.as_mut().unwrap().slots.swap(0, 1);
    });

    // Every slot uses the down projection of the next expert.
    let mut model = CASE.toy.model.clone();
    let matrices = &mut model.weights.segments[1].matrices;
    let down = matrices.iter_mut().find(|m| m.name == "down").unwrap();
    let inputs = down.inputs;
    for row in (down.data.chunks_mut(inputs)).chain(down.high.chunks_mut(inputs)) {
        row.rotate_left(inputs / 3);
    }
    let answers = generate_batch(&model.descriptor, &model.weights, &[&PROMPT[..]], 1, &[]);
    let claimed = statement(answers.unwrap()[0][0], SequenceLists::default());
    let other_expert = forger_of(&model, &claimed, |_| ());

    check_and_export(
        "experts",
        &[
            proved("swapped-slots", &swapped, "Lookups"),
            proved("other-expert", &other_expert, VIOLATED),
        ],
    );
}
