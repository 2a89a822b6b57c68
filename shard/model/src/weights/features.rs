//! Locates and lays out the matrices of an int16 decoder's layer with features.

use super::{Matrix, int16_slot, split_into_digits};
use obelysk_protocol::circuit::descriptor::{Experts, FeatureMatrix, Int16Layer, Int16Model};

/// The matrices of a layer, packed or not, whose number has been checked.
pub(crate) struct LayerMatrices<'a, M> {
    /// The matrices from `q` to `down`, indexed by [`int16_slot`].
    pub projections: &'a [M],
    kinds: Vec<FeatureMatrix>,
    features: &'a [M],
}

impl<'a, M> LayerMatrices<'a, M> {
    pub fn new(model: &Int16Model, layer: &Int16Layer, matrices: &'a [M]) -> Self {
        let down = int16_slot::UP + usize::from(layer.gated.is_some());
        let (projections, features) = matrices.split_at(down + 1);
        let kinds = model
            .feature_matrices(layer)
            .into_iter()
            .map(|(kind, _)| kind)
            .collect();
        Self {
            projections,
            kinds,
            features,
        }
    }

    pub fn down(&self) -> &'a M {
        &self.projections[self.projections.len() - 1]
    }

    /// Returns the matrix of a feature, which the layer must have.
    pub fn feature(&self, kind: FeatureMatrix) -> &'a M {
        &self.features[self
            .kinds
            .iter()
            .take_while(|&&other| other != kind)
            .count()]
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
