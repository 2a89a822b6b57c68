//! GLM-4.5 to 4.7: a partial rotation, an optional QK norm, and DeepSeek-V3's routing.

use super::{DefaultTokens, Defaults, Family, deepseek_v3, glm};
use crate::config::MAX_DIMENSION;
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ExpertConfig, ImportError};

pub(super) const FAMILY: Family = Family {
    architecture: "Glm4MoeForCausalLM",
    model_type: "glm4_moe",
    defaults: Defaults {
        ffn: 1408,
        ffn_field: "moe_intermediate_size",
        layers: 46,
        heads: 96,
        kv_heads: Some(8),
        head_dim: None,
        norm_eps: 1e-5,
        attention_bias: Some(false),
        special_tokens: DefaultTokens::NONE,
        ..glm::FAMILY.defaults
    },
    layout: Layout {
        has_output_bias: false,
        ..Layout::LLAMA
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = family.read_like_llama(fields)?;
    config.qk_norm = fields.take_flag("use_qk_norm", false)?;
    let inner = fields.take_size_or("intermediate_size", MAX_DIMENSION, 10_944)?;
    let dense_layers = fields.take_count("first_k_dense_replace", 1)?;
    let experts = ExpertConfig::new(128, 8, true);
    deepseek_v3::read_experts(config, fields, experts, |l| {
        (l < dense_layers).then_some(inner)
    })
}
