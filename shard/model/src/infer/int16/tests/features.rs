//! Tests that all executors agree on layers with features.

use super::super::decode::Session;
use super::super::{layer_with_features, padded_rows, run};
use super::{random_input, toys};
use crate::check::check;
use crate::infer::sequences::InputToken;
use crate::reference::int16 as reference;
use crate::toy::{self, Int16Toy};
use crate::weights::{IntegerModel, router_matrix};
use obelysk_protocol::circuit::descriptor::{Descriptor, Experts, LayerFeatures, QkNorm};
use std::collections::BTreeSet;

/// Returns models that have every feature on and off, in several shapes. The widest has experts that
/// span several groups of packed inputs.
fn models() -> Vec<IntegerModel> {
    let mut toys = toys();
    toys.push(Int16Toy {
        width: 72,
        ffn: 64,
        kv_heads: 2,
        biases: true,
        hidden_weights: true,
        ..Int16Toy::default()
    });
    let model = |toy: &Int16Toy| {
        let mut all = toy::all_features(toy);
        let mut others = LayerFeatures::default();
        others.qk_norm = Some(QkNorm::new(false, [1 << 20; 2]));
        others.experts = all.experts.map(|_| Experts::new(9, 4, false, 12));
        let mut dense = all.clone();
        dense.post_norms.as_mut().unwrap()[1].keeps_fraction = true;
        dense.qk_norm = None;
        dense.experts = None;
        // A toy with this feature has smaller weights in `o`, so its biases would decide all
        // routes.
        all.mix_fraction = 0;
        // Dense blocks of the widest toy would exceed their bounds.
        let layers = if toy.hidden_weights { 2 } else { 4 };
        toy::int16_with_features(
            &Int16Toy { layers, ..*toy },
            &[all, others, dense, LayerFeatures::default()],
        )
    };
    let sliced = [(2, 2), (1, 3)].map(|(group, kv_heads)| {
        let toy = Int16Toy {
            layers: 2 * toy::SLICES,
            group,
            kv_heads,
            biases: true,
            ..Int16Toy::default()
        };
        toy::int16_with_features(&toy, &toy::slices(&toy))
    });
    let mut models: Vec<_> = sliced.into_iter().chain(toys.iter().map(model)).collect();
    // The first model has sinks, and the third every other feature of attention.
    for mut model in [models[0].clone(), models[2].clone()] {
        if let Descriptor::Int16(descriptor) = &mut model.descriptor {
            descriptor.set_fine_attention(true);
        }
        models.insert(0, model);
    }
    let dense_block = [toy::dense_block_features()];
    models.push(toy::int16_with_features(&Int16Toy::default(), &dense_block));
    models
}

#[test]
#[ignore = "slow"]
fn feature_traces_equal_the_reference_and_routes_vary() {
    for (case, model) in models().iter().enumerate() {
        assert_eq!(check(&model.descriptor, &model.weights), Ok(()), "{case}");
        let descriptor = toy::int16_of(model);
        for lengths in [&[(1, 1)][..], &[(5, 2), (3, 2), (9, 1), (50, 9)]] {
            let input = random_input(7, descriptor.vocab, lengths);
            let mut x = run(model, &input).unwrap().embed.x;
            for layer in 0..descriptor.layers.len() {
                let weights = &model.weights.segments[layer + 1];
                let [fast, expected] = [layer_with_features, reference::layer_with_features]
                    .map(|run| run(descriptor, layer, weights, &x, &input).unwrap());
                assert!(fast == expected, "case {case}, layer {layer}");
                let (trace, features) = fast;
                for slot in features.experts.iter().flat_map(|experts| &experts.slots) {
                    assert!(input.tokens() == 1 || BTreeSet::from_iter(&slot.expert).len() > 1);
                }
                x = trace.output_state();
            }
        }
    }
}

#[test]
fn decoding_gives_the_stream_of_a_forward_pass() {
    for (case, model) in models().iter().enumerate() {
        let descriptor = toy::int16_of(model);
        let input = random_input(3, descriptor.vocab, &[(23, 1)]);
        let expected = run(model, &input).unwrap().layers.pop().unwrap().ffn.x;
        let tokens: Vec<_> = input
            .ids
            .iter()
            .map(|&id| InputToken { sequence: 0, id })
            .collect();
        let mut session = Session::new(descriptor, 1);
        let x = [0..19, 19..20, 20..22, 22..23]
            .map(|step| session.feed(&model.weights, &tokens[step]).unwrap());
        for (row, x) in x.concat().chunks(descriptor.width as usize).enumerate() {
            let expected = expected[row..].iter().step_by(padded_rows(&input));
            assert!(expected.eq(x), "case {case}, row {row}");
        }
    }
}

#[test]
fn tied_experts_are_taken_in_order_with_equal_weights() {
    let toy = Int16Toy::default();
    for (renormalise, share) in [(true, 2), (false, 5)] {
        let experts = Experts::new(5, 2, renormalise, 11);
        let mut features = LayerFeatures::default();
        features.experts = Some(experts);
        let model = toy::int16_with_features(&toy, &[features]);
        let descriptor = toy::int16_of(&model);
        let mut weights = model.weights.segments[1].clone();
        *weights.matrices.last_mut().unwrap() = router_matrix(descriptor, experts, &[900; 5 * 16]);
        let input = random_input(1, toy.vocab, &[(9, 1)]);
        let x = run(&model, &input).unwrap().embed.x;
        let (_, trace) = layer_with_features(descriptor, 0, &weights, &x, &input).unwrap();
        for (slot, expert) in trace.experts.unwrap().slots.iter().zip(0..) {
            assert!(slot.expert.iter().all(|&chosen| chosen == expert));
            assert!(
                slot.weight
                    .iter()
                    .all(|weight| (32_700..=32_768).contains(&(weight * share)))
            );
        }
    }
}

#[test]
fn inconsistent_features_are_errors() {
    let changes: [fn(&mut LayerFeatures); 6] = [
        |features| features.stream_shift = 40,
        |features| features.frequencies = Some(vec![1]),
        |features| features.post_norms = None,
        |features| features.experts = Some(Experts::new(3, 4, true, 11)),
        |features| features.experts = Some(Experts::new(4, 2, true, 11)),
        |features| features.experts = Some(Experts::new(3, 2, true, 40)),
    ];
    let toy = Int16Toy::default();
    for change in changes {
        let mut features = toy::all_features(&toy);
        let mut model = toy::int16_with_features(&toy, std::slice::from_ref(&features));
        let Descriptor::Int16(descriptor) = &mut model.descriptor else {
            panic!("not an int16 decoder")
        };
        change(&mut features);
        descriptor.layers[0].features = features;
        let token = InputToken { sequence: 0, id: 1 };
        assert!(
            Session::new(descriptor, 1)
                .feed(&model.weights, &[token])
                .is_err()
        );
        assert!(run(&model, &random_input(1, toy.vocab, &[(2, 1)])).is_err());
        assert!(check(&model.descriptor, &model.weights).is_err());
    }
}
