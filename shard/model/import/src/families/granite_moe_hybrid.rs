//! Granite 4, if all its layers have attention: Granite with a fused dense block, which is the
//! shared expert if the model has experts.

use super::{Family, granite, granite_moe_shared};
use crate::config::MAX_DIMENSION;
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ExpertConfig, ImportError};
use serde_json::{Value, json};

const SHARED: Family = granite_moe_shared::FAMILY;

pub(super) const FAMILY: Family = Family {
    architecture: "GraniteMoeHybridForCausalLM",
    model_type: "granitemoehybrid",
    defaults: SHARED.defaults,
    layout: Layout {
        dense: SHARED.layout.shared_expert,
        ..SHARED.layout
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = family.read_like_llama(fields)?;
    refuse_mamba(fields, config.layers)?;
    if fields.take_string("position_embedding_type")?.as_deref() != Some("rope") {
        config.rope.fill(0.0);
        config.rope_amplitude = 1.0;
    }
    granite::read_multipliers(&mut config, fields)?;
    let shared = fields.take_size_or("shared_intermediate_size", MAX_DIMENSION, 1024)?;
    if *fields.peek("num_local_experts") == 0 {
        config.ffn = shared;
        return Ok(config);
    }
    config.extras.experts = Some(ExpertConfig::new(8, 2, true).read(fields)?);
    Ok(config.with_blocks(|_| None, shared))
}

fn refuse_mamba(fields: &mut Fields, layers: usize) -> Result<(), ImportError> {
    if let Some(list) = fields.take("layers_block_type") {
        fields.set_default("layer_types", list);
    }
    // Without the list, all layers are Mamba's.
    let kinds = fields.take_strings("layer_types")?.unwrap_or_default();
    let is_attention = |kind: &String| kind == "attention" || kind == "full_attention";
    if kinds.len() != layers || !kinds.iter().all(is_attention) {
        let value = if kinds.is_empty() {
            json!("absent")
        } else {
            Value::from(kinds)
        };
        let supported = "attention in each layer, and no Mamba layers";
        fields.refuse("layer_types", &value, supported);
    }
    Ok(())
}
