//! Translates the settings of a GGUF file into a `config.json`. A setting of the architecture that
//! has no translation is refused, because it may change the computed function.

use super::metadata::Metadata;
use super::{Header, tensors};
use crate::import::ImportError;
use crate::import::error::quote;
use obelysk_import::MAX_DIMENSION;
use serde_json::{Value, json};

/// Number of layers of Gemma 2 27B, the one size that scales attention by the width per head and
/// not by the head width. GGUF does not store the scale, so llama.cpp also goes by this number.
const GEMMA2_27B_LAYERS: usize = 46;
/// Likewise for Gemma 3 27B.
const GEMMA3_27B_LAYERS: usize = 62;

/// llama.cpp's default RoPE base. Mixtral and Gemma 3 have another one in `transformers`.
const DEFAULT_ROPE_BASE: f64 = 10_000.0;

/// Maximum number of channels per head, the most that a circuit supports.
const MAX_HEAD_DIM: usize = 4096;

/// A supported value of `general.architecture`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Architecture {
    /// Llama, Mistral and Mixtral.
    Llama,
    Qwen2,
    Qwen3,
    Phi3,
    Gemma2,
    Gpt2,
    Gemma3,
    Granite,
    GraniteMoe,
    Qwen3Moe,
}

impl Architecture {
    pub(crate) const ALL: [Self; 10] = [
        Self::Llama,
        Self::Qwen2,
        Self::Qwen3,
        Self::Phi3,
        Self::Gemma2,
        Self::Gpt2,
        Self::Gemma3,
        Self::Granite,
        Self::GraniteMoe,
        Self::Qwen3Moe,
    ];

    /// Returns the name in GGUF, which for most is also the `model_type` in `transformers`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Llama => "llama",
            Self::Qwen2 => "qwen2",
            Self::Qwen3 => "qwen3",
            Self::Phi3 => "phi3",
            Self::Gemma2 => "gemma2",
            Self::Gpt2 => "gpt2",
            Self::Gemma3 => "gemma3",
            Self::Granite => "granite",
            Self::GraniteMoe => "granitemoe",
            Self::Qwen3Moe => "qwen3moe",
        }
    }

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|known| known.name() == name)
    }
}

/// The settings of one architecture, whose keys begin with its name.
struct Settings<'a> {
    metadata: &'a mut Metadata,
    prefix: String,
}

impl<'a> Settings<'a> {
    fn of(header: &'a mut Header) -> Self {
        Self {
            metadata: &mut header.metadata,
            prefix: format!("{}.", header.architecture.name()),
        }
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Takes a size. As in llama.cpp, 0 means the same as no value.
    fn size(&mut self, name: &str) -> Result<Option<usize>, ImportError> {
        let size = self.metadata.integer(&self.key(name))?;
        match size.filter(|&size| size > 0) {
            Some(size) if size > MAX_DIMENSION => Err(self.unsupported(name, size, "at most 2^27")),
            size => Ok(size),
        }
    }

    fn required_size(&mut self, name: &str) -> Result<usize, ImportError> {
        self.size(name)?
            .ok_or_else(|| self.metadata.missing(&self.key(name)))
    }

    fn number(&mut self, name: &str) -> Result<Option<f64>, ImportError> {
        self.metadata.number(&self.key(name))
    }

    fn required_number(&mut self, name: &str) -> Result<f64, ImportError> {
        self.number(name)?
            .ok_or_else(|| self.metadata.missing(&self.key(name)))
    }

    fn unsupported(
        &self,
        name: &str,
        value: impl ToString,
        supported: &'static str,
    ) -> ImportError {
        ImportError::Setting {
            file: self.metadata.path().to_owned(),
            setting: self.key(name),
            value: value.to_string(),
            supported,
        }
    }
}

/// The sizes that the other settings and the order of rows depend on.
pub(super) struct Shape {
    width: usize,
    heads: usize,
    pub head_dim: usize,
}

impl Shape {
    pub(crate) fn read(header: &mut Header) -> Result<Self, ImportError> {
        let mut settings = Settings::of(header);
        let width = settings.required_size("embedding_length")?;
        let heads = settings.required_size("attention.head_count")?;
        let head_dim = settings.size("attention.key_length")?;
        let head_dim = head_dim.unwrap_or(width / heads);
        if head_dim > MAX_HEAD_DIM {
            return Err(settings.unsupported("attention.key_length", head_dim, "at most 4,096"));
        }
        for name in ["attention.value_length", "rope.dimension_count"] {
            if let Some(other) = settings.size(name)?.filter(|&other| other != head_dim) {
                return Err(settings.unsupported(name, other, "the width of a key head there"));
            }
        }
        Ok(Self {
            width,
            heads,
            head_dim,
        })
    }
}

/// Returns the `config.json` of the file, without the fields that come from the tokenizer.
pub(super) fn translate(header: &mut Header) -> Result<Value, ImportError> {
    let architecture = header.architecture;
    let shape = Shape::read(header)?;
    let factors = RopeFactors::read(header, shape.head_dim)?;
    let mut config = json!({
        "model_type": architecture.name(),
        "hidden_size": shape.width,
        "num_attention_heads": shape.heads,
        "head_dim": shape.head_dim,
        "tie_word_embeddings": header.tensor("output.weight").is_none(),
        "attention_bias": header.tensor("blk.0.attn_q.bias").is_some(),
    });
    let mut settings = Settings::of(header);
    if matches!(
        architecture,
        Architecture::Granite | Architecture::GraniteMoe
    ) {
        add_granite(&mut config, &mut settings, &shape)?;
    }
    let layers = settings.required_size("block_count")?;
    let positions = settings.required_size("context_length")?;
    let ffn = settings.required_size("feed_forward_length")?;
    config["num_hidden_layers"] = layers.into();
    config["max_position_embeddings"] = positions.into();
    // The length of the token list decides.
    settings.size("vocab_size")?;
    if architecture == Architecture::Gpt2 {
        config["n_inner"] = ffn.into();
        let eps = settings.required_number("attention.layer_norm_epsilon")?;
        config["layer_norm_epsilon"] = eps.into();
    } else {
        config["intermediate_size"] = ffn.into();
        let kv_heads = settings.size("attention.head_count_kv")?;
        config["num_key_value_heads"] = kv_heads.unwrap_or(shape.heads).into();
        let eps = settings.required_number("attention.layer_norm_rms_epsilon")?;
        config["rms_norm_eps"] = eps.into();
        // The converter also copies this setting, which these architectures do not use.
        settings.number("attention.layer_norm_epsilon")?;
        config["rope_theta"] = settings.number("rope.freq_base")?.into();
        config["rope_scaling"] = rope_scaling(&mut settings, factors, positions)?;
    }
    match architecture {
        Architecture::Llama | Architecture::Phi3 => {
            let window = settings.size("attention.sliding_window")?;
            config["sliding_window"] = window.into();
            if architecture == Architecture::Llama && window.is_some() {
                config["model_type"] = "mistral".into();
            }
        }
        Architecture::Gemma2 => add_gemma2(&mut config, &mut settings, &shape, layers)?,
        Architecture::Gemma3 => add_gemma3(&mut config, &mut settings, &shape, layers)?,
        _ => {}
    }
    add_experts(&mut config, &mut settings, architecture)?;
    match settings.metadata.first_unread(&settings.prefix) {
        Some(key) => Err(settings.metadata.error(format!(
            "has the setting {}, which is not supported; use the original checkpoint in \
             safetensors",
            quote(key)
        ))),
        None => Ok(config),
    }
}

fn add_experts(
    config: &mut Value,
    settings: &mut Settings<'_>,
    architecture: Architecture,
) -> Result<(), ImportError> {
    let count = settings.size("expert_count")?;
    let active = settings.size("expert_used_count")?;
    match (architecture, count.or(active)) {
        (Architecture::Qwen3Moe, _) => {
            config["model_type"] = "qwen3_moe".into();
            config["moe_intermediate_size"] =
                settings.required_size("expert_feed_forward_length")?.into();
            // GGUF does not store this setting, and llama.cpp always renormalises.
            config["norm_topk_prob"] = true.into();
        }
        (Architecture::GraniteMoe, _) => {}
        (_, None) => return Ok(()),
        (Architecture::Llama, _) => {
            config["model_type"] = "mixtral".into();
            if config["rope_theta"].is_null() {
                config["rope_theta"] = DEFAULT_ROPE_BASE.into();
            }
        }
        (_, Some(count)) => return Err(settings.unsupported("expert_count", count, "no experts")),
    }
    let missing = |name: &str| settings.metadata.missing(&settings.key(name));
    config["num_local_experts"] = count.ok_or_else(|| missing("expert_count"))?.into();
    config["num_experts_per_tok"] = active.ok_or_else(|| missing("expert_used_count"))?.into();
    Ok(())
}

fn add_granite(
    config: &mut Value,
    settings: &mut Settings<'_>,
    shape: &Shape,
) -> Result<(), ImportError> {
    // For Granite alone, llama.cpp uses this flag to turn the rotation off.
    const ROTATES: &str = "rope.scaling.finetuned";
    if settings.metadata.flag(&settings.key(ROTATES))? == Some(false) {
        return Err(settings.unsupported(ROTATES, false, "rotary embeddings"));
    }
    let usual_scale = 1.0 / (shape.head_dim as f64).sqrt();
    for (key, field, default) in [
        ("attention.scale", "attention_multiplier", usual_scale),
        ("embedding_scale", "embedding_multiplier", 1.0),
        ("residual_scale", "residual_multiplier", 1.0),
        ("logit_scale", "logits_scaling", 1.0),
    ] {
        config[field] = settings.number(key)?.unwrap_or(default).into();
    }
    Ok(())
}

fn add_gemma3(
    config: &mut Value,
    settings: &mut Settings<'_>,
    shape: &Shape,
    layers: usize,
) -> Result<(), ImportError> {
    config["model_type"] = "gemma3_text".into();
    config["query_pre_attn_scalar"] = if layers == GEMMA3_27B_LAYERS {
        shape.width / shape.heads
    } else {
        shape.head_dim
    }
    .into();
    if config["rope_theta"].is_null() {
        config["rope_theta"] = DEFAULT_ROPE_BASE.into();
    }
    config["sliding_window"] = settings.required_size("attention.sliding_window")?.into();
    config["sliding_window_pattern"] = settings.size("attention.sliding_window_pattern")?.into();
    config["rope_local_base_freq"] = settings.number("rope.freq_base_swa")?.into();
    config["final_logit_softcapping"] = settings.number("final_logit_softcapping")?.into();
    Ok(())
}

fn add_gemma2(
    config: &mut Value,
    settings: &mut Settings<'_>,
    shape: &Shape,
    layers: usize,
) -> Result<(), ImportError> {
    config["query_pre_attn_scalar"] = if layers == GEMMA2_27B_LAYERS {
        shape.width / shape.heads
    } else {
        shape.head_dim
    }
    .into();
    // An absent setting has the same default in llama.cpp as in `transformers`.
    if let Some(window) = settings.size("attention.sliding_window")? {
        config["sliding_window"] = window.into();
    }
    for name in ["attn_logit_softcapping", "final_logit_softcapping"] {
        if let Some(cap) = settings.number(name)? {
            config[name] = cap.into();
        }
    }
    Ok(())
}

/// Divisors of the rotary frequencies, which GGUF stores as tensors.
enum RopeFactors {
    None,
    /// Factors for every position, into which the converter turns Llama 3's scaling.
    Fixed(Vec<f64>),
    /// LongRoPE's factors for positions up to the original context length.
    Short(Vec<f64>),
}

impl RopeFactors {
    fn read(header: &Header, head_dim: usize) -> Result<Self, ImportError> {
        let read = |name: &str| tensors::read_vector(header, name, head_dim / 2);
        match (read(tensors::ROPE_FACTORS)?, read(tensors::SHORT_FACTORS)?) {
            (None, None) => Ok(Self::None),
            (Some(factors), None) => Ok(Self::Fixed(factors)),
            (None, Some(factors)) => Ok(Self::Short(factors)),
            (Some(_), Some(_)) => Err(header.metadata.error("has two kinds of rotary factors")),
        }
    }
}

fn rope_scaling(
    settings: &mut Settings<'_>,
    factors: RopeFactors,
    positions: usize,
) -> Result<Value, ImportError> {
    let kind = settings.key("rope.scaling.type");
    let kind = settings.metadata.string(&kind)?;
    let legacy_factor = settings.number("rope.scale_linear")?;
    let factor = settings.number("rope.scaling.factor")?.or(legacy_factor);
    let factor = factor.filter(|&factor| factor != 0.0 && factor != 1.0);
    let original = settings.size("rope.scaling.original_context_length")?;
    // This flag only describes how the model was trained.
    let finetuned = settings.key("rope.scaling.finetuned");
    settings.metadata.flag(&finetuned)?;
    // LongRoPE is the one scaling in `config.json` that has a factor for each frequency. Its long
    // factors are never used.
    let per_frequency = |factors: Vec<f64>, length: usize, amplitude: f64| {
        json!({
            "rope_type": "longrope", "short_factor": factors, "long_factor": factors,
            "original_max_position_embeddings": length, "attention_factor": amplitude,
        })
    };
    Ok(match (kind.as_deref(), factor, factors) {
        (None | Some("none" | "linear"), None, RopeFactors::None)
        | (Some("none"), _, RopeFactors::None) => Value::Null,
        (None | Some("linear"), Some(factor), RopeFactors::None) => {
            json!({ "rope_type": "linear", "factor": factor })
        }
        (None | Some("none" | "linear"), None, RopeFactors::Fixed(factors)) => {
            per_frequency(factors, positions, 1.0)
        }
        (None | Some("longrope"), None, RopeFactors::Short(factors)) => {
            let amplitude = settings.number("rope.scaling.attn_factor")?;
            per_frequency(
                factors,
                original.unwrap_or(positions),
                amplitude.unwrap_or(1.0),
            )
        }
        (Some("yarn"), Some(factor), RopeFactors::None) => json!({
            "rope_type": "yarn", "factor": factor,
            "original_max_position_embeddings": original.unwrap_or(positions),
        }),
        (kind, ..) => {
            return Err(settings.unsupported(
                "rope.scaling.type",
                quote(kind.unwrap_or("linear")).trim_matches('`'),
                "either linear or yarn scaling with a factor, or a tensor of rotary factors",
            ));
        }
    })
}
