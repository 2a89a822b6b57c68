//! Stores the settings of newer decoder families in a [`DecoderConfig`].
//!
//! That type is released and cannot gain fields, so these settings follow the `head_dim / 2`
//! frequencies in its `rope` field. A model without them stores nothing there. No other file
//! depends on where they are.

use super::slices::{Block, Part};
use super::{ClampedSwiglu, DecoderConfig, ExpertConfig};

/// Number of stored values before the slices, which a [`SecondRope`] follows. The last of them is
/// the number of slices.
const SCALARS: usize = 13;
/// Number of stored values for each slice.
const PART_VALUES: usize = 5;

/// Rotary frequencies that some layers use in place of the model's.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SecondRope {
    /// `head_dim / 2` values, in radians per position.
    pub frequencies: Vec<f64>,
    /// The factor on their cosine and sine, divided by the model's.
    pub amplitude_ratio: f64,
    /// Whether each transformer layer uses them.
    pub layers: Vec<bool>,
}

/// The settings that have no field in [`DecoderConfig`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Extras {
    pub experts: Option<ExpertConfig>,
    /// Whether a norm of queries or keys covers one head, rather than all.
    pub qk_norm_per_head: bool,
    /// Factor on the outputs of attention and of the feed-forward block.
    pub branch_scale: f64,
    /// Factor on the logits.
    pub logit_scale: f64,
    pub second_rope: Option<SecondRope>,
    pub has_sinks: bool,
    pub clamped_swiglu: Option<ClampedSwiglu>,
    /// See [`DecoderConfig::bias_channel`].
    pub bias_channel: Option<usize>,
    /// The contents of each slice. Empty if the model is not sliced.
    pub parts: Vec<Part>,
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
            clamped_swiglu: None,
            bias_channel: None,
            parts: Vec::new(),
        }
    }
}

impl DecoderConfig {
    /// Returns the mixture of experts that replaces the feed-forward blocks, if any. Among slices,
    /// [`Self::layer_config`] tells which have it.
    #[must_use]
    pub fn experts(&self) -> Option<ExpertConfig> {
        self.scalar_extras().experts
    }

    /// Returns whether each head's softmax has an attention sink: a learned logit without a value.
    #[must_use]
    pub fn has_sinks(&self) -> bool {
        self.scalar_extras().has_sinks
    }

    /// Returns the experts' activation, if it replaces [`activation`](Self::activation).
    #[must_use]
    pub fn clamped_swiglu(&self) -> Option<ClampedSwiglu> {
        self.scalar_extras().clamped_swiglu
    }

    /// Returns the constant inner channel that carries the biases of the experts' down projections,
    /// if they have any. It follows the checkpoint's channels, and the rest is padding.
    pub(crate) fn bias_channel(&self) -> Option<usize> {
        self.scalar_extras().bias_channel
    }

    /// Returns what layer `l` holds, if it is a slice.
    pub(super) fn part(&self, l: usize) -> Option<Part> {
        let [layer, block, start, end, inner] = self.stored_parts().get(l)?.map(|n| n as usize);
        let blocks = [
            Block::Attention,
            Block::Dense,
            Block::Experts,
            Block::SharedExpert,
        ];
        let block = blocks.into_iter().find(|&known| known as usize == block)?;
        Some(Part {
            layer,
            block,
            channels: start..end,
            inner,
        })
    }

    /// Returns whether [`qk_norm`](Self::qk_norm) normalises each head separately. Otherwise one
    /// norm covers all query heads, and another all key heads.
    #[must_use]
    pub fn qk_norm_per_head(&self) -> bool {
        self.scalar_extras().qk_norm_per_head
    }

    /// Returns the model's rotary frequencies, in radians per position. Some
    /// [layers](Self::layer_rope) may use others.
    #[must_use]
    pub fn base_rope(&self) -> &[f64] {
        self.rope.get(..self.head_dim / 2).unwrap_or(&self.rope)
    }

    /// Returns a layer's rotary frequencies. They are all zero in a layer without rotation.
    #[must_use]
    pub fn layer_rope(&self, layer: usize) -> &[f64] {
        self.second_rope(layer)
            .map_or(self.base_rope(), |(_, frequencies)| frequencies)
    }

    /// Returns the factor that the graph folds into a layer's queries and keys, so that one
    /// [`rope_amplitude`](Self::rope_amplitude) serves all layers.
    pub(crate) fn query_key_scale(&self, layer: usize) -> f64 {
        self.second_rope(layer).map_or(1.0, |(&ratio, _)| ratio)
    }

    /// Returns the factor that the graph folds into the output and down projections.
    pub(crate) fn branch_scale(&self) -> f64 {
        self.scalar_extras().branch_scale
    }

    /// Returns the factor that the graph folds into the gain of the last norm.
    pub(crate) fn logit_scale(&self) -> f64 {
        self.scalar_extras().logit_scale
    }

    /// Returns whether any of the settings differs from its default.
    pub(crate) fn has_extras(&self) -> bool {
        !self.stored_extras().is_empty()
    }

    /// Replaces the settings. Set `head_dim` and the model's frequencies first.
    pub(crate) fn set_extras(&mut self, extras: Extras) {
        self.rope.truncate(self.head_dim / 2);
        if extras == Extras::default() {
            return;
        }
        let experts = extras.experts.unwrap_or(ExpertConfig::new(0, 0, false));
        let scalars: [f64; SCALARS] = [
            experts.count as f64,
            experts.active as f64,
            experts.renormalise.into(),
            extras.qk_norm_per_head.into(),
            extras.branch_scale,
            extras.logit_scale,
            experts.scales_input.into(),
            experts.has_biases.into(),
            extras.has_sinks.into(),
            extras.clamped_swiglu.map_or(0.0, |swiglu| swiglu.alpha),
            extras.clamped_swiglu.map_or(0.0, |swiglu| swiglu.limit),
            extras.bias_channel.unwrap_or(0) as f64,
            extras.parts.len() as f64,
        ];
        self.rope.resize(self.head_dim / 2, 0.0);
        self.rope.extend(scalars);
        for part in extras.parts {
            let values: [usize; PART_VALUES] = [
                part.layer,
                part.block as usize,
                part.channels.start,
                part.channels.end,
                part.inner,
            ];
            self.rope.extend(values.map(|n| n as f64));
        }
        if let Some(second) = extras.second_rope {
            self.rope.push(second.amplitude_ratio);
            self.rope.extend(second.frequencies);
            self.rope.extend(second.layers.into_iter().map(f64::from));
        }
    }

    fn stored_extras(&self) -> &[f64] {
        &self.rope[self.base_rope().len()..]
    }

    fn stored_parts(&self) -> &[[f64; PART_VALUES]] {
        let Some([count, rest @ ..]) = self.stored_extras().get(SCALARS - 1..) else {
            return &[];
        };
        rest.as_chunks()
            .0
            .get(..*count as usize)
            .unwrap_or_default()
    }

    /// Returns the second rotation's amplitude ratio with its frequencies, and its layers.
    fn stored_second_rope(&self) -> Option<(&[f64], &[f64])> {
        let start = SCALARS + PART_VALUES * self.stored_parts().len();
        self.stored_extras()
            .get(start..)?
            .split_at_checked(1 + self.head_dim / 2)
    }

    /// Returns the amplitude ratio and the frequencies of the second rotation, if `layer` uses it.
    fn second_rope(&self, layer: usize) -> Option<(&f64, &[f64])> {
        let (rope, layers) = self.stored_second_rope()?;
        let is_marked = layers.get(self.transformer_layer(layer)) == Some(&1.0);
        rope.split_first()
            .filter(|_| is_marked && self.has_attention(layer))
    }

    /// Returns all settings.
    pub(super) fn extras(&self) -> Extras {
        Extras {
            second_rope: self.stored_second_rope().map(|(rope, layers)| SecondRope {
                amplitude_ratio: rope[0],
                frequencies: rope[1..].to_vec(),
                layers: layers.iter().map(|&flag| flag == 1.0).collect(),
            }),
            parts: (0..self.layers).map_while(|l| self.part(l)).collect(),
            ..self.scalar_extras()
        }
    }

    /// Returns the settings without the slices and the second rotation.
    fn scalar_extras(&self) -> Extras {
        let Some(&scalars) = self.stored_extras().first_chunk::<SCALARS>() else {
            return Extras::default();
        };
        let [
            count,
            active,
            renormalise,
            per_head,
            branch_scale,
            logit_scale,
            scales_input,
            has_biases,
            has_sinks,
            alpha,
            limit,
            bias_channel,
            _,
        ] = scalars;
        Extras {
            experts: (count > 0.0).then(|| ExpertConfig {
                scales_input: scales_input > 0.0,
                has_biases: has_biases > 0.0,
                ..ExpertConfig::new(count as usize, active as usize, renormalise > 0.0)
            }),
            qk_norm_per_head: per_head > 0.0,
            branch_scale,
            logit_scale,
            has_sinks: has_sinks > 0.0,
            clamped_swiglu: (limit > 0.0).then_some(ClampedSwiglu { alpha, limit }),
            bias_channel: (bias_channel > 0.0).then_some(bias_channel as usize),
            ..Extras::default()
        }
    }
}
