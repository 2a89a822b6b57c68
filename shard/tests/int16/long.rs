//! Tests long texts, whose layers are proved in several passes: honest proofs, the limits, and
//! provers that cheat between passes.

use super::feature_layer::{FeatureLayer, only};
use super::toys::input;
use crate::common::at_half_rate;
use crate::decoder::fixture::TOY_SECURITY;
use obelysk_model::IntegerModel;
use obelysk_model::infer::decoder::decode::InputToken;
use obelysk_model::infer::int16::decode::Session;
use obelysk_model::infer::int16::padded_rows;
use obelysk_model::toy::{Int16Toy, SLICES, all_features, int16_of, int16_with_features, slices};
use obelysk_protocol::circuit::descriptor::{Descriptor, LayerFeatures, MAX_TOKENS};
use obelysk_protocol::circuit::passes::MAX_LONG_TOKENS;
use obelysk_protocol::circuit::{PublicInput, Segments, Sequence};
use obelysk_protocol::field::signed;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::{LazyStatement, check_input, verify_reduced};
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::job::{LoadedModel, forward_state};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::prove_with_mode;
use obelysk_shard::registration::register;

/// The fewest tokens that take two passes: one for blocks 4 to 8, and one for blocks 0 to 3.
pub const LONG: u32 = MAX_TOKENS as u32 + 1;

/// Returns a toy with one head, because scores dominate the cost.
pub fn toy(layers: usize) -> Int16Toy {
    Int16Toy {
        layers,
        group: 1,
        window: 700,
        positions: 20_000,
        ..Int16Toy::default()
    }
}

/// Gives every norm another epsilon, so that confusing two of them shows.
fn with_distinct_norms(mut model: IntegerModel) -> IntegerModel {
    if let Descriptor::Int16(model) = &mut model.descriptor {
        for (layer, i) in model.layers.iter_mut().zip(1..) {
            layer.attn_norm.eps = i << 32;
        }
    }
    at_half_rate(model, 16)
}

fn prove(
    model: IntegerModel,
    input: &PublicInput,
    security: SecurityParams,
) -> (Registered, Proof) {
    let backend = Simd::default();
    let dir = tempfile::tempdir().unwrap();
    let registered =
        register::<Blake2s, _>(&backend, &model, security, [7; 32], dir.path(), &|_| ()).unwrap();
    let loaded = LoadedModel::<Blake2s, _>::new(registered.clone(), model, dir.path().into());
    let mode = registered.default_mode();
    let (proof, _) = prove_with_mode(&backend, &loaded, input, mode, &|_, _, _| ()).unwrap();
    assert_eq!(
        verify_reduced::<Blake2s>(&registered, &proof.write())
            .unwrap()
            .ids,
        input.ids
    );
    (registered, proof)
}

#[test]
fn passes_give_the_stream_of_decoding() {
    let mut features = vec![LayerFeatures::default(), all_features(&toy(1))];
    features.extend(slices(&toy(1)));
    let model = with_distinct_norms(int16_with_features(&toy(features.len()), &features));
    let ids: Vec<u32> = (0..=6200).map(|i| i * i % 21).collect();
    let tokens: Vec<_> = ids[..6200]
        .iter()
        .map(|&id| InputToken { sequence: 0, id })
        .collect();
    let input = PublicInput {
        ids,
        sequences: vec![Sequence::greedy(6200, 1)],
        output: Vec::new(),
    };
    let segments = Segments::new(&model.descriptor, input.tokens());
    assert_eq!(segments.passes(), 3);
    let state = (0..segments.count() - 1).fold(Vec::new(), |state, segment| {
        forward_state(&model, &input, segment, &state)
            .unwrap()
            .unwrap()
    });
    let decoded = Session::new(int16_of(&model), 1)
        .feed(&model.weights, &tokens)
        .unwrap();
    for (row, x) in decoded.chunks(16).enumerate() {
        assert!(
            state[row..].iter().step_by(padded_rows(&input)).eq(x),
            "row {row}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn one_long_sequence_verifies_but_not_with_a_pass_skipped_repeated_or_reordered() {
    let features = only(|f| f.qk_norm = all_features(&toy(1)).qk_norm);
    let model = with_distinct_norms(int16_with_features(&toy(1), &[features]));
    let input = input(&model, &[(LONG - 2, 3)], 1);
    let (registered, proof) = prove(model, &input, TOY_SECURITY);
    assert_eq!(proof.segments.len(), 4);
    for order in [&[0, 1, 3][..], &[0, 1, 1, 3], &[0, 2, 1, 3]] {
        let mut forged = proof.clone();
        forged.segments = order.iter().map(|&i| proof.segments[i].clone()).collect();
        assert!(verify::<Blake2s>(&registered, &forged).is_err());
    }
    // A contract has no passes.
    let for_contract = Registered {
        tables: Some([1; 32]),
        ..registered
    };
    let error = LazyStatement::for_registered_suite(&for_contract, input, 1).unwrap_err();
    assert!(error.to_string().contains("1 to 4096"), "{error}");
}

#[test]
#[ignore = "slow"]
fn passes_of_slices_open_their_weights_once() {
    let model = with_distinct_norms(int16_with_features(&toy(SLICES), &slices(&toy(1))));
    // The keys of the first pass start in block 3.
    let mut lengths = vec![(512, 1); 8];
    lengths[3] = (1020, 5);
    let input = input(&model, &lengths, 1);
    let (registered, proof) = prove(model, &input, TOY_SECURITY.joint());
    let oracles = &proof.opening.as_ref().unwrap().oracles;
    let is_empty = |&oracle: &usize| oracles[oracle].symbols.is_empty();
    assert!((0..oracles.len()).filter(is_empty).eq([4, 8, 12, 16]));
    // A later pass cannot bring symbols of its own, whether they are true or not.
    for change in [0, 1] {
        let mut forged = proof.clone();
        let repeated = &mut forged.opening.as_mut().unwrap().oracles[4];
        repeated.symbols.clone_from(&oracles[2].symbols);
        repeated.symbols[0] += signed(change);
        let error = verify::<Blake2s>(&registered, &forged).unwrap_err();
        assert!(error.to_string().contains("oracle 4"), "{error}");
    }
}

#[test]
#[ignore = "slow"]
fn a_pass_cannot_alter_the_blocks_that_it_hands_on() {
    let features = slices(&toy(1));
    let layer = FeatureLayer::of_layers(&toy(2), &features[1..3], LONG);
    let rows = 9 * 512;
    for (cell, relation) in [(0, "boundary_out.0"), (16 * rows + 512, "boundary_out.3")] {
        let mut run = layer.run(|_| ());
        run.output[cell] ^= 1;
        assert_eq!(layer.rejected(&run, layer.columns(&run)), [relation]);
    }
}

#[test]
fn texts_beyond_the_limits_are_refused() {
    let check = |hidden_weights, prompt: usize, completion: usize| {
        let model = int16_with_features(
            &Int16Toy {
                hidden_weights,
                ..toy(1)
            },
            &[],
        );
        let input = PublicInput {
            ids: vec![0; prompt + completion],
            sequences: vec![Sequence::greedy(prompt as u32, completion as u32)],
            output: Vec::new(),
        };
        check_input(&model.descriptor, &input).map_err(|error| error.to_string())
    };
    assert_eq!(
        check(false, MAX_LONG_TOKENS - MAX_TOKENS + 1, MAX_TOKENS),
        Ok(())
    );
    assert!(
        check(false, MAX_LONG_TOKENS, 2)
            .unwrap_err()
            .contains("1 to 16384")
    );
    assert!(
        check(false, 1, MAX_TOKENS + 1)
            .unwrap_err()
            .contains("4097 generated")
    );
    assert!(
        check(true, MAX_TOKENS, 2)
            .unwrap_err()
            .contains("1 to 4096")
    );
}
