//! Qwen3-MoE: Qwen3 with experts, and optionally some dense layers.

use super::{Defaults, Family, qwen2};
use crate::config::MAX_DIMENSION;
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ExpertConfig, ImportError, windows};

pub(super) const FAMILY: Family = Family {
    architecture: "Qwen3MoeForCausalLM",
    model_type: "qwen3_moe",
    defaults: Defaults {
        width: 2048,
        ffn: 768,
        ffn_field: "moe_intermediate_size",
        layers: 24,
        kv_heads: Some(4),
        attention_bias: Some(false),
        ..qwen2::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = family.read_like_llama(fields)?;
    config.qk_norm = true;
    let window = windows::size_if_enabled(fields, Some(4096))?;
    windows::in_all_layers(&mut config, fields, window)?;
    let step = fields
        .take_size("decoder_sparse_step", MAX_DIMENSION)?
        .unwrap_or(1);
    let dense = fields.take_layers("mlp_only_layers")?.unwrap_or_default();
    config.extras.experts = Some(ExpertConfig::new(128, 8, false).read(fields)?);
    if step == 1 && dense.is_empty() {
        return Ok(config);
    }
    let inner = fields.take_size_or("intermediate_size", MAX_DIMENSION, 6144)?;
    let is_dense = |l: usize| dense.contains(&l) || !(l + 1).is_multiple_of(step);
    Ok(config.with_blocks(|l| is_dense(l).then_some(inner), 0))
}
