//! Qwen3.5 and later: a hybrid of the gated delta rule and gated attention, with a partial rotation
//! and gains that are stored less one.

use super::{Defaults, Family, qwen2};
use crate::fields::Fields;
use crate::hybrid::Hybrid;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "Qwen3_5ForCausalLM",
    model_type: "qwen3_5_text",
    defaults: Defaults {
        vocab: 248_320,
        width: 4096,
        ffn: 12_288,
        layers: 32,
        heads: 16,
        kv_heads: Some(4),
        head_dim: Some(256),
        partial_rotation: Some(0.25),
        ..qwen2::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let config = read_common(family, fields)?;
    Ok(config.with_blocks(|_| Some(config.ffn), 0))
}

/// Reads all but the feed-forward blocks. For text, the three axes of the rotation all hold the
/// token's position, so their sections do not matter.
pub(super) fn read_common(
    family: &Family,
    fields: &mut Fields,
) -> Result<DecoderSpec, ImportError> {
    fields.require("attention_bias", &json!(false), "no biases in attention");
    let mut config = family.read_like_llama(fields)?;
    config.qk_norm = true;
    config.norm_offset = 1.0;
    config.extras.hybrid = Some(Hybrid::read(fields, config.layers)?);
    Ok(config)
}
