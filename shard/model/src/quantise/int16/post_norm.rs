//! Quantises the norm that follows a branch (attention or the feed-forward block). The norm cancels
//! the scale of its input, so the branch gets a fixed-point format of its own, and only the gains
//! depend on the residual stream's.

use super::super::norm_unit;
use super::scan::stream_stats;
use super::stream::{StreamFormat, StreamFormatSet};
use super::{LayerContext, norm_spec};
use crate::graph::decoder_forward::Stage;
use crate::import::DecoderSpec;
use crate::weights::Matrix;
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, PostNorm};
use obelysk_protocol::circuit::int16::high_top;

/// Headroom of a branch's output beyond that of the residual stream, whose maximum varies less
/// between texts.
pub(super) const EXTRA_HEADROOM: f64 = 4.0;
/// Largest ratio of a gain to the median gain at which 16 bits suffice for the norm's output.
const MAX_PLAIN_GAIN_RATIO: f32 = 8.0;

/// Calibration statistics of a branch's output, before its norm.
#[derive(Default)]
pub(super) struct BranchOutput {
    pub max_value: f64,
    /// The square of the norm's divisor, by sequence and token.
    mean_squares: Vec<Vec<f64>>,
}

impl BranchOutput {
    /// Records one sequence's `values`, if `stage` is the input of a norm after a branch.
    pub(crate) fn observe(
        outputs: &mut [Self; 2],
        config: &DecoderSpec,
        stage: Stage,
        values: &[f32],
    ) {
        if config.post_norms && matches!(stage, Stage::AttnOut | Stage::Down) {
            outputs[usize::from(stage == Stage::Down)].record(config, values);
        }
    }

    /// Records one sequence's `values`.
    pub(crate) fn record(&mut self, config: &DecoderSpec, values: &[f32]) {
        let (largest, squares) = stream_stats(values, values.len() / config.width, false);
        let mean = |square: &f64| square / config.width as f64 + config.norm_eps;
        self.max_value = self.max_value.max(largest);
        self.mean_squares.push(squares.iter().map(mean).collect());
    }

    /// Converts the weights of tokens' errors in the residual stream into those of their errors in
    /// the branch, which a norm magnifies where the branch is small.
    pub(crate) fn token_weights(&self, in_stream: &[Vec<f64>]) -> Vec<Vec<f64>> {
        let mut weights = in_stream.to_vec();
        let mut total = 0.0;
        for (weight, square) in weights
            .iter_mut()
            .flatten()
            .zip(self.mean_squares.iter().flatten())
        {
            *weight /= square.max(f32::MIN_POSITIVE.into());
            total += *weight;
        }
        if total > 0.0 {
            weights
                .iter_mut()
                .flatten()
                .for_each(|weight| *weight /= total);
        }
        weights
    }
}

/// A norm after a branch, before rounding.
pub(super) struct FloatPostNorm<'a> {
    context: &'a LayerContext<'a>,
    matrix: FeatureMatrix,
    gains: &'a [f32],
    max_input: f64,
    /// The formats in which the branch can produce its output.
    input_formats: StreamFormatSet,
}

/// A quantised norm after a branch.
pub(super) struct QuantisedPostNorm {
    pub spec: PostNorm,
    /// The format of the branch's output.
    pub input: StreamFormat,
    pub gains: Matrix,
}

impl LayerContext<'_> {
    /// Returns the norms after attention and after the feed-forward block, if the layer has them.
    pub(crate) fn post_norms(&self) -> Option<[FloatPostNorm<'_>; 2]> {
        Some([
            FloatPostNorm {
                context: self,
                matrix: FeatureMatrix::OGain,
                gains: self.float_layer.post_attn_norm.as_deref()?,
                max_input: self.observed.branch_outputs[0].max_value,
                input_formats: self.attention_formats(),
            },
            FloatPostNorm {
                context: self,
                matrix: FeatureMatrix::DownGain,
                gains: self.float_layer.post_ffn_norm.as_deref()?,
                max_input: self.observed.branch_outputs[1].max_value,
                input_formats: (self.block_sum_formats())
                    .unwrap_or_else(|| self.feed_forward_formats()),
            },
        ])
    }
}

impl FloatPostNorm<'_> {
    /// Returns the residual stream formats for which [`Self::quantise`] succeeds.
    pub(crate) fn supported_formats(&self) -> StreamFormatSet {
        StreamFormatSet::from_predicate(|stream| {
            self.input_format(stream).is_some() && gain_shift(self.gains, stream).is_some()
        })
    }

    pub(crate) fn quantise(&self, stream: StreamFormat) -> Option<QuantisedPostNorm> {
        let input = self.input_format(stream)?;
        let shift = gain_shift(self.gains, stream)?;
        let gains: Vec<i32> = rounded_gains(self.gains, stream, shift).collect();
        let config = self.context.config;
        let mut spec = PostNorm::new(
            norm_spec(config, config.norm_eps, input.fraction).eps,
            shift,
        );
        let mut magnitudes: Vec<f32> = self.gains.iter().map(|gain| gain.abs()).collect();
        magnitudes.sort_by(f32::total_cmp);
        let limit = MAX_PLAIN_GAIN_RATIO * magnitudes[magnitudes.len() / 2];
        // With hidden weights, the descriptor must not show which layers have such gains.
        spec.keeps_fraction =
            self.context.descriptor.hidden_weights || magnitudes.last() > Some(&limit);
        Some(QuantisedPostNorm {
            spec,
            input,
            gains: crate::gains::matrix(self.context.descriptor, self.matrix, &gains),
        })
    }

    /// Returns the finest format for the branch's output. It has as many bits as the stream.
    fn input_format(&self, stream: StreamFormat) -> Option<StreamFormat> {
        StreamFormat::candidates(self.gains.len(), self.max_input * EXTRA_HEADROOM, 0.0)
            .find(|&format| format.bits == stream.bits && self.input_formats.contains(format))
    }
}

/// Returns the largest shift that the circuit allows and for which the gains fit their limbs.
pub(super) fn gain_shift(gains: &[f32], stream: StreamFormat) -> Option<u8> {
    let limit = 1 << (PostNorm::LOW_LOG + PostNorm::HIGH_LOG);
    let fits = |&shift: &u8| {
        high_top(stream.bits, &PostNorm::new(0, shift).addition()) > 0
            && rounded_gains(gains, stream, shift).all(|gain| gain.unsigned_abs() < limit)
    };
    (0..u8::MAX).take_while(fits).last()
}

/// Rounds the gains of a norm whose output is added to `stream`.
pub(super) fn rounded_gains(
    gains: &[f32],
    stream: StreamFormat,
    shift: u8,
) -> impl Iterator<Item = i32> {
    let scale =
        norm_unit(gains.len()) * 2f64.powi(stream.fraction + i32::from(PostNorm::LOW_LOG + shift));
    gains
        .iter()
        .map(move |&gain| (f64::from(gain) * scale).round_ties_even() as i32)
}
