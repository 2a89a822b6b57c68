//! Mixtral: Mistral with experts.

use super::{Defaults, Family, mistral};
use crate::fields::Fields;
use crate::layout::{DenseLayout, ExpertLayout, Layout};
use crate::{DecoderSpec, ExpertConfig, ImportError, windows};

pub(super) const FAMILY: Family = Family {
    architecture: "MixtralForCausalLM",
    model_type: "mixtral",
    defaults: Defaults {
        norm_eps: 1e-5,
        rope_theta: 1e6,
        ..mistral::FAMILY.defaults
    },
    layout: Layout {
        router: "block_sparse_moe.gate",
        experts: ExpertLayout::Separate(DenseLayout {
            block: "block_sparse_moe.experts",
            matrices: ["w1", "w3", "w2"],
        }),
        ..Layout::LLAMA
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = family.read_like_llama(fields)?;
    let window = windows::size(fields, None)?;
    windows::in_all_layers(&mut config, fields, window)?;
    config.extras.experts = Some(ExpertConfig::new(8, 2, true).read(fields)?);
    Ok(config)
}
