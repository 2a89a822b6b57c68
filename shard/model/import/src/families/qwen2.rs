//! Qwen2 and Qwen2.5: biases on queries, keys and values, and an optional window in late layers.

use super::{DefaultTokens, Defaults, Family, llama};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError, windows};

pub(super) const FAMILY: Family = Family {
    architecture: "Qwen2ForCausalLM",
    model_type: "qwen2",
    defaults: Defaults {
        vocab: 151_936,
        ffn: 22_016,
        kv_heads: Some(32),
        positions: 32_768,
        attention_bias: None,
        special_tokens: DefaultTokens::NONE,
        ..llama::FAMILY.defaults
    },
    layout: Layout {
        has_output_bias: false,
        ..Layout::LLAMA
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = family.read_like_llama(fields)?;
    config.qkv_bias = true;
    read_windows(&mut config, fields)?;
    Ok(config)
}

pub(super) fn read_windows(
    config: &mut DecoderSpec,
    fields: &mut Fields,
) -> Result<(), ImportError> {
    let window = windows::size_if_enabled(fields, Some(4096))?;
    let first = fields.take_count("max_window_layers", 28)?;
    windows::listed_or(config, fields, window, |l| l >= first)
}
