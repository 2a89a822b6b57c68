//! Runs the segments of an int8 decoder on the CPU, and builds their witnesses.

pub mod witness;

use crate::job::{JobError, SegmentTrace, check_completion};
use obelysk_model::SegmentWeights;
use obelysk_model::infer::{self, decoder as decode};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::Decoder;
use witness::Trace;

/// Runs one segment of an int8 decoder.
pub(crate) fn forward(
    weights: &SegmentWeights,
    descriptor: &Decoder,
    input: &PublicInput,
    segment: usize,
    input_state: &[i32],
) -> Result<SegmentTrace, JobError> {
    let rows = input.rows();
    let padded_tokens = infer::padded_length(input.tokens());
    if segment == 0 {
        return Ok(SegmentTrace::TokenEmbed(Box::new(decode::embed(
            descriptor,
            weights,
            &rows,
            padded_tokens,
        )?)));
    }
    if let Some(spec) = descriptor.layers.get(segment - 1) {
        return Ok(SegmentTrace::DecoderLayer(Box::new(decode::layer(
            descriptor,
            spec,
            weights,
            input_state,
            &rows,
            padded_tokens,
        )?)));
    }
    let checked = input.checked();
    let checked_rows: Vec<u32> = checked.iter().map(|c| c.row).collect();
    let head = decode::head(
        descriptor,
        weights,
        input_state,
        &checked_rows,
        padded_tokens,
    )?;
    check_completion(&checked, &head.tokens)?;
    Ok(SegmentTrace::Head(
        Box::new(head),
        checked.iter().map(|c| c.target).collect(),
    ))
}

/// Pairs a segment's trace with its input. Returns `None` for the trace of another kind of model.
pub(crate) fn witness_trace<'a>(
    decoder: &'a Decoder,
    segment: usize,
    input: &'a [i32],
    trace: &'a SegmentTrace,
) -> Option<Trace<'a>> {
    match trace {
        SegmentTrace::TokenEmbed(trace) => Some(Trace::Embed(trace)),
        SegmentTrace::DecoderLayer(trace) => Some(Trace::Layer {
            spec: &decoder.layers[segment - 1],
            input,
            trace,
        }),
        SegmentTrace::Head(trace, targets) => Some(Trace::Head {
            input,
            trace,
            targets,
        }),
        _ => None,
    }
}
