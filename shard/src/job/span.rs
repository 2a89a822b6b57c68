//! Joins the witnesses and the weights of a span: consecutive layers that are proved as one circuit.

use super::circuits::SegmentCircuit;
use super::run::{CpuWitness, SegmentRun};
use super::values::{self, SegmentWitness};
use super::{Backend, DeviceState, JobError, JobInput, LoadedModel, WitnessMemo};
use crate::kernels::groups::SpanKernels;
use crate::kernels::layer::NoWitness;
use crate::prover::commitment::{ByteRows, RegisteredOracle};
use crate::registration::{
    RegisterError, code_shape, has_own_tree, open_oracle, span_weight_stack, split_matrices,
};
use obelysk_model::source::Segment;
use obelysk_model::store::StoreError;
use obelysk_model::weights::segment_shapes;
use obelysk_model::{Matrix, WeightSource};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::merge::{MergedCircuit, merge};
use obelysk_protocol::circuit::{Circuit, Segments};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::HashSuite;
use std::ops::Range;

/// Returns the segments of the registration whose weights a span reads.
pub(crate) fn registered_span(segments: Segments, span: &Range<usize>) -> Range<usize> {
    segments.registered(span.start)..segments.registered(span.end - 1) + 1
}

/// Returns the committed rows of each of these segments of the registration that has weights.
pub(crate) fn weight_rows(descriptor: &Descriptor, segments: Range<usize>) -> Vec<usize> {
    let rows = |segment| {
        let shapes = segment_shapes(descriptor, segment);
        let weights: usize = shapes
            .iter()
            .map(|(_, inputs, outputs)| inputs * outputs)
            .sum();
        weights.div_ceil(1 << descriptor.row_log())
    };
    segments.map(rows).filter(|&rows| rows > 0).collect()
}

/// Computes a span's witness.
pub(super) fn compute_witness<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    job: JobInput<'_>,
    span: Range<usize>,
    input_state: &[i32],
    memo: &mut WitnessMemo,
) -> Result<SegmentWitness<B>, JobError> {
    if span.len() == 1 {
        return values::compute_witness(backend, model, job, span.start, input_state, memo);
    }
    let first = SegmentRun::new(model, job, span.start, input_state);
    let mut missed = None;
    if let Some(kernels) = backend.span_kernels()
        && first.runs_on(backend)
        && let Some(circuits) = model.take_circuits(job.text(), &span)
    {
        match compute_on_backend(backend, kernels, model, &first, circuits)? {
            Ok(witness) => return Ok(witness),
            Err(reason) => missed = Some(reason),
        }
    }
    let mut layers: Vec<CpuWitness> = Vec::new();
    for segment in span {
        let previous_output = layers
            .last()
            .and_then(|layer| layer.output_state.as_deref());
        let run = SegmentRun {
            segment,
            input_state: previous_output.unwrap_or(input_state),
            ..first
        };
        layers.push(run.parts_on_cpu(backend, None, memo.missing_parts())?);
    }
    // The backend is at fault only if every layer has a witness.
    if let Some(reason) = missed {
        backend.report_missed_witness(reason);
    }
    let descriptor = &model.registered.descriptor;
    Ok(values::load_witness(
        backend,
        descriptor,
        merge_layers(descriptor, layers)?,
        memo,
    ))
}

/// Computes and merges the layers that start with `first`, from the span's resident weights. The
/// outer error is not the backend's fault.
fn compute_on_backend<S: HashSuite, B: Backend>(
    backend: &B,
    kernels: &dyn SpanKernels<B>,
    model: &LoadedModel<S, B>,
    first: &SegmentRun<'_>,
    circuits: Vec<SegmentCircuit>,
) -> Result<Result<SegmentWitness<B>, NoWitness>, JobError> {
    let _span = tracing::info_span!("forward").entered();
    let descriptor = &model.registered.descriptor;
    let row_log = usize::from(descriptor.row_log());
    let span = first.segment..first.segment + circuits.len();
    let registered = registered_span(model.registered.segments(first.input), &span);
    let oracle = model.span_oracle(backend, registered.clone())?;
    let oracle = (*oracle).as_ref().ok_or(RegisterError::Weights {
        segment: registered.start,
    })?;
    let mut layers = Vec::new();
    let mut output_state: Option<Vec<i32>> = None;
    let mut device_state: Option<DeviceState<B>> = None;
    let mut range = 0..0;
    for ((segment, circuit), rows) in span.zip(&circuits).zip(weight_rows(descriptor, registered)) {
        range = range.end..range.end + (rows << row_log);
        let run = SegmentRun {
            segment,
            input_state: output_state.as_deref().unwrap_or(first.input_state),
            ..*first
        };
        let layer_backend = if segment == first.segment {
            kernels.layer_backend()
        } else {
            kernels.later_layer_backend()
        };
        let weights = kernels.layer_weights(oracle.values(), oracle.digits(), range.clone());
        let with_input = device_state.and_then(|state| layer_backend.receiving(&state));
        let backend = with_input.as_ref().unwrap_or(&layer_backend);
        let is_held = segment + 1 < first.segment + circuits.len() && descriptor.int16().is_some();
        let holding = backend.holding_output().filter(|_| is_held);
        let backend = holding.as_ref().unwrap_or(backend);
        let SegmentCircuit { whole, short } = circuit;
        let layer = match run.on_backend(backend, whole, short.as_ref(), Some(&weights), None) {
            Ok(layer) => layer,
            Err(reason) => return Ok(Err(reason)),
        };
        layers.push(layer.columns);
        output_state = layer.x;
        device_state = layer.state;
    }
    let circuits = circuits.into_iter().map(SegmentCircuit::into_proved);
    let merged = merge(circuits.collect(), row_log)?;
    let witness = kernels.merge_witnesses(&merged, &layers, row_log);
    Ok(Ok(SegmentWitness {
        circuit: merged.circuit,
        columns: witness.columns,
        stacked: witness.rows,
        extra_column_bytes: witness.beside,
        output_state,
        device_state,
    }))
}

/// The hidden state after a span.
pub(crate) struct SpanOutput<B: Backend> {
    pub values: Vec<i32>,
    pub on_device: Option<DeviceState<B>>,
}

/// Runs a span for its output alone.
pub(crate) fn span_output<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    job: JobInput<'_>,
    mut span: Range<usize>,
    input_state: &[i32],
) -> Result<SpanOutput<B>, JobError> {
    if backend.span_kernels().is_some() {
        // These kernels write the witness in any case.
        let memo = &mut WitnessMemo::default();
        let witness = compute_witness(backend, model, job, span, input_state, memo)?;
        return Ok(SpanOutput {
            values: witness.output_state.unwrap_or_default(),
            on_device: witness.device_state,
        });
    }
    let values = span.try_fold(input_state.to_vec(), |state, segment| {
        values::job_hidden_after(backend, model, job, segment, &state)
            .map(Option::unwrap_or_default)
    })?;
    Ok(SpanOutput {
        values,
        on_device: None,
    })
}

fn merge_layers(
    descriptor: &Descriptor,
    mut layers: Vec<CpuWitness>,
) -> Result<CpuWitness, JobError> {
    let _span = tracing::info_span!("witness").entered();
    let output_state = layers
        .last_mut()
        .and_then(|layer| layer.output_state.take());
    let (circuits, witnesses) = layers
        .into_iter()
        .map(|layer| (layer.circuit, layer.columns))
        .unzip();
    let merged = merge(circuits, descriptor.row_log().into())?;
    Ok(CpuWitness {
        columns: merge_columns(&merged, witnesses),
        circuit: merged.circuit,
        output_state,
    })
}

/// Returns the witness of a merged circuit, from those of its layers.
#[must_use]
pub fn merge_columns(merged: &MergedCircuit, layers: Vec<Vec<Vec<M31>>>) -> Vec<Vec<M31>> {
    let mut columns: Vec<Vec<M31>> =
        vec![Vec::new(); merged.circuit.columns.len() + merged.circuit.sums.len()];
    for (layer, indices) in layers.into_iter().zip(&merged.witness_indices) {
        for (column, &index) in layer.into_iter().zip(indices) {
            if columns[index].is_empty() {
                columns[index] = column;
            } else {
                // A shared table counts the lookups of all layers.
                columns[index]
                    .iter_mut()
                    .zip(column)
                    .for_each(|(sum, count)| *sum += count);
            }
        }
    }
    columns
}

/// The weight matrices of a span's segments, in host memory.
pub struct SpanWeights<'a> {
    segments: Vec<Segment<'a>>,
    digits: usize,
    /// One committed row of zeros, for the padding between two layers. Empty for a single segment.
    zero_row: Vec<i8>,
}

impl<'a> SpanWeights<'a> {
    /// Reads these segments of the registration.
    ///
    /// # Errors
    /// [`StoreError`] if a segment cannot be read.
    pub fn read(model: &'a dyn WeightSource, segments: Range<usize>) -> Result<Self, StoreError> {
        let descriptor = model.descriptor();
        Ok(Self {
            digits: descriptor.weight_digits(),
            zero_row: vec![0; usize::from(segments.len() > 1) << descriptor.row_log()],
            segments: segments
                .map(|segment| model.segment(segment))
                .collect::<Result<_, _>>()?,
        })
    }

    /// Returns the digit planes of every matrix of the span's circuit, lowest digit first.
    #[must_use]
    pub fn matrix_rows(&self, circuit: &Circuit) -> Vec<&[i8]> {
        let mut stored: Vec<Vec<&[i8]>> = Vec::new();
        for segment in &self.segments {
            let len: usize = stored.iter().map(|planes| planes[0].len()).sum();
            let padding = len.next_multiple_of(self.zero_row.len().max(1)) - len;
            if padding > 0 {
                stored.push(vec![&self.zero_row[..padding]; self.digits]);
            }
            stored.extend(
                segment
                    .matrices
                    .iter()
                    .map(|matrix| matrix.digits().collect()),
            );
        }
        split_matrices(circuit, stored)
    }

    /// Lays the weights out as committed rows.
    #[must_use]
    pub fn stack(&self, descriptor: &Descriptor) -> ByteRows {
        span_weight_stack(descriptor, &self.matrices())
    }

    /// Returns the matrices of each segment.
    pub(super) fn matrices(&self) -> Vec<&[Matrix]> {
        self.segments.iter().map(|s| &s.matrices[..]).collect()
    }
}

impl<S: HashSuite, B: Backend> LoadedModel<S, B> {
    /// Loads the weights of these segments of the registration as one oracle.
    pub(super) fn load_oracle(
        &self,
        backend: &B,
        segments: Range<usize>,
    ) -> Result<Option<RegisteredOracle<B>>, RegisterError> {
        if let Some(oracle) = self.gather_oracle(backend, segments.clone()) {
            return Ok(Some(oracle));
        }
        let segment = segments.start;
        if segments.len() == 1 {
            return open_oracle::<S, B>(
                backend,
                &*self.model,
                &self.registered,
                &self.dir,
                segment,
            );
        }
        let descriptor = &self.registered.descriptor;
        let root = self
            .registered
            .weight_root(segment)
            .ok_or(RegisterError::Weights { segment })?;
        let stack = SpanWeights::read(&*self.model, segments)?.stack(descriptor);
        RegisteredOracle::in_joint_tree::<S>(backend, code_shape(descriptor), stack, &root)
            .map(Some)
            .map_err(|source| RegisterError::Oracle { segment, source })
    }

    /// Returns the oracle of public weights in a shared tree, if the backend has a copy of them.
    fn gather_oracle(&self, backend: &B, segments: Range<usize>) -> Option<RegisteredOracle<B>> {
        let registered = &self.registered;
        let descriptor = &registered.descriptor;
        if has_own_tree(registered, segments.start) || registered.has_hidden_weights() {
            return None;
        }
        let root = self.registered.weight_root(segments.start)?;
        let values = backend.gathered_weights(&self.id, &*self.model, segments.clone())?;
        Some(RegisteredOracle::from_buffer::<S>(
            values,
            descriptor.weight_digits(),
            weight_rows(descriptor, segments).iter().sum(),
            code_shape(descriptor),
            &root,
        ))
    }
}
