//! Locates and lays out the matrices of an int16 decoder's layer with features.

use super::{Matrix, int16_slot, split_into_digits};
use obelysk_protocol::circuit::descriptor::{
    DenseBlock, Experts, FeatureMatrix, Int16Layer, Int16Model,
};

/// The matrices of a layer, packed or not, whose number has been checked.
#[derive(Clone)]
pub struct LayerMatrices<'a, M> {
    /// `q`, `k`, `v` and `o`, if the layer has attention.
    attention: &'a [M],
    /// `gate`, any `up`, and `down`, if it has a feed-forward block.
    feed_forward: &'a [M],
    kinds: Vec<FeatureMatrix>,
    features: &'a [M],
}

impl<'a, M> LayerMatrices<'a, M> {
    /// Splits the matrices of `layer` by their roles.
    pub fn new(model: &Int16Model, layer: &Int16Layer, matrices: &'a [M]) -> Self {
        let (attention, rest) =
            matrices.split_at(usize::from(layer.has_attention()) * int16_slot::GATE);
        let count = 2 + usize::from(layer.gated.is_some());
        let (feed_forward, features) = rest.split_at(usize::from(layer.has_feed_forward()) * count);
        let kinds = layer
            .feature_matrices(model)
            .into_iter()
            .map(|(kind, _)| kind)
            .collect();
        Self {
            attention,
            feed_forward,
            kinds,
            features,
        }
    }

    /// Returns the projections to queries, keys and values.
    pub fn qkv(&self) -> [&'a M; 3] {
        int16_slot::QKV.map(|slot| &self.attention[slot])
    }

    /// Returns attention's output projection.
    pub fn o(&self) -> &'a M {
        &self.attention[int16_slot::O]
    }

    /// Returns `gate`, followed by `up` if the block is gated.
    pub fn gate_and_up(&self) -> &'a [M] {
        &self.feed_forward[..self.feed_forward.len() - 1]
    }

    /// Returns the first projection of the feed-forward block.
    pub fn gate(&self) -> &'a M {
        &self.gate_and_up()[0]
    }

    /// Returns the second projection of a gated block.
    pub fn up(&self) -> &'a M {
        &self.gate_and_up()[1]
    }

    /// Returns the feed-forward block's output projection.
    pub fn down(&self) -> &'a M {
        &self.feed_forward[self.feed_forward.len() - 1]
    }

    /// Returns the matrix of a feature, which the layer must have.
    pub fn feature(&self, kind: FeatureMatrix) -> &'a M {
        &self.features[self.position(kind)]
    }

    /// Returns the dense block beside the experts, which the layer must have, as the matrices of a
    /// feed-forward slice.
    pub fn dense_block(&self) -> Self {
        let first = self.position(FeatureMatrix::DenseGate);
        Self {
            attention: &[],
            feed_forward: &self.features[first..][..DenseBlock::MATRICES.len()],
            kinds: Vec::new(),
            features: &[],
        }
    }

    fn position(&self, kind: FeatureMatrix) -> usize {
        self.kinds
            .iter()
            .take_while(|&&other| other != kind)
            .count()
    }
}

/// Stacks experts of `inputs` inputs along the input axis, with zero padding between them.
/// `weights` is indexed by `[expert][output][input]`.
pub(crate) fn stacked_matrix(name: &str, inputs: usize, outputs: usize, weights: &[i16]) -> Matrix {
    let stride = Experts::stride(inputs);
    let stacked_inputs = weights.len() / (inputs * outputs) * stride;
    let [data, high] = [0, 1].map(|digit| {
        let mut digits = vec![0; stacked_inputs * outputs];
        for (i, row) in weights.chunks_exact(inputs).enumerate() {
            let start = i % outputs * stacked_inputs + i / outputs * stride;
            for (out, &weight) in digits[start..].iter_mut().zip(row) {
                *out = split_into_digits(weight)[digit];
            }
        }
        digits
    });
    Matrix {
        name: name.to_owned(),
        inputs: stacked_inputs,
        outputs,
        data,
        high,
    }
}

/// Builds a router from one row of weights per expert. The experts are padded with zeros, and then
/// repeated to fill a tile.
pub(crate) fn router_matrix(model: &Int16Model, experts: Experts, weights: &[i16]) -> Matrix {
    let width = model.width as usize;
    let mut padded = weights.to_vec();
    padded.resize(experts.padded_count() * width, 0);
    let rows = padded.repeat((1usize << model.tile_n_log).div_ceil(experts.padded_count()));
    Matrix::from_int16(
        FeatureMatrix::Router.name(),
        width,
        rows.len() / width,
        &rows,
    )
}

/// Builds the experts' gate or up biases from values that are indexed by `[expert][channel]`.
pub(crate) fn expert_bias_matrix(
    model: &Int16Model,
    layer: &Int16Layer,
    kind: FeatureMatrix,
    biases: &[i16],
) -> Matrix {
    let outputs = layer.inner_width(model) as usize;
    let inputs = (biases.len() / outputs)
        .next_power_of_two()
        .max(1 << model.tile_k_log);
    let bias = |i: usize| {
        biases
            .get(i % inputs * outputs + i / inputs)
            .copied()
            .unwrap_or(0)
    };
    let weights: Vec<i16> = (0..inputs * outputs).map(bias).collect();
    Matrix::from_int16(kind.name(), inputs, outputs, &weights)
}
