//! Granite MoE with a shared expert.

use super::{Family, granite_moe};
use crate::fields::Fields;
use crate::layout::{DenseLayout, Layout};
use crate::{DecoderSpec, ImportError};

pub(super) const FAMILY: Family = Family {
    architecture: "GraniteMoeSharedForCausalLM",
    model_type: "granitemoeshared",
    defaults: granite_moe::FAMILY.defaults,
    layout: Layout {
        shared_expert: DenseLayout {
            block: "shared_mlp",
            matrices: ["input_linear", "input_linear", "output_linear"],
        },
        ..granite_moe::FAMILY.layout
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let shared = fields.take_count("shared_intermediate_size", 0)?;
    Ok(granite_moe::read(family, fields)?.with_blocks(|_| None, shared))
}
