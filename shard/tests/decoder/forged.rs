//! Tests provers that claim a completion which the model does not generate. Their witnesses are
//! otherwise as correct as possible, so the head segment rejects each proof because of the false
//! token alone. The toy model has a vocabulary of 21 tokens.

use super::fixture::ModelFixture;
use super::forger::Forger;
use super::toys::{SEQUENCE_LENGTHS, input, toys};
use crate::common::with_cheap_code;
use obelysk_model::IntegerModel;
use obelysk_protocol::circuit::{PublicInput, segment_count};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_shard::kernels::simd::Simd;
use obelysk_test_models::toy::{self, DecoderToy};
use obelysk_test_support::sample;

/// Registers a toy model after applying `change` to it.
fn registered_toy(change: impl Fn(&mut IntegerModel)) -> ModelFixture<Blake2s, Simd> {
    let mut model = toy::decoder(&toys()[5]);
    change(&mut model);
    ModelFixture::new(&Simd::default(), model)
}

fn with_last_token(input: &PublicInput, id: u32) -> PublicInput {
    let mut out = input.clone();
    *out.ids.last_mut().unwrap() = id;
    out
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn an_untampered_proof_from_the_forger_is_accepted() {
    let fixture = registered_toy(|_| ());
    let input = input(&fixture.model, SEQUENCE_LENGTHS[3], 1);
    let proof = Forger::new(&fixture, &input, input.clone()).prove();
    verify::<Blake2s>(&fixture.registered, &proof).unwrap();
    assert_eq!(
        proof,
        obelysk_shard::local::prove(&Simd::default(), &fixture.loaded, &input)
            .unwrap()
            .0
    );
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn no_other_last_token_is_accepted() {
    // Every token takes a whole proof, in which only the head is forged.
    let model = toy::decoder(&DecoderToy {
        layers: 1,
        ..toys()[5]
    });
    let fixture = ModelFixture::new(&Simd::default(), with_cheap_code(model));
    let input = input(&fixture.model, SEQUENCE_LENGTHS[2], 1);
    let best = *input.ids.last().unwrap();
    for id in sample(4, (0..21).filter(|&id| id != best)) {
        Forger::new(&fixture, &input, with_last_token(&input, id))
            .assert_rejected(&format!("{id} for {best}"));
    }
}

/// The prover passes off the claimed token's logit as the maximum, although the true maximum is
/// larger.
#[test]
#[ignore = "long: proves int8 decoders"]
fn a_smaller_maximum_is_rejected() {
    let fixture = registered_toy(|_| ());
    let input = input(&fixture.model, SEQUENCE_LENGTHS[0], 1);
    let claimed = (*input.ids.last().unwrap() + 1) % 21;
    let mut forger = Forger::new(&fixture, &input, with_last_token(&input, claimed));
    let decoder = toy::decoder_of(&fixture.model);
    let logit = |j: u32| {
        i64::from(decoder.head.mult[j as usize])
            * i64::from(forger.trace.head.linear.t_hat[j as usize])
    };
    let best = logit(claimed);
    let gaps = (0..21).map(|j| logit(claimed) - logit(j) - i64::from(j < claimed));
    let gaps: Vec<i64> = gaps.collect();
    // The maximum and each token's gap to it are committed as 13 low bits and a high part.
    let low_limb = |v: i64| v & 8191;
    let logit_count = decoder.head_outputs();
    forger.edit("best.0", 0, low_limb(best));
    forger.edit("best.1", 0, best >> 13);
    let block_len = forger.statement.circuits[forger.head()]
        .columns
        .iter()
        .find(|c| c.name == "gap.0.0")
        .map(|c| 1usize << c.log_size)
        .unwrap();
    for j in 0..logit_count {
        // Padding tokens have the logit `-2^24`.
        let gap = gaps.get(j).copied().unwrap_or(best + (1 << 24));
        forger.edit(
            &format!("gap.{}.0", j / block_len),
            j % block_len,
            low_limb(gap),
        );
        forger.edit(
            &format!("gap.{}.1", j / block_len),
            j % block_len,
            gap >> 13,
        );
    }
    forger.assert_rejected("a smaller maximum");
}

/// Among equal logits, the model picks the smallest index; the larger index is rejected.
#[test]
#[ignore = "long: proves int8 decoders"]
fn the_larger_index_of_two_equal_logits_is_rejected() {
    let original_model = toy::decoder(&toys()[5]);
    let text = input(&original_model, SEQUENCE_LENGTHS[0], 1);
    let best = *text.ids.last().unwrap() as usize;
    let twin = if best == 20 { 19 } else { best + 1 };
    let fixture = registered_toy(|model| {
        let head = segment_count(&model.descriptor) - 1;
        let matrix = &mut model.weights.segments[head].matrices[0];
        let row = matrix.data[best * matrix.inputs..(best + 1) * matrix.inputs].to_vec();
        matrix.data[twin * matrix.inputs..(twin + 1) * matrix.inputs].copy_from_slice(&row);
        let mult = &mut toy::decoder_mut(model).head.mult;
        mult[twin] = mult[best];
    });
    let first = best.min(twin) as u32;
    let second = best.max(twin) as u32;
    let honest_input = with_last_token(&text, first);
    assert_eq!(input(&fixture.model, SEQUENCE_LENGTHS[0], 1), honest_input);
    verify::<Blake2s>(
        &fixture.registered,
        &Forger::new(&fixture, &honest_input, honest_input.clone()).prove(),
    )
    .unwrap();
    Forger::new(
        &fixture,
        &honest_input,
        with_last_token(&honest_input, second),
    )
    .assert_rejected("the larger index of two equal logits");
}

/// A token in the middle of a completion is not the model's choice, but the rest of the text
/// continues correctly from it.
#[test]
#[ignore = "long: proves int8 decoders"]
fn a_forced_token_in_the_middle_is_rejected() {
    let fixture = registered_toy(|_| ());
    let model = &fixture.model;
    let honest_input = input(model, &[(1, 3)], 2);
    let forced = (honest_input.ids[1] + 1) % 21;
    let continuation = obelysk_model::infer::decoder::generate(
        toy::decoder_of(model),
        &model.weights,
        &[honest_input.ids[0], forced],
        2,
        &[],
    );
    let claimed = PublicInput {
        ids: [vec![honest_input.ids[0], forced], continuation.unwrap()].concat(),
        ..honest_input.clone()
    };
    Forger::new(&fixture, &claimed, claimed.clone()).assert_rejected("a forced token");
}
