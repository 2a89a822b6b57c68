//! Hy3: a norm of each head of queries and keys, sigmoid routing, and a shared expert.

use super::{DefaultTokens, Defaults, Family, deepseek_v3, llama};
use crate::config::MAX_DIMENSION;
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ExpertConfig, ImportError};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "HYV3ForCausalLM",
    model_type: "hy_v3",
    defaults: Defaults {
        vocab: 120_832,
        ffn: 1536,
        ffn_field: "moe_intermediate_size",
        layers: 80,
        heads: 64,
        kv_heads: Some(8),
        head_dim: Some(128),
        positions: 131_072,
        norm_eps: 1e-5,
        rope_theta: 11_158_840.0,
        special_tokens: DefaultTokens::NONE,
        ..llama::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    // `transformers` ignores these, but the publisher's own code does not.
    for name in [
        "qk_norm",
        "route_norm",
        "moe_router_use_sigmoid",
        "moe_router_enable_expert_bias",
    ] {
        fields.require(name, &json!(true), "true");
    }
    let mut config = llama::read(family, fields)?;
    config.qk_norm = true;
    let inner = fields.take_size_or("intermediate_size", MAX_DIMENSION, 13_312)?;
    let is_dense = deepseek_v3::read_dense_layers(fields, config.layers, 1)?;
    let shared = fields.take_size_or("num_shared_experts", MAX_DIMENSION / config.ffn, 1)?;
    fields.set_default("router_scaling_factor", json!(2.826));
    config.extras.expert_scale = fields.take_multiplier("router_scaling_factor")?;
    config.extras.experts = Some(ExpertConfig::sigmoid(192, 8).read(fields)?);
    Ok(config.with_blocks(|l| is_dense[l].then_some(inner), shared * config.ffn))
}
