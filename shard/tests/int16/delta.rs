//! Proves toy hybrids: delta slices of several shapes, batches, and gated attention.

use super::feature_layer::FeatureLayer;
use super::toys::input;
use crate::common::at_half_rate;
use crate::decoder::fixture::TOY_SECURITY;
use crate::groups::{grouped, proof};
use obelysk_model::toy::{self, HYBRID_SLICES, Int16Toy, delta_rule, hybrid_features};
use obelysk_protocol::circuit::descriptor::{HeadOrder, LayerFeatures};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::statement::check_input;
use obelysk_test_support::sample;

/// Returns the slices of a hybrid whose delta rule has this shape.
pub fn slices([heads, kv_heads, head_dim]: [u32; 3]) -> [LayerFeatures; HYBRID_SLICES] {
    let shape = HeadOrder {
        heads,
        kv_heads,
        head_dim,
    };
    hybrid_features(&Int16Toy::default(), delta_rule(shape))
}

#[test]
#[ignore = "slow"]
fn a_delta_slice_verifies_for_any_shape_and_batch() {
    let toy = Int16Toy {
        biases: true,
        positions: 700,
        ..Int16Toy::default()
    };
    let cases: [([u32; 3], &[u32]); 8] = [
        ([1, 1, 8], &[1]),
        ([6, 3, 8], &[3, 1, 2]),
        ([2, 2, 16], &[130]),
        ([2, 1, 8], &[70, 3, 66]),
        ([2, 2, 8], &[64, 64, 5]),
        ([1, 1, 8], &[600]),
        ([1, 1, 8], &[300, 1, 250]),
        ([1, 1, 128], &[65]),
    ];
    for (shape, rows) in sample(4, cases) {
        let mut features = slices(shape);
        features[0].stream_shift = rows.len() as u8 - 1;
        FeatureLayer::of_sequences(&toy, &features[..2], rows).assert_verifies();
    }
}

#[test]
fn gated_attention_verifies_with_other_features() {
    let toy = Int16Toy {
        kv_heads: 3,
        head_dim: 12,
        ..Int16Toy::default()
    };
    let [.., mut attention, _] = slices([1, 1, 8]);
    attention.qk_norm = toy::all_features(&toy).qk_norm;
    FeatureLayer::new(&toy, attention, 70).assert_verifies();
}

#[test]
fn a_hybrid_proves_a_batch_whose_last_block_would_be_short() {
    let toy = Int16Toy {
        layers: HYBRID_SLICES,
        ..Int16Toy::default()
    };
    let model = at_half_rate(toy::hybrid(&toy), 13);
    let input = input(&model, &[(3, 2), (62, 4)], 0);
    let model = grouped::<Blake2s>(model, &[4, 2], TOY_SECURITY);
    // This also verifies the proof.
    assert!(!proof::<Blake2s>(&model, &input).is_empty());
}

#[test]
fn a_text_with_too_many_sequences_or_rows_is_refused() {
    let model = toy::hybrid(&Int16Toy {
        positions: 8192,
        ..Int16Toy::default()
    });
    let refusal = |sequences: usize, rows: u32| {
        let input = PublicInput {
            ids: vec![0; sequences * (rows as usize + 1)],
            sequences: vec![Sequence::greedy(rows, 1); sequences],
            output: Vec::new(),
        };
        check_input(&model.descriptor, &input)
            .err()
            .map(|error| error.to_string())
    };
    assert_eq!([refusal(64, 64), refusal(1, 4096)], [None, None]);
    assert!(refusal(65, 1).unwrap().contains("65 sequences"));
    assert!(refusal(1, 4097).unwrap().contains("4096"));
}
