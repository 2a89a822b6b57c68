//! Proves toy models with layer features: each feature alone and all together, on both backends and
//! with hidden weights.

use super::feature_layer::{FeatureLayer, only};
use super::padded_prover::Registrar;
use super::toys::{SEQUENCE_LENGTHS, input, toys};
use crate::common::{assert_proof_is_deterministic, at_half_rate, with_cheap_code};
use crate::decoder::fixture::ModelFixture;
use obelysk_model::IntegerModel;
use obelysk_model::toy::{
    Int16Toy, SLICES, all_features, int16_with_features, latent_features, slices,
};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::{Experts, LayerFeatures, QkNorm};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::hiding::row_log_for_pads;
use obelysk_shard::job::LoadedModel;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::prove_with_mode;
use obelysk_shard::registration::register;
use std::fs;

fn with_all_features(toy: &Int16Toy) -> IntegerModel {
    int16_with_features(toy, &[all_features(toy), LayerFeatures::default()])
}

fn sliced(toy: &Int16Toy) -> IntegerModel {
    int16_with_features(
        &Int16Toy {
            layers: SLICES,
            ..*toy
        },
        &slices(toy),
    )
}

#[test]
fn slices_verify_for_any_shape_and_length() {
    let backend = Simd::default();
    for (toy, lengths) in [
        (
            Int16Toy {
                kv_heads: 6,
                ..toys()[0]
            },
            0,
        ),
        (toys()[2], 5),
    ] {
        let fixture = ModelFixture::<Blake2s, _>::new(&backend, with_cheap_code(sliced(&toy)));
        fixture.prove_and_verify(
            &backend,
            &input(&fixture.model, SEQUENCE_LENGTHS[lengths], 1),
        );
    }
}

#[test]
#[ignore = "slow"]
fn each_feature_verifies_alone() {
    let toy = Int16Toy {
        kv_heads: 6,
        width: 24,
        ffn: 40,
        ..toys()[0]
    };
    let all = all_features(&toy);
    for features in [
        only(|f| f.stream_shift = 1),
        only(|f| f.stream_shift = 8),
        only(|f| f.mix_fraction = 1),
        only(|f| f.mix_fraction = 4),
        only(|f| f.fine_attention = true),
        only(|f| f.frequencies = all.frequencies),
        only(|f| f.qk_norm = all.qk_norm),
        only(|f| f.qk_norm = Some(QkNorm::new(false, [1 << 14, 1 << 40]))),
        only(|f| f.score_cap = all.score_cap),
        only(|f| f.post_norms = all.post_norms),
        only(|f| f.experts = Some(Experts::new(2, 1, true, 12))),
        only(|f| f.experts = Some(Experts::new(5, 5, true, 1))),
        only(|f| f.experts = Some(Experts::new(40, 3, false, 11))),
    ] {
        FeatureLayer::new(&toy, features, 5).assert_verifies();
    }
}

#[test]
#[ignore = "slow"]
fn all_features_verify_together_for_any_shape_and_length() {
    for (toy, tokens) in toys().iter().zip([1, 2, 130, 17]) {
        let mut features = all_features(toy);
        features.post_norms.as_mut().unwrap()[1].keeps_fraction = true;
        FeatureLayer::new(toy, features, tokens).assert_verifies();
    }
}

#[test]
fn sampled_batch_verifies_in_every_mode() {
    let backend = Simd::default();
    let model = with_cheap_code(with_all_features(&toys()[2]));
    let fixture = ModelFixture::<Blake2s, _>::new(&backend, model);
    let input = input(&fixture.model, SEQUENCE_LENGTHS[2], 1);
    for mode in [Mode::Sequential, Mode::Forked, Mode::Aggregated] {
        fixture.prove_and_verify_in(&backend, &input, mode);
    }
}

#[test]
#[ignore = "slow"]
fn proof_does_not_depend_on_backend_or_threads() {
    let model = with_cheap_code(with_all_features(&toys()[0]));
    let input = input(&model, SEQUENCE_LENGTHS[1], 1);
    assert_proof_is_deterministic(&model, &input, "all features");
}

#[test]
fn hidden_weights_gains_and_biases_verify() {
    let toy = Int16Toy {
        hidden_weights: true,
        biases: true,
        ..toys()[0]
    };
    let model = at_half_rate(with_all_features(&toy), 15);
    let row_log = row_log_for_pads(&model.descriptor).unwrap();
    assert!(row_log > 15);
    assert_verifies_when_hidden(at_half_rate(model, row_log));
}

#[test]
#[ignore = "long: the journeys cover hidden weights"]
fn hidden_latents_and_value_norms_verify() {
    let toy = Int16Toy {
        hidden_weights: true,
        biases: true,
        layers: 1,
        ..toys()[0]
    };
    let model = at_half_rate(int16_with_features(&toy, &[latent_features(&toy)]), 15);
    let row_log = row_log_for_pads(&model.descriptor).unwrap();
    assert_verifies_when_hidden(at_half_rate(model, row_log));
}

#[test]
fn hidden_slices_verify() {
    let toy = Int16Toy {
        hidden_weights: true,
        ..toys()[0]
    };
    assert_verifies_when_hidden(at_half_rate(sliced(&toy), 15));
}

fn assert_verifies_when_hidden(model: IntegerModel) {
    let input = input(&model, SEQUENCE_LENGTHS[1], 1);
    let registrar = Registrar::new::<Blake2s>(model, Key::new([1; 32]));
    let proved = registrar
        .prover()
        .prove::<Blake2s>(&input, &Key::new([2; 32]), &|_, _, _| ());
    let registered = Registered::read(&registrar.registered.write()).unwrap();
    let verified = verify_reduced::<Blake2s>(&registered, &proved.unwrap().0.write()).unwrap();
    assert_eq!(verified.ids, input.ids);
}

/// Tests run in their package's folder.
const GOLDEN: &str = "../../tests/golden";

#[test]
fn golden_proof_with_all_features_verifies() {
    for (folder, mix_fraction) in [("features-1", 0), ("features-2", 2)] {
        let read = |name: &str| fs::read(format!("{GOLDEN}/{folder}/proofs/{name}")).unwrap();
        let registered = Registered::read(&read("registered.obr")).unwrap();
        assert!(registered.write() == read("registered.obr"));
        let features = &registered.descriptor.int16().unwrap().layers[0].features;
        assert_eq!(features.experts, Some(Experts::new(3, 2, true, 11)));
        assert_eq!(features.mix_fraction, mix_fraction);
        verify_reduced::<Blake2s>(&registered, &read("features-2.obk")).unwrap();
    }
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_proof_with_all_features() {
    let model = at_half_rate(with_all_features(&toys()[0]), 15);
    let input = input(&model, SEQUENCE_LENGTHS[1], 1);
    write_golden(model, &input, "features-2.obk");
}

#[test]
fn golden_proof_with_latents_verifies() {
    let read = |name: &str| fs::read(format!("{GOLDEN}/features-3/proofs/{name}")).unwrap();
    let registered = Registered::read(&read("registered.obr")).unwrap();
    assert!(registered.write() == read("registered.obr"));
    let features = &registered.descriptor.int16().unwrap().layers[0].features;
    assert_eq!(*features, latent_features(&Int16Toy::default()));
    verify_reduced::<Blake2s>(&registered, &read("features-2.obk")).unwrap();
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_proof_with_latents() {
    let toy = Int16Toy {
        layers: 1,
        ..Int16Toy::default()
    };
    let model = at_half_rate(int16_with_features(&toy, &[latent_features(&toy)]), 15);
    let input = input(&model, &[(3, 2)], 1);
    write_golden(model, &input, "features-2.obk");
}

#[test]
fn golden_proof_of_slices_in_passes_verifies() {
    let read = |name: &str| fs::read(format!("{GOLDEN}/passes-1/proofs/{name}")).unwrap();
    let registered = Registered::read(&read("registered.obr")).unwrap();
    assert!(registered.write() == read("registered.obr"));
    let accepted = verify_reduced::<Blake2s>(&registered, &read("passes-2.obk")).unwrap();
    assert_eq!(accepted.ids.len(), 9 * 513);
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_proof_of_slices_in_passes() {
    let toy = Int16Toy {
        ffn: 8,
        ..super::long::toy(4)
    };
    let mut features = slices(&toy);
    features[3] = only(|f| {
        f.post_norms = all_features(&toy).post_norms;
        f.post_norms.as_mut().unwrap()[1].keeps_fraction = true;
        f.logit_cap = Some(super::logit_cap::CAP);
    });
    let model = at_half_rate(int16_with_features(&toy, &features), 18);
    let input = input(&model, &[(512, 1); 9], 1);
    write_golden(model, &input, "passes-2.obk");
}

fn write_golden(model: IntegerModel, input: &PublicInput, name: &str) {
    let backend = Simd::default();
    let dir = tempfile::tempdir().unwrap();
    let security = SecurityParams::standard(1).joint();
    let registered =
        register::<Blake2s, _>(&backend, &model, security, [7; 32], dir.path(), &|_| ()).unwrap();
    fs::create_dir_all(format!("{GOLDEN}/new")).unwrap();
    fs::write(format!("{GOLDEN}/new/registered.obr"), registered.write()).unwrap();
    let loaded = LoadedModel::<Blake2s, _>::new(registered, model, dir.path().to_path_buf());
    let proved = prove_with_mode(&backend, &loaded, input, Mode::Aggregated, &|_, _, _| ());
    fs::write(format!("{GOLDEN}/new/{name}"), proved.unwrap().0.write()).unwrap();
}
