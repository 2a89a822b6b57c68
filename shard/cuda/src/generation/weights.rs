//! Lays out and uploads the weights of a segment, and the tables that all segments share.
//!
//! The kernels read a matrix as the two planes of digits in which the model stores it, so the host
//! only copies. The channels therefore stay in proof order, and tables give their model order.

use super::gpu::Buffer;
use super::kernels::CAP_POINTS;
use super::layer_weights::LayerLayout;
use super::layout::{Dimensions, Offsets, Upload, stride};
use crate::DeviceError;
use obelysk_model::biases::Biases;
use obelysk_model::infer::int16::decode::channel_orders;
use obelysk_model::weights::{Matrix, SegmentWeights};
use obelysk_protocol::circuit::descriptor::{Bias, Int16Model, SoftCap};
use obelysk_protocol::circuit::exp_tables;
use obelysk_protocol::circuit::int16::{ScoreCapTable, reciprocals};
use obelysk_protocol::circuit::sampling::gumbel_tables;
use std::ops::Range;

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

    /// Adds `count` matrices of a product, and returns the first.
    pub fn repeated(offsets: &mut Offsets, inputs: usize, outputs: usize, count: usize) -> Self {
        Self {
            outputs,
            ..Self::new(offsets, count * outputs, stride(inputs))
        }
    }

    /// Returns one of the [repeated](Self::repeated) matrices.
    pub const fn nth(self, index: usize) -> Self {
        Self {
            offset: self.offset + index * 2 * self.outputs * self.stride,
            ..self
        }
    }

    /// Uploads the first `outputs` rows of `matrices`, one matrix after the other.
    pub fn upload(&self, buffer: &Buffer, matrices: &[&Matrix]) -> Result<(), DeviceError> {
        self.upload_inputs(buffer, matrices, 0..matrices[0].inputs)
    }

    /// Like [`Self::upload`], for a range of each row.
    pub fn upload_inputs(
        &self,
        buffer: &Buffer,
        matrices: &[&Matrix],
        inputs: Range<usize>,
    ) -> Result<(), DeviceError> {
        let mut first_row = 0;
        for matrix in matrices {
            let rows = matrix.outputs.min(self.outputs - first_row);
            for (plane, digits) in matrix.digits().enumerate() {
                let offset = self.offset + (plane * self.outputs + first_row) * self.stride;
                let digits = &digits[..rows * matrix.inputs];
                if matrix.inputs == self.stride && inputs.len() == self.stride {
                    buffer.upload(offset, digits)?;
                    continue;
                }
                let mut padded = vec![0; rows * self.stride];
                for (padded, row) in padded
                    .chunks_exact_mut(self.stride)
                    .zip(digits.chunks_exact(matrix.inputs))
                {
                    padded[..inputs.len()].copy_from_slice(&row[inputs.clone()]);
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
    pub fn new(offsets: &mut Offsets, inputs: usize, outputs: usize) -> Self {
        Self {
            planes: Planes::new(offsets, outputs, stride(inputs)),
            bias: offsets.add::<i32>(outputs),
        }
    }

    /// Uploads the matrices and their [biases](Self::upload_biases).
    pub fn upload(
        &self,
        buffer: &Buffer,
        matrices: &[&Matrix],
        biases: &[&[i32]],
    ) -> Result<(), DeviceError> {
        self.upload_biases(buffer, biases)?;
        self.planes.upload(buffer, matrices)
    }

    /// Uploads the sum of `biases`, of which missing entries are zero.
    pub fn upload_biases(&self, buffer: &Buffer, biases: &[&[i32]]) -> Result<(), DeviceError> {
        let mut sums = vec![0i32; self.planes.outputs];
        for bias in biases {
            for (sum, &bias) in sums.iter_mut().zip(*bias) {
                *sum = sum.wrapping_add(bias);
            }
        }
        buffer.upload(self.bias, &sums)
    }
}

/// The arrays of the embedding.
#[derive(Clone, Copy)]
pub(super) struct EmbeddingLayout {
    pub tokens: Planes,
    pub positions: Option<Planes>,
}

/// The value and slope of a soft cap at each of its grid points.
#[derive(Clone, Copy)]
pub(super) struct CapTable {
    cap: SoftCap,
    pub offset: usize,
}

impl CapTable {
    pub fn new(offsets: &mut Offsets, cap: SoftCap) -> Self {
        Self {
            cap,
            offset: offsets.add::<[i32; 2]>(CAP_POINTS),
        }
    }

    pub fn upload(&self, buffer: &Buffer) -> Result<(), DeviceError> {
        let table = ScoreCapTable::new(self.cap);
        let half = CAP_POINTS as i32 / 2;
        let points: Vec<[i32; 2]> = (-half..half)
            .map(|point| table.locate(point << SoftCap::STEP_LOG))
            .map(|point| [point.value, point.slope])
            .collect();
        buffer.upload(self.offset, &points)
    }
}

/// The arrays of the head.
pub(super) struct HeadLayout {
    pub projection: Projection,
    pub cap: Option<CapTable>,
}

/// The arrays of a segment of each kind.
pub(super) enum SegmentArrays {
    Embedding(EmbeddingLayout),
    Layer(Box<LayerLayout>),
    Head(HeadLayout),
}

/// The layout of one segment's buffer.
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
            Some(Some(spec)) => {
                SegmentArrays::Layer(Box::new(LayerLayout::new(offsets, model, &spec.unpack())))
            }
            Some(None) => SegmentArrays::Head(HeadLayout {
                projection: Projection::new(offsets, size.width, size.vocab),
                cap: model.logit_cap().map(|cap| CapTable::new(offsets, cap)),
            }),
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
                layout.tokens.upload(buffer, &[&weights.matrices[0]])?;
                layout.positions.map_or(Ok(()), |planes| {
                    planes.upload(buffer, &[&weights.matrices[1]])
                })
            }
            SegmentArrays::Layer(layout) => layout.upload(buffer, model, self.segment - 1, weights),
            SegmentArrays::Head(layout) => {
                let hidden = Biases::from_weights(weights);
                let bias = hidden.hidden_or(Bias::Head, &model.head.bias);
                layout
                    .projection
                    .upload(buffer, &[&weights.matrices[0]], &[bias])?;
                layout.cap.map_or(Ok(()), |cap| cap.upload(buffer))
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
