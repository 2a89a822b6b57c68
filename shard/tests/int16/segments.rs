//! Runs single segments through prover and verifier, without openings. Every lookup, constraint,
//! sum and relation is first checked separately, so that a failure is reported by name.

use super::toys::{SEQUENCE_LENGTHS, input, toys};
use crate::common::{assert_segment_verifies, segment_input_at};
use obelysk_model::infer::int16::{Int16Trace, normalised_stream, padded_rows, run};
use obelysk_model::{IntegerModel, toy};
use obelysk_protocol::circuit::{self, PublicInput, exp_tables, segment_count};
use obelysk_shard::witness::int16::{Trace, columns};
use obelysk_test_support::sample;

/// Returns the residual stream after segment `s`.
fn stream_after(trace: &Int16Trace, s: usize) -> &[i32] {
    s.checked_sub(1)
        .map_or(&trace.embed.x, |l| &trace.layers[l].ffn.x)
}

fn assert_segments_verify(model: &IntegerModel, input: &PublicInput, label: &str) {
    let descriptor = toy::int16_of(model);
    let trace = run(model, input).unwrap();
    let targets: Vec<u32> = input.checked().iter().map(|c| c.target).collect();
    assert_eq!(trace.head.tokens, targets, "{label}");
    let exp = exp_tables();
    for segment_index in 0..segment_count(&model.descriptor) {
        let label = format!("{label}, segment {segment_index}");
        let segment_circuit = circuit::build(&model.descriptor, &exp, input, segment_index)
            .unwrap_or_else(|e| panic!("{label}: {e}"));
        let norm = if segment_index > descriptor.layers.len() {
            normalised_stream(
                descriptor,
                segment_index - 1,
                stream_after(&trace, segment_index - 1),
                padded_rows(input),
            )
        } else {
            Vec::new()
        };
        let segment_trace = match segment_index.checked_sub(1) {
            None => Trace::Embed(&trace.embed),
            Some(l) if l < descriptor.layers.len() => Trace::Layer {
                spec: &descriptor.layers[l],
                input: stream_after(&trace, l),
                trace: &trace.layers[l],
            },
            Some(l) => Trace::Head {
                input: stream_after(&trace, l),
                norm: &norm,
                trace: &trace.head,
            },
        };
        let columns = columns(descriptor, &segment_circuit, input, segment_trace)
            .unwrap_or_else(|e| panic!("{label}: {e}"));
        let segment_input = segment_input_at(model, &segment_circuit, segment_index, input, |l| {
            stream_after(&trace, l)
        });
        assert_segment_verifies(model, &segment_input, &columns, segment_index, &label);
    }
}

#[test]
fn segments_verify_for_every_option() {
    for toy in toys() {
        let model = toy::int16(&toy);
        assert_segments_verify(
            &model,
            &input(&model, SEQUENCE_LENGTHS[2], toy.seed),
            &format!("{toy:?}"),
        );
    }
}

#[test]
fn segments_verify_for_every_number_of_rows() {
    for toy in [toys()[1], toys()[2]] {
        let model = toy::int16(&toy);
        for lengths in sample(2, SEQUENCE_LENGTHS) {
            assert_segments_verify(&model, &input(&model, lengths, 7), &format!("{lengths:?}"));
        }
    }
}
