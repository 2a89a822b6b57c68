//! The text model of Llama 4: one routed and one shared expert, and layers that do not rotate.

use super::{Defaults, Family, mixtral};
use crate::config::MAX_DIMENSION;
use crate::fields::Fields;
use crate::layout::{DenseLayout, ExpertLayout, Layout};
use crate::{DecoderSpec, ExpertConfig, ImportError, rope};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "Llama4ForCausalLM",
    model_type: "llama4_text",
    defaults: Defaults {
        vocab: 202_048,
        width: 5120,
        ffn: 8192,
        layers: 48,
        heads: 40,
        head_dim: Some(128),
        rope_theta: 5e5,
        attention_bias: Some(false),
        ..mixtral::FAMILY.defaults
    },
    layout: Layout {
        rotates_neighbours: true,
        qk_norm_follows_rotation: true,
        dense: DenseLayout::named("feed_forward"),
        shared_expert: DenseLayout::named("feed_forward.shared_expert"),
        router: "feed_forward.router",
        experts: ExpertLayout::Stacked {
            gate_and_up: "feed_forward.experts.gate_up_proj",
            down: "feed_forward.experts.down_proj",
            by_input: true,
            is_interleaved: false,
        },
        ..Layout::LLAMA
    },
    read,
};

/// Default length of an attention chunk, and of a step of the attention temperature.
const DEFAULT_SPAN: usize = 8192;

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = family.read_like_llama(fields)?;
    // The class treats an empty list as absent.
    if *fields.peek("no_rope_layers") == json!([]) {
        fields.take("no_rope_layers");
    }
    rope::skip_layers(&mut config, fields)?;
    // The model is limited to its first chunk, in which both kinds are the same.
    let supported = "full_attention or chunked_attention for each layer";
    fields.take_layer_kinds(
        "layer_types",
        config.layers,
        ["full_attention", "chunked_attention"],
        supported,
    )?;
    let experts = ExpertConfig {
        scales_input: true,
        ..ExpertConfig::new(16, 1, true)
    };
    config.extras.experts = Some(experts.read(fields)?);
    config.positions = config.positions.min(read_plain_positions(fields)?);
    config.qk_norm = fields.take_flag("use_qk_norm", true)?;
    // Llama 4 normalises after the rotation. The two commute only if the rotation keeps lengths.
    if config.qk_norm && config.rope_amplitude != 1.0 {
        let supported = "no QK norm, or a rotary scaling without an attention factor";
        return Err(fields.unsupported_error("use_qk_norm", &json!(true), supported));
    }
    let dense_inner = fields.take_size_or("intermediate_size_mlp", MAX_DIMENSION, 16_384)?;
    let expert_layers = read_expert_layers(fields, config.layers)?;
    let dense = |l| (!expert_layers.contains(&l)).then_some(dense_inner);
    Ok(config.with_blocks(dense, config.ffn))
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
    if let Some(list) = fields.take_layers("moe_layers")? {
        return Ok(list);
    }
    let step = fields.take_size_or("interleave_moe_layer_step", MAX_DIMENSION, 1)?;
    Ok((step - 1..layers).step_by(step).collect())
}
