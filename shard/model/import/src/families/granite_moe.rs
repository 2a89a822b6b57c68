//! Granite 3 MoE: Granite with experts.

use super::{Family, granite, llama};
use crate::fields::Fields;
use crate::layout::{ExpertLayout, Layout};
use crate::{DecoderSpec, ExpertConfig, ImportError};

pub(super) const FAMILY: Family = Family {
    architecture: "GraniteMoeForCausalLM",
    model_type: "granitemoe",
    defaults: llama::FAMILY.defaults,
    layout: Layout {
        router: "block_sparse_moe.router.layer",
        experts: ExpertLayout::Stacked {
            gate_and_up: "block_sparse_moe.input_linear.weight",
            down: "block_sparse_moe.output_linear.weight",
            by_input: false,
            is_interleaved: false,
        },
        ..Layout::LLAMA
    },
    read,
};

pub(super) fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = family.read_like_llama(fields)?;
    granite::read_multipliers(&mut config, fields)?;
    config.extras.experts = Some(ExpertConfig::new(8, 2, true).read(fields)?);
    Ok(config)
}
