//! OLMoE: experts, and one QK norm over all heads.

use super::{DefaultTokens, Defaults, Family, llama};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ExpertConfig, ImportError};
use serde_json::Value;

pub(super) const FAMILY: Family = Family {
    architecture: "OlmoeForCausalLM",
    model_type: "olmoe",
    defaults: Defaults {
        vocab: 50_304,
        width: 2048,
        ffn: 2048,
        layers: 16,
        heads: 16,
        positions: 4096,
        norm_eps: 1e-5,
        special_tokens: DefaultTokens {
            bos: None,
            eos: &[50_279],
        },
        ..llama::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    fields.require(
        "clip_qkv",
        &Value::Null,
        "null: no clipping of queries, keys and values",
    );
    let mut config = family.read_like_llama(fields)?;
    config.qk_norm = true;
    config.extras.qk_norm_per_head = false;
    config.extras.experts = Some(ExpertConfig::new(64, 8, false).read(fields)?);
    Ok(config)
}
