//! Lays out and uploads one GPU's slice of a segment, and the tables that all segments share.
//!
//! The kernels read a matrix as the two planes of digits in which the model stores it, so the host
//! only copies. The channels therefore stay in proof order, and tables give their model order.

use super::gpu::Buffer;
use super::kernels::CAP_POINTS;
use super::layer_weights::{LayerLayout, LayerWeights};
use super::layout::{Dimensions, Offsets, Upload, stride};
use super::resident::{Indices, Uploader};
use super::slice::Slice;
use crate::DeviceError;
use obelysk_model::biases::Biases;
use obelysk_model::infer::int16::decode::channel_orders;
use obelysk_protocol::circuit::descriptor::{Bias, Int16Model, SoftCap};
use obelysk_protocol::circuit::int16::{Mass, ScoreCapTable, reciprocals};
use obelysk_protocol::circuit::sampling::gumbel_tables;
use obelysk_shard::witness::int16::exp_entries;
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
    pub(crate) fn repeated(
        offsets: &mut Offsets,
        inputs: usize,
        outputs: usize,
        count: usize,
    ) -> Self {
        Self {
            outputs,
            ..Self::new(offsets, count * outputs, stride(inputs))
        }
    }

    /// Returns one of the [repeated](Self::repeated) matrices.
    pub(crate) const fn nth(self, index: usize) -> Self {
        Self {
            offset: self.offset + index * 2 * self.outputs * self.stride,
            ..self
        }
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
    pub(crate) fn new(offsets: &mut Offsets, inputs: usize, outputs: usize) -> Self {
        Self {
            planes: Planes::new(offsets, outputs, stride(inputs)),
            bias: offsets.add::<i32>(outputs),
        }
    }
}

/// The arrays of the embedding. Every GPU has all positions.
pub(super) struct EmbeddingLayout {
    /// The slice's tokens. The last of the vocabulary is followed by the matrix's padding.
    ids: Range<usize>,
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
    pub(crate) fn new(offsets: &mut Offsets, cap: SoftCap) -> Self {
        Self {
            cap,
            offset: offsets.add::<[i32; 2]>(CAP_POINTS),
        }
    }

    pub(crate) fn upload(&self, buffer: &Buffer) -> Result<(), DeviceError> {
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

/// The layout of the buffer that holds one slice of a segment.
pub(super) struct SegmentLayout {
    pub segment: usize,
    size: Dimensions,
    pub arrays: SegmentArrays,
    pub bytes: usize,
}

impl SegmentLayout {
    pub(crate) fn new(model: &Int16Model, slice: Slice, segment: usize) -> Self {
        let size = Dimensions::of(model, slice);
        let offsets = &mut Offsets::default();
        let arrays = match segment.checked_sub(1).map(|layer| model.layers.get(layer)) {
            None => {
                let mut ids = size.first_token..size.first_token + size.tokens;
                if !ids.is_empty() && ids.end == model.vocab as usize {
                    ids.end = model.embed_inputs();
                }
                SegmentArrays::Embedding(EmbeddingLayout {
                    tokens: Planes::new(offsets, size.width, ids.len()),
                    positions: model
                        .learned_positions
                        .then(|| Planes::new(offsets, size.width, model.position_inputs())),
                    ids,
                })
            }
            Some(Some(spec)) => {
                let layout = LayerLayout::new(offsets, model, slice, spec);
                SegmentArrays::Layer(Box::new(layout))
            }
            Some(None) => SegmentArrays::Head(HeadLayout {
                projection: Projection::new(offsets, size.width, size.tokens),
                cap: model.logit_cap().map(|cap| CapTable::new(offsets, cap)),
            }),
        };
        Self {
            segment,
            size,
            arrays,
            bytes: offsets.bytes,
        }
    }

    /// Uploads the slice of the segment's weights, whose sizes must have been checked.
    pub(crate) fn upload(
        &self,
        uploader: &mut Uploader<'_>,
        model: &Int16Model,
        heads: &HeadChannels,
    ) -> Result<(), DeviceError> {
        let size = self.size;
        match &self.arrays {
            SegmentArrays::Embedding(layout) => {
                uploader.rows(layout.tokens, "embed", layout.ids.clone())?;
                layout.positions.map_or(Ok(()), |planes| {
                    uploader.rows(planes, "positions", 0..planes.stride)
                })
            }
            SegmentArrays::Layer(layout) => {
                let layer = LayerWeights {
                    model,
                    size,
                    spec: &model.layers[self.segment - 1],
                    heads,
                    biases: Biases::from_weights(uploader.weights),
                };
                layer.upload(uploader, layout)
            }
            SegmentArrays::Head(HeadLayout { projection, cap }) => {
                let hidden = Biases::from_weights(uploader.weights);
                let bias = &*model.logit_offsets(hidden.hidden_or(Bias::Head, &model.head.bias));
                let tokens = Indices::from(size.first_token..size.first_token + size.tokens);
                uploader.values(projection.bias, &tokens.select(bias))?;
                let inputs = (0..size.width).into();
                uploader.stack(projection.planes, &[("head", &tokens)], &inputs)?;
                cap.map_or(Ok(()), |cap| cap.upload(uploader.buffer))
            }
        }
    }
}

/// The channels of one slice's heads in one matrix.
pub(super) struct Channels {
    /// The channels' indices in the whole matrix. The slice stores them in this order.
    pub stored: Indices,
    /// For each channel of each head, in the model's order, its place among the stored ones.
    places: Vec<usize>,
}

/// The channels of one slice's heads: outputs of `q`, `k` and `v`, and inputs of `o`.
pub(super) struct HeadChannels {
    pub qkv: [Channels; 3],
    pub mix: Channels,
}

impl HeadChannels {
    pub(crate) fn new(model: &Int16Model, size: Dimensions) -> Self {
        let [queries, keys, values, mix] = channel_orders(model).map(|order| {
            let per_kv_head = order.len() / (model.kv_heads as usize).max(1);
            let own = &order[size.first_kv_head * per_kv_head..][..size.kv_heads * per_kv_head];
            let mut stored = own.to_vec();
            stored.sort_unstable();
            let place = |index: &usize| stored.partition_point(|other| other < index);
            Channels {
                places: own.iter().map(place).collect(),
                stored: Indices::new(&stored),
            }
        });
        Self {
            qkv: [queries, keys, values],
            mix,
        }
    }
}

/// The offsets of the tables that all segments of a slice use.
pub(super) struct Tables {
    pub reciprocals: usize,
    pub exponentials: usize,
    pub fine_exponentials: usize,
    pub gumbel: usize,
    /// For each channel of the query, key and value heads, its output of the stacked projection.
    pub head_sources: usize,
    /// For each input of `o`, its index in a row of the attention output.
    pub mix_sources: usize,
}

impl Tables {
    /// Adds the tables to `upload`.
    pub(crate) fn new(size: Dimensions, heads: &HeadChannels, upload: &mut Upload) -> Self {
        let mut head_sources: Vec<u32> = Vec::new();
        for channels in &heads.qkv {
            let first = head_sources.len();
            head_sources.extend(channels.places.iter().map(|place| (first + place) as u32));
        }
        let mut mix_sources = vec![0u32; heads.mix.places.len()];
        for (i, &input) in heads.mix.places.iter().enumerate() {
            let head = i / size.head_dim;
            let place = head % size.group * size.kv_heads + head / size.group;
            mix_sources[input] = (place * size.padded_dim + i % size.head_dim) as u32;
        }
        Self {
            reciprocals: upload.add(&reciprocals().1),
            exponentials: upload.add(exp_entries(Mass::Standard).packed()),
            fine_exponentials: upload.add(exp_entries(Mass::Fine).packed()),
            gumbel: upload.add(&gumbel_tables().concat()),
            head_sources: upload.add(&head_sources),
            mix_sources: upload.add(&mix_sources),
        }
    }
}
