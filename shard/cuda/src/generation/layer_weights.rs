//! Lays out and uploads the weights of a layer or slice, with those of its features.

use super::gpu::Buffer;
use super::layout::{Dimensions, Offsets};
use super::weights::{CapTable, Planes, Projection};
use crate::DeviceError;
use obelysk_model::biases::Biases;
use obelysk_model::gains;
use obelysk_model::weights::{Matrix, SegmentWeights, int16_segment_shapes};
use obelysk_protocol::circuit::descriptor::{
    Bias, Experts, FeatureMatrix, Int16Model, LayerFeatures, LayerParams,
};
use obelysk_protocol::circuit::int16::SigmoidTable;
use std::collections::BTreeMap;

/// Bits that are rounded off the accumulator of a projection that follows a norm.
const ACCUMULATOR_FRACTION_LOG: u32 = 15;

/// The arrays of a layer. Projections of the same input are stacked into one matrix.
pub(super) struct LayerLayout {
    pub attention: Option<AttentionLayout>,
    pub feed_forward: Option<FeedForwardLayout>,
}

pub(super) struct AttentionLayout {
    pub latents: Option<Planes>,
    pub qkv: Projection,
    /// Offset of the QK norms' gains, which are indexed like the outputs of `qkv`.
    pub qk_gains: Option<usize>,
    pub cap: Option<CapTable>,
    /// Offset of the sinks, which are grouped by KV head.
    pub sinks: Option<usize>,
    pub o: BranchLayout,
}

/// A feed-forward block. With experts, its planes are the first expert's, and the others follow.
pub(super) struct FeedForwardLayout {
    pub inner: usize,
    pub router: Option<Projection>,
    /// Offset of the [`sigmoid_arrays`].
    pub sigmoids: Option<usize>,
    /// The gate projection, followed by the up projection if there is one. Each expert has its own
    /// biases.
    pub gate_and_up: Projection,
    /// Offset of the activation table.
    pub activation: usize,
    pub down: BranchLayout,
}

/// A projection into the residual stream.
pub(super) struct BranchLayout {
    pub projection: Projection,
    /// Offset of the post-norm's gains.
    pub gains: Option<usize>,
}

/// Returns the table and the biases of sigmoid routing, in the order of `route_rows`.
fn sigmoid_arrays(features: &LayerFeatures) -> Option<[&[i32]; 3]> {
    let routing = features.sigmoid_routing.as_ref()?;
    let [sigmoids, scores] = SigmoidTable::of(features.experts?).columns();
    Some([sigmoids, scores, &routing.bias])
}

impl LayerLayout {
    pub fn new(offsets: &mut Offsets, model: &Int16Model, spec: &LayerParams<'_>) -> Self {
        let size = Dimensions::of(model);
        let features = &spec.features;
        let branch = |offsets: &mut Offsets, inputs, matrices| BranchLayout {
            projection: Projection {
                planes: Planes::repeated(offsets, inputs, size.width, matrices),
                bias: offsets.add::<i32>(size.width),
            },
            gains: features.post_norms.map(|_| offsets.add::<i32>(size.width)),
        };
        let qk_width = size.query_width() + size.key_width();
        let attention = spec.has_attention().then(|| AttentionLayout {
            latents: (features.latents)
                .map(|latents| Planes::repeated(offsets, size.width, latents.width(), 1)),
            qkv: Projection::new(
                offsets,
                spec.attention_inputs(model),
                size.all_heads() * size.head_dim,
            ),
            qk_gains: features.qk_norm.map(|_| offsets.add::<i32>(qk_width)),
            cap: features.score_cap.map(|cap| CapTable::new(offsets, cap)),
            sinks: (!features.sinks.is_empty()).then(|| offsets.add::<i32>(size.query_heads)),
            o: branch(offsets, size.query_width(), 1),
        });
        let inner = spec.inner_width(model) as usize;
        let outputs = inner << u8::from(spec.gated.is_some());
        let experts = features.experts.map(|experts| experts.count as usize);
        let matrices = experts.unwrap_or(1);
        let feed_forward = spec.has_feed_forward().then(|| FeedForwardLayout {
            inner,
            router: experts.map(|count| Projection::new(offsets, size.width, count)),
            sigmoids: sigmoid_arrays(features)
                .map(|arrays| offsets.add::<i32>(arrays.iter().map(|array| array.len()).sum())),
            gate_and_up: Projection {
                planes: Planes::repeated(offsets, size.width, outputs, matrices),
                bias: offsets.add::<i32>(matrices * outputs),
            },
            activation: offsets.add::<i32>(spec.activation.len()),
            down: branch(offsets, inner, matrices),
        });
        Self {
            attention,
            feed_forward,
        }
    }

    /// Uploads the weights of layer `index`, whose sizes must have been checked.
    pub fn upload(
        &self,
        buffer: &Buffer,
        model: &Int16Model,
        index: usize,
        weights: &SegmentWeights,
    ) -> Result<(), DeviceError> {
        let shapes = int16_segment_shapes(model, index + 1).into_iter();
        let uploader = Uploader {
            buffer,
            size: Dimensions::of(model),
            spec: &model.layers[index].unpack(),
            matrices: shapes.map(|shape| shape.0).zip(&weights.matrices).collect(),
            biases: Biases::from_weights(weights),
        };
        if let Some(layout) = &self.attention {
            uploader.attention(layout)?;
        }
        if let Some(layout) = &self.feed_forward {
            uploader.feed_forward(layout)?;
        }
        Ok(())
    }
}

/// A layer's weights on the host, and the buffer that receives them.
struct Uploader<'a> {
    buffer: &'a Buffer,
    size: Dimensions,
    spec: &'a LayerParams<'a>,
    matrices: BTreeMap<String, &'a Matrix>,
    biases: Biases,
}

impl Uploader<'_> {
    fn attention(&self, layout: &AttentionLayout) -> Result<(), DeviceError> {
        let Self {
            buffer, size, spec, ..
        } = *self;
        let qkv = ["q", "k", "v"].map(|name| self.matrices[name]);
        let biases = [
            self.biases.hidden_or(Bias::Q, spec.q_bias),
            self.biases.hidden_or(Bias::K, spec.k_bias),
            &spec.features.v_bias,
        ];
        let mut stacked = Vec::new();
        for (matrix, bias) in qkv.iter().zip(biases) {
            let end = stacked.len() + matrix.outputs;
            stacked.extend_from_slice(bias);
            stacked.resize(end, 0);
        }
        layout.qkv.upload(buffer, &qkv, &[&stacked])?;
        if let Some(planes) = layout.latents {
            planes.upload(buffer, &[self.matrices[FeatureMatrix::Latent.name()]])?;
        }
        if let Some(offset) = layout.qk_gains {
            let gains = [0, 1].map(|i| self.gains(gains::QK[i], qkv[i].outputs));
            buffer.upload(offset, &gains.concat())?;
        }
        if let Some(cap) = layout.cap {
            cap.upload(buffer)?;
        }
        if let Some(offset) = layout.sinks {
            let group = size.query_heads / size.kv_heads;
            let sinks: Vec<i32> = (0..size.query_heads)
                .map(|head| spec.features.sinks[head % group * size.kv_heads + head / group])
                .collect();
            buffer.upload(offset, &sinks)?;
        }
        if let Some(offset) = layout.o.gains {
            buffer.upload(offset, &self.gains(FeatureMatrix::OGain, size.width))?;
        }
        let o_biases = [&spec.o.bias, self.biases.hidden(Bias::O)];
        let o = layout.o.projection;
        o.upload(buffer, &[self.matrices["o"]], &o_biases)
    }

    fn feed_forward(&self, layout: &FeedForwardLayout) -> Result<(), DeviceError> {
        let Self {
            buffer, size, spec, ..
        } = *self;
        buffer.upload(layout.activation, spec.activation)?;
        if let Some(offset) = layout.down.gains {
            buffer.upload(offset, &self.gains(FeatureMatrix::DownGain, size.width))?;
        }
        let down = layout.down.projection;
        down.upload_biases(buffer, &[&spec.down.bias, self.biases.hidden(Bias::Down)])?;
        let mut gate_and_up = vec![self.matrices["gate"]];
        gate_and_up.extend(self.matrices.get("up"));
        let Some((experts, router)) = spec.features.experts.zip(layout.router) else {
            // A dense block does not read the biases of the up projection.
            let bias = self.biases.hidden_or(Bias::Gate, spec.gate_bias);
            layout.gate_and_up.upload(buffer, &gate_and_up, &[bias])?;
            return down.planes.upload(buffer, &[self.matrices["down"]]);
        };
        if let Some((offset, arrays)) = layout.sigmoids.zip(sigmoid_arrays(&spec.features)) {
            buffer.upload(offset, &arrays.concat())?;
        }
        let router_matrix = self.matrices[FeatureMatrix::Router.name()];
        router.upload(buffer, &[router_matrix], &[&spec.features.router_bias])?;
        for (planes, matrices, inputs) in [
            (layout.gate_and_up.planes, gate_and_up, size.width),
            (down.planes, vec![self.matrices["down"]], layout.inner),
        ] {
            for expert in 0..experts.count as usize {
                let first = expert * Experts::stride(inputs);
                planes
                    .nth(expert)
                    .upload_inputs(buffer, &matrices, first..first + inputs)?;
            }
        }
        let biases = self.expert_biases(experts, layout.inner);
        buffer.upload(layout.gate_and_up.bias, &biases)
    }

    fn gains(&self, kind: FeatureMatrix, channels: usize) -> Vec<i32> {
        gains::read(self.matrices[kind.name()], channels)
    }

    /// Returns each expert's gate and up biases, in the unit of the accumulators.
    fn expert_biases(&self, experts: Experts, inner: usize) -> Vec<i32> {
        let mut biases = vec![0; experts.count as usize * 2 * inner];
        for (i, row) in biases.chunks_exact_mut(inner).enumerate() {
            let kind = [FeatureMatrix::GateBias, FeatureMatrix::UpBias][i % 2];
            let Some(matrix) = self.matrices.get(kind.name()) else {
                break;
            };
            for (bias, at) in row.iter_mut().zip((i / 2..).step_by(matrix.inputs)) {
                let value = i32::from(matrix.data[at]) + 256 * i32::from(matrix.high[at]);
                *bias = value << ACCUMULATOR_FRACTION_LOG;
            }
        }
        biases
    }
}
