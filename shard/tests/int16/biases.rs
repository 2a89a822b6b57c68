//! Tests biases in models with hidden weights: a registration does not reveal them, proofs are
//! bound to the registered biases, and for any biases an input has at most one provable output.

use super::padded_prover::{HEAD, Registrar, Witness, edit_descriptor};
use super::toys::{input, toys};
use obelysk_model::IntegerModel;
use obelysk_model::biases::{Biases, matrix};
use obelysk_model::check::{CheckError, check};
use obelysk_model::toy::{self, Int16Toy, int16_of};
use obelysk_protocol::circuit::descriptor::{Bias, Descriptor, Int16Model};
use obelysk_protocol::circuit::int16::LOGIT_TOP;
use obelysk_protocol::circuit::table::TableColumn;
use obelysk_protocol::circuit::{self, PublicInput, encode, exp_tables};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::text::{HiddenParts, TextOpening};
use obelysk_shard::hiding::register_hidden;
use obelysk_shard::job::JobError;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::witness::count;

/// Segment index of the model's only layer.
const LAYER: usize = 1;

fn key(byte: u8) -> Key {
    Key::new([byte; 32])
}

/// Builds a one-layer model with every kind of bias.
fn model(seed: u64) -> IntegerModel {
    let model = toy::int16(&Int16Toy {
        seed,
        layers: 1,
        biases: true,
        hidden_weights: true,
        ..Int16Toy::default()
    });
    edit_descriptor(model, |d| (d.name, d.row_log) = ("toy".to_owned(), 14))
}

fn segment_of_bias(bias: Bias) -> usize {
    if bias == Bias::Head { HEAD } else { LAYER }
}

/// Returns the same model with the biases of one projection changed.
fn with_changed_biases(
    mut model: IntegerModel,
    bias: Bias,
    change: impl FnOnce(&mut [i32]),
) -> IntegerModel {
    let mut values = Biases::from_weights(&model.weights.segments[segment_of_bias(bias)])
        .hidden(bias)
        .to_vec();
    change(&mut values);
    let changed = matrix(int16_of(&model), bias, &values);
    *model.weights.segments[segment_of_bias(bias)]
        .matrices
        .iter_mut()
        .find(|m| m.name == bias.name())
        .unwrap() = changed;
    model
}

/// Returns the same model with the weights of one matrix set to zero.
fn with_zeroed_matrix(mut model: IntegerModel, segment: usize, name: &str) -> IntegerModel {
    let weight_matrix = model.weights.segments[segment]
        .matrices
        .iter_mut()
        .find(|m| m.name == name)
        .unwrap();
    [&mut weight_matrix.data, &mut weight_matrix.high]
        .into_iter()
        .for_each(|digits| digits.fill(0));
    model
}

/// Builds the witness of the model's own completion. The completion has three tokens, so one row of
/// the head is padding.
fn witness(model: &IntegerModel) -> (Witness, TextOpening) {
    let input = input(model, &[(2, 3)], 1);
    let mut public_input = input.clone();
    let text = TextOpening::take(
        &mut public_input,
        HiddenParts {
            prompt: true,
            completion: false,
        },
        key(2),
    );
    (Witness::new(model, &public_input, &input), text)
}

/// Proves a witness and returns the segment that rejects the proof, if any.
fn rejecting_segment(
    registrar: &Registrar,
    (padded_witness, text): &(Witness, TextOpening),
) -> Option<usize> {
    match verify_reduced::<Blake2s>(
        &registrar.registered,
        &registrar
            .prove::<Blake2s>(padded_witness, &key(3), text, &|_, _| ())
            .write(),
    ) {
        Ok(_) => None,
        Err(VerifyError::Segment { index, .. }) => Some(index),
        Err(other) => panic!("{other}"),
    }
}

#[test]
#[ignore = "slow"]
fn models_of_any_shape_are_proved_with_hidden_biases() {
    for (toy, lengths) in
        toys()
            .into_iter()
            .filter(|toy| toy.biases)
            .zip([[(66, 3)], [(2, 3)], [(1, 1)]])
    {
        let model = toy::int16(&Int16Toy {
            hidden_weights: true,
            layers: 1,
            ..toy
        });
        let registrar =
            Registrar::new::<Blake2s>(edit_descriptor(model, |d| d.row_log = 16), key(1));
        let input = input(&registrar.model, &lengths, 4);
        let proof = registrar
            .prover()
            .prove::<Blake2s>(&input, &key(3), &|_, _, _| ())
            .unwrap()
            .0;
        assert_eq!(
            verify_reduced::<Blake2s>(&registrar.registered, &proof.write())
                .unwrap()
                .ids,
            input.ids,
            "{toy:?}"
        );
    }
}

#[test]
fn a_descriptor_reveals_nothing_about_hidden_biases() {
    let [model_a, model_b] = [0, 1].map(model);
    assert!(
        model_a.weights != model_b.weights
            && encode::encode(&model_a.descriptor) == encode::encode(&model_b.descriptor)
    );
    // Control: public biases do appear in the descriptor, and such a model cannot be registered
    // with hidden weights.
    let with_public_biases = |seed| {
        toy::int16(&Int16Toy {
            seed,
            layers: 1,
            biases: true,
            ..Int16Toy::default()
        })
    };
    let [first, second] = [0, 1].map(|seed| {
        edit_descriptor(with_public_biases(seed), |d| {
            (d.name, d.hidden_weights) = (String::new(), true)
        })
    });
    assert!(first.descriptor != second.descriptor);
    let dir = tempfile::tempdir().unwrap();
    let security = Registrar::new::<Blake2s>(model(0), key(1))
        .registered
        .security;
    let result = register_hidden::<Blake2s, _>(
        &Simd::default(),
        &first,
        security,
        [7; 32],
        &key(1),
        dir.path(),
        &|_| (),
    );
    assert!(result.unwrap_err().to_string().contains("biases"));
    // Biases are stored in exactly one location, and among the weights only if the weights are
    // hidden.
    let changes: [fn(&mut Int16Model); 3] = [
        |d| d.hidden_weights = false,
        |d| d.head.bias = vec![1; 21],
        |d| d.hidden_biases |= 64,
    ];
    let input: PublicInput = input(&model_a, &[(1, 1)], 0);
    for change in changes {
        let d: Descriptor = edit_descriptor(model_a.clone(), change).descriptor;
        assert!(circuit::build(&d, &exp_tables(), &input, LAYER).is_err());
    }
}

/// The witness comes from a model in which one bias differs, in its lowest or its highest digit. It
/// violates no lookup and no constraint.
#[test]
#[ignore = "slow"]
fn a_witness_with_other_biases_is_rejected() {
    let registrar = Registrar::new::<Blake2s>(model(0), key(1));
    assert_eq!(
        rejecting_segment(&registrar, &witness(&registrar.model)),
        None
    );
    for (bias, delta) in Bias::ALL
        .into_iter()
        .zip([1 << 16, 1, 1, 1 << 16, 1 << 16, 1])
    {
        let forged = witness(&with_changed_biases(model(0), bias, |values| {
            values[5] += delta
        }));
        assert!(forged.0.violations(segment_of_bias(bias)).is_empty());
        assert_eq!(
            rejecting_segment(&registrar, &forged),
            Some(segment_of_bias(bias)),
            "{bias:?}"
        );
    }
    let swapped = witness(&with_changed_biases(model(0), Bias::Gate, |values| {
        values[..16].rotate_left(8)
    }));
    assert_eq!(
        rejecting_segment(&registrar, &swapped),
        Some(LAYER),
        "biases of another block"
    );
}

/// This prover also sends the evaluations of its own bias matrix, so every check passes except the
/// opening of the registered tree.
#[test]
fn a_prover_with_unregistered_biases_is_rejected() {
    let mut registrar = Registrar::new::<Blake2s>(model(0), key(1));
    for bias in [Bias::Q, Bias::Head] {
        registrar.model = with_changed_biases(model(0), bias, |values| values[4] += 1 << 20);
        let result = registrar
            .prover()
            .prove::<Blake2s>(
                &input(&registrar.model, &[(1, 1)], 0),
                &key(3),
                &|_, _, _| (),
            )
            .map(drop);
        assert!(
            matches!(result, Err(JobError::Verify(VerifyError::Opening(_)))),
            "{bias:?}: {result:?}"
        );
    }
}

/// Two biases are equal mod p. With the first, the gate takes its largest value; with the second,
/// its smallest.
#[test]
fn a_registrar_cannot_choose_between_two_readings_of_a_bias() {
    let biased = |value: i32| {
        with_changed_biases(
            with_zeroed_matrix(model(0), LAYER, "gate"),
            Bias::Gate,
            |values| values[0] = value,
        )
    };
    let [largest, smallest] = [(1 << 30) - (1 << 14) - 1, -(1 << 30) - (1 << 14)].map(biased);
    let [first, second] = [&largest, &smallest].map(witness);
    assert_eq!(
        first.0.get(LAYER, "gate.0.acc"),
        second.0.get(LAYER, "gate.0.acc")
    );
    assert_eq!(
        [&first, &second].map(|padded_witness| padded_witness.0.get(LAYER, "gate.0.y")[0]),
        [(1 << 15) - 1, -(1 << 15)]
    );
    // Neither model would pass the registration check, which the test's `Registrar` skips.
    for model in [largest, smallest] {
        assert!(matches!(
            check(&model.descriptor, &model.weights),
            Err(CheckError::Bound { .. })
        ));
        let registrar = Registrar::new::<Blake2s>(model, key(1));
        assert_eq!(
            [
                rejecting_segment(&registrar, &first),
                rejecting_segment(&registrar, &second)
            ],
            [None, Some(LAYER)]
        );
    }
    // Control: with the tables that are used for checked weights, the second witness is valid too.
    assert_eq!(second.0.violations(LAYER), ["lookup"]);
    let mut with_full_tables = second.0.circuits[LAYER].clone();
    // A `Later` column omits its table's first row; unwrapping it restores that row.
    for column in with_full_tables
        .tables
        .iter_mut()
        .flat_map(|t| &mut t.columns)
    {
        if let TableColumn::Later(inner) = column {
            *column = (**inner).clone();
        }
    }
    assert!(count(&with_full_tables, &second.0.columns[LAYER]).is_ok());
}

/// The padding tokens of the vocabulary have the largest gap to the top logit.
#[test]
fn the_largest_logit_that_passes_registration_can_be_proved() {
    let with_top_logit = |logit: i64| {
        with_changed_biases(
            with_zeroed_matrix(model(0), HEAD, "head"),
            Bias::Head,
            |values| values[7] = logit as i32,
        )
    };
    let [largest_valid, too_large] = [LOGIT_TOP - 1, LOGIT_TOP].map(with_top_logit);
    assert!(matches!(
        check(&too_large.descriptor, &too_large.weights),
        Err(CheckError::Bound { channel: 7, .. })
    ));
    assert_eq!(
        witness(&too_large).0.violations(HEAD),
        ["lookup"],
        "control"
    );
    check(&largest_valid.descriptor, &largest_valid.weights).unwrap();
    let padded_witness = witness(&largest_valid);
    let registrar = Registrar::new::<Blake2s>(largest_valid, key(1));
    assert_eq!(
        (
            padded_witness.0.public_input.ids.last(),
            rejecting_segment(&registrar, &padded_witness)
        ),
        (Some(&7), None)
    );
    // A padding token cannot have a bias either.
    let padded = with_changed_biases(model(0), Bias::Head, |values| values[21] = 1);
    assert!(matches!(
        check(&padded.descriptor, &padded.weights),
        Err(CheckError::Padding { channel: 21, .. })
    ));
}
