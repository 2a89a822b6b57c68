//! Runs a mixture of experts in floating point. Each expert computes only the tokens that are
//! routed to it.
//!
//! A token has one *slot* for each of its active experts, in descending order of the router's
//! logits. A tie goes to the expert with the smaller index. For a slice, every `config`
//! here is the [layer's](DecoderSpec::layer_config).

use super::decoder::FloatLayer;
use super::decoder_forward::activate_all;
use super::matmul::PackedMatrix;
use crate::import::{DecoderSpec, ExpertConfig, ExpertGroups};

/// The matrices of one expert, with one row per output.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub(crate) struct ExpertWeights<'a> {
    /// Gate projection, `[ffn, d]`.
    pub gate: &'a [f32],
    /// Up projection, `[ffn, d]`.
    pub up: &'a [f32],
    /// Down projection, `[d, ffn]`.
    pub down: &'a [f32],
}

/// The biases of a mixture of experts.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub(crate) struct ExpertBiases<'a> {
    /// Biases of the gate projections, `[experts, ffn]`.
    pub gate: &'a [f32],
    /// Biases of the up projections, `[experts, ffn]`.
    pub up: &'a [f32],
    /// Biases of the router, `[experts]`.
    pub router: &'a [f32],
}

impl FloatLayer {
    /// Returns the biases of the experts and the router, if the layer has any.
    #[must_use]
    pub(crate) fn expert_biases(&self, config: &DecoderSpec) -> Option<ExpertBiases<'_>> {
        let count = config.experts().filter(|experts| experts.has_biases)?.count;
        let (gate, rest) = self
            .gate_bias
            .as_ref()?
            .split_at_checked(count * config.ffn)?;
        let (up, rest) = rest.split_at_checked(gate.len())?;
        Some(ExpertBiases {
            gate,
            up,
            router: rest.get(..count)?,
        })
    }

    /// Returns the router, `[experts, d]`. It is empty in a dense layer.
    #[must_use]
    pub(crate) fn router(&self, config: &DecoderSpec) -> &[f32] {
        let count = config.experts().map_or(0, |experts| experts.count);
        &self.gate[self.gate.len() - count * config.width..]
    }

    /// Returns the matrices of expert `index`, which must be less than the number of experts.
    #[must_use]
    pub(crate) fn expert(&self, config: &DecoderSpec, index: usize) -> ExpertWeights<'_> {
        let len = config.ffn * config.width;
        let [gate, up, down] =
            [&self.gate, &self.up, &self.down].map(|stack| &stack[index * len..][..len]);
        ExpertWeights { gate, up, down }
    }
}

/// The routes of a sequence's tokens, and their experts' values up to the down projection. The
/// token is the fastest index.
#[derive(Clone, Debug, Default)]
pub struct Routed {
    /// The chosen experts, `slots x tokens`.
    pub experts: Vec<usize>,
    /// Their routing weights, `slots x tokens`.
    pub weights: Vec<f32>,
    /// The gate before its activation, `slots x ffn x tokens`. It includes a routing weight that
    /// [scales the input](ExpertConfig::scales_input).
    pub gate_pre: Vec<f32>,
    /// The gate after its activation, `slots x ffn x tokens`.
    pub gate: Vec<f32>,
    /// The output of the up projection, after any clamp and without the routing weight,
    /// `slots x ffn x tokens`.
    pub up: Vec<f32>,
    /// The input of the down projection: routing weight times gate times up,
    /// `slots x ffn x tokens`.
    pub product: Vec<f32>,
    ffn: usize,
    tokens: usize,
    /// The tokens of each expert.
    batches: Vec<Batch>,
}

/// The tokens that are routed to one expert.
#[derive(Clone, Debug, Default)]
struct Batch {
    tokens: Vec<usize>,
    /// For each token, the index of its slot's first channel in a `slots x ffn x tokens` tensor.
    starts: Vec<usize>,
}

/// Routes the tokens of `normed`, the `d x tokens` input of the feed-forward block, and runs their
/// experts up to the down projection. The result is empty for a dense layer.
#[must_use]
pub fn route(config: &DecoderSpec, layer: &FloatLayer, normed: &[f32], tokens: usize) -> Routed {
    let Some(experts) = config.experts().filter(|_| tokens > 0) else {
        return Routed::default();
    };
    let biases = layer.expert_biases(config);
    let logits = PackedMatrix::new(normed, tokens)
        .apply_weights(layer.router(config), biases.map(|biases| biases.router));
    let mut routed = Routed::choose(experts, &logits, &layer.choice_bias, config.ffn);
    let mut gate = vec![0f32; experts.active * config.ffn * tokens];
    let mut up = gate.clone();
    for (index, batch) in routed.used_batches() {
        let expert = layer.expert(config, index);
        let inputs = routed.gather(normed, &batch.tokens, config.width);
        let packed = PackedMatrix::new(&inputs, batch.tokens.len());
        for (matrix, bias, out) in [
            (expert.gate, biases.map(|biases| biases.gate), &mut gate),
            (expert.up, biases.map(|biases| biases.up), &mut up),
        ] {
            let bias = bias.map(|all| &all[index * config.ffn..][..config.ffn]);
            routed.scatter_add(&packed.apply_weights(matrix, bias), &batch.starts, out);
        }
    }
    if experts.scales_input {
        routed.apply_routing_weights(&mut gate);
    }
    routed.gate_pre = gate.clone();
    if let Some(swiglu) = config.clamped_swiglu() {
        let [min, max] = swiglu.up_range().map(|limit| limit as f32);
        gate.iter_mut()
            .for_each(|g| *g = swiglu.gate(f64::from(*g)) as f32);
        up.iter_mut().for_each(|u| *u = u.clamp(min, max));
    } else {
        activate_all(config.activation, &mut gate);
    }
    let mut product: Vec<f32> = gate.iter().zip(&up).map(|(g, u)| g * u).collect();
    routed.apply_routing_weights(&mut product);
    Routed {
        gate,
        up,
        product,
        ..routed
    }
}

/// Sorts the experts by affinity, and keeps the groups whose two best have the largest sums.
fn rank_in_groups(ranking: &mut Vec<usize>, groups: ExpertGroups, affinity: impl Fn(usize) -> f64) {
    let affinities: Vec<f64> = (0..ranking.len()).map(affinity).collect();
    ranking.sort_by(|&a, &b| affinities[b].total_cmp(&affinities[a]));
    let sum = |group: usize| -> f64 {
        let members = ranking.iter().filter(|&e| e % groups.count == group);
        members.take(2).map(|&e| affinities[e]).sum()
    };
    let mut best: Vec<usize> = (0..groups.count).collect();
    best.sort_by(|&a, &b| sum(b).total_cmp(&sum(a)));
    ranking.retain(|e| best[..groups.active].contains(&(e % groups.count)));
}

impl Routed {
    /// Returns the inputs of one expert's down projection, `ffn x` the tokens of that expert.
    #[must_use]
    pub(crate) fn down_inputs(&self, expert: usize) -> Vec<f32> {
        self.batches.get(expert).map_or_else(Vec::new, |batch| {
            self.gather(&self.product, &batch.starts, self.ffn)
        })
    }

    /// Returns the sum of the experts' down projections, `d x tokens`.
    pub(super) fn output(&self, config: &DecoderSpec, layer: &FloatLayer) -> Vec<f32> {
        let mut out = vec![0f32; config.width * self.tokens];
        for (index, batch) in self.used_batches() {
            let values = PackedMatrix::new(&self.down_inputs(index), batch.tokens.len())
                .apply_weights(layer.expert(config, index).down, None);
            self.scatter_add(&values, &batch.tokens, &mut out);
        }
        out
    }

    /// Chooses each token's experts and their weights from the router's `experts x tokens` logits.
    fn choose(experts: ExpertConfig, logits: &[f32], choice_bias: &[f32], ffn: usize) -> Self {
        let tokens = logits.len() / experts.count;
        let mut routed = Self {
            experts: vec![0; experts.active * tokens],
            weights: vec![0.0; experts.active * tokens],
            ffn,
            tokens,
            batches: vec![Batch::default(); experts.count],
            ..Self::default()
        };
        for t in 0..tokens {
            let logit = |expert: usize| f64::from(logits[expert * tokens + t]);
            let mut ranking: Vec<usize> = (0..experts.count).collect();
            let sigmoid = |expert: usize| 1.0 / (1.0 + libm::exp(-logit(expert)));
            if let Some(groups) = experts.sigmoid_groups {
                rank_in_groups(&mut ranking, groups, |e| {
                    sigmoid(e) + f64::from(choice_bias[e])
                });
            } else {
                ranking.sort_by(|&a, &b| logit(b).total_cmp(&logit(a)));
            }
            if experts.renormalise {
                ranking.truncate(experts.active);
            }
            let share = |expert: usize| match experts.sigmoid_groups {
                Some(_) => sigmoid(expert).max(f64::MIN_POSITIVE),
                None => libm::exp(logit(expert) - logit(ranking[0])),
            };
            let mut total: f64 = ranking.iter().copied().map(share).sum();
            if experts.scales_input {
                // The sigmoid is the softmax against a logit of zero.
                total += libm::exp(-logit(ranking[0]));
            }
            for (slot, &expert) in ranking.iter().take(experts.active).enumerate() {
                routed.experts[slot * tokens + t] = expert;
                routed.weights[slot * tokens + t] = (share(expert) / total) as f32;
                routed.batches[expert].tokens.push(t);
                routed.batches[expert].starts.push(slot * ffn * tokens + t);
            }
        }
        routed
    }

    /// Multiplies `slots x ffn x tokens` values by their slots' weights.
    fn apply_routing_weights(&self, values: &mut [f32]) {
        for (row, values) in values.chunks_exact_mut(self.tokens).enumerate() {
            let weights = &self.weights[row / self.ffn * self.tokens..];
            values.iter_mut().zip(weights).for_each(|(v, w)| *v *= w);
        }
    }

    /// Iterates over the experts that have tokens.
    fn used_batches(&self) -> impl Iterator<Item = (usize, &Batch)> {
        let batches = self.batches.iter().enumerate();
        batches.filter(|(_, batch)| !batch.tokens.is_empty())
    }

    /// Copies the columns of `channels` values that begin at `starts`.
    fn gather(&self, values: &[f32], starts: &[usize], channels: usize) -> Vec<f32> {
        let mut out = Vec::with_capacity(channels * starts.len());
        for channel in 0..channels {
            out.extend(
                starts
                    .iter()
                    .map(|start| values[start + channel * self.tokens]),
            );
        }
        out
    }

    /// Adds the columns of `values` to the columns of `out` that begin at `starts`.
    fn scatter_add(&self, values: &[f32], starts: &[usize], out: &mut [f32]) {
        for (channel, row) in values.chunks_exact(starts.len()).enumerate() {
            for (start, value) in starts.iter().zip(row) {
                out[start + channel * self.tokens] += value;
            }
        }
    }
}
