//! Runs single segments through prover and verifier, without openings. Every lookup, constraint and
//! relation is first checked separately, so that a failure is reported by name.

use super::forger::segment_trace;
use super::toys::{SEQUENCE_LENGTHS, input, toys};
use crate::common::{assert_segment_verifies, segment_input_at};
use obelysk_model::IntegerModel;
use obelysk_model::infer::decoder::run;
use obelysk_protocol::circuit::{self, PublicInput, exp_tables, segment_count};
use obelysk_shard::witness::decoder;
use obelysk_test_models::toy;
use obelysk_test_support::sample;

/// Runs the model on `input`, then proves and verifies each segment. `label` prefixes failures.
pub fn assert_segments_verify(model: &IntegerModel, input: &PublicInput, label: &str) {
    let descriptor = toy::decoder_of(model);
    let trace = run(model, input).unwrap();
    let targets: Vec<u32> = input.checked().iter().map(|row| row.target).collect();
    assert_eq!(trace.head.tokens, targets, "{label}");
    let exp = exp_tables();
    for segment_index in 0..segment_count(&model.descriptor) {
        let label = format!("{label}, segment {segment_index}");
        let segment_circuit = circuit::build(&model.descriptor, &exp, input, segment_index)
            .unwrap_or_else(|e| panic!("{label}: {e}"));
        let columns = decoder::columns(
            descriptor,
            &segment_circuit,
            segment_trace(model, &trace, segment_index, &targets),
        )
        .unwrap_or_else(|e| panic!("{label}: {e}"));
        let segment_input = segment_input_at(model, &segment_circuit, segment_index, input, |l| {
            trace.segment_input(l + 1)
        });
        assert_segment_verifies(model, &segment_input, &columns, segment_index, &label);
    }
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn segments_verify_for_every_option_at_five_rows() {
    for toy in sample(2, toys()) {
        let model = toy::decoder(&toy);
        assert_segments_verify(
            &model,
            &input(&model, SEQUENCE_LENGTHS[3], toy.seed),
            &format!("{toy:?}"),
        );
    }
}

#[test]
#[ignore = "long: proves int8 decoders"]
fn segments_verify_for_every_number_of_rows() {
    let toy = toys()[1];
    let model = toy::decoder(&toy);
    for lengths in sample(2, SEQUENCE_LENGTHS) {
        assert_segments_verify(&model, &input(&model, lengths, 7), &format!("{lengths:?}"));
    }
}
