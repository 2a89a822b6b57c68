//! MiniMax M2: one QK norm over all heads, a partial rotation, and sigmoid routing.

use super::{DefaultTokens, Defaults, Family, mixtral};
use crate::config::MAX_DIMENSION;
use crate::fields::Fields;
use crate::{DecoderSpec, ExpertConfig, ImportError};
use serde_json::json;

const HEAD_DIM: usize = 128;

pub(super) const FAMILY: Family = Family {
    architecture: "MiniMaxM2ForCausalLM",
    model_type: "minimax_m2",
    defaults: Defaults {
        vocab: 200_064,
        width: 3072,
        ffn: 1536,
        layers: 62,
        heads: 48,
        kv_heads: Some(8),
        head_dim: Some(HEAD_DIM),
        positions: 196_608,
        norm_eps: 1e-6,
        rope_theta: 5e6,
        partial_rotation: Some(1.0),
        attention_bias: None,
        special_tokens: DefaultTokens {
            bos: Some(200_034),
            eos: &[200_020],
        },
        ..mixtral::FAMILY.defaults
    },
    layout: mixtral::FAMILY.layout,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    // `transformers` ignores these, but the publisher's own code does not.
    fields.require("use_qk_norm", &json!(true), "true");
    fields.require("qk_norm_type", &json!("per_layer"), "per_layer");
    fields.require("use_routing_bias", &json!(true), "true");
    fields.require("scoring_func", &json!("sigmoid"), "sigmoid");
    if let Some(channels) = fields.take_size("rotary_dim", MAX_DIMENSION)? {
        let head_dim = fields.peek("head_dim").as_f64();
        let share = channels as f64 / head_dim.unwrap_or(HEAD_DIM as f64);
        fields.set_default("partial_rotary_factor", json!(share));
    }
    let mut config = family.read_like_llama(fields)?;
    let supported = "1 for each layer: no linear attention";
    fields.require("attn_type_list", &json!(vec![1; config.layers]), supported);
    config.qk_norm = true;
    config.extras.qk_norm_per_head = false;
    config.extras.experts = Some(ExpertConfig::sigmoid(256, 8).read(fields)?);
    Ok(config)
}
