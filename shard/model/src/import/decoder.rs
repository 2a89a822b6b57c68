//! Parses the `config.json` of the decoder families. Every field that affects the computed function
//! is either read or rejected with an error that names the field and its value.
//!
//! Absent fields get the defaults of the `transformers` configuration classes. Fields that a
//! family's class does not read are not read here either.

use super::ImportError;
use super::config::{HiddenAct, MAX_DIMENSION};
use super::extras::Extras;
use super::family::{DefaultTokens, Defaults, Family};
use super::fields::Fields;
use super::multimodal::text_settings;
use super::{ExpertConfig, gpt_oss, gpt2, llama4, rope, windows};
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
    pub(crate) extras: Box<Extras>,
}

impl DecoderSpec {
    /// Builds the configuration from the fields of `config.json`, and from `generation_config.json`
    /// in `folder` if it exists.
    pub(super) fn read(
        family: Family,
        name: &str,
        mut fields: Fields,
        folder: &Path,
    ) -> Result<Self, ImportError> {
        fields.require_if_present("is_causal", &json!(true), "true (causal attention)")?;
        if family == Family::Gpt2 {
            return gpt2::read(name, fields, folder);
        }
        let defaults = family.defaults();
        let shape = Shape::read(&defaults, &mut fields)?;
        let positions =
            fields.take_size_or("max_position_embeddings", MAX_DIMENSION, defaults.positions)?;
        let unrotated = rope::unrotated_layers(family, &mut fields, shape.layers)?;
        let windows = windows::read(family, &mut fields, &unrotated, positions)?;
        if family == Family::GptOss {
            gpt_oss::set_default_rope(&mut fields);
        }
        let rope = if family == Family::Gemma3 {
            rope::read_by_layer_type(&mut fields, shape.head_dim, positions, &windows)?
        } else {
            rope::read(&mut fields, shape.head_dim, positions, defaults.rope_theta)?
                .skip_layers(unrotated)
        };
        let ffn_field = match family {
            Family::Qwen3Moe => "moe_intermediate_size",
            _ => "intermediate_size",
        };
        let special_ids = SpecialTokenIds::read(defaults.special_tokens, &mut fields, folder)?;
        let is_gemma = family.is_gemma();
        let config = Self {
            architecture: name.to_owned(),
            vocab: fields.take_size_or("vocab_size", MAX_DIMENSION, defaults.vocab)?,
            width: shape.width,
            layers: shape.layers,
            heads: shape.heads,
            kv_heads: shape.kv_heads,
            head_dim: shape.head_dim,
            ffn: fields.take_size_or(ffn_field, MAX_DIMENSION, defaults.ffn)?,
            positions: rope.positions,
            norm_eps: fields.take_epsilon("rms_norm_eps", defaults.norm_eps)?,
            layer_norm: false,
            activation: read_activation(family, &mut fields)?,
            gated: true,
            position_table: false,
            rope: rope.inverse_frequencies,
            rope_amplitude: rope.amplitude,
            attention_scale: read_attention_scale(family, &mut fields, shape.head_dim)?,
            windows,
            score_cap: read_soft_cap(family, &mut fields, "attn_logit_softcapping", 50.0)?,
            logit_cap: read_soft_cap(family, &mut fields, "final_logit_softcapping", 30.0)?,
            embed_scale: if is_gemma {
                (shape.width as f64).sqrt()
            } else {
                read_multiplier(family, &mut fields, "embedding_multiplier")?
            },
            qk_norm: matches!(
                family,
                Family::Qwen3 | Family::Qwen3Moe | Family::Olmoe | Family::Gemma3
            ),
            post_norms: is_gemma,
            norm_offset: if is_gemma { 1.0 } else { 0.0 },
            tied: fields.take_flag("tie_word_embeddings", is_gemma || family == Family::SmolLm3)?,
            qkv_bias: read_qkv_bias(family, &mut fields)?,
            inner_bias: false,
            bos: special_ids.bos,
            eos: special_ids.eos,
            extras: Box::new(Extras {
                experts: ExpertConfig::read(family, &mut fields)?,
                qk_norm_per_head: family != Family::Olmoe,
                branch_scale: read_multiplier(family, &mut fields, "residual_multiplier")?,
                logit_scale: 1.0 / read_multiplier(family, &mut fields, "logits_scaling")?,
                second_rope: rope.second,
                ..Extras::default()
            }),
        };
        reject_unsupported(family, &mut fields)?;
        let config = match family {
            Family::Llama4 => llama4::complete(config, &mut fields)?,
            Family::GptOss => gpt_oss::complete(config, &mut fields)?,
            _ => config,
        };
        // A model that cannot be sliced keeps its layers, and is checked as it is.
        Ok(config
            .with_slice_weights(Self::DEFAULT_SLICE_WEIGHTS)
            .unwrap_or(config))
    }

    /// Returns the number of query heads per key and value head.
    #[must_use]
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

fn read_activation(family: Family, fields: &mut Fields) -> Result<HiddenAct, ImportError> {
    if family.is_gemma() {
        // Gemma's class has its own field for this and does not read `hidden_act`.
        fields.require_if_present(
            "hidden_activation",
            &json!("gelu_pytorch_tanh"),
            "gelu_pytorch_tanh",
        )?;
        return Ok(HiddenAct::GeluTanh);
    }
    fields.require_if_present("hidden_act", &json!("silu"), "silu")?;
    Ok(HiddenAct::Silu)
}

fn read_attention_scale(
    family: Family,
    fields: &mut Fields,
    head_dim: usize,
) -> Result<f64, ImportError> {
    if family.is_granite() {
        return read_multiplier(family, fields, "attention_multiplier");
    }
    if !family.is_gemma() {
        return Ok(1.0 / (head_dim as f64).sqrt());
    }
    Ok(1.0
        / fields
            .take_positive("query_pre_attn_scalar")?
            .unwrap_or(256.0)
            .sqrt())
}

/// Reads a soft cap. Gemma 2's class applies the default cap unless the config sets it to `null`.
fn read_soft_cap(
    family: Family,
    fields: &mut Fields,
    name: &str,
    default: f64,
) -> Result<Option<f64>, ImportError> {
    match family {
        Family::Gemma2 if !fields.has(name) => Ok(Some(default)),
        Family::Gemma2 => fields.take_positive(name),
        // Gemma 3's class has a cap on scores too, but its attention does not apply it.
        Family::Gemma3 if name == "final_logit_softcapping" => fields.take_positive(name),
        _ => Ok(None),
    }
}

/// Reads one of Granite's multipliers, which are 1 in other families.
fn read_multiplier(family: Family, fields: &mut Fields, name: &str) -> Result<f64, ImportError> {
    if !family.is_granite() {
        return Ok(1.0);
    }
    let value = fields.take_positive(name)?.unwrap_or(1.0);
    // The limits keep weights within the range of an f32 when a multiplier is folded into them.
    if !(1e-6..=1e6).contains(&value) {
        return Err(fields.unsupported_error(name, &json!(value), "a number from 1e-6 to 1e6"));
    }
    Ok(value)
}

fn read_qkv_bias(family: Family, fields: &mut Fields) -> Result<bool, ImportError> {
    match family {
        Family::Qwen2 => Ok(true),
        Family::Mistral | Family::Mixtral | Family::Phi3 => Ok(false),
        _ => fields.take_flag("attention_bias", family == Family::GptOss),
    }
}

/// Rejects the settings of a family's class that have no counterpart here.
fn reject_unsupported(family: Family, fields: &mut Fields) -> Result<(), ImportError> {
    match family {
        Family::Llama | Family::Granite | Family::SmolLm3 => fields.require_if_present(
            "mlp_bias",
            &json!(false),
            "false: no biases in the feed-forward block",
        ),
        Family::Gemma2 | Family::Gemma3 => fields.require_if_present(
            "use_bidirectional_attention",
            &json!(false),
            "false (causal attention)",
        ),
        Family::Olmoe => fields.require_if_present(
            "clip_qkv",
            &json!(null),
            "null: no clipping of queries, keys and values",
        ),
        _ => Ok(()),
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
        let mut ids = |name: &str, default: Option<u32>| -> Result<Vec<u32>, ImportError> {
            let default = default.filter(|_| !fields.has(name));
            let from_config = fields.take_token_ids(name)?;
            let from_generation = generation.take_token_ids(name)?;
            Ok(if from_generation.is_empty() {
                from_config.into_iter().chain(default).collect()
            } else {
                from_generation
            })
        };
        let bos = ids("bos_token_id", class_defaults.bos)?;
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
        .map(|(family, _)| family.defaults().special_tokens)
        .unwrap_or_default();
    Ok(SpecialTokenIds::read(class_defaults, &mut fields, folder)?.eos)
}
