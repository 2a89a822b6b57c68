//! GLM-4-0414 and GLM-Z1: GLM with norms after both branches.

use super::{Family, glm};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError};

pub(super) const FAMILY: Family = Family {
    architecture: "Glm4ForCausalLM",
    model_type: "glm4",
    defaults: glm::FAMILY.defaults,
    layout: Layout {
        inner_norms: ["post_self_attn", "post_attention", "post_mlp"],
        ..glm::FAMILY.layout
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = family.read_like_llama(fields)?;
    config.post_norms = true;
    Ok(config)
}
