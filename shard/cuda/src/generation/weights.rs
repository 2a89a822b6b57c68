//! Lays out and uploads the weights of a segment, and the tables that all segments share.
//!
//! The kernels read a matrix as the two planes of digits in which the model stores it, so the host
//! only copies. The channels therefore stay in proof order, and tables give their model order.

use super::gpu::Buffer;
use super::layout::{Dimensions, Offsets, Upload, stride};
use crate::DeviceError;
use obelysk_model::biases::{Biases, without_bias_matrices};
use obelysk_model::infer::int16::decode::channel_orders;
use obelysk_model::weights::{Matrix, SegmentWeights, int16_slot};
use obelysk_protocol::circuit::descriptor::{Bias, Int16Layer, Int16Model};
use obelysk_protocol::circuit::exp_tables;
use obelysk_protocol::circuit::int16::reciprocals;
use obelysk_protocol::circuit::sampling::gumbel_tables;

/// A matrix in a segment's buffer: the plane of low digits, followed by that of high digits.
#[derive(Clone, Copy)]
pub(super) struct Planes {
    pub offset: usize,
    pub outputs: usize,
    /// Bytes in a row of a plane.
    pub stride: usize,
}

impl Planes {
    fn new(offsets: &mut Offsets, outputs: usize, stride: usize) -> Self {
        Self {
            offset: offsets.add::<i8>(2 * outputs * stride),
            outputs,
            stride,
        }
    }

    /// Uploads the first `outputs` rows of `matrices`, one matrix after the other.
    fn upload(&self, buffer: &Buffer, matrices: &[Matrix]) -> Result<(), DeviceError> {
        let mut first_row = 0;
        for matrix in matrices {
            let rows = matrix.outputs.min(self.outputs - first_row);
            for (plane, digits) in matrix.digits().enumerate() {
                let offset = self.offset + (plane * self.outputs + first_row) * self.stride;
                let digits = &digits[..rows * matrix.inputs];
                if matrix.inputs == self.stride {
                    buffer.upload(offset, digits)?;
                    continue;
                }
                let mut padded = vec![0; rows * self.stride];
                for (padded, row) in padded
                    .chunks_exact_mut(self.stride)
                    .zip(digits.chunks_exact(matrix.inputs))
                {
                    padded[..row.len()].copy_from_slice(row);
                }
                buffer.upload(offset, &padded)?;
            }
            first_row += rows;
        }
        Ok(())
    }
}

/// A matrix product with one bias for each output.
#[derive(Clone, Copy)]
pub(super) struct Projection {
    pub planes: Planes,
    /// Offset of the biases.
    pub bias: usize,
}

impl Projection {
    fn new(offsets: &mut Offsets, inputs: usize, outputs: usize) -> Self {
        Self {
            planes: Planes::new(offsets, outputs, stride(inputs)),
            bias: offsets.add::<i32>(outputs),
        }
    }

    /// Uploads the matrices, and the sum of `biases`, of which missing entries are zero.
    fn upload(
        &self,
        buffer: &Buffer,
        matrices: &[Matrix],
        biases: &[&[i32]],
    ) -> Result<(), DeviceError> {
        let mut sums = vec![0i32; self.planes.outputs];
        for bias in biases {
            for (sum, &bias) in sums.iter_mut().zip(*bias) {
                *sum = sum.wrapping_add(bias);
            }
        }
        buffer.upload(self.bias, &sums)?;
        self.planes.upload(buffer, matrices)
    }
}

/// The arrays of the embedding.
#[derive(Clone, Copy)]
pub(super) struct EmbeddingLayout {
    pub tokens: Planes,
    pub positions: Option<Planes>,
}

/// The arrays of a layer. Projections of the same input are stacked into one matrix.
#[derive(Clone, Copy)]
pub(super) struct LayerLayout {
    pub qkv: Projection,
    pub o: Projection,
    /// The gate projection, followed by the up projection if there is one.
    pub gate_and_up: Projection,
    pub down: Projection,
    /// Offset of the activation table.
    pub activation: usize,
}

impl LayerLayout {
    fn upload(
        &self,
        buffer: &Buffer,
        model: &Int16Model,
        spec: &Int16Layer,
        weights: &SegmentWeights,
    ) -> Result<(), DeviceError> {
        let hidden = Biases::from_weights(weights);
        let matrices = without_bias_matrices(model, &weights.matrices);
        let [q, k, v] = int16_slot::QKV;
        let mut qk_bias = hidden.hidden_or(Bias::Q, &spec.q_bias).to_vec();
        qk_bias.resize(matrices[q].outputs, 0);
        let k_bias = hidden.hidden_or(Bias::K, &spec.k_bias);
        qk_bias.extend(k_bias.iter().take(matrices[k].outputs));
        self.qkv.upload(buffer, &matrices[q..=v], &[&qk_bias])?;
        let o_biases = [&spec.o.bias, hidden.hidden(Bias::O)];
        self.o.upload(
            buffer,
            &matrices[int16_slot::O..int16_slot::GATE],
            &o_biases,
        )?;
        let (gate_and_up, down) =
            matrices[int16_slot::GATE..].split_at(1 + usize::from(spec.gated.is_some()));
        // The kernels do not read the biases of the up projection.
        let gate_bias = hidden.hidden_or(Bias::Gate, &spec.gate_bias);
        self.gate_and_up.upload(buffer, gate_and_up, &[gate_bias])?;
        self.down
            .upload(buffer, down, &[&spec.down.bias, hidden.hidden(Bias::Down)])?;
        buffer.upload(self.activation, &spec.activation)
    }
}

/// The arrays of a segment of each kind.
#[derive(Clone, Copy)]
pub(super) enum SegmentArrays {
    Embedding(EmbeddingLayout),
    Layer(LayerLayout),
    Head(Projection),
}

/// The layout of one segment's buffer.
#[derive(Clone, Copy)]
pub(super) struct SegmentLayout {
    segment: usize,
    pub arrays: SegmentArrays,
    pub bytes: usize,
}

impl SegmentLayout {
    pub fn new(model: &Int16Model, segment: usize) -> Self {
        let size = Dimensions::of(model);
        let offsets = &mut Offsets::default();
        let arrays = match segment.checked_sub(1).map(|layer| model.layers.get(layer)) {
            None => SegmentArrays::Embedding(EmbeddingLayout {
                tokens: Planes::new(offsets, size.width, model.embed_inputs()),
                positions: model
                    .learned_positions
                    .then(|| Planes::new(offsets, size.width, model.position_inputs())),
            }),
            Some(Some(spec)) => SegmentArrays::Layer(LayerLayout {
                qkv: Projection::new(offsets, size.width, size.all_heads() * size.head_dim),
                o: Projection::new(offsets, size.query_width(), size.width),
                gate_and_up: Projection::new(
                    offsets,
                    size.width,
                    size.ffn << u8::from(spec.gated.is_some()),
                ),
                down: Projection::new(offsets, size.ffn, size.width),
                activation: offsets.add::<i32>(spec.activation.len()),
            }),
            Some(None) => SegmentArrays::Head(Projection::new(offsets, size.width, size.vocab)),
        };
        Self {
            segment,
            arrays,
            bytes: offsets.bytes,
        }
    }

    /// Uploads the segment's weights, whose sizes must have been checked.
    pub fn upload(
        &self,
        buffer: &Buffer,
        model: &Int16Model,
        weights: &SegmentWeights,
    ) -> Result<(), DeviceError> {
        match &self.arrays {
            SegmentArrays::Embedding(layout) => {
                layout.tokens.upload(buffer, &weights.matrices[..1])?;
                layout.positions.map_or(Ok(()), |planes| {
                    planes.upload(buffer, &weights.matrices[1..2])
                })
            }
            SegmentArrays::Layer(layout) => {
                layout.upload(buffer, model, &model.layers[self.segment - 1], weights)
            }
            SegmentArrays::Head(layout) => {
                let hidden = Biases::from_weights(weights);
                let bias = hidden.hidden_or(Bias::Head, &model.head.bias);
                layout.upload(buffer, &weights.matrices[..1], &[bias])
            }
        }
    }
}

/// The offsets of the tables that all segments of a model use.
pub(super) struct Tables {
    pub reciprocals: usize,
    pub exponentials: usize,
    pub gumbel: usize,
    /// For each channel of the query, key and value heads, its output of the stacked projection.
    pub head_sources: usize,
    /// For each input of `o`, its index in a row of the attention output.
    pub mix_sources: usize,
}

impl Tables {
    /// Adds the tables to `upload`.
    pub fn new(model: &Int16Model, upload: &mut Upload) -> Self {
        let size = Dimensions::of(model);
        let [queries, keys, values, mix] = channel_orders(model);
        let mut head_sources: Vec<u32> = Vec::new();
        for order in [queries, keys, values] {
            let first = head_sources.len();
            head_sources.extend(order.iter().map(|output| (first + output) as u32));
        }
        let mut mix_sources = vec![0u32; mix.len()];
        for (i, &input) in mix.iter().enumerate() {
            mix_sources[input] = (i / size.head_dim * size.padded_dim + i % size.head_dim) as u32;
        }
        Self {
            reciprocals: upload.add(&reciprocals().1),
            exponentials: upload.add(&exp_tables().language[0]),
            gumbel: upload.add(&gumbel_tables().concat()),
            head_sources: upload.add(&head_sources),
            mix_sources: upload.add(&mix_sources),
        }
    }
}
