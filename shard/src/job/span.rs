//! Joins the witnesses and the weights of a span: consecutive layers that are proved as one circuit.

use super::run::{CpuWitness, SegmentRun};
use super::values::{self, SegmentWitness};
use super::{Backend, JobError, LoadedModel};
use crate::prover::commitment::{ByteRows, RegisteredOracle};
use crate::registration::{
    RegisterError, code_shape, open_oracle, span_weight_stack, split_matrices,
};
use obelysk_model::WeightSource;
use obelysk_model::source::Segment;
use obelysk_model::store::StoreError;
use obelysk_model::weights::segment_shapes;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::merge::{MergedCircuit, merge};
use obelysk_protocol::circuit::{Circuit, PublicInput, Segments};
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
    input: &PublicInput,
    span: Range<usize>,
    input_state: &[i32],
) -> Result<SegmentWitness<B>, JobError> {
    if span.len() == 1 {
        return values::compute_witness(backend, model, input, span.start, input_state);
    }
    let mut layers: Vec<CpuWitness> = Vec::new();
    for segment in span {
        let previous_output = layers
            .last()
            .and_then(|layer| layer.output_state.as_deref());
        let run = SegmentRun {
            model: &*model.model,
            public_input: input,
            input,
            segment,
            input_state: previous_output.unwrap_or(input_state),
        };
        layers.push(if run.runs_on(backend) {
            download(
                backend,
                values::compute_witness(backend, model, input, segment, run.input_state)?,
            )
        } else {
            run.on_cpu(backend, None)?
        });
    }
    let descriptor = &model.registered.descriptor;
    Ok(values::load_witness(
        backend,
        descriptor,
        merge_layers(descriptor, layers)?,
    ))
}

fn download<B: Backend>(backend: &B, witness: SegmentWitness<B>) -> CpuWitness {
    let circuit = witness.circuit;
    let committed = circuit.columns.iter().map(|column| column.log_size);
    let log_sizes = committed.chain(circuit.sums.iter().map(|sum| sum.log_size));
    // A backend may represent zero as p.
    let read = |(column, log_size): (_, usize)| {
        let values = backend.read_column(column, 1 << log_size);
        values
            .iter()
            .map(|value| M31::partial_reduce(value.0))
            .collect()
    };
    CpuWitness {
        columns: witness.columns.iter().zip(log_sizes).map(read).collect(),
        circuit,
        output_state: witness.output_state,
    }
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
        let segments: Vec<_> = self
            .segments
            .iter()
            .map(|s| s.matrices.as_slice())
            .collect();
        span_weight_stack(descriptor, &segments)
    }
}

impl<S: HashSuite, B: Backend> LoadedModel<S, B> {
    /// Loads the weights of these segments of the registration as one oracle.
    pub(super) fn load_oracle(
        &self,
        backend: &B,
        segments: Range<usize>,
    ) -> Result<Option<RegisteredOracle<B>>, RegisterError> {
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
        let root = self.registered.roots[segment].ok_or(RegisterError::Weights { segment })?;
        let stack = SpanWeights::read(&*self.model, segments)?.stack(descriptor);
        RegisteredOracle::in_joint_tree::<S>(backend, code_shape(descriptor), stack, &root)
            .map(Some)
            .map_err(|source| RegisterError::Oracle { segment, source })
    }
}
