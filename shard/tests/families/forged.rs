//! Tests provers that run, multiply and open a different model honestly, but claim that it is the
//! registered model.

use super::models::{Checkpoint, checkpoint, checkpoint_with, options};
use crate::decoder::fixture::ModelFixture;
use crate::decoder::forger::Forger;
use obelysk_model::IntegerModel;
use obelysk_model::infer::decoder::{generate_batch, run};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::Rotated;
use obelysk_protocol::circuit::rotary::rotation_bounds;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::prove;
use obelysk_test_models::tiny::{Family, Options, Rope};
use obelysk_test_models::toy::{decoder_mut, decoder_of};

type Fixture = ModelFixture<Blake2s, Simd>;

/// A family's registered model, with an input that has the model's true completions.
struct FamilyCase {
    checkpoint: Checkpoint,
    fixture: Fixture,
    honest_input: PublicInput,
}

impl FamilyCase {
    fn new(family: Family) -> Self {
        let checkpoint = checkpoint(family);
        let fixture = ModelFixture::new(&Simd::default(), checkpoint.model.clone());
        let honest_input = checkpoint.input();
        Self {
            checkpoint,
            fixture,
            honest_input,
        }
    }

    /// Returns the same model with a changed descriptor.
    fn with_changed_descriptor(
        &self,
        change: impl FnOnce(&mut obelysk_protocol::circuit::descriptor::Decoder),
    ) -> IntegerModel {
        let mut other = self.checkpoint.model.clone();
        change(decoder_mut(&mut other));
        other
    }

    /// Asserts rejection when only the last token of a completion differs from the model's choice.
    fn assert_rejects_other_token(&self) {
        let last_token = *self.honest_input.ids.last().unwrap();
        let mut claimed = self.honest_input.clone();
        *claimed.ids.last_mut().unwrap() =
            (last_token + 1) % decoder_of(&self.checkpoint.model).vocab;
        Forger::new(&self.fixture, &self.honest_input, claimed)
            .assert_rejected("a different last token");
    }

    /// Asserts that the other model's output is not accepted for this model: neither the other
    /// model's valid proof under this model's id, nor a proof that is bound to this model from the
    /// start. `segment` is the first segment in which the two models differ.
    fn assert_rejects_model(&self, other: IntegerModel, segment: usize, label: &str) {
        let other_fixture = Fixture::new(&Simd::default(), other);
        let other_input = with_completions_from(&other_fixture.model, &self.honest_input);
        let registered_trace = run(&self.checkpoint.model, &other_input).unwrap();
        let other_trace = run(&other_fixture.model, &other_input).unwrap();
        let head = decoder_of(&other_fixture.model).layers.len() + 1;
        assert_ne!(
            registered_trace.segment_input(head),
            other_trace.segment_input(head),
            "{label}: the other model computes the same"
        );
        let mut proof = prove(&Simd::default(), &other_fixture.loaded, &other_input)
            .unwrap()
            .0;
        verify::<Blake2s>(&other_fixture.registered, &proof).unwrap();
        assert!(
            verify::<Blake2s>(&self.fixture.registered, &proof).is_err(),
            "{label}: the other model's proof"
        );
        proof.header.model_id = self.fixture.registered.model_id::<Blake2s>();
        match verify::<Blake2s>(&self.fixture.registered, &proof) {
            Err(VerifyError::Grinding(_) | VerifyError::Segment { .. }) => {}
            other => panic!("{label}, under this model's id: {other:?}"),
        }
        Forger::with_model(
            &self.fixture,
            &other_fixture,
            &other_input,
            other_input.clone(),
        )
        .assert_rejected_in(segment, label);
    }
}

/// Returns the prompts of `input` with completions of the same lengths from a different model.
fn with_completions_from(model: &IntegerModel, input: &PublicInput) -> PublicInput {
    let mut ids = Vec::new();
    let mut offset = 0;
    for sequence in &input.sequences {
        let prompt = &input.ids[offset..offset + sequence.prompt as usize];
        let completion = generate_batch(
            decoder_of(model),
            &model.weights,
            &[prompt],
            sequence.completion as usize,
            &[],
        )
        .unwrap();
        ids.extend(prompt.iter().chain(&completion[0]));
        offset += (sequence.prompt + sequence.completion) as usize;
    }
    PublicInput {
        ids,
        ..input.clone()
    }
}

/// Copies the rotary gains of another projection.
fn copy_rotary(projection: &mut Rotated, other: &Rotated) {
    projection.rotary = other.rotary.clone();
    projection.limit =
        i32::try_from(rotation_bounds(projection).pairs.into_iter().max().unwrap()).unwrap();
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn llama_with_unscaled_positions_is_rejected() {
    let case = FamilyCase::new(Family::Llama);
    case.assert_rejects_other_token();
    let unscaled = checkpoint_with(
        Family::Llama,
        1,
        &Options {
            rope: Rope::Plain,
            ..options(Family::Llama)
        },
        |_| (),
    );
    let frequencies = decoder_of(&unscaled.model).frequencies.clone();
    case.assert_rejects_model(
        case.with_changed_descriptor(|d| d.frequencies = frequencies),
        1,
        "positions without their scaling",
    );
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn qwen3_with_other_head_norms_is_rejected() {
    let case = FamilyCase::new(Family::Qwen3);
    case.assert_rejects_other_token();
    let other = checkpoint_with(Family::Qwen3, 2, &options(Family::Qwen3), |_| ());
    let other_layer = decoder_of(&other.model).layers[1].clone();
    case.assert_rejects_model(
        case.with_changed_descriptor(|d| copy_rotary(&mut d.layers[1].q, &other_layer.q)),
        2,
        "gains of query heads",
    );
    case.assert_rejects_model(
        case.with_changed_descriptor(|d| d.layers[1].window = 0),
        2,
        "no window on the sliding-window layer",
    );
}

#[test]
#[ignore = "long: one of five families; Llama and Qwen3 always run"]
fn mistral_with_another_window_is_rejected() {
    let case = FamilyCase::new(Family::Mistral);
    case.assert_rejects_other_token();
    case.assert_rejects_model(
        case.with_changed_descriptor(|d| d.layers[1].window += 1),
        2,
        "a window wider by one",
    );
    case.assert_rejects_model(
        case.with_changed_descriptor(|d| d.layers[0].window = 0),
        1,
        "a layer without its window",
    );
}

#[test]
#[ignore = "long: one of five families; Llama and Qwen3 always run"]
fn phi3_with_unscaled_positions_is_rejected() {
    let case = FamilyCase::new(Family::Phi3);
    case.assert_rejects_other_token();
    let unscaled = checkpoint_with(
        Family::Phi3,
        1,
        &Options {
            rope: Rope::Plain,
            ..options(Family::Phi3)
        },
        |_| (),
    );
    let frequencies = decoder_of(&unscaled.model).frequencies.clone();
    case.assert_rejects_model(
        case.with_changed_descriptor(|d| d.frequencies = frequencies),
        1,
        "positions without their factors",
    );
}

#[test]
#[ignore = "long: one of five families; Llama and Qwen3 always run"]
fn gemma2_with_other_settings_is_rejected() {
    let case = FamilyCase::new(Family::Gemma2);
    case.assert_rejects_other_token();
    let with_wider_cap = checkpoint_with(Family::Gemma2, 1, &options(Family::Gemma2), |graph| {
        graph.config.score_cap = Some(6.0)
    });
    let cap = decoder_of(&with_wider_cap.model).layers[1]
        .score_cap
        .clone();
    case.assert_rejects_model(
        case.with_changed_descriptor(|d| d.layers[1].score_cap = cap),
        2,
        "another cap",
    );
    case.assert_rejects_model(
        case.with_changed_descriptor(|d| d.layers[1].window = 6),
        2,
        "a window on a full-attention layer",
    );
    let without_norm_offset =
        checkpoint_with(Family::Gemma2, 1, &options(Family::Gemma2), |graph| {
            graph.config.norm_offset = 0.0
        });
    case.assert_rejects_model(without_norm_offset.model, 0, "gains w instead of 1 + w");
    let post_norm_gains = case
        .checkpoint
        .graph
        .layer(1)
        .unwrap()
        .post_ffn_norm
        .unwrap();
    let mult = &decoder_of(&case.checkpoint.model).layers[1].ffn_branch.mult;
    let without_offset = mult
        .iter()
        .zip(post_norm_gains)
        .map(|(&m, gain)| (m as f32 * (gain - 1.0) / gain).round() as i32)
        .collect();
    case.assert_rejects_model(
        case.with_changed_descriptor(|d| d.layers[1].ffn_branch.mult = without_offset),
        2,
        "one norm with w instead of 1 + w",
    );
}
