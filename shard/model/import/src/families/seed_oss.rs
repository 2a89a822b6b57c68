//! Seed-OSS: Llama with biases on queries, keys and values.

use super::{DefaultTokens, Defaults, Family, llama};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "SeedOssForCausalLM",
    model_type: "seed_oss",
    defaults: Defaults {
        vocab: 155_136,
        ffn: 27_648,
        layers: 64,
        heads: 80,
        kv_heads: Some(8),
        head_dim: Some(128),
        positions: 524_288,
        attention_bias: Some(true),
        special_tokens: DefaultTokens {
            bos: Some(0),
            eos: &[2],
        },
        ..llama::FAMILY.defaults
    },
    layout: Layout {
        has_output_bias: false,
        ..Layout::LLAMA
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    fields.require("attention_out_bias", &json!(false), "false");
    llama::read(family, fields)
}
