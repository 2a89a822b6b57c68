//! Scales down the scores of saturated attention heads. All heads of a layer share one unit, which
//! the largest possible score sets. A head whose scores run into the thousands thus costs all
//! others their precision, although it would pick almost the same keys with smaller scores.
//!
//! This is an approximation, like rounding. It is used only where calibration shows that it removes
//! much more error than it adds.

use super::balance::scale_outputs;
use super::scan::ResidualStreams;
use super::scores::SCORE_FRACTION;
use crate::check::int16::singular_value_bound;
use crate::graph::decoder::FloatLayer;
use crate::graph::decoder_forward::{Stage, attention_block, attention_output};
use crate::import::DecoderSpec;
use crate::quantise::norm_unit;
use crate::tables::NORM_L2;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::int16::score_bound;

/// The score shift from which scores are precise enough to be left alone.
const SUFFICIENT_SHIFT: u8 = 5;
/// Factor by which scaling must lower the squared error of attention's output.
const MIN_GAIN: f64 = 2.0;
/// Share of the bound on scores that a scaled head takes. The rest covers rounding.
const MARGIN: f64 = 0.98;
/// Queries and keys are rounded in their weights, and before and after their rotation. One rounding
/// of this many units has about the same error.
const ROUNDING_UNITS: f64 = 1.6;

/// One score shift, with what it takes to reach it.
struct Candidate {
    shift: u8,
    /// The factor on both the queries and the keys of each key/value head.
    factors: Vec<f32>,
    /// Weighted squared error of attention's output in calibration.
    error: f64,
}

/// Scales the saturated heads of layer `index`, if that pays. Its norm's gain must be folded in.
pub(super) fn soften(
    config: &DecoderSpec,
    index: usize,
    layer: &mut FloatLayer,
    input: &ResidualStreams,
    token_weights: &[Vec<f64>],
) {
    if !config.has_attention(index)
        || config.qk_norm
        || config.score_cap.is_some()
        || config.extras.latents.is_some()
    {
        return;
    }
    let mut candidates = list_candidates(&score_bounds(config, layer));
    if candidates.len() < 2 {
        return;
    }
    for (x, weights) in input.iter().zip(token_weights) {
        let tokens = weights.len();
        let [mut q, mut k, mut v, mut exact] = [const { Vec::new() }; 4];
        attention_block(
            config,
            index,
            layer,
            x,
            tokens,
            &mut |stage, values| match stage {
                Stage::Q => q = values.to_vec(),
                Stage::K => k = values.to_vec(),
                Stage::V => v = values.to_vec(),
                Stage::AttnOut => exact = values.to_vec(),
                _ => (),
            },
        );
        for candidate in &mut candidates {
            let [q, k] = [&q, &k].map(|values| candidate.round(config, values));
            let found = attention_output(
                config,
                index,
                layer,
                [&q, &k, &v],
                &[],
                tokens,
                &mut |_, _| (),
            );
            for ((found, exact), weight) in found.iter().zip(&exact).zip(weights.iter().cycle()) {
                candidate.error += weight * f64::from(found - exact).powi(2);
            }
        }
    }
    let best = candidates.iter().min_by(|a, b| a.error.total_cmp(&b.error));
    if let Some(best) = best.filter(|best| MIN_GAIN * best.error < candidates[0].error) {
        let biases = layer.q_bias.iter_mut().chain(&mut layer.k_bias);
        for values in biases.chain([&mut layer.q, &mut layer.k]) {
            scale_outputs(values, None, &best.factors);
        }
    }
}

impl Candidate {
    /// Scales and rounds queries or keys, roughly as the integer model would.
    fn round(&self, config: &DecoderSpec, values: &[f32]) -> Vec<f32> {
        let step =
            (ROUNDING_UNITS * (score_unit(self.shift) / config.attention_scale).sqrt()) as f32;
        let mut values = values.to_vec();
        scale_outputs(&mut values, None, &self.factors);
        values
            .iter()
            .map(|value| (value / step).round_ties_even() * step)
            .collect()
    }
}

fn score_unit(shift: u8) -> f64 {
    2f64.powi(-SCORE_FRACTION - i32::from(shift))
}

/// Returns the shift that needs no scaling, followed by the finer ones.
fn list_candidates(bounds: &[f64]) -> Vec<Candidate> {
    let limit = |shift: u8| score_bound(shift) as f64 * score_unit(shift);
    let fits = |&shift: &u8| bounds.iter().all(|&bound| bound <= limit(shift));
    let Some(unscaled) = (1..=SUFFICIENT_SHIFT).rfind(fits) else {
        return Vec::new();
    };
    let candidate = |shift: u8| {
        let target = limit(shift) * if shift == unscaled { 1.0 } else { MARGIN };
        let factor = |bound: &f64| (target / bound).min(1.0).sqrt() as f32;
        Candidate {
            shift,
            factors: bounds.iter().map(factor).collect(),
            error: 0.0,
        }
    };
    (unscaled..=SUFFICIENT_SHIFT).map(candidate).collect()
}

/// Bounds the scores of each key/value head in nats, as the registration check will.
fn score_bounds(config: &DecoderSpec, layer: &FloatLayer) -> Vec<f64> {
    let dim = config.head_dim;
    let lengths = |matrix: &[f32], bias: &Option<Vec<f32>>| -> Vec<f64> {
        let length = |(head, weights): (usize, &[f32])| {
            let widen = |row: &[f32]| row.iter().copied().map(f64::from).collect();
            let rows: Vec<Vec<f64>> = weights.chunks_exact(config.width).map(widen).collect();
            let bias = bias.iter().flat_map(|bias| &bias[head * dim..][..dim]);
            singular_value_bound(&rows) * NORM_L2 as f64 * norm_unit(config.width)
                + bias.map(|&b| f64::from(b).powi(2)).sum::<f64>().sqrt()
        };
        matrix
            .par_chunks_exact(dim * config.width)
            .enumerate()
            .map(length)
            .collect()
    };
    let factor = config.rope_amplitude.powi(2) * config.attention_scale;
    lengths(&layer.q, &layer.q_bias)
        .chunks_exact(config.heads / config.kv_heads)
        .zip(lengths(&layer.k, &layer.k_bias))
        .map(|(queries, key)| factor * key * queries.iter().copied().fold(0.0, f64::max))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_heads_beyond_the_bound_of_a_shift_are_scaled() {
        assert_eq!(list_candidates(&[500.0, 8000.0]).len(), 1);
        let candidates = list_candidates(&[500.0, 60_000.0]);
        assert_eq!(candidates[0].shift, 2);
        assert_eq!(candidates[0].factors, [1.0, 1.0]);
        assert_eq!(candidates[2].factors[..1], [1.0]);
        assert!((16_000.0..16_368.0).contains(&(60_000.0 * candidates[2].factors[1].powi(2))));
    }
}
