//! Tests complete proofs of toy decoders with every option, several sequences, both backends and
//! different thread counts. Also tests completions that the model does not generate.

use super::fixture::ModelFixture;
use super::toys::{SEQUENCE_LENGTHS, input, toys};
use crate::common::{
    assert_false_completion_is_refused, assert_proof_is_deterministic, verified_proof,
    with_cheap_code,
};
use obelysk_protocol::circuit::functions::FunctionLayout;
use obelysk_protocol::circuit::{build, exp_tables, segment_count};
use obelysk_protocol::transcript::{Blake2s, Poseidon252};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_shard::kernels::simd::Simd;
use obelysk_test_models::toy::{self, DecoderToy};
use obelysk_test_support::quick_or_long;
use obelysk_test_support::sample;

#[test]
#[ignore = "long: proves int8 decoders"]
fn proofs_verify_for_every_architecture_option() {
    for (toy, lengths) in sample(
        2,
        toys().into_iter().zip(SEQUENCE_LENGTHS.into_iter().cycle()),
    ) {
        let model = toy::decoder(&toy);
        verified_proof(&Simd::default(), &model, &input(&model, lengths, toy.seed));
    }
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn proofs_verify_for_every_sequence_layout() {
    let backend = Simd::default();
    let fixture = ModelFixture::<Blake2s, _>::new(&backend, toy::decoder(&toys()[5]));
    for lengths in SEQUENCE_LENGTHS {
        fixture.prove_and_verify(&backend, &input(&fixture.model, lengths, 3));
    }
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn a_proof_under_poseidon_verifies() {
    // Function tables are opened in this suite; a sliding window and a soft cap add their own
    // tables.
    let every_mode = [Mode::Sequential, Mode::Forked, Mode::Aggregated];
    for (toy, lengths, modes) in [
        (
            toys()[0],
            SEQUENCE_LENGTHS[2],
            &every_mode[quick_or_long(2, 0)..],
        ),
        (toys()[2], SEQUENCE_LENGTHS[3], &[Mode::Aggregated]),
    ]
    .into_iter()
    .take(quick_or_long(1, usize::MAX))
    {
        let backend = Simd::default();
        let model = with_cheap_code(toy::decoder(&toy));
        let input = input(&model, lengths, toy.seed);
        let fixture = ModelFixture::<Poseidon252, _>::new(&backend, model);
        assert!(fixture.registered.tables.is_some());
        let proofs: Vec<_> = modes
            .iter()
            .map(|&mode| fixture.prove_and_verify_in(&backend, &input, mode))
            .collect();
        assert!(proofs.windows(2).all(|pair| pair[0] != pair[1]));
    }
}

#[test]
fn the_function_table_layout_does_not_depend_on_the_input() {
    for toy in toys() {
        let model = toy::decoder(&toy);
        let layout = FunctionLayout::of_model(&model.descriptor, &exp_tables()).unwrap();
        assert!(layout.tile_log > 0);
        for lengths in SEQUENCE_LENGTHS {
            let input = input(&model, lengths, 1);
            let circuit =
                |segment| build(&model.descriptor, &exp_tables(), &input, segment).unwrap();
            let circuits: Vec<_> = (0..segment_count(&model.descriptor)).map(circuit).collect();
            assert_eq!(
                FunctionLayout::of(&circuits, layout.row_log),
                layout,
                "{toy:?} {lengths:?}"
            );
        }
    }
}

#[test]
#[ignore = "long: the reference backend is slow with the tables of an int8 decoder"]
fn both_backends_and_any_number_of_threads_write_the_same_proof() {
    for (toy, lengths) in [
        (toys()[1], SEQUENCE_LENGTHS[3]),
        (
            DecoderToy {
                layers: 1,
                ..toys()[2]
            },
            SEQUENCE_LENGTHS[0],
        ),
    ] {
        let mut model = with_cheap_code(toy::decoder(&toy));
        // A toy has its window only on odd layers.
        toy::decoder_mut(&mut model).layers[0].window = toy.window;
        let input = input(&model, lengths, toy.seed);
        assert_proof_is_deterministic(&model, &input, &format!("{toy:?}"));
    }
}

#[test]
fn a_completion_that_the_model_does_not_generate_is_not_proved() {
    let model = toy::decoder(&toys()[0]);
    let input = input(&model, SEQUENCE_LENGTHS[3], 0);
    assert_false_completion_is_refused(model, input, 4);
}
