//! Reads what a hybrid adds to a decoder: the delta rule, the gate on attention's output, and the
//! gate of a shared expert.

use super::layout::{DecoderLayerTensors, TensorRef, part_name, whole_tensor};
use super::{FloatDecoder, FloatLayer};
use crate::import::hybrid::DeltaHeads;
use crate::import::slices::Block;
use crate::import::{DecoderSpec, ImportError};

/// The weights of the delta rule, apart from its output gate and output projection. Heads have the
/// checkpoint's order, in which value head `h` reads key head `h / group`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FloatDelta {
    pub heads: DeltaHeads,
    /// The projection to the queries, keys and values, `[projected channels, d]`.
    pub qkv: Vec<f32>,
    /// The convolution, `[projected channels, 4]`. The last tap is that of the token itself.
    pub taps: Vec<f32>,
    /// The projection to each head's decay, and then to each head's strength, `[2 value heads, d]`.
    pub gates: Vec<f32>,
    /// The bias of each decay's projection.
    pub decay_bias: Vec<f32>,
    /// For each head, the logarithm of the factor between its softplus and its decay in nats.
    pub log_rates: Vec<f32>,
}

/// Locations of a delta slice's tensors.
struct DeltaTensors {
    /// Those of `qkv`, `z`, `b` and `a`, or of `qkvz` and `ba`.
    projections: Vec<TensorRef>,
    taps: TensorRef,
    decay_bias: TensorRef,
    log_rates: TensorRef,
    head_norm: TensorRef,
    o: TensorRef,
}

impl DeltaTensors {
    fn locate(config: &DecoderSpec, l: usize, heads: DeltaHeads) -> Self {
        let layer = config.transformer_layer(l);
        let part = |name: &str, shape: &[usize]| {
            whole_tensor(part_name(layer, &format!("linear_attn.{name}")), shape)
        };
        let projection = |name: &str, rows: usize| {
            part(&format!("in_proj_{name}.weight"), &[rows, config.width])
        };
        let projected = heads.projected_channels();
        let values = heads.value_channels();
        Self {
            projections: if config.layout().has_fused_delta {
                vec![
                    projection("qkvz", projected + values),
                    projection("ba", 2 * heads.value_heads),
                ]
            } else {
                vec![
                    projection("qkv", projected),
                    projection("z", values),
                    projection("b", heads.value_heads),
                    projection("a", heads.value_heads),
                ]
            },
            taps: part("conv1d.weight", &[projected, 1, DeltaHeads::TAPS]),
            decay_bias: part("dt_bias", &[heads.value_heads]),
            log_rates: part("A_log", &[heads.value_heads]),
            head_norm: part("norm.weight", &[heads.dim]),
            o: part("out_proj.weight", &[config.width, values]),
        }
    }
}

/// Returns the tensors that a hybrid adds to layer `l`, whose ordinary ones are in `layer`.
pub(super) fn locate(
    config: &DecoderSpec,
    l: usize,
    layer: &DecoderLayerTensors,
) -> Vec<TensorRef> {
    let Some(heads) = config.delta_heads(l) else {
        return Vec::from_iter(shared_gate(config, l));
    };
    let delta = DeltaTensors::locate(config, l, heads);
    let mut tensors = delta.projections;
    tensors.extend([delta.taps, delta.decay_bias, delta.log_rates]);
    tensors.extend([delta.head_norm, delta.o, layer.attn_norm.clone()]);
    tensors
}

/// Makes the queries of gated attention the whole tensor that also holds the gate.
pub(super) fn locate_gated_queries(layer: &mut DecoderLayerTensors) {
    layer.q.shape[0] *= 2;
    layer.q.rows.end *= 2;
}

/// Returns the location of the gate of layer `l`, if that is a shared expert with one.
fn shared_gate(config: &DecoderSpec, l: usize) -> Option<TensorRef> {
    let part = config.feed_forward_part(l)?;
    let name = part_name(
        part.layer,
        &format!("{}.weight", config.layout().shared_gate?),
    );
    (part.block == Block::SharedExpert).then(|| whole_tensor(name, &[1, config.width]))
}

/// Separates a tensor that repeats a group of N parts, which have these numbers of values.
fn ungroup<const N: usize>(fused: &[f32], lengths: [usize; N]) -> [Vec<f32>; N] {
    let mut parts = [const { Vec::new() }; N];
    for mut group in fused.chunks_exact(lengths.iter().sum()) {
        for (part, length) in parts.iter_mut().zip(lengths) {
            part.extend_from_slice(&group[..length]);
            group = &group[length..];
        }
    }
    parts
}

impl FloatLayer {
    /// Moves the output gate out of `q`, where each head's gate follows its query.
    pub(super) fn separate_output_gate(&mut self, config: &DecoderSpec) {
        [self.q, self.output_gate] = ungroup(&self.q, [config.head_dim * config.width; 2]);
    }
}

impl FloatDecoder {
    /// Reads the delta slice `l`.
    pub(super) fn read_delta(
        &self,
        l: usize,
        heads: DeltaHeads,
    ) -> Result<FloatLayer, ImportError> {
        let width = self.config.width;
        let tensors = DeltaTensors::locate(&self.config, l, heads);
        let read = |index: usize| self.read(&tensors.projections[index]);
        let [qkv, output_gate, strengths, decays] = if self.config.layout().has_fused_delta {
            // The rows of each key head are followed by those of its value heads.
            let key = heads.dim * width;
            let values = heads.group() * key;
            let [q, k, v, z] = ungroup(&read(0)?, [key, key, values, values]);
            let [b, a] = ungroup(&read(1)?, [heads.group() * width; 2]);
            [[q, k, v].concat(), z, b, a]
        } else {
            [read(0)?, read(1)?, read(2)?, read(3)?]
        };
        // Unlike all other gains of the model, those of the heads' norm are stored as they are.
        let gains = self.read(&tensors.head_norm)?;
        let mut o = self.read(&tensors.o)?;
        for (weight, gain) in o.iter_mut().zip(gains.iter().cycle()) {
            *weight *= gain;
        }
        Ok(FloatLayer {
            attn_norm: self.read_gain(&self.layers[l].attn_norm)?,
            o,
            output_gate,
            delta: Some(FloatDelta {
                heads,
                qkv,
                taps: self.read(&tensors.taps)?,
                gates: [decays, strengths].concat(),
                decay_bias: self.read(&tensors.decay_bias)?,
                log_rates: self.read(&tensors.log_rates)?,
            }),
            ..FloatLayer::default()
        })
    }

    /// Turns a shared expert with a gate into the first of two experts, whose logit is the gate.
    /// The second has only zeros, so the softmax gives the first the gate's sigmoid.
    pub(super) fn read_shared_gate(
        &self,
        l: usize,
        weights: &mut FloatLayer,
    ) -> Result<(), ImportError> {
        let Some(mut router) = self.read_optional(&shared_gate(&self.config, l))? else {
            return Ok(());
        };
        for stack in [
            &mut weights.gate,
            &mut weights.up,
            &mut weights.down,
            &mut router,
        ] {
            stack.resize(2 * stack.len(), 0.0);
        }
        weights.gate.extend(router);
        Ok(())
    }
}
