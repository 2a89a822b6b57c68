//! Determines the model family of a `config.json`, and supplies the `transformers` defaults for
//! fields that the file omits.
//!
//! If `architectures` names an architecture, it must be supported and match `model_type`. Otherwise
//! `model_type` alone decides, as in `transformers`.

use super::ImportError;
use super::error::{quote, unsupported_file};
use super::fields::Fields;

/// A supported model family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Family {
    Bert,
    Llama,
    Qwen2,
    Qwen3,
    Mistral,
    Phi3,
    Gemma2,
    Gpt2,
    Granite,
    GraniteMoe,
    Mixtral,
    Qwen3Moe,
    Olmoe,
    Gemma3,
    SmolLm3,
    Llama4,
    GptOss,
}

/// Supported architectures, with their `model_type` and family. If a config names no architecture,
/// the first entry of its type is used.
const ARCHITECTURES: [(&str, &str, Family); 19] = [
    ("BertModel", "bert", Family::Bert),
    ("BertForMaskedLM", "bert", Family::Bert),
    ("BertForPreTraining", "bert", Family::Bert),
    ("LlamaForCausalLM", "llama", Family::Llama),
    ("Qwen2ForCausalLM", "qwen2", Family::Qwen2),
    ("Qwen3ForCausalLM", "qwen3", Family::Qwen3),
    ("MistralForCausalLM", "mistral", Family::Mistral),
    ("Phi3ForCausalLM", "phi3", Family::Phi3),
    ("Gemma2ForCausalLM", "gemma2", Family::Gemma2),
    ("GPT2LMHeadModel", "gpt2", Family::Gpt2),
    ("GraniteForCausalLM", "granite", Family::Granite),
    ("GraniteMoeForCausalLM", "granitemoe", Family::GraniteMoe),
    ("MixtralForCausalLM", "mixtral", Family::Mixtral),
    ("Qwen3MoeForCausalLM", "qwen3_moe", Family::Qwen3Moe),
    ("OlmoeForCausalLM", "olmoe", Family::Olmoe),
    ("Gemma3ForCausalLM", "gemma3_text", Family::Gemma3),
    ("SmolLM3ForCausalLM", "smollm3", Family::SmolLm3),
    (super::llama4::ARCHITECTURE, "llama4_text", Family::Llama4),
    ("GptOssForCausalLM", "gpt_oss", Family::GptOss),
];

/// Default values for absent fields.
pub(super) struct Defaults {
    pub vocab: usize,
    pub width: usize,
    pub ffn: usize,
    pub layers: usize,
    pub heads: usize,
    /// `None` means as many as there are query heads.
    pub kv_heads: Option<usize>,
    /// `None` means the width divided by the number of heads.
    pub head_dim: Option<usize>,
    pub positions: usize,
    pub norm_eps: f64,
    pub rope_theta: f64,
    pub special_tokens: DefaultTokens,
}

/// Default BOS and EOS token ids.
#[derive(Clone, Copy, Default)]
pub(super) struct DefaultTokens {
    pub bos: Option<u32>,
    pub eos: Option<u32>,
}

impl DefaultTokens {
    const fn new(bos: u32, eos: u32) -> Self {
        Self {
            bos: Some(bos),
            eos: Some(eos),
        }
    }
}

impl Family {
    /// Determines the family and the architecture name from a config's fields.
    pub(super) fn detect(fields: &mut Fields) -> Result<(Self, &'static str), ImportError> {
        let model_type = fields
            .take_string("model_type")?
            .filter(|model_type| !model_type.is_empty());
        let named_architecture = fields
            .take_strings("architectures")?
            .and_then(|list| list.into_iter().next());
        let found = match (&named_architecture, &model_type) {
            (Some(name), _) => ARCHITECTURES.iter().find(|(known, ..)| known == name),
            (None, Some(model_type)) => ARCHITECTURES
                .iter()
                .find(|(_, known, _)| known == model_type),
            (None, None) => None,
        };
        let Some(&(architecture, expected_type, family)) = found else {
            reject_with_cause(model_type.as_deref().unwrap_or_default(), fields)?;
            let name = named_architecture
                .or(model_type)
                .unwrap_or_else(|| "(none named in config.json)".to_owned());
            return Err(ImportError::Architecture(name));
        };
        match model_type.filter(|model_type| model_type != expected_type) {
            Some(other) => {
                Err(fields.unsupported_error("model_type", &other.into(), expected_type))
            }
            None => Ok((family, architecture)),
        }
    }

    pub(super) fn is_gemma(self) -> bool {
        matches!(self, Self::Gemma2 | Self::Gemma3)
    }

    pub(super) fn is_granite(self) -> bool {
        matches!(self, Self::Granite | Self::GraniteMoe)
    }

    /// Returns the defaults of the family's `transformers` configuration class.
    pub(super) fn defaults(self) -> Defaults {
        let llama = Defaults {
            vocab: 32_000,
            width: 4096,
            ffn: 11_008,
            layers: 32,
            heads: 32,
            kv_heads: None,
            head_dim: None,
            positions: 2048,
            norm_eps: 1e-6,
            rope_theta: 10_000.0,
            special_tokens: DefaultTokens::new(1, 2),
        };
        let qwen = Defaults {
            vocab: 151_936,
            ffn: 22_016,
            kv_heads: Some(32),
            positions: 32_768,
            special_tokens: DefaultTokens::default(),
            ..llama
        };
        match self {
            Self::Llama | Self::Granite | Self::GraniteMoe => llama,
            Self::Qwen2 => qwen,
            Self::Qwen3 => Defaults {
                head_dim: Some(128),
                ..qwen
            },
            Self::Mistral => Defaults {
                ffn: 14_336,
                kv_heads: Some(8),
                positions: 4096 * 32,
                ..llama
            },
            Self::Phi3 => Defaults {
                vocab: 32_064,
                width: 3072,
                ffn: 8192,
                positions: 4096,
                norm_eps: 1e-5,
                special_tokens: DefaultTokens::new(1, 32_000),
                ..llama
            },
            Self::Gemma2 => Defaults {
                vocab: 256_000,
                width: 2304,
                ffn: 9216,
                layers: 26,
                heads: 8,
                kv_heads: Some(4),
                head_dim: Some(256),
                positions: 8192,
                special_tokens: DefaultTokens::new(2, 1),
                ..llama
            },
            Self::Gemma3 => Defaults {
                vocab: 262_208,
                positions: 131_072,
                rope_theta: 1e6,
                ..Self::Gemma2.defaults()
            },
            Self::Mixtral => Defaults {
                norm_eps: 1e-5,
                rope_theta: 1e6,
                ..Self::Mistral.defaults()
            },
            Self::Qwen3Moe => Defaults {
                width: 2048,
                ffn: 768,
                layers: 24,
                kv_heads: Some(4),
                ..qwen
            },
            Self::Olmoe => Defaults {
                vocab: 50_304,
                width: 2048,
                ffn: 2048,
                layers: 16,
                heads: 16,
                positions: 4096,
                norm_eps: 1e-5,
                special_tokens: DefaultTokens {
                    bos: None,
                    eos: Some(50_279),
                },
                ..llama
            },
            Self::SmolLm3 => Defaults {
                vocab: 128_256,
                width: 2048,
                layers: 36,
                heads: 16,
                kv_heads: Some(4),
                positions: 32_768,
                rope_theta: 2e6,
                special_tokens: DefaultTokens::new(128_000, 128_001),
                ..llama
            },
            Self::Llama4 => Defaults {
                vocab: 202_048,
                width: 5120,
                ffn: 8192,
                layers: 48,
                heads: 40,
                head_dim: Some(128),
                rope_theta: 5e5,
                ..Self::Mixtral.defaults()
            },
            Self::GptOss => Defaults {
                vocab: 201_088,
                width: 2880,
                ffn: 2880,
                layers: 36,
                heads: 64,
                head_dim: Some(64),
                rope_theta: 1.5e5,
                special_tokens: DefaultTokens::default(),
                ..Self::Mixtral.defaults()
            },
            Self::Gpt2 => Defaults {
                vocab: 50_257,
                width: 768,
                ffn: 3072,
                layers: 12,
                heads: 12,
                positions: 1024,
                norm_eps: 1e-5,
                special_tokens: DefaultTokens::new(50_256, 50_256),
                ..llama
            },
            Self::Bert => Defaults {
                vocab: 30_522,
                width: 768,
                ffn: 3072,
                layers: 12,
                heads: 12,
                positions: 512,
                norm_eps: 1e-12,
                special_tokens: DefaultTokens::default(),
                ..llama
            },
        }
    }
}

/// Rejects a model of an unsupported type, if it is known what the circuits lack for it.
fn reject_with_cause(model_type: &str, fields: &Fields) -> Result<(), ImportError> {
    let is_vision = ["vision_config", "patch_size", "image_size", "num_channels"]
        .iter()
        .any(|name| fields.has(name));
    let cause = match model_type {
        "qwen2_moe" | "granitemoeshared" | "deepseek_v2" | "deepseek_v3" => "has shared experts",
        "granitemoehybrid" => "has shared experts or Mamba layers",
        _ if is_vision => "is a vision model",
        _ => return Ok(()),
    };
    let problem = format!(
        "has the model type {}, which is not supported because it {cause}; use a text model of a \
         family in docs/reference/architectures.md",
        quote(model_type)
    );
    Err(unsupported_file(fields.file(), problem))
}

/// Rejects unsupported values of the settings that `transformers` reads for every model.
pub(super) fn check_common_settings(
    family: Family,
    fields: &mut Fields,
) -> Result<(), ImportError> {
    super::quantised::take_format(fields)?;
    fields.require_if_present(
        "is_encoder_decoder",
        &false.into(),
        "false (a single stack of layers)",
    )?;
    fields.require_if_present(
        "add_cross_attention",
        &false.into(),
        "false (no cross-attention)",
    )?;
    if family != Family::Llama4 {
        fields.require_if_present(
            "attention_chunk_size",
            &serde_json::Value::Null,
            "none: attention over all tokens or a window",
        )?;
    }
    fields.require_if_present(
        "transformers_weights",
        &"model.safetensors".into(),
        "its weights in model.safetensors, or shards with an index",
    )
}
