//! Ministral 3 and Devstral 2: Mistral with YaRN, up to the position where queries begin to grow.

use super::{Defaults, Family, mistral};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError, rope, windows};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "Ministral3ForCausalLM",
    model_type: "ministral3",
    defaults: Defaults {
        vocab: 131_072,
        layers: 34,
        head_dim: Some(128),
        positions: 262_144,
        norm_eps: 1e-5,
        ..mistral::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let yarn = json!({
        "rope_type": "yarn", "rope_theta": 1e6, "factor": 16.0, "mscale": 1.0,
        "mscale_all_dim": 1.0, "original_max_position_embeddings": 16_384,
    });
    fields.set_default("rope_parameters", yarn);
    let scaling = rope::peek_scaling(fields);
    let grows = scaling["llama_4_scaling_beta"] != 0.0;
    let original = scaling["original_max_position_embeddings"].as_u64();
    let mut config = family.read_like_llama(fields)?;
    if let Some(original) = original.filter(|_| grows) {
        config.positions = original.clamp(1, config.positions as u64) as usize;
    }
    let window = windows::size(fields, None)?;
    windows::in_all_layers(&mut config, fields, window)?;
    Ok(config)
}
