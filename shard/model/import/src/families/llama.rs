//! Llama 2 and 3, from which the other families take what they do not change.

use super::{DefaultTokens, Defaults, Family};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "LlamaForCausalLM",
    model_type: "llama",
    defaults: Defaults {
        vocab: 32_000,
        width: 4096,
        ffn: 11_008,
        ffn_field: "intermediate_size",
        layers: 32,
        heads: 32,
        kv_heads: None,
        head_dim: None,
        positions: 2048,
        norm_eps: 1e-6,
        rope_theta: 10_000.0,
        partial_rotation: None,
        attention_bias: Some(false),
        tied: false,
        special_tokens: DefaultTokens {
            bos: Some(1),
            eos: &[2],
        },
    },
    layout: Layout::LLAMA,
    read,
};

pub(super) fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    fields.require(
        "mlp_bias",
        &json!(false),
        "false: no biases in the feed-forward block",
    );
    family.read_like_llama(fields)
}
