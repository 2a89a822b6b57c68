//! GLM-4 of 2024: half of each head rotates, in pairs of neighbours.

use super::{DefaultTokens, Defaults, Family, llama, phi3};
use crate::layout::Layout;

pub(super) const FAMILY: Family = Family {
    architecture: "GlmForCausalLM",
    model_type: "glm",
    defaults: Defaults {
        vocab: 151_552,
        ffn: 13_696,
        layers: 40,
        kv_heads: Some(2),
        head_dim: Some(128),
        positions: 131_072,
        norm_eps: 1.5625e-7,
        partial_rotation: Some(0.5),
        attention_bias: Some(true),
        special_tokens: DefaultTokens {
            bos: None,
            eos: &[151_329, 151_336, 151_338],
        },
        ..llama::FAMILY.defaults
    },
    layout: Layout {
        has_output_bias: false,
        rotates_neighbours: true,
        dense: phi3::FAMILY.layout.dense,
        ..Layout::LLAMA
    },
    read: Family::read_like_llama,
};
