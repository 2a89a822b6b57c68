//! Tests which int16 decoders the check accepts and rejects, and that its bounds are valid.

use super::*;
use crate::check::check;
use crate::toy::{self, Int16Toy};
use crate::weights::{IntegerModel, MAX_INT16_WEIGHT, split_into_digits};
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Layer};
use std::ops::Range;

fn toys() -> impl Iterator<Item = Int16Toy> {
    let gpt = Int16Toy {
        rotates: false,
        positions_learned: true,
        gated: false,
        biases: true,
        ..Int16Toy::default()
    };
    (0..6).flat_map(move |seed| {
        [
            Int16Toy {
                seed,
                ..Int16Toy::default()
            },
            Int16Toy {
                seed,
                kv_heads: 3,
                width: 24,
                ..gpt
            },
        ]
    })
}

#[test]
fn toy_models_pass_the_check() {
    for toy in toys() {
        let m = toy::int16(&toy);
        assert_eq!(check(&m.descriptor, &m.weights), Ok(()), "{toy:?}");
    }
}

type Mutation = fn(&mut IntegerModel);

fn first_layer(m: &mut IntegerModel) -> &mut Int16Layer {
    let Descriptor::Int16(d) = &mut m.descriptor else {
        panic!("not an int16 decoder")
    };
    &mut d.layers[0]
}

fn matrix_index(m: &mut IntegerModel, segment: usize, name: &str) -> usize {
    m.weights.segments[segment]
        .matrices
        .iter()
        .position(|m| m.name == name)
        .unwrap()
}

fn fill_matrix(m: &mut IntegerModel, segment: usize, name: &str, weight: i32) {
    let i = matrix_index(m, segment, name);
    let old = &m.weights.segments[segment].matrices[i];
    let row = vec![weight as i16; old.inputs * old.outputs];
    m.weights.segments[segment].matrices[i] =
        Matrix::from_int16(name, old.inputs, old.outputs, &row);
}

#[test]
fn each_violation_is_rejected_and_names_its_tensor() {
    let changes: [(&str, Mutation); 9] = [
        ("scores", |m| {
            ["q", "k"]
                .iter()
                .for_each(|name| fill_matrix(m, 1, name, 5_000))
        }),
        ("layer 0 gate", |m| fill_matrix(m, 1, "gate", 16_000)),
        ("layer 0 q", |m| fill_matrix(m, 1, "q", MAX_INT16_WEIGHT)),
        ("layer 0 down", |m| {
            first_layer(m).down.bias = vec![(1 << 30) - 1; 16]
        }),
        ("layer 0 down", |m| first_layer(m).gated = Some(1)),
        ("head", |m| fill_matrix(m, 3, "head", 8_000)),
        ("embedding", |m| fill_matrix(m, 0, "embed", 1)),
        ("segment 1 up", |m| {
            let i = matrix_index(m, 1, "up");
            m.weights.segments[1].matrices[i].high.clear();
        }),
        ("segment 1 v", |m| {
            let i = matrix_index(m, 1, "v");
            m.weights.segments[1].matrices[i].data[3] = i8::MIN;
            m.weights.segments[1].matrices[i].high[3] = -127;
        }),
    ];
    for (at, change) in changes {
        let mut m = toy::int16(&Int16Toy::default());
        change(&mut m);
        let error = check(&m.descriptor, &m.weights).expect_err(at).to_string();
        assert!(error.contains(at), "{at}: {error}");
    }
}

/// Both channels of a pair fill 16 bits for the same input. A rotation by 45 degrees merges them
/// into one channel that is 1.4 times as large.
#[test]
fn pair_that_exceeds_16_bits_when_rotated_is_rejected() {
    let mut m = toy::int16(&Int16Toy::default());
    let Descriptor::Int16(d) = &m.descriptor else {
        panic!("not an int16 decoder")
    };
    let channels = [0, d.head_dim as usize / 2].map(|c| {
        d.order()
            .proof_index(d.qk_part_log(), d.heads as usize, 0, c)
    });
    let i = matrix_index(&mut m, 1, "q");
    let old = &m.weights.segments[1].matrices[i];
    let mut rows = vec![0i16; old.inputs * old.outputs];
    channels.iter().for_each(|&n| rows[n * old.inputs] = 30_000);
    let inputs = old.inputs;
    let outputs = old.outputs;
    m.weights.segments[1].matrices[i] = Matrix::from_int16("q", inputs, outputs, &rows);
    let error = check(&m.descriptor, &m.weights).unwrap_err().to_string();
    assert!(error.contains("layer 0 q rotated"), "{error}");
    channels.iter().for_each(|&n| rows[n * inputs] = 20_000);
    m.weights.segments[1].matrices[i] = Matrix::from_int16("q", inputs, outputs, &rows);
    let other = check(&m.descriptor, &m.weights)
        .err()
        .map(|e| e.to_string())
        .unwrap_or_default();
    assert!(!other.contains("rotated"), "{other}");
}

/// Compares the bound with matrices whose singular values are known.
#[test]
fn singular_values_are_bounded_closely() {
    // Rows 3 e_0 and 4 e_1, and 20 equal rows of ones.
    assert!((4.0..4.3).contains(&singular_value_bound(&[vec![3.0, 0.0], vec![0.0, 4.0]])));
    let expected = (20.0f64 * 30.0).sqrt();
    assert!((expected..expected * 1.001).contains(&singular_value_bound(&vec![vec![1.0; 30]; 20])));
    assert_eq!(singular_value_bound(&[vec![0.0; 3]]), 0.0);
}

/// Overwrites the weights of one output of a matrix in the first layer.
fn set_weights(m: &mut IntegerModel, name: &str, output: usize, inputs: Range<usize>, weight: i16) {
    let i = matrix_index(m, 1, name);
    let matrix = &mut m.weights.segments[1].matrices[i];
    for input in inputs {
        let at = output * matrix.inputs + input;
        [matrix.data[at], matrix.high[at]] = split_into_digits(weight);
    }
}

fn toy_with_features() -> IntegerModel {
    let toy = Int16Toy {
        width: 24,
        layers: 1,
        ..Int16Toy::default()
    };
    toy::int16_with_features(&toy, &[toy::all_features(&toy)])
}

#[test]
fn each_violation_in_a_feature_is_rejected() {
    let changes: [(&str, Mutation); 14] = [
        ("q.gain: gain", |m| {
            set_weights(m, "q.gain", 0, 0..1, 1 << 14)
        }),
        ("k.gain: limb", |m| set_weights(m, "k.gain", 0, 1..2, 1)),
        ("o.gain: limb", |m| set_weights(m, "o.gain", 0, 0..1, -1)),
        ("o.gain: limb or padding", |m| {
            set_weights(m, "o.gain", 0, 6..7, 1)
        }),
        ("down.gain: gain", |m| {
            set_weights(m, "down.gain", 0, 1..2, 1 << 13)
        }),
        ("k.gain: norm eps", |m| {
            first_layer(m).features.qk_norm.as_mut().unwrap().eps[1] = 0;
        }),
        // These gains are in different halves of one rotary pair.
        ("scores", |m| {
            set_weights(m, "q.gain", 0, 0..1, 9000);
            set_weights(m, "k.gain", 0, 2..3, 9000);
        }),
        ("router: channel 1", |m| {
            set_weights(m, "router", 1, 0..24, 8000)
        }),
        ("router: padding", |m| set_weights(m, "router", 3, 0..1, 1)),
        ("gate: padding", |m| set_weights(m, "gate", 0, 56..57, 1)),
        ("up: channel 2", |m| set_weights(m, "up", 2, 64..88, 8000)),
        ("down: padding", |m| set_weights(m, "down", 0, 95..96, 1)),
        ("down: channel", |m| first_layer(m).gated = Some(5)),
        ("activation", |m| {
            std::sync::Arc::make_mut(&mut first_layer(m).activation)[65_535] = 1 << 15
        }),
    ];
    for (at, change) in changes {
        let mut m = toy_with_features();
        change(&mut m);
        let error = check(&m.descriptor, &m.weights).expect_err(at).to_string();
        assert!(error.contains(at), "{at}: {error}");
    }
}

#[test]
fn low_limbs_of_the_active_experts_add_up() {
    let mut m = toy_with_features();
    set_weights(&mut m, "down", 0, 0..24, 25_000);
    assert_eq!(check(&m.descriptor, &m.weights), Ok(()));
    set_weights(&mut m, "down", 0, 64..88, 25_000);
    let error = check(&m.descriptor, &m.weights).unwrap_err().to_string();
    assert!(
        error.contains(&format!("reach {}", 48 * 25_000 * 1023)),
        "{error}"
    );
}

#[test]
fn a_router_must_repeat_its_outputs() {
    let toy = Int16Toy {
        kv_heads: 2,
        ..Int16Toy::default()
    };
    let mut m = toy::int16_with_features(&toy, &[toy::all_features(&toy)]);
    set_weights(&mut m, "router", 5, 0..2, 0);
    let error = check(&m.descriptor, &m.weights).unwrap_err().to_string();
    assert!(
        error.contains("output 5 does not repeat output 1"),
        "{error}"
    );
}
