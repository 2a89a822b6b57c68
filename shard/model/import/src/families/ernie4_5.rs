//! Dense ERNIE 4.5: Llama with rotary pairs of neighbouring channels.

use super::{Defaults, Family, llama};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "Ernie4_5ForCausalLM",
    model_type: "ernie4_5",
    defaults: Defaults {
        vocab: 103_424,
        width: 1024,
        ffn: 3072,
        layers: 18,
        heads: 16,
        kv_heads: Some(2),
        head_dim: Some(128),
        positions: 131_072,
        norm_eps: 1e-5,
        rope_theta: 5e5,
        attention_bias: None,
        tied: true,
        ..llama::FAMILY.defaults
    },
    layout: Layout {
        rotates_neighbours: true,
        ..Layout::LLAMA
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    fields.require(
        "use_bias",
        &json!(false),
        "false: no biases in the feed-forward block",
    );
    family.read_like_llama(fields)
}
