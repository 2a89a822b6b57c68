//! Reads Gemma 4's dense block beside the experts.
//!
//! That block, the experts and the router each read a norm of the stream with gains of their own.
//! The gains are folded into the matrices, so that one norm serves all three. Each expert's scale
//! multiplies its output, and so is folded into its down projection.

use super::layout::{TensorRef, part_name, whole_tensor};
use super::{FloatDecoder, FloatLayer, scale};
use crate::import::{DecoderSpec, ImportError};

/// A dense block beside the experts of a [`FloatLayer`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FloatDenseBlock {
    /// The block, as the feed-forward block of a layer without attention. Its post-norm is the one
    /// before the sum.
    pub layer: FloatLayer,
    /// Gain of the norm after the experts, `[d]`.
    pub experts_gain: Vec<f32>,
}

impl FloatDenseBlock {
    /// Returns the gains of the norms after the dense block and after the experts.
    pub(crate) fn gains(&self) -> [&[f32]; 2] {
        let dense = self.layer.post_ffn_norm.as_deref().unwrap_or_default();
        [dense, &self.experts_gain]
    }
}

/// Locations of the tensors that a layer with experts has only beside a dense block.
pub(super) struct DenseBlockTensors {
    gate: TensorRef,
    up: TensorRef,
    down: TensorRef,
    dense_post_norm: TensorRef,
    experts_norm: TensorRef,
    experts_post_norm: TensorRef,
    router_scale: TensorRef,
    expert_scales: TensorRef,
}

impl DenseBlockTensors {
    /// Returns the locations in layer `l`, if the model has such blocks.
    pub(crate) fn locate(config: &DecoderSpec, l: usize) -> Option<Self> {
        let inner = config.extras.dense_block?;
        let width = config.width;
        let tensor = |name: &str, shape: &[usize]| whole_tensor(part_name(l, name), shape);
        Some(Self {
            gate: tensor("mlp.gate_proj.weight", &[inner, width]),
            up: tensor("mlp.up_proj.weight", &[inner, width]),
            down: tensor("mlp.down_proj.weight", &[width, inner]),
            dense_post_norm: tensor("post_feedforward_layernorm_1.weight", &[width]),
            experts_norm: tensor("pre_feedforward_layernorm_2.weight", &[width]),
            experts_post_norm: tensor("post_feedforward_layernorm_2.weight", &[width]),
            router_scale: tensor("router.scale", &[width]),
            expert_scales: tensor("router.per_expert_scale", &[config.experts()?.count]),
        })
    }

    pub(crate) fn into_tensors(self) -> [TensorRef; 8] {
        [
            self.gate,
            self.up,
            self.down,
            self.dense_post_norm,
            self.experts_norm,
            self.experts_post_norm,
            self.router_scale,
            self.expert_scales,
        ]
    }
}

impl FloatDecoder {
    /// Adds any dense block to the `weights` of layer `l`, which must have its experts. Their
    /// `ffn_norm` is then all ones.
    pub(super) fn read_dense_block(
        &self,
        l: usize,
        weights: &mut FloatLayer,
    ) -> Result<(), ImportError> {
        let Some(tensors) = DenseBlockTensors::locate(&self.config, l) else {
            return Ok(());
        };
        let width = self.config.width;
        let mut layer = FloatLayer {
            ffn_norm: vec![1.0; width],
            gate: self.read(&tensors.gate)?,
            up: self.read(&tensors.up)?,
            down: self.read(&tensors.down)?,
            post_ffn_norm: Some(self.read_gain(&tensors.dense_post_norm)?),
            ..FloatLayer::default()
        };
        // The norm that other families have before their feed-forward block is the dense block's.
        fold_gain(&mut layer.gate, &weights.ffn_norm);
        fold_gain(&mut layer.up, &weights.ffn_norm);
        weights.ffn_norm.fill(1.0);

        let experts_norm = self.read_gain(&tensors.experts_norm)?;
        let mut router_gain = self.read(&tensors.router_scale)?;
        scale(&mut router_gain, 1.0 / (width as f64).sqrt());
        let (gates, router) = weights.gate.split_at_mut(weights.up.len());
        fold_gain(gates, &experts_norm);
        fold_gain(&mut weights.up, &experts_norm);
        fold_gain(router, &router_gain);
        let matrices = weights.down.chunks_exact_mut(width * self.config.ffn);
        for (down, factor) in matrices.zip(self.read(&tensors.expert_scales)?) {
            scale(down, factor.into());
        }
        weights.dense_block = Some(Box::new(FloatDenseBlock {
            layer,
            experts_gain: self.read_gain(&tensors.experts_post_norm)?,
        }));
        Ok(())
    }
}

/// Multiplies each input of a matrix by its gain.
fn fold_gain(matrix: &mut [f32], gain: &[f32]) {
    for row in matrix.chunks_exact_mut(gain.len()) {
        row.iter_mut().zip(gain).for_each(|(w, gain)| *w *= gain);
    }
}
