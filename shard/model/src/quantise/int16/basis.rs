//! Presents a float model to the quantiser in the basis chosen for its residual stream.
//!
//! An RMSNorm without a gain commutes with every orthogonal transform. So once the gains are folded
//! into the matrices, rotating all that reads or writes the stream leaves the logits unchanged.

use super::balance::{balance_attention, balance_convolution, balance_feed_forward, scale_inputs};
use super::rotation::Rotation;
use crate::graph::decoder::{FloatDecoder, FloatLayer};
use crate::import::{DecoderSpec, ImportError};
use crate::quantise::feedback::DAMPING;

/// Smallest width at which a rotated model without layer features is refined.
const MIN_REFINED_WIDTH: usize = 2048;
/// [`DAMPING`] with extended precision. Calibration has only about three tokens for each input of a
/// block, so weaker damping fits chance correlations, and raises the error on other text.
const EXTENDED_DAMPING: f64 = 0.5;

/// Returns whether a model gets *refined rounding*: balanced channels in either basis, error
/// feedback for queries, keys and the head, and a finer activation table. Other models are rounded
/// as before, which keeps their ids.
pub(crate) fn is_refined(config: &DecoderSpec, is_rotated: bool) -> bool {
    let is_wide = is_rotated && config.width >= MIN_REFINED_WIDTH;
    !config.layer_norm && (is_wide || super::first_feature(config).is_some())
}

/// Returns the operation that ties a model to its original basis, if it has one.
pub(crate) fn obstacle_to_rotation(config: &DecoderSpec) -> Option<&'static str> {
    let post_norms = config.post_norms.then_some("norms after its branches");
    post_norms.or(config.layer_norm.then_some("LayerNorm"))
}

/// A float model, and the rotation of its residual stream unless it keeps the original basis.
#[derive(Clone, Copy)]
pub(crate) struct FloatModel<'a> {
    pub graph: &'a FloatDecoder,
    pub rotation: Option<&'a Rotation>,
    /// See [`Plan::with_extended_precision`](crate::steps::Plan::with_extended_precision).
    pub is_extended: bool,
}

impl FloatModel<'_> {
    /// See [`is_refined`].
    pub(super) fn is_refined(&self) -> bool {
        is_refined(&self.graph.config, self.rotation.is_some())
    }

    /// Returns the damping of error feedback.
    pub(super) const fn damping(&self) -> f64 {
        if self.is_extended {
            EXTENDED_DAMPING
        } else {
            DAMPING
        }
    }

    /// Returns whether the down projection is scaled to the check's tighter bound, by blocks of
    /// channels. The other models use the looser one, on which their ids depend.
    pub(super) fn bounds_by_block(&self, config: &DecoderSpec) -> bool {
        config.gated
            && config.experts().is_none()
            && (self.rotation.is_some() || super::first_feature(config).is_some())
    }

    /// Reads a layer. If it is rotated or refined, its inner channels are also balanced.
    pub(super) fn layer(&self, index: usize) -> Result<FloatLayer, ImportError> {
        let config = &self.graph.config.layer_config(index);
        let mut layer = self.graph.float_layer(index)?;
        if self.rotation.is_none() && !self.is_refined() {
            return Ok(layer);
        }
        if config.has_attention(index) {
            if let Some(spec) = config.extras.latents {
                self.rotate_readers(&mut layer.attn_norm, [&mut layer.latents]);
                super::latents::fit_shared_key(spec, &mut layer);
            } else {
                self.rotate_readers(
                    &mut layer.attn_norm,
                    [
                        &mut layer.q,
                        &mut layer.k,
                        &mut layer.v,
                        &mut layer.output_gate,
                    ],
                );
            }
            self.rotate_writers(
                layer
                    .o_bias
                    .as_deref_mut()
                    .into_iter()
                    .chain([&mut layer.o[..]]),
            );
            balance_attention(config, &mut layer);
        }
        if let Some(delta) = &mut layer.delta {
            self.rotate_readers(
                &mut layer.attn_norm,
                [&mut delta.qkv, &mut delta.gates, &mut layer.output_gate],
            );
            self.rotate_writers(std::iter::once(&mut layer.o[..]));
            balance_convolution(config, delta);
        }
        if config.has_feed_forward(index) {
            self.rotate_readers(&mut layer.ffn_norm, [&mut layer.gate, &mut layer.up]);
            // Each expert has its own down matrix.
            let matrices = layer.down.chunks_exact_mut(config.width * config.ffn);
            self.rotate_writers(matrices.chain(layer.down_bias.as_deref_mut()));
            balance_feed_forward(config, &mut layer);
            if let Some(block) = &mut layer.dense_block {
                balance_feed_forward(&config.dense_block_config(), &mut block.layer);
            }
        }
        Ok(layer)
    }

    fn rotate_writers<'a>(&self, writers: impl Iterator<Item = &'a mut [f32]>) {
        if let Some(rotation) = self.rotation {
            writers.for_each(|matrix| rotation.rotate_columns(matrix));
        }
    }

    /// Moves a norm's gain into the matrices that read it, and rotates them in a rotated basis.
    pub(super) fn rotate_readers<const N: usize>(
        &self,
        gain: &mut [f32],
        readers: [&mut [f32]; N],
    ) {
        for matrix in readers {
            scale_inputs(matrix, gain);
            if let Some(rotation) = self.rotation {
                rotation.rotate_rows(matrix);
            }
        }
        gain.fill(1.0);
    }
}
