//! Qwen3-Next: Qwen3.5's mixture, with the delta rule's projections fused. The published models
//! have 512 experts, which is too many unless they are pruned.

use super::{Defaults, Family, qwen3_5_moe};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ExpertConfig, ImportError};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "Qwen3NextForCausalLM",
    model_type: "qwen3_next",
    defaults: Defaults {
        vocab: 151_936,
        layers: 48,
        ..qwen3_5_moe::FAMILY.defaults
    },
    layout: Layout {
        has_fused_delta: true,
        ..qwen3_5_moe::FAMILY.layout
    },
    read,
};

const DEFAULT_EXPERTS: usize = 512;

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    // Only a number in a field is checked against the limit.
    if !fields.has("num_local_experts") {
        fields.set_default("num_experts", json!(DEFAULT_EXPERTS));
    }
    fields.set_default("norm_topk_prob", json!(true));
    let experts = ExpertConfig::new(DEFAULT_EXPERTS, 10, false);
    qwen3_5_moe::read_with(family, fields, experts)
}
