//! Takes each family that needs layer features, or is read only as an int16 decoder, from its
//! checkpoint to a verified proof.

use super::models::{options, remaining_options, token_chunks};
use crate::decoder::fixture::ModelFixture;
use obelysk_model::fidelity::{builtin_text, compare_decoder};
use obelysk_model::import::{ImportedModel, ModelConfig, import_model};
use obelysk_model::infer::generate_batch;
use obelysk_model::quantise::{QuantiseOptions, quantise_with_text};
use obelysk_model::{IntegerModel, calibrate};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::transcript::Blake2s;
use obelysk_shard::kernels::simd::Simd;
use obelysk_test_models::tiny::{self, Family, Variant};
use obelysk_test_support::sample;
use std::path::Path;

/// Quantises a checkpoint, and asserts that the result follows the float model.
fn quantise_faithfully(name: &str, imported: &ImportedModel, hidden_weights: bool) -> IntegerModel {
    let text: String = calibrate::builtin_sentences().take(8).collect();
    let options = QuantiseOptions {
        hidden_weights,
        ..QuantiseOptions::default()
    };
    let (model, float) = quantise_with_text(imported, &text, &options, &|_, _| ())
        .unwrap_or_else(|error| panic!("{name}: {error}"));
    let chunks = token_chunks(&imported.tokenizer, &builtin_text(), 64);
    let divergence = |chunk: &[Vec<u32>]| {
        compare_decoder(&float.graph, &model, float.logit_fraction, chunk)
            .unwrap()
            .divergence
    };
    let divergences: Vec<f64> = chunks[..3].chunks(1).map(divergence).collect();
    // A near tie in a router may go to another expert, which disturbs the rest of that chunk.
    let limit = if float.graph.config.experts().is_some() {
        0.03
    } else {
        3e-5
    };
    assert!(
        divergences.iter().all(|&d| d < limit) && divergences.iter().any(|&d| d < 1e-5),
        "{name}: {divergences:?}"
    );
    model
}

fn prove_and_verify(model: IntegerModel) {
    let prompt = [5, 17, 200, 31, 8, 99];
    let completions =
        generate_batch(&model.descriptor, &model.weights, &[&prompt], 3, &[]).unwrap();
    let input = PublicInput {
        ids: [&prompt[..], &completions[0]].concat(),
        sequences: vec![Sequence::greedy(6, 3)],
        output: Vec::new(),
    };
    let backend = Simd::default();
    ModelFixture::<Blake2s, _>::new(&backend, model).prove_and_verify(&backend, &input);
}

#[test]
#[ignore = "slow"]
fn qwen3_and_gemma2_are_proved_with_int16_weights() {
    for family in [Family::Qwen3, Family::Gemma2] {
        let quantise = |options, hidden_weights| {
            let folder = tempfile::tempdir().unwrap();
            tiny::write(family, folder.path(), 1, &options).unwrap();
            quantise_faithfully(
                &format!("{family:?}"),
                &import_model(folder.path()).unwrap(),
                hidden_weights,
            )
        };
        quantise(remaining_options(family), true);
        prove_and_verify(quantise(options(family), false));
    }
}

#[test]
#[ignore = "slow"]
fn every_variant_is_proved_from_its_published_folder() {
    for variant in sample(3, Variant::ALL) {
        prove_variant(variant);
    }
}

#[test]
#[ignore = "slow"]
fn gemma4_and_deepseek_are_proved() {
    prove_variant(Variant::Gemma4);
    prove_variant(Variant::DeepSeekV3);
}

#[test]
fn gemma4_with_experts_is_proved() {
    prove_variant(Variant::Gemma4Moe);
}

#[test]
fn layer_scalars_cost_no_precision_however_small_their_product() {
    let folder = tempfile::tempdir().unwrap();
    // The product of these layers' scalars is about 2^-28.
    let options = tiny::Options {
        layers: 12,
        heads: 2,
        ffn: 32,
        ..Variant::Gemma4.options()
    };
    Variant::Gemma4.write(folder.path(), 1, &options).unwrap();
    quantise_faithfully("deep", &import_model(folder.path()).unwrap(), false);
}

fn prove_variant(variant: Variant) {
    let name = format!("{variant:?}");
    let folder = tempfile::tempdir().unwrap();
    variant.write(folder.path(), 1, &variant.options()).unwrap();
    let imported = import_model(folder.path()).unwrap();
    if matches!(
        variant,
        Variant::GptOss | Variant::DeepSeekV3 | Variant::Gemma4Moe
    ) {
        assert_cannot_be_hidden(&imported);
    } else {
        quantise_faithfully(&name, &imported, true);
    }
    prove_and_verify(quantise_faithfully(&name, &imported, false));
}

fn assert_cannot_be_hidden(imported: &ImportedModel) {
    let options = QuantiseOptions {
        hidden_weights: true,
        ..QuantiseOptions::default()
    };
    let error = quantise_with_text(imported, "text", &options, &|_, _| ()).unwrap_err();
    assert!(error.to_string().contains("remove --hidden"), "{error}");
}

/// Imports a checkpoint with slices of at most a third of a layer.
fn import_sliced(folder: &Path) -> ImportedModel {
    let mut imported = import_model(folder).unwrap();
    if let ModelConfig::Decoder(config) = &mut imported.config {
        *config = config
            .with_slice_weights(config.layer_weights(0) / 3)
            .unwrap();
        assert!(config.shares_norm(2));
    }
    imported
}

#[test]
#[ignore = "slow"]
fn a_sliced_dense_model_is_proved() {
    let folder = tempfile::tempdir().unwrap();
    let family = Family::Qwen2;
    tiny::write(family, folder.path(), 1, &tiny::Options::for_family(family)).unwrap();
    let imported = import_sliced(folder.path());
    assert_cannot_be_hidden(&imported);
    prove_and_verify(quantise_faithfully("sliced Qwen2", &imported, false));
}

#[test]
#[ignore = "slow"]
fn sliced_experts_route_alike_and_are_proved() {
    let folder = tempfile::tempdir().unwrap();
    let variant = Variant::GptOss;
    variant.write(folder.path(), 1, &variant.options()).unwrap();
    let model = quantise_faithfully("sliced gpt-oss", &import_sliced(folder.path()), false);
    let [first, second] = [1, 2].map(|layer| {
        let matrices = &model.weights.segments[layer + 1].matrices;
        let router = matrices.iter().find(|m| m.name == "router").unwrap();
        let features = &model.descriptor.int16().unwrap().layers[layer].features;
        (
            router,
            features.router_bias.clone(),
            features.experts.unwrap().logit_shift,
        )
    });
    assert_eq!(first, second);
    prove_and_verify(model);
}
