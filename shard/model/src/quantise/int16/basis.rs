//! Presents a float model to the quantiser in the basis chosen for its residual stream.
//!
//! An RMSNorm without a gain commutes with every orthogonal transform. So once the gains are folded
//! into the matrices, rotating all that reads or writes the stream leaves the logits unchanged.

use super::balance::{balance, scale_inputs};
use super::rotation::Rotation;
use crate::graph::decoder::{DecoderGraph, DecoderLayer};
use crate::import::{DecoderConfig, ImportError};

/// Returns the operation that ties a model to its original basis, if it has one.
pub(crate) fn obstacle_to_rotation(config: &DecoderConfig) -> Option<&'static str> {
    let post_norms = config.post_norms.then_some("norms after its branches");
    post_norms.or(config.layer_norm.then_some("LayerNorm"))
}

/// A float model, and the rotation of its residual stream unless it keeps the original basis.
#[derive(Clone, Copy)]
pub(crate) struct FloatModel<'a> {
    pub graph: &'a DecoderGraph,
    pub rotation: Option<&'a Rotation>,
}

impl FloatModel<'_> {
    /// Returns whether the down projection is scaled to the check's tighter bound, by blocks of
    /// channels. Models that earlier releases can register keep the looser one, and their ids.
    pub(super) fn bounds_by_block(&self) -> bool {
        let config = &self.graph.config;
        config.gated
            && config.experts().is_none()
            && (self.rotation.is_some() || super::first_feature(config).is_some())
    }

    /// Reads a layer. In the rotated basis, its inner channels are also balanced.
    pub(super) fn layer(&self, index: usize) -> Result<DecoderLayer, ImportError> {
        let config = &self.graph.config;
        let mut layer = self.graph.float_layer(index)?;
        let Some(rotation) = self.rotation else {
            return Ok(layer);
        };
        self.rotate_readers(
            &mut layer.attn_norm,
            [&mut layer.q, &mut layer.k, &mut layer.v],
        );
        self.rotate_readers(&mut layer.ffn_norm, [&mut layer.gate, &mut layer.up]);
        // Each expert has its own down matrix.
        let writers = layer
            .down
            .chunks_exact_mut(config.width * config.ffn)
            .chain([&mut layer.o[..]])
            .chain(layer.o_bias.as_deref_mut())
            .chain(layer.down_bias.as_deref_mut());
        writers.for_each(|matrix| rotation.rotate_columns(matrix));
        balance(config, &mut layer);
        Ok(layer)
    }

    /// In the rotated basis, moves a norm's gain into the matrices that read it, and rotates them.
    pub(super) fn rotate_readers<const N: usize>(
        &self,
        gain: &mut [f32],
        readers: [&mut [f32]; N],
    ) {
        if let Some(rotation) = self.rotation {
            for matrix in readers {
                scale_inputs(matrix, gain);
                rotation.rotate_rows(matrix);
            }
            gain.fill(1.0);
        }
    }
}
