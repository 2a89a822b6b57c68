//! Derives from an int16 decoder's layer which steps it has, and the shapes of its matrices.

use super::{DeltaRule, Experts, FeatureMatrix, Int16Layer, Int16Model, LayerFeatures, Slice};
use crate::circuit::segment::MatrixShape;
use crate::circuit::shape::Blocks;

impl Int16Layer {
    /// Returns whether the layer has any feature.
    #[must_use]
    pub fn has_features(&self) -> bool {
        self.features != LayerFeatures::default()
    }

    /// Returns whether the layer has the matrices q, k, v and o.
    #[must_use]
    pub const fn has_attention(&self) -> bool {
        matches!(self.features.slice, None | Some(Slice::Attention))
    }

    /// Returns whether the layer has a feed-forward block, or a slice of one.
    #[must_use]
    pub const fn has_feed_forward(&self) -> bool {
        matches!(self.features.slice, None | Some(Slice::FeedForward { .. }))
    }

    /// Returns whether the layer reads the same normalised stream as the layer before it.
    #[must_use]
    pub const fn shares_norm(&self) -> bool {
        matches!(self.features.slice, Some(Slice::FeedForward { shares_norm, .. }) if shares_norm)
    }

    /// Returns the layer's own rotary frequencies, or else the model's.
    #[must_use]
    pub fn frequencies<'s>(&'s self, model: &'s Int16Model) -> &'s [u64] {
        let own = self.features.frequencies.as_ref();
        own.unwrap_or(&model.frequencies)
    }

    /// Returns the number of inputs of the query, key and value matrices.
    #[must_use]
    pub fn attention_inputs(&self, model: &Int16Model) -> usize {
        let latents = self.features.latents;
        latents.map_or(model.width as usize, |latents| latents.width())
    }

    /// Returns the number of inner channels of the feed-forward block, or of each expert.
    #[must_use]
    pub const fn inner_width(&self, model: &Int16Model) -> u32 {
        match self.features.slice {
            Some(Slice::FeedForward { inner, .. }) => inner,
            Some(Slice::Attention | Slice::Delta) | None => model.ffn,
        }
    }

    /// Returns the matrices that the layer's features add, in order. They follow the down projection
    /// and precede any hidden biases.
    #[must_use]
    pub fn feature_matrices(&self, model: &Int16Model) -> Vec<(FeatureMatrix, MatrixShape)> {
        let features = &self.features;
        let expert_side = |tile_log: u8| {
            (features.experts).map_or(0, |experts| {
                experts.padded_count().max(1 << tile_log.min(31))
            })
        };
        let has_biases = features.experts.is_some_and(|experts| experts.has_biases);
        let dense = features.dense_channels() as usize;
        let has_dense_block = features.dense_block.is_some();
        let with_shape = |matrix: FeatureMatrix| {
            let (inputs, outputs) = match matrix.projection() {
                Some(projection) => model.bias_sides(projection),
                None if matrix == FeatureMatrix::Latent => {
                    (model.width as usize, self.attention_inputs(model))
                }
                None if matches!(matrix, FeatureMatrix::DenseGate | FeatureMatrix::DenseUp) => {
                    (model.width as usize, dense)
                }
                None if matrix == FeatureMatrix::DenseDown => (dense, model.width as usize),
                None if matrix == FeatureMatrix::Router => {
                    (model.width as usize, expert_side(model.tile_n_log))
                }
                None => (
                    expert_side(model.tile_k_log),
                    self.inner_width(model) as usize,
                ),
            };
            (matrix, MatrixShape { inputs, outputs })
        };
        [
            (FeatureMatrix::QGain, features.qk_norm.is_some()),
            (FeatureMatrix::KGain, features.qk_norm.is_some()),
            (FeatureMatrix::OGain, features.post_norms.is_some()),
            (FeatureMatrix::DownGain, features.post_norms.is_some()),
            (FeatureMatrix::Router, features.experts.is_some()),
            (FeatureMatrix::GateBias, has_biases),
            (FeatureMatrix::UpBias, has_biases),
            (FeatureMatrix::Latent, features.latents.is_some()),
            (FeatureMatrix::DenseGate, has_dense_block),
            (FeatureMatrix::DenseUp, has_dense_block),
            (FeatureMatrix::DenseDown, has_dense_block),
            (FeatureMatrix::DenseGain, has_dense_block),
            (FeatureMatrix::ExpertsGain, has_dense_block),
        ]
        .into_iter()
        .filter(|&(_, is_present)| is_present)
        .map(|(matrix, _)| with_shape(matrix))
        .chain(self.hybrid_matrices(model))
        .collect()
    }

    /// Returns the matrices of the delta rule and of the output gate.
    fn hybrid_matrices(&self, model: &Int16Model) -> Vec<(FeatureMatrix, MatrixShape)> {
        let width = model.width as usize;
        let channels = |blocks: Blocks| blocks.count << blocks.log;
        let mut sides = Vec::new();
        if let Some(rule) = &self.features.delta_rule {
            let projected = rule.projected_blocks();
            // Like a gain, a tap takes two inputs.
            let taps = (2 * DeltaRule::TAPS * projected.count)
                .next_multiple_of(1 << model.tile_k_log.min(31));
            sides = vec![
                (FeatureMatrix::DeltaQkv, width, channels(projected)),
                (
                    FeatureMatrix::DeltaGates,
                    width,
                    channels(rule.gate_blocks(model)),
                ),
                (FeatureMatrix::DeltaTaps, taps, 1 << projected.log),
                (
                    FeatureMatrix::DeltaOutput,
                    channels(rule.value_blocks()),
                    width,
                ),
            ];
        }
        if self.has_output_gate() {
            let gated = channels(self.gated_blocks(model));
            sides.push((FeatureMatrix::OutputGate, width, gated));
        }
        let with_shape = |(kind, inputs, outputs)| (kind, MatrixShape { inputs, outputs });
        sides.into_iter().map(with_shape).collect()
    }

    /// Returns the blocks of channels that an output gate multiplies.
    #[must_use]
    pub(crate) fn gated_blocks(&self, model: &Int16Model) -> Blocks {
        let values = model.value_norm_shape().blocks;
        let mix = Blocks {
            count: values.count * model.order().group(),
            ..values
        };
        let rule = self.features.delta_rule.as_ref();
        rule.map_or(mix, DeltaRule::value_blocks)
    }

    /// Returns the blocks of outputs of one of the layer's feature matrices.
    pub(crate) fn feature_blocks(
        &self,
        model: &Int16Model,
        kind: FeatureMatrix,
        outputs: usize,
    ) -> Blocks {
        let rule = self.features.delta_rule.as_ref();
        let own = match kind {
            FeatureMatrix::Latent => self.features.latents.map(|latents| latents.blocks()),
            FeatureMatrix::DeltaQkv => rule.map(DeltaRule::projected_blocks),
            FeatureMatrix::DeltaGates => rule.map(|rule| rule.gate_blocks(model)),
            FeatureMatrix::OutputGate => Some(self.gated_blocks(model)),
            _ => None,
        };
        own.unwrap_or_else(|| Blocks::of(outputs))
    }

    /// Returns the shape of the layer's gate and up matrices, then that of its down matrix. Experts
    /// are stacked along the inputs.
    #[must_use]
    pub fn feed_forward_sides(&self, model: &Int16Model) -> [MatrixShape; 2] {
        let experts = self.features.experts;
        let shape = |inputs: u32, outputs: u32| MatrixShape {
            inputs: experts.map_or(inputs as usize, |experts| {
                Experts::stride(inputs as usize).saturating_mul(experts.count as usize)
            }),
            outputs: outputs as usize,
        };
        let inner = self.inner_width(model);
        [shape(model.width, inner), shape(inner, model.width)]
    }
}
