//! The registry of decoder families. Each family's file has the defaults of its `transformers`
//! class, the names of its tensors, and a function that reads its own settings.

mod deepseek_v3;
mod deepseek_v32;
mod ernie4_5;
mod gemma;
mod gemma2;
mod gemma3;
mod gemma4;
mod gemma4_unified;
mod glm;
mod glm4;
mod glm4_moe;
mod glm4_moe_lite;
mod glm_moe_dsa;
mod gpt2;
mod gpt_oss;
mod granite;
mod granite_moe;
mod granite_moe_hybrid;
mod granite_moe_shared;
mod hy_v3;
mod llama;
mod llama4;
mod mimo_v2;
mod minimax_m2;
mod ministral;
mod ministral3;
mod mistral;
mod mixtral;
mod olmoe;
mod phi3;
mod qwen2;
mod qwen3;
mod qwen3_5;
mod qwen3_5_moe;
mod qwen3_moe;
mod qwen3_next;
mod seed_oss;
mod smollm3;

use super::fields::Fields;
use super::layout::Layout;
use super::{DecoderSpec, ImportError, unsupported};

/// Every supported decoder family.
const FAMILIES: &[Family] = &[
    deepseek_v3::FAMILY,
    deepseek_v32::FAMILY,
    ernie4_5::FAMILY,
    gemma::FAMILY,
    gemma2::FAMILY,
    gemma3::FAMILY,
    gemma4::FAMILY,
    gemma4_unified::FAMILY,
    glm::FAMILY,
    glm4::FAMILY,
    glm4_moe::FAMILY,
    glm4_moe_lite::FAMILY,
    glm_moe_dsa::FAMILY,
    gpt2::FAMILY,
    gpt_oss::FAMILY,
    granite::FAMILY,
    granite_moe::FAMILY,
    granite_moe_hybrid::FAMILY,
    granite_moe_shared::FAMILY,
    hy_v3::FAMILY,
    llama::FAMILY,
    llama4::FAMILY,
    mimo_v2::FLASH,
    mimo_v2::FAMILY,
    minimax_m2::FAMILY,
    ministral::FAMILY,
    ministral3::FAMILY,
    mistral::FAMILY,
    mixtral::FAMILY,
    olmoe::FAMILY,
    phi3::FAMILY,
    qwen2::FAMILY,
    qwen3::FAMILY,
    qwen3_5::FAMILY,
    qwen3_5_moe::FAMILY,
    qwen3_moe::FAMILY,
    qwen3_next::FAMILY,
    seed_oss::FAMILY,
    smollm3::FAMILY,
];

/// A family of decoders.
pub(super) struct Family {
    /// The class that `architectures` names.
    pub architecture: &'static str,
    pub model_type: &'static str,
    pub defaults: Defaults,
    pub layout: Layout,
    /// Reads or refuses every setting that affects the function, apart from special tokens. A window
    /// that it leaves unread is refused afterwards.
    pub read: fn(&Self, &mut Fields) -> Result<DecoderSpec, ImportError>,
}

/// Default values for absent fields.
pub(super) struct Defaults {
    pub vocab: usize,
    pub width: usize,
    pub ffn: usize,
    /// The field that gives `ffn`.
    pub ffn_field: &'static str,
    pub layers: usize,
    pub heads: usize,
    /// `None` means as many as there are query heads.
    pub kv_heads: Option<usize>,
    /// `None` means the width divided by the number of heads.
    pub head_dim: Option<usize>,
    pub positions: usize,
    pub norm_eps: f64,
    pub rope_theta: f64,
    /// The share of a head that rotates. `None` if the class has no such setting.
    pub partial_rotation: Option<f64>,
    /// Whether attention has biases. `None` if the class has no such setting.
    pub attention_bias: Option<bool>,
    pub tied: bool,
    pub special_tokens: DefaultTokens,
}

/// Default BOS and EOS token ids.
#[derive(Clone, Copy)]
pub(super) struct DefaultTokens {
    pub bos: Option<u32>,
    pub eos: &'static [u32],
}

impl DefaultTokens {
    pub(crate) const NONE: Self = Self {
        bos: None,
        eos: &[],
    };
}

impl Family {
    /// Finds the family of a `config.json`. If `architectures` names one, it must match
    /// `model_type`. Otherwise `model_type` alone decides, as in `transformers`.
    pub(crate) fn detect(fields: &mut Fields) -> Result<&'static Self, ImportError> {
        let model_type = fields
            .take_string("model_type")?
            .filter(|name| !name.is_empty())
            // Kimi K2 has DeepSeek-V3's class, under a model type of its own.
            .map(|name| match name.as_str() {
                "kimi_k2" => deepseek_v3::FAMILY.model_type.to_owned(),
                _ => name,
            });
        let architecture = fields
            .take_strings("architectures")?
            .and_then(|list| list.into_iter().next());
        let found = FAMILIES.iter().find(|family| match &architecture {
            Some(name) => name == family.architecture,
            None => model_type.as_deref() == Some(family.model_type),
        });
        let Some(family) = found else {
            return Err(unsupported::refusal(architecture, model_type, fields));
        };
        match model_type.filter(|name| name != family.model_type) {
            Some(other) => {
                Err(fields.unsupported_error("model_type", &other.into(), family.model_type))
            }
            None => Ok(family),
        }
    }
}

/// Returns the classes of all supported decoders, without those of multimodal checkpoints.
#[must_use]
pub fn decoder_architectures() -> Vec<&'static str> {
    FAMILIES.iter().map(|family| family.architecture).collect()
}

impl DecoderSpec {
    /// Returns how the family stores its tensors. An unknown architecture has Llama's layout.
    pub fn layout(&self) -> &'static Layout {
        let family = FAMILIES
            .iter()
            .find(|family| family.architecture == self.architecture);
        family.map_or(&Layout::LLAMA, |family| &family.layout)
    }
}
