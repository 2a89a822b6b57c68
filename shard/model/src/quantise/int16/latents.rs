//! Quantises the projection to the latents. All three parts get the unit of a norm over all
//! latents, so that queries, keys and values are quantised like any other readers of a norm.

use super::super::norm_unit;
use super::balance::scale_inputs;
use super::folded::{finest_scale, zero_matrix};
use super::normed_projection::NormedProjection;
use super::qk_norm::NORM_INPUT_UNIT;
use super::{LayerContext, integer_epsilon};
use crate::check::int16::singular_value_bound;
use crate::graph::decoder::FloatLayer;
use crate::import::heads::LatentSpec;
use crate::weights::Matrix;
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, Latents};
use obelysk_protocol::circuit::int16::READER_TOP;

/// Share of a norm's length that the shared key can reach. The rest covers rounding.
const MARGIN: f64 = 0.98;

/// Scales the shared key so that it is at most as long as the other parts, and the keys' matrix
/// inversely. The gain of the layer's norm must be folded in.
pub(super) fn fit_shared_key(spec: LatentSpec, layer: &mut FloatLayer) {
    let width = layer.attn_norm.len();
    let [.., part] = spec.shape().parts();
    let shared = &mut layer.latents[part.start * width..][..spec.rotary_dim * width];
    let widen = |row: &[f32]| row.iter().copied().map(f64::from).collect();
    let rows: Vec<Vec<f64>> = shared.chunks_exact(width).map(widen).collect();
    let longest = singular_value_bound(&rows).max(1e-12) * norm_unit(width);
    let factor = (MARGIN * norm_unit(part.end) / longest) as f32;
    scale_inputs(shared, &[factor]);
    let mut inverses = vec![1.0; part.end];
    inverses[part].fill(1.0 / factor);
    scale_inputs(&mut layer.k, &inverses);
}

impl LayerContext<'_> {
    /// Quantises the projection to the latents, if the layer has them.
    pub(crate) fn quantise_latents(&self) -> Option<(Latents, Matrix)> {
        let mut spec = self.config.extras.latents?.shape();
        let width = self.config.width;
        let layer = self.float_layer;
        let mut all = zero_matrix(FeatureMatrix::Latent.name(), width, spec.width());
        for (i, part) in spec.parts().into_iter().enumerate() {
            let cells = part.start * width..part.end * width;
            let matrix = NormedProjection::new(
                &layer.latents[cells.clone()],
                None,
                (&layer.attn_norm, None),
            )
            .matrix;
            // The unit of an output is `2^15 / scale`, which a norm cancels.
            let mut scale = 32_768.0 / norm_unit(spec.width());
            if let Some(eps) = spec.eps.get_mut(i) {
                scale = self.publishable_scale(finest_scale(&matrix, &[], READER_TOP));
                *eps = integer_epsilon(LatentSpec::NORM_EPS, part.len(), scale / NORM_INPUT_UNIT);
            }
            let rounded = matrix.round(&all.name, scale, part.len());
            all.data[cells.clone()].copy_from_slice(&rounded.data);
            all.high[cells].copy_from_slice(&rounded.high);
        }
        Some((spec, all))
    }

    /// Returns the query, key or value projection with the norm that it reads folded in.
    pub(crate) fn head_projection<'a>(
        &self,
        weight: &'a [f32],
        bias: Option<&[f32]>,
    ) -> NormedProjection<'a> {
        let layer = self.float_layer;
        match self.config.extras.latents {
            Some(spec) => {
                NormedProjection::new(weight, bias, (&vec![1.0; spec.shape().width()], None))
            }
            None => NormedProjection::new(
                weight,
                bias,
                (&layer.attn_norm, layer.attn_norm_bias.as_deref()),
            ),
        }
    }
}
