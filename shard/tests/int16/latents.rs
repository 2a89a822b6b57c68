//! Tests latents, value norms and sigmoid routing: their definitions, their bounds, and provers that
//! cheat in one of their steps.

use super::feature_layer::{FeatureLayer, LayerRun, only};
use super::forged_features::{change_features, matrix, violations};
use super::toys::{input, toys};
use crate::equations::column_index;
use obelysk_model::IntegerModel;
use obelysk_model::check::check;
use obelysk_model::infer::int16::{ExpertsTrace, embed, head, layer_with_features};
use obelysk_model::toy::{Int16Toy, int16_of, int16_with_features, latent_features};
use obelysk_protocol::circuit::descriptor::{Experts, LayerFeatures, SigmoidRouting, Slice};
use obelysk_protocol::circuit::int16::{SigmoidTable, dimensions};
use obelysk_protocol::field::signed;
use obelysk_test_models::reference::int16 as reference;
use obelysk_test_support::quick_or_long;

/// The lookup that bounds the high bits of a difference of keys.
const RANKING: &str = "in r13";

fn with_latents() -> FeatureLayer {
    let toy = Int16Toy::default();
    FeatureLayer::new(&toy, latent_features(&toy), 3)
}

/// Returns a layer that uses one expert, of the even or of the odd ones. Its logits are all zero, so
/// the biases decide.
fn routed_by(bias: [i32; 6]) -> FeatureLayer {
    let features = only(|f| {
        f.experts = Some(Experts::new(6, 1, true, 11));
        f.sigmoid_routing = Some(SigmoidRouting::new(2, 1, bias.into()));
    });
    let mut layer = FeatureLayer::new(&Int16Toy::default(), features, 1);
    let router = matrix(&mut layer.model, "router");
    router.data.fill(0);
    router.high.fill(0);
    layer
}

fn sigmoid(features: &mut LayerFeatures) -> &mut SigmoidRouting {
    features.sigmoid_routing.as_mut().unwrap()
}

fn routing(run: &mut LayerRun) -> &mut ExpertsTrace {
    run.features.experts.as_mut().unwrap()
}

#[test]
fn the_table_holds_the_sigmoid_and_its_logarithm() {
    for shift in 1..=12 {
        let [sigmoids, scores] = SigmoidTable::of(Experts::new(2, 1, true, shift)).columns();
        for ((j, &sigmoid), &score) in (-32_768..).zip(sigmoids).zip(scores) {
            let x = (f64::from(j) + 0.5) / f64::from(2 << shift);
            let log = x.min(0.0) - (-x.abs()).exp().ln_1p();
            assert!((f64::from(sigmoid) + 0.5 - 131_072.0 * log.exp()).abs() < 0.501);
            assert!((f64::from(score >> shift) - 1024.0 * log).abs() <= 1.0);
        }
    }
}

#[test]
fn the_executors_agree_and_the_circuit_accepts_them() {
    for (toy, tokens) in toys().iter().zip([1, 2, quick_or_long(3, 130), 17]) {
        let toy = Int16Toy {
            gated: true,
            layers: 1,
            ..*toy
        };
        let layer = FeatureLayer::new(&toy, latent_features(&toy), tokens);
        layer.assert_verifies();
        // The completions come from the executor with a KV cache.
        let input = input(&layer.model, &[(3, 4)], 1);
        let model = int16_of(&layer.model);
        let weights = &layer.model.weights.segments;
        let x = embed(model, &weights[0], &input).unwrap().x;
        let fast = layer_with_features(model, 0, &weights[1], &x, &input).unwrap();
        assert!(fast == reference::layer_with_features(model, 0, &weights[1], &x, &input).unwrap());
        assert_eq!(
            head(model, &weights[2], &fast.0.ffn.x, &input)
                .unwrap()
                .tokens,
            input.ids[3..]
        );
    }
}

#[test]
fn a_false_choice_of_members_groups_or_experts_fails_only_its_ranking() {
    // Each forger routes by the second biases, and shows the first.
    for (bias, forged) in [
        // The group with the best expert, rather than that with the best two.
        ([9, 6, 1, 5, 0, 0], [19, 6, 1, 5, 0, 0]),
        // The later of two tied groups.
        ([6, 6, 5, 5, 0, 0], [6, 7, 5, 5, 0, 0]),
        // A false second member, with which the other group wins.
        ([9, 6, 1, 5, 0, 0], [9, 6, 1, 0, 0, 1]),
    ] {
        let layer = routed_by(bias);
        let mut run =
            layer.run(|model| change_features(model, |f| sigmoid(f).bias = forged.into()));
        assert_eq!(violations(&layer, &run), [RANKING]);
        // With the true groups, the expert is in an unused one.
        routing(&mut run).groups = routing(&mut layer.run(|_| ())).groups.clone();
        assert_eq!(violations(&layer, &run), [RANKING]);
    }
    routed_by([6, 6, 5, 5, 0, 0]).assert_verifies();
}

#[test]
#[ignore = "slow"]
fn false_cells_are_rejected() {
    let layer = with_latents();
    let run = layer.run(|_| ());
    for (column, equation) in [
        ("router.0.sigmoid", "in sigmoid"),
        ("router.0.score", "in sigmoid"),
        ("router.0.affinity1", "router.0.affinity1"),
        ("router.0.group.unused", "router.0.group.uses"),
        ("router.0.member.selected1", "router.0.member.selected1.one"),
        ("shared_key.0.y", "in r15"),
        ("kv_latent.2.low", "kv_latent.2.bytes"),
        ("q_latent_norm.0.0.1.u", "in r14"),
        ("v_norm.0.0.0.u", "in r14"),
    ] {
        let mut columns = layer.columns(&run);
        columns[column_index(&layer.circuit, column)][0] += signed(1);
        let violated = layer.rejected(&run, columns);
        assert!(
            violated.iter().any(|name| name == equation),
            "{column}: {violated:?}"
        );
    }
}

#[test]
fn other_weights_or_epsilons_fail_only_their_step() {
    type Change = fn(&mut IntegerModel);
    let layer = with_latents();
    let cases: [(&str, Change); 3] = [
        ("q_latent.0.acc", |m| matrix(m, "latent").data[0] ^= 1),
        ("kv_latent_norm.0.0.word", |m| {
            change_features(m, |f| f.latents.as_mut().unwrap().eps[1] += 1)
        }),
        ("v_norm.0.0.word", |m| {
            change_features(m, |f| *f.value_norm.as_mut().unwrap() += 1)
        }),
    ];
    for (step, change) in cases {
        let violated = violations(&layer, &layer.run(change));
        assert!(
            !violated.is_empty() && violated.iter().all(|name| name.starts_with(step)),
            "{violated:?}"
        );
    }
}

#[test]
fn registration_refuses_rows_that_mix_parts_and_a_long_shared_key() {
    let valid = with_latents().model;
    for (name, cells, phrase) in [
        ("q", 16..17, "another part"),
        ("k", 47..48, "another part"),
        ("v", 0..1, "another part"),
        ("latent", 40 * 16..48 * 16, "latent"),
    ] {
        let mut model = valid.clone();
        matrix(&mut model, name).high[cells].fill(20);
        let error = check(&model.descriptor, &model.weights).unwrap_err();
        assert!(error.to_string().contains(phrase), "{error}");
    }
}

#[test]
fn the_verifier_refuses_invalid_sizes() {
    let toy = Int16Toy::default();
    let valid = int16_with_features(&toy, &[latent_features(&toy)]);
    let changes: [fn(&mut LayerFeatures); 14] = [
        |f| f.latents.as_mut().unwrap().channels = [0; 3],
        |f| f.latents.as_mut().unwrap().channels = [u32::MAX; 3],
        |f| f.latents.as_mut().unwrap().channels[2] = 4,
        |f| f.latents.as_mut().unwrap().channels[0] = 1024,
        |f| {
            f.slice = Some(Slice::FeedForward {
                inner: 8,
                shares_norm: false,
            })
        },
        |f| f.experts = None,
        |f| f.experts.as_mut().unwrap().renormalise = false,
        |f| f.experts.as_mut().unwrap().active = 7,
        |f| sigmoid(f).groups = 0,
        |f| sigmoid(f).groups = 3,
        |f| sigmoid(f).active_groups = 4,
        |f| sigmoid(f).bias[0] = -1,
        |f| sigmoid(f).bias[0] = SigmoidRouting::MAX_BIAS + 1,
        |f| sigmoid(f).bias.push(0),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut model = valid.clone();
        change_features(&mut model, change);
        assert!(dimensions(int16_of(&model)).is_err(), "case {index}");
    }
}
