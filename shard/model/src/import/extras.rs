//! Stores the settings of newer decoder families in a [`DecoderConfig`].
//!
//! That type is released and cannot gain fields, so these settings follow the `head_dim / 2`
//! frequencies in its `rope` field. A model without them stores nothing there. No other file
//! depends on where they are.

use super::{DecoderConfig, ExpertConfig};

/// Number of stored values before those of a [`SecondRope`].
const SCALARS: usize = 6;

/// Rotary frequencies that some layers use in place of the model's.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SecondRope {
    /// `head_dim / 2` values, in radians per position.
    pub frequencies: Vec<f64>,
    /// The factor on their cosine and sine, divided by the model's.
    pub amplitude_ratio: f64,
    /// Whether each layer uses them.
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
}

impl Default for Extras {
    fn default() -> Self {
        Self {
            experts: None,
            qk_norm_per_head: true,
            branch_scale: 1.0,
            logit_scale: 1.0,
            second_rope: None,
        }
    }
}

impl DecoderConfig {
    /// Returns the mixture of experts that replaces each layer's feed-forward block, if any.
    #[must_use]
    pub fn experts(&self) -> Option<ExpertConfig> {
        self.scalar_extras().experts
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
        ];
        self.rope.resize(self.head_dim / 2, 0.0);
        self.rope.extend(scalars);
        if let Some(second) = extras.second_rope {
            self.rope.push(second.amplitude_ratio);
            self.rope.extend(second.frequencies);
            self.rope.extend(second.layers.into_iter().map(f64::from));
        }
    }

    fn stored_extras(&self) -> &[f64] {
        &self.rope[self.base_rope().len()..]
    }

    /// Returns the amplitude ratio and the frequencies of the second rotation, if `layer` uses it.
    fn second_rope(&self, layer: usize) -> Option<(&f64, &[f64])> {
        let stored = self.stored_extras().get(SCALARS..)?;
        let (rope, layers) = stored.split_at_checked(1 + self.head_dim / 2)?;
        rope.split_first()
            .filter(|_| layers.get(layer) == Some(&1.0))
    }

    /// Returns the settings without the second rotation.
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
        ] = scalars;
        Extras {
            experts: (count > 0.0)
                .then(|| ExpertConfig::new(count as usize, active as usize, renormalise > 0.0)),
            qk_norm_per_head: per_head > 0.0,
            branch_scale,
            logit_scale,
            second_rope: None,
        }
    }
}
