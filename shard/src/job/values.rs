//! Computes a segment's witness values, either from a trace of the forward pass or directly on a
//! backend that supports it.

use super::run::{CpuTrace, CpuWitness, SegmentRun};
use super::{
    Backend, DeviceState, JobError, JobInput, LoadedModel, SegmentTrace, WitnessMemo, narrow_to_i16,
};
use crate::kernels::CommitKernels;
use crate::kernels::layer::{LayerValues, NoWitness, WitnessBuffers};
use crate::kernels::proof::ProofKernels;
use crate::prover::commitment::RegisteredOracle;
use crate::ungrouped::int8_decoder;
use crate::witness::{self, WitnessParts, encoder};
use obelysk_model::infer::InferError;
use obelysk_model::infer::int16::{self, padded_rows};
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::short_block::ShortCircuit;
use obelysk_protocol::circuit::{Circuit, PublicInput};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::final_sumcheck::value_rows;

/// A segment's witness in the backend's memory.
pub(super) struct SegmentWitness<B: Backend> {
    pub(super) circuit: Circuit,
    /// One buffer per column of the circuit.
    pub(super) columns: Vec<<B as ProofKernels>::Base>,
    /// The same columns, laid end to end and cut into the rows of `2^row_log` cells that are
    /// committed.
    pub(super) stacked: <B as CommitKernels>::Base,
    /// Bytes used by the columns in addition to the rows.
    pub(super) extra_column_bytes: usize,
    /// The hidden state for the next segment.
    pub(super) output_state: Option<Vec<i32>>,
    /// The backend's copy of `output_state`, if it has one.
    pub(super) device_state: Option<DeviceState<B>>,
}

/// Computes a segment's witness.
pub(super) fn compute_witness<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    job: JobInput<'_>,
    segment: usize,
    input_state: &[i32],
    memo: &mut WitnessMemo,
) -> Result<SegmentWitness<B>, JobError> {
    let run = SegmentRun::new(model, job, segment, input_state);
    let mut missed = None;
    if run.runs_on(backend)
        && let Some(mut circuits) = model.take_circuits(job.text(), &(segment..segment + 1))
        && let Some(circuit) = circuits.pop()
    {
        match compute_on_backend(backend, model, &run, &circuit.whole, circuit.short.as_ref())? {
            Ok(values) => {
                return Ok(SegmentWitness {
                    circuit: circuit.into_proved(),
                    columns: values.columns,
                    stacked: values.stacked,
                    extra_column_bytes: values.beside,
                    output_state: values.x,
                    device_state: values.state,
                });
            }
            Err(reason) => missed = Some(reason),
        }
    }
    Ok(load_witness(
        backend,
        &model.registered.descriptor,
        run.parts_on_cpu(backend, missed, memo.missing_parts())?,
        memo,
    ))
}

/// Completes a witness from `memo`, moves it into the backend's memory, and stacks its columns.
pub(super) fn load_witness<B: Backend>(
    backend: &B,
    descriptor: &Descriptor,
    mut witness: CpuWitness,
    memo: &mut WitnessMemo,
) -> SegmentWitness<B> {
    memo.complete(&mut witness);
    let CpuWitness {
        circuit,
        columns,
        output_state,
    } = witness;
    let _span = tracing::info_span!("encode").entered();
    let row_log = usize::from(descriptor.row_log());
    let WitnessBuffers {
        columns,
        rows: stacked,
        beside: extra_column_bytes,
    } = backend.laid(
        columns,
        &circuit.stack().0,
        value_rows(&circuit, row_log) << row_log,
    );
    SegmentWitness {
        circuit,
        columns,
        stacked,
        extra_column_bytes,
        output_state,
        device_state: None,
    }
}

/// Runs one segment of the integer model, using the backend where possible. Returns the hidden
/// state for the next segment, or `None` for the last segment. `input_state` is the previous
/// segment's hidden state (empty for segment 0). The rows that the registration's short block drops
/// are zero in the result.
///
/// # Errors
/// Fails like [`super::forward`]. Returns [`JobError::Register`] if the registered weights cannot
/// be read.
pub fn hidden_after<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    input: &PublicInput,
    segment: usize,
    input_state: &[i32],
) -> Result<Option<Vec<i32>>, JobError> {
    job_hidden_after(backend, model, input.into(), segment, input_state)
}

/// Like [`hidden_after`], also for a link of a continued proof.
pub(crate) fn job_hidden_after<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    job: JobInput<'_>,
    segment: usize,
    input_state: &[i32],
) -> Result<Option<Vec<i32>>, JobError> {
    let run = SegmentRun::new(model, job, segment, input_state);
    let Some(circuit) = run.circuit_for(backend) else {
        return run.state_on_cpu(backend, None);
    };
    let short = run
        .short_block
        .map(|block| block.shorten(circuit.clone()))
        .transpose()?;
    match compute_on_backend(backend, model, &run, &circuit, short.as_ref())? {
        Ok(values) => Ok(values.x),
        Err(reason) => run.state_on_cpu(backend, Some(reason)),
    }
}

/// Computes a segment's witness on the backend, from its resident weights. The outer error means
/// that the weights cannot be loaded.
fn compute_on_backend<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    run: &SegmentRun<'_>,
    circuit: &Circuit,
    short: Option<&ShortCircuit>,
) -> Result<Result<LayerValues<B>, NoWitness>, JobError> {
    let _span = tracing::info_span!("forward").entered();
    let segment = model.registered.segments(run.input).registered(run.segment);
    let oracle = model.oracle(backend, segment)?;
    let weights = oracle.as_ref().as_ref().map(RegisteredOracle::values);
    Ok(run.on_backend(backend, circuit, short, weights, None))
}

/// Builds the circuit's witness columns from a trace. `segment` is an index in the registration.
/// `parts` applies only to an int16 decoder; other models get their whole witness.
pub(super) fn witness_columns(
    descriptor: &Descriptor,
    circuit: &Circuit,
    text: Text<'_>,
    segment: usize,
    input_state: &[i32],
    trace: &CpuTrace,
    parts: WitnessParts,
) -> Result<Vec<Vec<M31>>, JobError> {
    let features = &trace.features;
    let trace = &trace.segment;
    let wrong_kind =
        |expected| JobError::from(InferError::Kind(descriptor.name().to_owned(), expected));
    match descriptor {
        Descriptor::Encoder(d) => {
            let input = &narrow_to_i16(input_state)?;
            let witness_trace = match trace {
                SegmentTrace::Embed(t) => encoder::Trace::Embed(t),
                SegmentTrace::Layer(t) => encoder::Trace::Layer {
                    spec: &d.layers[segment - 1],
                    input,
                    trace: t,
                },
                SegmentTrace::Pool => encoder::Trace::Head { input },
                _ => return Err(wrong_kind("a decoder")),
            };
            Ok(encoder::columns(d, circuit, witness_trace)?)
        }
        Descriptor::Int8(d) => {
            let witness_trace = int8_decoder::witness_trace(d, segment, input_state, trace)
                .ok_or_else(|| wrong_kind("an encoder"))?;
            Ok(int8_decoder::witness::columns(d, circuit, witness_trace)?)
        }
        Descriptor::Int16(d) => {
            let normalised = if segment > d.layers.len() {
                int16::normalised_stream(d, segment - 1, input_state, padded_rows(text.input))
            } else {
                Vec::new()
            };
            let witness_trace = match trace {
                SegmentTrace::Int16Embed(t) => witness::int16::Trace::Embed(t),
                SegmentTrace::Int16Layer(t) => witness::int16::Trace::Layer {
                    spec: &d.layers[segment - 1],
                    input: input_state,
                    trace: t,
                },
                SegmentTrace::Int16Head(t) => witness::int16::Trace::Head {
                    input: input_state,
                    norm: &normalised,
                    trace: t,
                },
                _ => return Err(wrong_kind("an int16 decoder")),
            };
            Ok(witness::int16::witness_parts(
                d,
                circuit,
                text,
                witness_trace,
                features,
                parts,
            )?)
        }
    }
}
