//! Granite 3: Llama with constant multipliers.

use super::{Family, llama};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError};

pub(super) const FAMILY: Family = Family {
    architecture: "GraniteForCausalLM",
    model_type: "granite",
    defaults: llama::FAMILY.defaults,
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = llama::read(family, fields)?;
    read_multipliers(&mut config, fields)?;
    Ok(config)
}

pub(super) fn read_multipliers(
    config: &mut DecoderSpec,
    fields: &mut Fields,
) -> Result<(), ImportError> {
    config.attention_scale = fields.take_multiplier("attention_multiplier")?;
    config.embed_scale = fields.take_multiplier("embedding_multiplier")?;
    config.extras.branch_scale = fields.take_multiplier("residual_multiplier")?;
    config.extras.logit_scale = 1.0 / fields.take_multiplier("logits_scaling")?;
    Ok(())
}
