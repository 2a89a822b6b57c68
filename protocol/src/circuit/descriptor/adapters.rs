//! Converts the released [`Int16Layer`] and [`Int16Model`] to [`LayerParams`] and [`DecoderFlags`].
//!
//! Released structs cannot gain fields, yet a descriptor alone must determine its bytes and its
//! circuits, because released functions take no other argument. Two fields therefore hold more than
//! their names say, and only this file and the encoding depend on it:
//!
//! - A layer's features follow the 65,536 entries of [`Int16Layer::activation`], as words. Earlier
//!   releases reject a longer table, so no valid layer changes its meaning.
//! - The one-witness section is the top bit of [`Int16Model::hidden_biases`].

use super::{DecoderFlags, FeatureMatrix, Int16Layer, Int16Model, LayerFeatures, LayerParams};
use crate::circuit::encode::ACTIVATION_ROWS;
use crate::circuit::segment::MatrixShape;

/// The bit of [`Int16Model::hidden_biases`] that stands for the one-witness section. It is valid
/// only if the weights are not hidden.
const ONE_WITNESS_BIT: u8 = 0x80;

impl Int16Layer {
    /// Parses the layer's features, and borrows its other fields.
    #[must_use]
    pub fn unpack(&self) -> LayerParams<'_> {
        let words = self.feature_words();
        let features = LayerFeatures::from_words(words);
        LayerParams {
            attn_norm: &self.attn_norm,
            q_bias: &self.q_bias,
            k_bias: &self.k_bias,
            score_shift: self.score_shift,
            window: self.window,
            o: &self.o,
            ffn_norm: &self.ffn_norm,
            gate_bias: &self.gate_bias,
            activation: self.activation_table(),
            gated: self.gated,
            down: &self.down,
            malformed_words: if features.is_some() { 0 } else { words.len() },
            features: features.unwrap_or_default(),
        }
    }

    /// Returns the activation table, without the features that are stored after it.
    #[must_use]
    pub fn activation_table(&self) -> &[i32] {
        &self.activation[..self.activation.len().min(ACTIVATION_ROWS)]
    }

    /// Returns the encoded features.
    pub(crate) fn feature_words(&self) -> &[i32] {
        self.activation.get(ACTIVATION_ROWS..).unwrap_or_default()
    }

    /// Returns whether the layer has any feature.
    #[must_use]
    pub fn has_features(&self) -> bool {
        !self.feature_words().is_empty()
    }

    /// Returns the layer's features. Malformed ones read as none, and
    /// [`dimensions`](crate::circuit::int16::dimensions) rejects them.
    #[must_use]
    pub fn features(&self) -> LayerFeatures {
        self.unpack().features
    }

    /// Replaces the layer's features. Set the activation table first.
    pub fn set_features(&mut self, features: &LayerFeatures) {
        self.activation.resize(ACTIVATION_ROWS, 0);
        let words = features.to_words();
        self.activation.reserve_exact(words.len());
        self.activation.extend(words);
    }

    /// See [`LayerParams::has_attention`].
    #[must_use]
    pub fn has_attention(&self) -> bool {
        self.unpack().has_attention()
    }

    /// See [`LayerParams::has_feed_forward`].
    #[must_use]
    pub fn has_feed_forward(&self) -> bool {
        self.unpack().has_feed_forward()
    }
}

impl Int16Model {
    /// Returns the decoder's flags.
    #[must_use]
    pub const fn flags(&self) -> DecoderFlags {
        DecoderFlags {
            has_one_witness: self.has_one_witness(),
            hidden_biases: self.hidden_bias_bits(),
        }
    }

    /// See [`DecoderFlags::has_one_witness`].
    #[must_use]
    pub const fn has_one_witness(&self) -> bool {
        self.hidden_weights || self.hidden_biases & ONE_WITNESS_BIT != 0
    }

    /// Returns [`Self::hidden_biases`] without the bit that stores the one-witness section.
    #[must_use]
    pub const fn hidden_bias_bits(&self) -> u8 {
        if self.hidden_weights {
            self.hidden_biases
        } else {
            self.hidden_biases & !ONE_WITNESS_BIT
        }
    }

    /// Adds or removes the one-witness section. The weights must not be hidden.
    pub(super) const fn set_one_witness(&mut self, is_present: bool) {
        let bit = if is_present { ONE_WITNESS_BIT } else { 0 };
        self.hidden_biases = self.hidden_bias_bits() | bit;
    }

    /// See [`LayerParams::attention_inputs`].
    #[must_use]
    pub fn attention_inputs(&self, layer: &Int16Layer) -> usize {
        layer.unpack().attention_inputs(self)
    }

    /// See [`LayerParams::inner_width`].
    #[must_use]
    pub fn inner_width(&self, layer: &Int16Layer) -> u32 {
        layer.unpack().inner_width(self)
    }

    /// See [`LayerParams::feature_matrices`].
    #[must_use]
    pub fn feature_matrices(&self, layer: &Int16Layer) -> Vec<(FeatureMatrix, MatrixShape)> {
        layer.unpack().feature_matrices(self)
    }

    /// See [`LayerParams::feed_forward_sides`].
    #[must_use]
    pub fn feed_forward_sides(&self, layer: &Int16Layer) -> [MatrixShape; 2] {
        layer.unpack().feed_forward_sides(self)
    }
}
