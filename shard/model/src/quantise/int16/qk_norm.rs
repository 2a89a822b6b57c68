//! Quantises queries and keys that pass through a norm. The norm cancels the scale of its input, so
//! the projections take their finest scales, and the gains alone set the unit of a score.

use super::super::{QuantiseError, norm_unit};
use super::attention::{QueryKey, proof_order};
use super::balance::query_key_factors;
use super::folded::{finest_scale, round_biases};
use super::normed_projection::NormedProjection;
use super::scores::ScoreFormat;
use super::{LayerContext, integer_epsilon};
use crate::check::int16::gains::max_normed_score;
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, QkNorm};
use obelysk_protocol::circuit::int16::{READER_TOP, score_bound};

/// Accumulator units in one unit of a norm's input, which is 256 times the 16-bit output.
pub(super) const NORM_INPUT_UNIT: f64 = 128.0;

impl LayerContext<'_> {
    /// Quantises the query and key `projections`, and the `gains` of their norms.
    pub(crate) fn quantise_normed_query_key(
        &self,
        projections: [NormedProjection<'_>; 2],
        gains: [&[f32]; 2],
    ) -> Result<QueryKey, QuantiseError> {
        let per_head = gains[0].len() == self.config.head_dim;
        let scales = projections.each_ref().map(|projection| {
            self.publishable_scale(finest_scale(
                &projection.matrix,
                &projection.bias,
                READER_TOP,
            ))
        });
        let eps = [0, 1].map(|i| {
            integer_epsilon(
                self.config.norm_eps,
                gains[i].len(),
                scales[i] / NORM_INPUT_UNIT,
            )
        });
        let gains = self.balanced_gains(gains);
        let gain_one = 1 << QkNorm::GAIN_LOG;
        for scores in ScoreFormat::candidates(self.config) {
            let scale = f64::from(gain_one) * (self.score_factor() / scores.unit).sqrt();
            let [q, k]: [Vec<i32>; 2] = gains.each_ref().map(|gains| {
                gains
                    .iter()
                    .map(|gain| (gain * scale).round_ties_even() as i32)
                    .collect()
            });
            if q.iter()
                .chain(&k)
                .all(|gain| (-gain_one..gain_one).contains(gain))
                && max_normed_score(self.descriptor, &q, &k) <= score_bound(scores.shift) as f64
            {
                return Ok(QueryKey {
                    matrices: [0, 1].map(|i| {
                        let matrix = &projections[i].matrix;
                        matrix.round(["q", "k"][i], scales[i], matrix.outputs())
                    }),
                    biases: [0, 1].map(|i| round_biases(&projections[i].bias, scales[i])),
                    scores,
                    norm: Some(QkNorm::new(per_head, eps)),
                    gains: vec![
                        crate::gains::matrix(self.descriptor, FeatureMatrix::QGain, &q),
                        crate::gains::matrix(self.descriptor, FeatureMatrix::KGain, &k),
                    ],
                });
            }
        }
        Err(self.scale_error("q and k"))
    }

    /// Returns the factor on the integer norm's output for every channel of the queries and of the
    /// keys, in proof order. Trained models often pair a large key gain with a small query gain.
    fn balanced_gains(&self, gains: [&[f32]; 2]) -> [Vec<f64>; 2] {
        let descriptor = self.descriptor;
        let heads = [descriptor.heads, descriptor.kv_heads];
        let gains: [Vec<f64>; 2] = [0, 1].map(|i| {
            let unit = norm_unit(gains[i].len());
            let repeated = gains[i].iter().map(|&gain| f64::from(gain) * unit).cycle();
            repeated
                .take((heads[i] * descriptor.head_dim) as usize)
                .collect()
        });
        let factors = query_key_factors(self.config, &gains[0], &gains[1]);
        [0, 1].map(|i| {
            proof_order(descriptor, heads[i], descriptor.qk_part_log())
                .into_iter()
                .map(|channel| gains[i][channel] * f64::from(factors[i][channel]))
                .collect()
        })
    }
}
