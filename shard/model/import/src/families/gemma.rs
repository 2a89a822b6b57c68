//! Gemma and CodeGemma: a GELU gate, a scaled embedding, and gains that are stored less one.

use super::{DefaultTokens, Defaults, Family, llama};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, HiddenAct, ImportError, rope};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "GemmaForCausalLM",
    model_type: "gemma",
    defaults: Defaults {
        vocab: 256_000,
        width: 3072,
        ffn: 24_576,
        layers: 28,
        heads: 16,
        kv_heads: Some(16),
        head_dim: Some(256),
        positions: 8192,
        tied: true,
        special_tokens: DefaultTokens {
            bos: Some(2),
            eos: &[1],
        },
        ..llama::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    // The first checkpoints name the exact GELU, but mean its approximation.
    if fields.peek("hidden_act") == "gelu" {
        fields.take("hidden_act");
    }
    let mut config = read_common(family, fields, "hidden_act")?;
    rope::read(&mut config, fields, &family.defaults)?;
    Ok(config)
}

/// Reads what all generations share. They differ in the field that names the activation.
pub(super) fn read_common(
    family: &Family,
    fields: &mut Fields,
    activation_field: &str,
) -> Result<DecoderSpec, ImportError> {
    fields.require(
        activation_field,
        &json!("gelu_pytorch_tanh"),
        "gelu_pytorch_tanh",
    );
    fields.require(
        "use_bidirectional_attention",
        &json!(false),
        "false (causal attention)",
    );
    let mut config = family.read_sizes(fields)?;
    config.activation = HiddenAct::GeluTanh;
    config.embed_scale = (config.width as f64).sqrt();
    config.norm_offset = 1.0;
    Ok(config)
}
