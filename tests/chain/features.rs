//! Tests on-chain verification of layer features. They need no code of their own in the contract,
//! because programs can express their circuits.

use crate::forecast::check_forecast;
use crate::programs::{greedy_shape, weightless_registration};
use crate::proofs::{TestProver, checked_session};
use crate::wide_toys::{SEQUENCE_LENGTHS, input};
use obelysk_chain::{parse, programs, session_with};
use obelysk_model::IntegerModel;
use obelysk_model::toy::{Int16Toy, all_features, int16_with_features, latent_features, slices};
use obelysk_protocol::circuit::descriptor::{Descriptor, Experts, QkNorm};
use obelysk_protocol::field::ONE;
use obelysk_protocol::transcript::Poseidon252;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_test_support::sample;
use std::path::{Path, PathBuf};

fn golden_path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("chain/features")
        .join(file)
}

/// Returns a model whose layers together have every feature.
fn model_with_all_features() -> IntegerModel {
    let toy = Int16Toy {
        seed: 9,
        ..Int16Toy::default()
    };
    let mut features = vec![all_features(&toy), latent_features(&toy)];
    features[0].post_norms.as_mut().unwrap()[1].keeps_fraction = true;
    features.extend(slices(&toy));
    features[2].qk_norm = Some(QkNorm::new(false, [1 << 14, 1 << 40]));
    features[0].experts = Some(Experts::new(3, 2, false, 11));
    features.last_mut().unwrap().logit_cap = all_features(&toy).score_cap;
    let layers = features.len();
    let mut model = int16_with_features(&Int16Toy { layers, ..toy }, &features);
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        panic!("expected an int16 decoder")
    };
    descriptor.row_log = 14;
    descriptor.blowup_log = 4;
    model
}

#[test]
#[ignore = "writes golden files, which must never be regenerated"]
fn write_features_proof() {
    let model = model_with_all_features();
    let input = input(&model, &[(3, 2)], 9);
    let (model, proof) = TestProver::<Poseidon252>::new(model, SecurityParams::standard(4))
        .prove(&input, Mode::Aggregated);
    std::fs::create_dir(golden_path("")).unwrap();
    std::fs::write(golden_path("registered.obr"), model.write()).unwrap();
    std::fs::write(golden_path("proof.obk"), proof.write()).unwrap();
}

#[test]
fn programs_agree_with_the_verifier_on_honest_and_changed_proofs() {
    let model = Registered::read(&std::fs::read(golden_path("registered.obr")).unwrap()).unwrap();
    let proof = parse(&model, &std::fs::read(golden_path("proof.obk")).unwrap()).unwrap();
    let programs = checked_session(&model, &proof).programs;
    check_forecast(&model, &proof);
    for segment in sample(3, 1..proof.segments.len()) {
        let mut changed = proof.clone();
        let accumulators = &mut changed.segments[segment].claims.product.accumulators;
        *accumulators.last_mut().unwrap() += ONE;
        assert!(session_with(&model, &changed, programs.clone()).is_err());
        assert!(verify::<Poseidon252>(&model, &changed).is_err());
    }
}

/// The function tables are registered once, so they must not depend on the text's length.
#[test]
fn programs_exist_for_other_lengths() {
    let model = weightless_registration(model_with_all_features().descriptor);
    for lengths in sample(3, SEQUENCE_LENGTHS) {
        let programs = programs(&model, &greedy_shape(lengths)).unwrap();
        assert_eq!(programs.len(), model.descriptor.layer_count() + 2);
    }
}
