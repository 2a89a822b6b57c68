//! Mistral: Llama with a sliding window.

use super::{Defaults, Family, llama};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError, windows};

pub(super) const FAMILY: Family = Family {
    architecture: "MistralForCausalLM",
    model_type: "mistral",
    defaults: Defaults {
        ffn: 14_336,
        kv_heads: Some(8),
        positions: 131_072,
        attention_bias: None,
        ..llama::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = family.read_like_llama(fields)?;
    let window = windows::size(fields, Some(4096))?;
    // `transformers` loads a Mistral with a list of layer types as a Ministral.
    windows::listed_or(&mut config, fields, window, |_| true)?;
    Ok(config)
}
