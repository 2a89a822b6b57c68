//! Qwen3.5 with experts, and a shared expert that has a gate.

use super::{Defaults, Family, qwen3_5};
use crate::config::MAX_DIMENSION;
use crate::fields::Fields;
use crate::layout::{DenseLayout, Layout};
use crate::{DecoderSpec, ExpertConfig, ImportError};

pub(super) const FAMILY: Family = Family {
    architecture: "Qwen3_5MoeForCausalLM",
    model_type: "qwen3_5_moe_text",
    defaults: Defaults {
        width: 2048,
        ffn: 512,
        ffn_field: "moe_intermediate_size",
        layers: 40,
        kv_heads: Some(2),
        ..qwen3_5::FAMILY.defaults
    },
    layout: Layout {
        shared_expert: DenseLayout::named("mlp.shared_expert"),
        shared_gate: Some("mlp.shared_expert_gate"),
        ..Layout::LLAMA
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    read_with(family, fields, ExpertConfig::new(256, 8, true))
}

/// Reads a model whose `experts` have these defaults.
pub(super) fn read_with(
    family: &Family,
    fields: &mut Fields,
    experts: ExpertConfig,
) -> Result<DecoderSpec, ImportError> {
    let mut config = qwen3_5::read_common(family, fields)?;
    let shared = fields.take_size_or("shared_expert_intermediate_size", MAX_DIMENSION, 512)?;
    config.extras.experts = Some(experts.read(fields)?);
    Ok(config.with_blocks(|_| None, shared))
}
