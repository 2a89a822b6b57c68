//! Defines the settings of a [`DecoderSpec`] that only newer decoder families have.

use super::heads::{LatentSpec, StoredHeads};
use super::hybrid::Hybrid;
use super::layout::ExpertLayout;
use super::slices::Part;
use super::{ClampedSwiglu, DecoderSpec, ExpertConfig};

/// Rotary frequencies that some layers use in place of the model's.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct SecondRope {
    /// `head_dim / 2` values, in radians per position.
    pub frequencies: Vec<f64>,
    /// The factor on their cosine and sine, divided by the model's.
    pub amplitude_ratio: f64,
    /// Whether each transformer layer uses them.
    pub layers: Vec<bool>,
}

/// The settings that an int8 decoder cannot have.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Extras {
    /// See [`DecoderSpec::experts`].
    pub experts: Option<ExpertConfig>,
    /// Whether a norm of queries or keys covers one head, rather than all.
    pub qk_norm_per_head: bool,
    /// Factor on the outputs of attention and of the feed-forward block.
    pub branch_scale: f64,
    /// Factor on the logits.
    pub logit_scale: f64,
    /// See [`DecoderSpec::layer_rope`].
    pub second_rope: Option<SecondRope>,
    /// See [`DecoderSpec::has_sinks`].
    pub has_sinks: bool,
    /// Whether only the layers with a window have those sinks.
    pub(crate) sinks_need_window: bool,
    /// Factor on the values of attention.
    pub value_scale: f64,
    /// How each transformer layer stores its experts. Empty if all do so as the family's layout says.
    pub stored_experts: Vec<ExpertLayout>,
    /// See [`DecoderSpec::clamped_swiglu`].
    pub clamped_swiglu: Option<ClampedSwiglu>,
    /// See [`DecoderSpec::bias_channel`].
    pub bias_channel: Option<usize>,
    /// The contents of each slice. Empty if the model is not sliced.
    pub parts: Vec<Part>,
    /// The checkpoint's heads in each transformer layer. Empty if they have the circuits' shape.
    pub stored_heads: Vec<StoredHeads>,
    /// The sizes of latent attention, if the model has it.
    pub latents: Option<LatentSpec>,
    /// The delta rule of a hybrid.
    pub hybrid: Option<Hybrid>,
    /// Whether each head of the values is normalised, without gains.
    pub has_value_norm: bool,
    /// Whether a stored scalar multiplies the residual stream after each layer. Needs post-norms.
    pub has_layer_scalars: bool,
    /// Factor on the outputs of the routed experts.
    pub expert_scale: f64,
    /// The inner width of a dense block beside each layer's experts. Needs post-norms.
    pub dense_block: Option<usize>,
}

impl Default for Extras {
    fn default() -> Self {
        Self {
            experts: None,
            qk_norm_per_head: true,
            branch_scale: 1.0,
            logit_scale: 1.0,
            second_rope: None,
            has_sinks: false,
            sinks_need_window: false,
            value_scale: 1.0,
            stored_experts: Vec::new(),
            clamped_swiglu: None,
            bias_channel: None,
            parts: Vec::new(),
            stored_heads: Vec::new(),
            latents: None,
            hybrid: None,
            has_value_norm: false,
            has_layer_scalars: false,
            expert_scale: 1.0,
            dense_block: None,
        }
    }
}

impl DecoderSpec {
    /// Returns the mixture of experts that replaces the feed-forward blocks, if any. Among slices,
    /// [`Self::layer_config`] tells which have it.
    #[must_use]
    pub fn experts(&self) -> Option<ExpertConfig> {
        self.extras.experts
    }

    /// Returns the configuration of a model that has only the dense block, without the experts
    /// beside it. A model without such a block stays as it is.
    #[must_use]
    pub fn dense_block_config(&self) -> Self {
        let mut config = self.clone();
        if let Some(inner) = config.extras.dense_block.take() {
            config.ffn = inner;
            config.extras.experts = None;
        }
        config
    }

    /// Returns whether each head's softmax has an attention sink: a learned logit without a value.
    #[must_use]
    pub fn has_sinks(&self) -> bool {
        self.extras.has_sinks
    }

    /// Returns whether layer `l` has attention with sinks.
    pub fn layer_has_sinks(&self, l: usize) -> bool {
        let has_window = matches!(self.windows.get(l), Some(Some(_)));
        self.has_sinks() && self.has_attention(l) && (has_window || !self.extras.sinks_need_window)
    }

    /// Returns the experts' activation, if it replaces [`activation`](Self::activation).
    #[must_use]
    pub fn clamped_swiglu(&self) -> Option<ClampedSwiglu> {
        self.extras.clamped_swiglu
    }

    /// Returns the constant inner channel that carries the biases of the experts' down projections,
    /// if they have any. It follows the checkpoint's channels, and the rest is padding.
    pub fn bias_channel(&self) -> Option<usize> {
        self.extras.bias_channel
    }

    /// Returns what layer `l` holds, if it is a slice.
    pub(super) fn part(&self, l: usize) -> Option<Part> {
        self.extras.parts.get(l).cloned()
    }

    /// Returns whether [`qk_norm`](Self::qk_norm) normalises each head separately. Otherwise one
    /// norm covers all query heads, and another all key heads.
    #[must_use]
    pub fn qk_norm_per_head(&self) -> bool {
        self.extras.qk_norm_per_head
    }

    /// Returns a layer's rotary frequencies. They are all zero in a layer without rotation.
    #[must_use]
    pub fn layer_rope(&self, layer: usize) -> &[f64] {
        self.second_rope(layer)
            .map_or(self.rope.as_slice(), |second| &second.frequencies)
    }

    /// Returns the factor that the graph folds into a layer's queries and keys, so that one
    /// [`rope_amplitude`](Self::rope_amplitude) serves all layers.
    pub fn query_key_scale(&self, layer: usize) -> f64 {
        self.second_rope(layer)
            .map_or(1.0, |second| second.amplitude_ratio)
    }

    /// Returns the factor that the graph folds into the output and down projections.
    pub fn branch_scale(&self) -> f64 {
        self.extras.branch_scale
    }

    /// Returns the factor that the graph folds into the gain of the last norm.
    pub fn logit_scale(&self) -> f64 {
        self.extras.logit_scale
    }

    /// Returns whether any of the settings differs from its default.
    pub(crate) fn has_extras(&self) -> bool {
        *self.extras != Extras::default()
    }

    /// Returns the second rotation, if `layer` uses it.
    fn second_rope(&self, layer: usize) -> Option<&SecondRope> {
        let second = self.extras.second_rope.as_ref()?;
        let is_marked = second.layers.get(self.transformer_layer(layer)) == Some(&true);
        (is_marked && self.has_attention(layer)).then_some(second)
    }
}
