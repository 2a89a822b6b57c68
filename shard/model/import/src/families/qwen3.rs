//! Qwen3: a norm of each head of queries and keys.

use super::{Defaults, Family, qwen2};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError};

pub(super) const FAMILY: Family = Family {
    architecture: "Qwen3ForCausalLM",
    model_type: "qwen3",
    defaults: Defaults {
        head_dim: Some(128),
        attention_bias: Some(false),
        ..qwen2::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = family.read_like_llama(fields)?;
    config.qk_norm = true;
    qwen2::read_windows(&mut config, fields)?;
    Ok(config)
}
