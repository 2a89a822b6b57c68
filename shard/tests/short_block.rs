//! Proves texts whose last token block is short, with every kind of layer.

use crate::common::at_half_rate;
use crate::decoder::fixture::TOY_SECURITY;
use crate::groups::{grouped, proof};
use crate::int16::toys::{input, toys};
use crate::joint::JointModel;
use obelysk_model::toy::{Int16Toy, all_features, int16_with_features, latent_features, slices};
use obelysk_protocol::circuit::descriptor::{LayerFeatures, QkNorm};
use obelysk_protocol::circuit::{Circuit, LayerForm, PublicInput};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::Statement;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_shard::job::{forward_state, hidden_after};
use obelysk_shard::kernels::simd::Simd;
use obelysk_test_support::sample;
use std::fs;

/// Registers a toy whose last layer is in a group with the head.
pub fn register(toy: Int16Toy, features: &[LayerFeatures], security: SecurityParams) -> JointModel {
    let toy = Int16Toy {
        layers: features.len(),
        ..toy
    };
    let model = at_half_rate(int16_with_features(&toy, features), 14);
    grouped::<Blake2s>(model, &[toy.layers, 2], security)
}

fn every_kind_of_layer() -> JointModel {
    let toy = toys()[0];
    let features = [
        &slices(&toy)[..],
        &[latent_features(&toy), all_features(&toy)],
    ]
    .concat();
    register(toy, &features, TOY_SECURITY)
}

#[test]
#[ignore = "slow"]
fn every_kind_of_layer_is_proved_with_every_size_of_short_block() {
    let lengths: [&[(u32, u32)]; 6] = [
        &[(64, 2)],
        &[(64, 1), (5, 2)],
        &[(70, 4), (3, 2), (60, 5)],
        &[(20, 77)],
        &[(57, 1); 9],
        &[(64, 1); 9],
    ];
    let plain = |toy| register(toy, &[LayerFeatures::default()], TOY_SECURITY);
    let models: Vec<_> = toys().into_iter().map(plain).collect();
    let featured = every_kind_of_layer();
    let pairs = models.iter().flat_map(|model| lengths.map(|l| (model, l)));
    let featured_pairs = sample(1, lengths.map(|l| (&featured, l)));
    for (model, lengths) in sample(3, pairs).into_iter().chain(featured_pairs) {
        let input = input(&model.model, lengths, 0);
        assert!(model.registered.short_block(input.tokens()).is_some());
        proof::<Blake2s>(model, &input);
    }
}

#[test]
fn states_are_those_of_whole_blocks_with_zeros_in_the_dropped_rows() {
    let model = every_kind_of_layer();
    let input = input(&model.model, &[(64, 1), (5, 2)], 0);
    let loaded = model.load::<Blake2s, _>();
    let mut whole = Vec::new();
    let mut short = Vec::new();
    for segment in 0..model.registered.segments(&input).count() - 1 {
        whole = forward_state(&model.model, &input, segment, &whole)
            .unwrap()
            .unwrap();
        short = hidden_after(&Simd::default(), &loaded, &input, segment, &short)
            .unwrap()
            .unwrap();
        assert_eq!(short.len(), whole.len());
        for (short, whole) in short.chunks_mut(128).zip(whole.chunks(128)) {
            assert_eq!(short, [&whole[..72], &[0; 56]].concat(), "{segment}");
            // The next segment must not read these.
            short[72..].fill(i32::MAX);
        }
    }
}

#[test]
fn the_65th_token_adds_less_than_a_tenth_to_every_layer() {
    let model = every_kind_of_layer().registered;
    let [whole, short] = [64, 65].map(|rows| {
        let input = PublicInput::blank(&model.descriptor, rows);
        Statement::new::<Blake2s>(&model, input, 2)
            .unwrap()
            .circuits
    });
    let cells = |circuit: &Circuit| {
        let tables: usize = circuit.tables.iter().map(|t| 1 << t.log_size).sum();
        circuit.stack().1 - tables
    };
    for (whole, short) in whole.iter().zip(&short).filter(|(c, _)| c.name != "head") {
        assert!(cells(short) * 10 < cells(whole) * 11, "{}", whole.name);
    }
}

/// Returns the specification's test vectors that have a short block, each with its folder and file.
fn test_vectors() -> [(&'static str, &'static str, JointModel, PublicInput); 3] {
    let security = SecurityParams::standard(1);
    let toy = Int16Toy {
        kv_heads: 3,
        window: 0,
        head_dim: 12,
        group: 1,
        ..toys()[2]
    };
    let batch = register(toy, &vec![LayerFeatures::default(); 3], security);
    let batch_input = input(&batch.model, &[(70, 4), (3, 2), (69, 5)], 5_000_000_000);

    let toy = toys()[0];
    let [attention, ..] = slices(&toy);
    let mut first = all_features(&toy);
    first.experts = None;
    let mut second = first.clone();
    first.sinks = attention.sinks;
    first.v_bias = attention.v_bias;
    second.qk_norm = Some(QkNorm::new(false, [1 << 14, 1 << 30]));
    for norm in second.post_norms.iter_mut().flatten() {
        norm.keeps_fraction = true;
    }
    let features = register(toy, &[first, second, LayerFeatures::default()], security);
    let features_input = input(&features.model, &[(66, 2)], 0);

    let toy = Int16Toy {
        kv_heads: 32,
        group: 1,
        head_dim: 4,
        ..toy
    };
    let mut sinks = LayerFeatures::default();
    sinks.sinks = (0..32).map(|head| 20_000 - 1600 * head).collect();
    let lean = register(
        toy,
        &[sinks, LayerFeatures::default(), LayerFeatures::default()],
        security,
    );
    let forms =
        [64, 65, 4096, 4097].map(|rows| lean.registered.layer_form(rows) == LayerForm::Lean);
    assert_eq!(forms, [false, true, true, false]);
    let lean_input = input(&lean.model, &[(66, 2)], 0);
    [
        ("lean", "greedy.obk", lean, lean_input),
        ("short-batch", "sampled.obk", batch, batch_input),
        ("short-features", "greedy.obk", features, features_input),
    ]
}

#[test]
#[ignore = "slow"]
fn the_prover_gives_the_golden_proofs_with_short_blocks() {
    for (folder, file, model, input) in test_vectors() {
        let golden = fs::read(format!("../../tests/golden/reference-1/{folder}/{file}")).unwrap();
        assert!(proof::<Blake2s>(&model, &input) == golden, "{folder}");
    }
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_proofs_with_short_blocks() {
    for (folder, file, model, input) in test_vectors() {
        let folder = format!("../../tests/golden/new/{folder}");
        fs::create_dir_all(&folder).unwrap();
        fs::write(format!("{folder}/registered.obr"), model.registered.write()).unwrap();
        fs::write(format!("{folder}/{file}"), proof::<Blake2s>(&model, &input)).unwrap();
    }
}
