//! Runs a dense block beside a layer's experts in floating point, and sums the two outputs.

use super::{FeedForwardInput, Stage, down_input, norm, stream_after_attention};
use crate::graph::decoder::{FloatDenseBlock, FloatLayer};
use crate::graph::experts::{self, Routed};
use crate::graph::matmul::PackedMatrix;
use crate::import::DecoderSpec;

/// The values of both blocks for one sequence, each `channels x tokens`.
pub(crate) struct BlockValues {
    /// The input of the dense block's down projection.
    pub dense_inner: Vec<f32>,
    /// The outputs of the dense block and of the experts, before their norms.
    pub outputs: [Vec<f32>; 2],
    /// The sum of their norms.
    pub sum: Vec<f32>,
}

impl BlockValues {
    /// Runs the dense block on `normed`, and adds the output of the `experts`. `observe` receives
    /// the block's inner stages.
    pub(super) fn new(
        config: &DecoderSpec,
        block: &FloatDenseBlock,
        normed: &[f32],
        experts: Vec<f32>,
        observe: &mut dyn FnMut(Stage, &[f32]),
    ) -> Self {
        let tokens = normed.len() / config.width;
        let dense_inner = down_input(config, &block.layer, normed, tokens, observe);
        let dense = PackedMatrix::new(&dense_inner, tokens).apply_weights(&block.layer.down, None);
        let outputs = [dense, experts];
        let gains = block.gains();
        let [mut sum, other] =
            [0, 1].map(|i| norm(config, config.norm_eps, &outputs[i], gains[i], None, tokens));
        sum.iter_mut().zip(other).for_each(|(a, b)| *a += b);
        Self {
            dense_inner,
            outputs,
            sum,
        }
    }

    /// Runs layer `l` on the stream `x` up to that sum, and also returns the routes. `observe`
    /// receives the stages of attention.
    pub(crate) fn of_layer(
        config: &DecoderSpec,
        l: usize,
        weights: &FloatLayer,
        block: &FloatDenseBlock,
        x: &[f32],
        observe: &mut dyn FnMut(Stage, &[f32]),
    ) -> (Self, Routed) {
        let tokens = x.len() / config.width;
        let mid = stream_after_attention(config, l, weights, x, tokens, observe);
        let normed = FeedForwardInput::new(config, l, weights, x, &mid, tokens).normed;
        let routed = experts::route(config, weights, &normed, tokens);
        let output = routed.output(config, weights);
        let values = Self::new(config, block, &normed, output, &mut |_, _| ());
        (values, routed)
    }
}
