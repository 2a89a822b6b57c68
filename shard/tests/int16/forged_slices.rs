//! Provers that cheat in a slice, an attention sink, or a step of the experts of Llama 4 and
//! gpt-oss. Each is rejected by the equation of that step.

use super::feature_layer::FeatureLayer;
use super::forged_features::{change_features, matrix, violations};
use crate::equations::column_index;
use obelysk_model::toy::{Int16Toy, slices};
use obelysk_protocol::circuit::descriptor::{LayerFeatures, Slice};
use obelysk_protocol::field::signed;

const ATTENTION: usize = 0;
const CLAMPED: usize = 1;
const SCALED: usize = 2;

/// Returns one of the toy's slices as the first layer of a model, followed by the next.
fn slice(index: usize) -> FeatureLayer {
    let toy = Int16Toy::default();
    let mut features = slices(&toy);
    if let Some(Slice::FeedForward { shares_norm, .. }) = &mut features[index].slice {
        *shares_norm = false;
    }
    FeatureLayer::of_layers(&toy, &features[index..index + 2], 3)
}

#[test]
fn shared_norm_cannot_be_altered_in_passing() {
    let layer = slice(CLAMPED);
    layer.assert_verifies();
    let mut run = layer.run(|_| ());
    *run.output.last_mut().unwrap() ^= 1;
    assert_eq!(violations(&layer, &run), ["boundary_out.1"]);
}

#[test]
fn skipped_slice_is_rejected() {
    let layer = slice(CLAMPED);
    let run = layer.run(|model| {
        let down = matrix(model, "down");
        down.data.fill(0);
        down.high.fill(0);
    });
    let violated = violations(&layer, &run);
    assert!(
        violated.len() == 2 && violated.iter().all(|name| name.starts_with("ffn.0.")),
        "{violated:?}"
    );
}

#[test]
fn other_sinks_biases_and_limits_are_rejected() {
    type Change = fn(&mut LayerFeatures);
    let cases: [(usize, &str, Change); 5] = [
        (ATTENTION, "in language.over.9", |f| f.sinks.clear()),
        (ATTENTION, "in language.over.9", |f| f.sinks.swap(0, 1)),
        (ATTENTION, "in r15", |f| f.v_bias.clear()),
        (CLAMPED, "router.0.acc", |f| f.router_bias.rotate_left(1)),
        (CLAMPED, "in clamp", |f| {
            f.experts.as_mut().unwrap().up_clamp = Some([-3000, 5001])
        }),
    ];
    let mut missed = Vec::new();
    for (index, equation, change) in cases {
        let layer = slice(index);
        let violated = violations(&layer, &layer.run(|model| change_features(model, change)));
        if !violated.iter().any(|name| name == equation) {
            missed.push((equation, violated));
        }
    }
    assert!(missed.is_empty(), "{missed:?}");
}

#[test]
fn biases_of_another_expert_fail_only_their_products() {
    let layer = slice(CLAMPED);
    for name in ["gate.offset", "up.offset"] {
        let run = layer.run(|model| {
            let biases = matrix(model, name);
            for digits in [&mut biases.data, &mut biases.high] {
                digits
                    .chunks_mut(biases.inputs)
                    .for_each(|row| row[..3].rotate_left(1));
            }
        });
        let violated = violations(&layer, &run);
        assert!(
            !violated.is_empty() && violated.iter().all(|name| name.ends_with(".bias")),
            "{violated:?}"
        );
    }
}

#[test]
fn false_sigmoids_and_scaled_gates_are_rejected() {
    let layer = slice(SCALED);
    layer.assert_verifies();
    for change in [-1, 1] {
        let mut run = layer.run(|_| ());
        run.features.experts.as_mut().unwrap().lambda[0] += change;
        assert!(violations(&layer, &run).contains(&"in r16".to_owned()));
    }
    let run = layer.run(|_| ());
    for (name, equation) in [
        ("slot0.inner.0.scaled", "in r15"),
        ("router.0.sink.p", "in language.exp"),
    ] {
        let mut columns = layer.columns(&run);
        columns[column_index(&layer.circuit, name)][0] += signed(1);
        assert!(
            layer.rejected(&run, columns).contains(&equation.to_owned()),
            "{name}"
        );
    }
}
