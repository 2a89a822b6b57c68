//! Runs a float layer over the calibration text a second time, once the weights of the tokens'
//! errors are known, and derives what rounding needs.

use super::basis::FloatModel;
use super::block_feedback::BlockFeedback;
use super::dense_block::{self, BlockObservations};
use super::experts::ExpertInputs;
use super::post_norm::BranchOutput;
use super::scan::{LayerCalibration, ResidualStreams, stream_stats};
use crate::graph::decoder::{FloatDelta, FloatLayer};
use crate::graph::decoder_forward::{self, Stage, branch_inputs};
use crate::graph::delta::DeltaRanges;

/// The statistics of a layer's inner values. The default has no error feedback.
#[derive(Default)]
pub(super) struct Observations {
    /// The outputs of `o` and `down`, if norms follow them.
    pub branch_outputs: [BranchOutput; 2],
    /// Error feedback for queries and keys, unless they are rounded to nearest.
    pub query_key_feedback: Option<BlockFeedback>,
    pub delta: DeltaRanges,
    pub o_feedback: BlockFeedback,
    /// One entry for each expert.
    pub down_feedback: Vec<BlockFeedback>,
    pub dense_block: Option<Box<BlockObservations>>,
}

impl Observations {
    /// Runs `layer`, which has the given `index`, on the hidden states that enter it.
    pub(crate) fn new(
        float: FloatModel<'_>,
        index: usize,
        layer: &FloatLayer,
        input: &ResidualStreams,
        calibration: &LayerCalibration,
    ) -> Self {
        if let Some(observed) = dense_block::observe(float, index, layer, input, calibration) {
            return observed;
        }
        let config = &float.graph.config.layer_config(index);
        if let Some(delta) = &layer.delta {
            return Self::of_delta(float, layer, delta, input, &calibration.token_weights[0]);
        }
        let mut out = Self::default();
        let mut expert_inputs = config
            .experts()
            .map(|experts| ExpertInputs::new(experts.count));
        let run = |(x, token_weights): (&Vec<f32>, &Vec<f64>)| {
            let tokens = token_weights.len();
            if let Some(inputs) = &mut expert_inputs {
                let (mix, routed) = decoder_forward::routes(config, index, layer, x, tokens);
                inputs.add(&routed, token_weights);
                return [mix, Vec::new()];
            }
            if !config.post_norms {
                return branch_inputs(config, index, layer, x, tokens);
            }
            let mut inputs = [Vec::new(), Vec::new()];
            let mut observe = |_, stage, values: &[f32], _| match stage {
                Stage::Mix => inputs[0] = values.to_vec(),
                Stage::Gate | Stage::Product => inputs[1] = values.to_vec(),
                _ => BranchOutput::observe(&mut out.branch_outputs, config, stage, values),
            };
            decoder_forward::layer(config, index, layer, x, tokens, &mut observe);
            inputs
        };
        let in_stream = &calibration.token_weights;
        let (mix, inner): (Vec<_>, Vec<_>) = input
            .iter()
            .zip(&in_stream[1])
            .map(run)
            .map(Into::into)
            .unzip();
        let token_weights = [0, 1].map(|i| out.branch_outputs[i].token_weights(&in_stream[i]));
        if config.has_attention(index) {
            out.o_feedback = BlockFeedback::new(&mix, &token_weights[0], float.damping());
            // A QK norm leaves the projections all their bits. With latents, feedback would move
            // weights outside a row's part.
            let is_plain = !config.qk_norm && config.extras.latents.is_none();
            out.query_key_feedback =
                (float.is_refined() && is_plain).then(|| norm_feedback(float, input));
        }
        if config.has_feed_forward(index) {
            out.down_feedback = match expert_inputs {
                Some(inputs) => inputs.into_feedback(float.damping()),
                None => vec![BlockFeedback::new(
                    &inner,
                    &token_weights[1],
                    float.damping(),
                )],
            };
        }
        out
    }

    fn of_delta(
        float: FloatModel<'_>,
        layer: &FloatLayer,
        delta: &FloatDelta,
        input: &ResidualStreams,
        token_weights: &[Vec<f64>],
    ) -> Self {
        let config = &float.graph.config;
        let mut out = Self::default();
        let mut mixes = Vec::new();
        for (x, weights) in input.iter().zip(token_weights) {
            let (mix, ranges) = decoder_forward::delta_mix(config, layer, delta, x, weights.len());
            out.delta.include(&ranges);
            mixes.push(mix);
        }
        out.o_feedback = BlockFeedback::new(&mixes, token_weights, float.damping());
        out
    }
}

/// Returns the error feedback for a matrix that reads the RMSNorm of `streams`. Weighting a token
/// by the inverse of its squared length normalises it.
pub(super) fn norm_feedback(float: FloatModel<'_>, streams: &ResidualStreams) -> BlockFeedback {
    let config = &float.graph.config;
    let eps = (config.norm_eps * config.width as f64).max(f32::MIN_POSITIVE.into());
    let weights = |x: &Vec<f32>| {
        let (_, squares) = stream_stats(x, x.len() / config.width, false);
        squares.iter().map(|square| 1.0 / (square + eps)).collect()
    };
    BlockFeedback::new(
        streams,
        &streams.iter().map(weights).collect::<Vec<_>>(),
        float.damping(),
    )
}
