//! Lays out and uploads one GPU's slice of a layer, with the weights of its features.

mod dense_block;

use super::delta::{DeltaLayout, DeltaSize};
use super::layout::{Dimensions, Offsets};
use super::output_gate::GateLayout;
use super::resident::{Indices, Uploader};
use super::slice::Slice;
use super::weights::{CapTable, HeadChannels, Planes, Projection};
use crate::DeviceError;
use obelysk_model::biases::Biases;
use obelysk_model::gains;
use obelysk_protocol::circuit::descriptor::{
    Bias, Experts, FeatureMatrix, Int16Layer, Int16Model, LayerFeatures,
};
use obelysk_protocol::circuit::int16::SigmoidTable;
use std::ops::Range;

pub(super) use dense_block::DenseBlockLayout;

/// Bits that are rounded off the accumulator of a projection that follows a norm.
const ACCUMULATOR_FRACTION_LOG: u32 = 15;

/// The arrays of a layer. Projections of the same input are stacked into one matrix.
pub(super) struct LayerLayout {
    pub attention: Option<AttentionLayout>,
    pub delta: Option<DeltaLayout>,
    pub feed_forward: Option<FeedForwardLayout>,
    pub dense_block: Option<Box<DenseBlockLayout>>,
}

pub(super) struct AttentionLayout {
    pub latents: Option<Planes>,
    pub qkv: Projection,
    /// Offset of the QK norms' gains, which are indexed like the outputs of `qkv`.
    pub qk_gains: Option<usize>,
    pub cap: Option<CapTable>,
    /// Offset of the sinks, which are grouped by KV head.
    pub sinks: Option<usize>,
    pub gate: Option<GateLayout>,
    pub o: BranchLayout,
}

/// A feed-forward block. With experts, its planes are the first expert's, and the others follow.
pub(super) struct FeedForwardLayout {
    /// The slice's channels of the block, or of each expert.
    pub channels: Range<usize>,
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
    pub(crate) fn new(
        offsets: &mut Offsets,
        model: &Int16Model,
        slice: Slice,
        spec: &Int16Layer,
    ) -> Self {
        let size = Dimensions::of(model, slice);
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
            gate: (features.output_gate)
                .then(|| GateLayout::new(offsets, model, spec, size.query_width())),
            o: branch(offsets, size.query_width(), 1),
        });
        let delta = features.delta_rule.as_ref().map(|rule| {
            let size = DeltaSize::of(rule, slice);
            let o = branch(offsets, size.value_width(), 1);
            DeltaLayout::new(offsets, model, spec, size, o)
        });
        let channels = slice.channels(spec.inner_width(model) as usize);
        let inner = channels.len();
        let outputs = inner << u8::from(spec.gated.is_some());
        let experts = features.experts.map(|experts| experts.count as usize);
        let matrices = experts.unwrap_or(1);
        let feed_forward = spec.has_feed_forward().then(|| FeedForwardLayout {
            channels,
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
        let dense_block = (feed_forward.as_ref())
            .and_then(|experts| DenseBlockLayout::new(offsets, model, slice, spec, experts));
        Self {
            attention,
            delta,
            feed_forward,
            dense_block: dense_block.map(Box::new),
        }
    }
}

/// The parameters that select one GPU's slice of a layer's weights.
pub(super) struct LayerWeights<'a> {
    pub model: &'a Int16Model,
    pub size: Dimensions,
    pub spec: &'a Int16Layer,
    pub heads: &'a HeadChannels,
    pub biases: Biases,
}

impl LayerWeights<'_> {
    /// Uploads the slice. The sizes of the weights must have been checked.
    pub(crate) fn upload(
        &self,
        to: &mut Uploader<'_>,
        layout: &LayerLayout,
    ) -> Result<(), DeviceError> {
        if let Some(layout) = &layout.attention {
            self.attention(to, layout)?;
        }
        if let (Some(layout), Some(rule)) = (&layout.delta, &self.spec.features.delta_rule) {
            self.delta_rule(to, layout, rule)?;
        }
        if let Some(layout) = &layout.feed_forward {
            self.feed_forward(to, layout)?;
        }
        if let Some(layout) = &layout.dense_block {
            self.dense_block(to, layout)?;
        }
        Ok(())
    }

    fn attention(
        &self,
        to: &mut Uploader<'_>,
        layout: &AttentionLayout,
    ) -> Result<(), DeviceError> {
        let Self {
            model, size, spec, ..
        } = *self;
        let [queries, keys, values] = self.heads.qkv.each_ref().map(|heads| &heads.stored);
        let biases = [
            queries.select(self.biases.hidden_or(Bias::Q, &spec.q_bias)),
            keys.select(self.biases.hidden_or(Bias::K, &spec.k_bias)),
            values.select(&spec.features.v_bias),
        ];
        to.values(layout.qkv.bias, &biases.concat())?;
        to.stack(
            layout.qkv.planes,
            &[("q", queries), ("k", keys), ("v", values)],
            &(0..spec.attention_inputs(model)).into(),
        )?;
        if let Some(planes) = layout.latents {
            to.rows(planes, FeatureMatrix::Latent.name(), 0..size.width)?;
        }
        if let Some(offset) = layout.qk_gains {
            let all =
                |i: usize, heads: u32| read_gains(to, gains::QK[i], heads as usize * size.head_dim);
            let gains = [
                queries.select(&all(0, model.heads)),
                keys.select(&all(1, model.kv_heads)),
            ];
            to.values(offset, &gains.concat())?;
        }
        if let Some(cap) = layout.cap {
            cap.upload(to.buffer)?;
        }
        if let Some(offset) = layout.sinks {
            let sink = |head: usize| {
                let kv_head = size.first_kv_head + head / size.group;
                spec.features.sinks[head % size.group * model.kv_heads as usize + kv_head]
            };
            let sinks: Vec<i32> = (0..size.query_heads).map(sink).collect();
            to.values(offset, &sinks)?;
        }
        let biases = [&spec.o.bias, self.biases.hidden(Bias::O)];
        self.branch(to, &layout.o, FeatureMatrix::OGain, biases)?;
        let inputs = self.heads.mix.stored.clone();
        if let Some(gate) = &layout.gate {
            self.output_gate(to, gate, &inputs)?;
        }
        to.rows(layout.o.projection.planes, "o", inputs)
    }

    /// Uploads a branch's gains and the sum of its biases. Every GPU has all of them, because they
    /// apply after the sum over the GPUs.
    pub(crate) fn branch(
        &self,
        to: &Uploader<'_>,
        layout: &BranchLayout,
        gains: FeatureMatrix,
        biases: [&[i32]; 2],
    ) -> Result<(), DeviceError> {
        let width = self.size.width;
        if let Some(offset) = layout.gains {
            to.values(offset, &read_gains(to, gains, width))?;
        }
        let [public, hidden] = biases.map(|bias| Indices::from(0..width).select(bias));
        let sums = public.iter().zip(hidden).map(|(a, b)| a.wrapping_add(b));
        to.values(layout.projection.bias, &sums.collect::<Vec<_>>())
    }

    fn feed_forward(
        &self,
        to: &mut Uploader<'_>,
        layout: &FeedForwardLayout,
    ) -> Result<(), DeviceError> {
        let Self { spec, size, .. } = *self;
        let channels = Indices::from(layout.channels.clone());
        to.values(layout.activation, &spec.activation)?;
        let biases = [&spec.down.bias, self.biases.hidden(Bias::Down)];
        self.branch(to, &layout.down, FeatureMatrix::DownGain, biases)?;
        // A dense block is stored like a single expert.
        let experts = spec.features.experts.map_or(1, |e| e.count as usize);
        for expert in 0..experts {
            let first = expert * Experts::stride(size.width);
            to.stack(
                layout.gate_and_up.planes.nth(expert),
                &[("gate", &channels), ("up", &channels)],
                &(first..first + size.width).into(),
            )?;
            let first = expert * Experts::stride(spec.inner_width(self.model) as usize);
            let inputs = first + layout.channels.start..first + layout.channels.end;
            to.rows(layout.down.projection.planes.nth(expert), "down", inputs)?;
        }
        let Some(router) = layout.router else {
            // A dense block does not read the biases of the up projection.
            let bias = self.biases.hidden_or(Bias::Gate, &spec.gate_bias);
            return to.values(layout.gate_and_up.bias, &channels.select(bias));
        };
        if let Some((offset, arrays)) = layout.sigmoids.zip(sigmoid_arrays(&spec.features)) {
            to.values(offset, &arrays.concat())?;
        }
        to.rows(router.planes, FeatureMatrix::Router.name(), 0..size.width)?;
        let router_bias = Indices::from(0..experts).select(&spec.features.router_bias);
        to.values(router.bias, &router_bias)?;
        to.values(
            layout.gate_and_up.bias,
            &expert_biases(to, experts, &channels),
        )
    }
}

fn read_gains(from: &Uploader<'_>, kind: FeatureMatrix, channels: usize) -> Vec<i32> {
    let matrix = from.matrix(kind.name());
    matrix.map_or_else(Vec::new, |matrix| gains::read(matrix, channels))
}

/// Returns each expert's gate and up biases of these channels, in the unit of the accumulators.
fn expert_biases(from: &Uploader<'_>, experts: usize, channels: &Indices) -> Vec<i32> {
    let kinds = [FeatureMatrix::GateBias, FeatureMatrix::UpBias];
    let matrices = kinds.map(|kind| from.matrix(kind.name()));
    let mut biases = Vec::new();
    for expert in 0..experts {
        for matrix in matrices {
            biases.extend(channels.iter().map(|channel| {
                matrix.map_or(0, |matrix| {
                    let at = channel * matrix.inputs + expert;
                    let value = i32::from(matrix.data[at]) + 256 * i32::from(matrix.high[at]);
                    value << ACCUMULATOR_FRACTION_LOG
                })
            }));
        }
    }
    biases
}
