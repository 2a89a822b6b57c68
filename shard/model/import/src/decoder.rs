//! Defines the settings of a decoder, and reads those that its families share. Every field that
//! affects the computed function is either read or rejected with its name and value.
//!
//! Absent fields get the defaults of the `transformers` configuration classes. Fields that a
//! family's class does not read are not read here either.

use super::ImportError;
use super::config::{HiddenAct, MAX_DIMENSION};
use super::extras::Extras;
use super::families::{DefaultTokens, Defaults, Family};
use super::fields::Fields;
use super::multimodal::text_settings;
use super::{rope, windows};
use serde_json::json;
use std::path::Path;

/// Maximum number of layers, which bounds the per-layer lists. No published model has even a
/// twentieth of this.
pub(super) const MAX_LAYERS: usize = 4096;

/// Dimensions and settings of a decoder.
#[derive(Clone, Debug, PartialEq)]
pub struct DecoderSpec {
    /// Architecture name as published.
    pub architecture: String,
    /// Vocabulary size.
    pub vocab: usize,
    /// Hidden width.
    pub width: usize,
    /// Number of transformer layers, or of their [slices](Self::is_sliced).
    pub layers: usize,
    /// Number of query heads.
    pub heads: usize,
    /// Number of key and value heads; divides `heads`.
    pub kv_heads: usize,
    /// Channels per head. Must be even with rotary embeddings.
    pub head_dim: usize,
    /// Inner width of the feed-forward block, or of one [expert](Self::experts).
    pub ffn: usize,
    /// Maximum sequence length: `max_position_embeddings`, or with longrope the original length, up
    /// to which the short factors in `rope` apply.
    pub positions: usize,
    /// Added to the mean square, or to the variance, in every norm.
    pub norm_eps: f64,
    /// Whether norms are LayerNorm (subtract the mean first and add a bias) rather than RMSNorm.
    pub layer_norm: bool,
    /// Activation of the gate.
    pub activation: HiddenAct,
    /// Whether the feed-forward block multiplies the activation by a second projection.
    pub gated: bool,
    /// Whether learned position embeddings are added to the token embeddings. Otherwise the model
    /// uses rotary embeddings.
    pub position_table: bool,
    /// The `head_dim / 2` rotary inverse frequencies, in radians per position, after any scaling.
    /// Empty with a position table. Some [layers](Self::layer_rope) may use others.
    pub rope: Vec<f64>,
    /// Factor on the rotary cosine and sine. It is 1 except with longrope and YaRN.
    pub rope_amplitude: f64,
    /// Factor on `q k`.
    pub attention_scale: f64,
    /// Sliding window of each layer: the number of keys a query attends to, including its own
    /// position. `None` means full causal attention.
    pub windows: Vec<Option<usize>>,
    /// Soft cap on the scaled attention scores: the `c` in `c tanh(x / c)`.
    pub score_cap: Option<f64>,
    /// Soft cap on the logits: the `c` in `c tanh(x / c)`.
    pub logit_cap: Option<f64>,
    /// Factor on rows of the embedding.
    pub embed_scale: f64,
    /// Whether queries and keys are normalised before the rotation, usually [per
    /// head](Self::qk_norm_per_head).
    pub qk_norm: bool,
    /// Whether the outputs of attention and of the feed-forward block are normalised before they
    /// are added to the residual stream.
    pub post_norms: bool,
    /// A stored gain `w` means `norm_offset + w`.
    pub norm_offset: f64,
    /// Whether the head shares the embedding's weights, unless the checkpoint stores a different
    /// head.
    pub tied: bool,
    /// Whether the query, key and value projections have biases.
    pub qkv_bias: bool,
    /// Whether the attention output projection and the feed-forward projections have biases.
    pub inner_bias: bool,
    /// Id of the beginning-of-sequence token.
    pub bos: Option<u32>,
    /// Ids of the end-of-sequence tokens.
    pub eos: Vec<u32>,
    /// Experts, slices and the other settings of newer families.
    pub extras: Box<Extras>,
}

impl DecoderSpec {
    /// Builds the configuration from the fields of `config.json`, and from `generation_config.json`
    /// in `folder` if it exists.
    pub(super) fn read(
        family: &Family,
        fields: &mut Fields,
        folder: &Path,
    ) -> Result<Self, ImportError> {
        fields.require("is_causal", &json!(true), "true (causal attention)");
        let mut config = (family.read)(family, fields)?;
        windows::refuse_unread(&config, fields)?;
        let special_ids = SpecialTokenIds::read(family.defaults.special_tokens, fields, folder)?;
        config.bos = special_ids.bos;
        config.eos = special_ids.eos;
        // Slices grow where they would be too many. A model that cannot be sliced keeps its layers,
        // and is checked as it is.
        let sliced = [1, 2, 4].into_iter().find_map(|factor| {
            config
                .with_slice_weights(factor * Self::DEFAULT_SLICE_WEIGHTS)
                .ok()
        });
        Ok(sliced.unwrap_or(config))
    }

    /// Returns the number of query heads per key and value head.
    #[must_use]
    #[inline]
    pub fn group(&self) -> usize {
        self.heads / self.kv_heads
    }

    /// Checks that this architecture can be represented as an int8 decoder. The int16 decoder has
    /// its own check.
    ///
    /// # Errors
    /// Returns [`ImportError::NotQuantisable`] if it cannot.
    pub fn quantisable(&self) -> Result<(), ImportError> {
        if self.gated
            && !self.layer_norm
            && !self.position_table
            && !self.inner_bias
            && !self.has_extras()
        {
            return Ok(());
        }
        Err(ImportError::NotQuantisable(self.architecture.clone()))
    }
}

impl Family {
    /// Reads the sizes, a SiLU gate and one rotation for all layers.
    pub(super) fn read_like_llama(&self, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
        fields.require("hidden_act", &json!("silu"), "silu");
        let mut config = self.read_sizes(fields)?;
        rope::read(&mut config, fields, &self.defaults)?;
        Ok(config)
    }

    /// Reads the sizes. All else is as in Llama, but the rotation is still missing.
    pub(super) fn read_sizes(&self, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
        let defaults = &self.defaults;
        let shape = Shape::read(defaults, fields)?;
        Ok(DecoderSpec {
            architecture: self.architecture.to_owned(),
            vocab: fields.take_size_or("vocab_size", MAX_DIMENSION, defaults.vocab)?,
            width: shape.width,
            layers: shape.layers,
            heads: shape.heads,
            kv_heads: shape.kv_heads,
            head_dim: shape.head_dim,
            ffn: fields.take_size_or(defaults.ffn_field, MAX_DIMENSION, defaults.ffn)?,
            positions: fields.take_size_or(
                "max_position_embeddings",
                MAX_DIMENSION,
                defaults.positions,
            )?,
            norm_eps: fields.take_epsilon("rms_norm_eps", defaults.norm_eps)?,
            layer_norm: false,
            activation: HiddenAct::Silu,
            gated: true,
            position_table: false,
            rope: Vec::new(),
            rope_amplitude: 1.0,
            attention_scale: 1.0 / (shape.head_dim as f64).sqrt(),
            windows: vec![None; shape.layers],
            score_cap: None,
            logit_cap: None,
            embed_scale: 1.0,
            qk_norm: false,
            post_norms: false,
            norm_offset: 0.0,
            tied: fields.take_flag("tie_word_embeddings", defaults.tied)?,
            qkv_bias: (defaults.attention_bias).map_or(Ok(false), |default| {
                fields.take_flag("attention_bias", default)
            })?,
            inner_bias: false,
            bos: None,
            eos: Vec::new(),
            extras: Box::default(),
        })
    }
}

struct Shape {
    width: usize,
    layers: usize,
    heads: usize,
    kv_heads: usize,
    head_dim: usize,
}

impl Shape {
    fn read(defaults: &Defaults, fields: &mut Fields) -> Result<Self, ImportError> {
        let width = fields.take_size_or("hidden_size", MAX_DIMENSION, defaults.width)?;
        let heads = fields.take_size_or("num_attention_heads", MAX_DIMENSION, defaults.heads)?;
        let layers = fields.take_size_or("num_hidden_layers", MAX_LAYERS, defaults.layers)?;
        // An explicit `null` means as many as there are query heads. An absent field means the
        // class default.
        let class_default = if fields.has("num_key_value_heads") {
            None
        } else {
            defaults.kv_heads
        };
        let kv_heads = fields
            .take_size("num_key_value_heads", MAX_DIMENSION)?
            .or(class_default)
            .unwrap_or(heads);
        if !heads.is_multiple_of(kv_heads) {
            return Err(fields.unsupported_error(
                "num_key_value_heads",
                &json!(kv_heads),
                "a divisor of num_attention_heads",
            ));
        }
        let head_dim = match fields
            .take_size("head_dim", MAX_DIMENSION)?
            .or(defaults.head_dim)
        {
            Some(given) => given,
            None if width.is_multiple_of(heads) => width / heads,
            None => {
                return Err(fields.unsupported_error(
                    "num_attention_heads",
                    &json!(heads),
                    "a divisor of hidden_size",
                ));
            }
        };
        if head_dim
            .checked_mul(heads)
            .is_none_or(|n| n > MAX_DIMENSION)
        {
            return Err(fields.unsupported_error(
                "head_dim",
                &json!(head_dim),
                "at most 2^27 channels over all heads",
            ));
        }
        Ok(Self {
            width,
            layers,
            heads,
            kv_heads,
            head_dim,
        })
    }
}

/// The BOS and EOS token ids.
pub(super) struct SpecialTokenIds {
    pub bos: Option<u32>,
    pub eos: Vec<u32>,
}

impl SpecialTokenIds {
    /// Reads the ids from `generation_config.json` in `folder`, falling back to `config.json` and
    /// then to `class_defaults`, the default BOS and EOS ids of the `transformers` class.
    pub(super) fn read(
        class_defaults: DefaultTokens,
        fields: &mut Fields,
        folder: &Path,
    ) -> Result<Self, ImportError> {
        let mut generation = Fields::read_if_exists(&folder.join("generation_config.json"))?;
        let mut ids = |name: &str, default: &[u32]| -> Result<Vec<u32>, ImportError> {
            let default = if fields.has(name) { &[] } else { default };
            let from_config = fields.take_token_ids(name)?;
            let from_generation = generation.take_token_ids(name)?;
            Ok(if from_generation.is_empty() {
                [&from_config[..], default].concat()
            } else {
                from_generation
            })
        };
        let bos = ids("bos_token_id", class_defaults.bos.as_slice())?;
        Ok(Self {
            bos: bos.first().copied(),
            eos: ids("eos_token_id", class_defaults.eos)?,
        })
    }
}

/// See [`super::end_tokens`].
pub(super) fn end_tokens(folder: &Path) -> Result<Vec<u32>, ImportError> {
    let mut fields = text_settings(Fields::read_if_exists(&folder.join("config.json"))?)?;
    let class_defaults = Family::detect(&mut fields)
        .map_or(DefaultTokens::NONE, |family| family.defaults.special_tokens);
    Ok(SpecialTokenIds::read(class_defaults, &mut fields, folder)?.eos)
}
