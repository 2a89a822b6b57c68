//! Reads what the text model of Llama 4 adds to Llama's configuration.

use super::config::MAX_DIMENSION;
use super::fields::Fields;
use super::slices::{Block, Part};
use super::{DecoderSpec, ImportError};
use serde_json::json;

pub(super) const ARCHITECTURE: &str = "Llama4ForCausalLM";
/// Default length of an attention chunk, and of a step of the attention temperature.
const DEFAULT_SPAN: usize = 8192;

impl DecoderSpec {
    pub(crate) fn is_llama4(&self) -> bool {
        self.architecture == ARCHITECTURE
    }
}

/// Completes a configuration whose common fields have been read. Each block becomes a slice.
pub(super) fn complete(
    mut config: DecoderSpec,
    fields: &mut Fields,
) -> Result<DecoderSpec, ImportError> {
    config.positions = config.positions.min(read_plain_positions(fields)?);
    config.qk_norm = fields.take_flag("use_qk_norm", true)?;
    // Llama 4 normalises after the rotation. The two commute only if the rotation keeps lengths.
    if config.qk_norm && config.rope_amplitude != 1.0 {
        let supported = "no QK norm, or a rotary scaling without an attention factor";
        return Err(fields.unsupported_error("use_qk_norm", &json!(true), supported));
    }
    let dense_inner = fields.take_size_or("intermediate_size_mlp", MAX_DIMENSION, 16_384)?;
    let expert_layers = read_expert_layers(fields, config.layers)?;
    let mut parts = Vec::new();
    for l in 0..config.layers {
        parts.push(Part::whole(l, Block::Attention, 0));
        if expert_layers.contains(&l) {
            parts.push(Part::whole(l, Block::Experts, config.ffn));
            parts.push(Part::whole(l, Block::SharedExpert, config.ffn));
        } else {
            parts.push(Part::whole(l, Block::Dense, dense_inner));
        }
    }
    Ok(config.with_parts(parts))
}

/// Returns the number of positions at which chunks and the attention temperature change nothing.
fn read_plain_positions(fields: &mut Fields) -> Result<usize, ImportError> {
    let default_chunk = if fields.has("attention_chunk_size") {
        MAX_DIMENSION
    } else {
        DEFAULT_SPAN
    };
    let chunk = fields
        .take_size("attention_chunk_size", MAX_DIMENSION)?
        .unwrap_or(default_chunk);
    // Some checkpoints have a number in place of this flag.
    let tuning = fields.take("attn_temperature_tuning");
    if tuning.is_some_and(|value| value == false || value == 0) {
        return Ok(chunk);
    }
    // The temperature first changes at token number `floor_scale`, counted from one.
    match fields.take_size_or("floor_scale", MAX_DIMENSION, DEFAULT_SPAN)? {
        1 => Err(fields.unsupported_error("floor_scale", &json!(1), "a number above 1")),
        step => Ok(chunk.min(step - 1)),
    }
}

fn read_expert_layers(fields: &mut Fields, layers: usize) -> Result<Vec<usize>, ImportError> {
    if let Some(list) = fields.take("moe_layers") {
        return serde_json::from_value(list.clone())
            .map_err(|_| fields.unsupported_error("moe_layers", &list, "a list of layer indices"));
    }
    let step = fields.take_size_or("interleave_moe_layer_step", MAX_DIMENSION, 1)?;
    Ok((step - 1..layers).step_by(step).collect())
}
