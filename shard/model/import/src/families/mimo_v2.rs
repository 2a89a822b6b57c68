//! MiMo-V2-Flash and V2.5: values that are narrower than keys, a partial rotation, and sigmoid
//! routing. The layers with a window have attention sinks, and their own number of key heads.
//!
//! The publisher and `transformers` name several settings differently. Those of `transformers` take
//! precedence.

use super::{DefaultTokens, Defaults, Family, deepseek_v3, llama};
use crate::config::MAX_DIMENSION;
use crate::experts::ExpertGroups;
use crate::fields::Fields;
use crate::heads::StoredHeads;
use crate::layout::Layout;
use crate::{DecoderSpec, ExpertConfig, ImportError, rope, windows};
use serde_json::{Value, json};

pub(super) const FLASH: Family = Family {
    architecture: "MiMoV2FlashForCausalLM",
    model_type: "mimo_v2_flash",
    defaults: Defaults {
        vocab: 152_576,
        ffn: 2048,
        ffn_field: "moe_intermediate_size",
        layers: 48,
        heads: 64,
        kv_heads: Some(4),
        head_dim: Some(192),
        positions: 131_072,
        norm_eps: 1e-5,
        rope_theta: 5e6,
        special_tokens: DefaultTokens {
            bos: Some(1),
            eos: &[],
        },
        ..llama::FAMILY.defaults
    },
    layout: Layout {
        has_output_bias: false,
        ..Layout::LLAMA
    },
    read,
};

/// V2.5, for which `transformers` has no class. Its text model computes the same as V2-Flash's.
pub(super) const FAMILY: Family = Family {
    architecture: "MiMoV2ForCausalLM",
    model_type: "mimo_v2",
    defaults: Defaults {
        special_tokens: DefaultTokens::NONE,
        ..FLASH.defaults
    },
    ..FLASH
};

const PARTIAL: &str = "partial_rotary_factor";

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    fields.require("hidden_act", &json!("silu"), "silu");
    if let Some(eps) = fields.take("layernorm_epsilon") {
        fields.set_default("rms_norm_eps", eps);
    }
    let mut config = family.read_sizes(fields)?;
    read_windows(&mut config, fields)?;
    read_heads(&mut config, fields, &family.defaults)?;

    fields.require("add_swa_attention_sink_bias", &json!(true), "true");
    fields.require("add_full_attention_sink_bias", &json!(false), "false");
    config.extras.has_sinks = config.windows.iter().any(Option::is_some);
    config.extras.sinks_need_window = true;
    // An explicit `null` means no factor.
    if !fields.has("attention_value_scale") {
        fields.set("attention_value_scale", json!(0.707));
    }
    config.extras.value_scale = fields.take_multiplier("attention_value_scale")?;

    if let Some(is_sparse) = take_marks(fields, "moe_layer_freq", config.layers)? {
        let kind = |&is_sparse: &bool| if is_sparse { "sparse" } else { "dense" };
        fields.set_default("mlp_layer_types", is_sparse.iter().map(kind).collect());
    }
    let is_dense = deepseek_v3::read_dense_layers(fields, config.layers, 1)?;
    let inner = fields.take_size_or("intermediate_size", MAX_DIMENSION, 16_384)?;
    deepseek_v3::require_sigmoid_routing(fields)?;
    config.extras.expert_scale = fields.take_multiplier("routed_scaling_factor")?;
    let mut experts = ExpertConfig::new(256, 8, true).read_named(fields, "n_routed_experts")?;
    experts.sigmoid_groups = Some(ExpertGroups::read(fields, experts)?);
    config.extras.experts = Some(experts);
    Ok(config.with_blocks(|l| is_dense[l].then_some(inner), 0))
}

/// Takes a list with 0 or 1 for each layer.
fn take_marks(
    fields: &mut Fields,
    name: &str,
    layers: usize,
) -> Result<Option<Vec<bool>>, ImportError> {
    let Some(list) = fields.take(name) else {
        return Ok(None);
    };
    match serde_json::from_value::<Vec<u8>>(list.clone()) {
        Ok(marks) if marks.len() == layers && marks.iter().all(|&mark| mark <= 1) => {
            Ok(Some(marks.iter().map(|&mark| mark == 1).collect()))
        }
        _ => Err(fields.unsupported_error(name, &list, "0 or 1 for each layer")),
    }
}

fn read_windows(config: &mut DecoderSpec, fields: &mut Fields) -> Result<(), ImportError> {
    // The publisher repeats the window's size here, but attention has no chunks.
    fields.take("attention_chunk_size");
    let window = windows::required_size(fields, 129)?;
    // This size does not count the query's own position.
    let earlier_keys = fields.take_size("sliding_window_size", MAX_DIMENSION - 1)?;
    let window = earlier_keys.map_or(window, |keys| keys + 1);
    let marks = take_marks(fields, "hybrid_layer_pattern", config.layers)?;
    windows::listed_or(config, fields, Some(window), |l| match &marks {
        Some(slides) => slides[l],
        None => l > 0 && !(l + 1).is_multiple_of(6),
    })
}

/// Reads both kinds of heads and their rotations. All layers get the key heads of those with a window.
fn read_heads(
    config: &mut DecoderSpec,
    fields: &mut Fields,
    defaults: &Defaults,
) -> Result<(), ImportError> {
    let dim = config.head_dim;
    rope::check_even(fields, dim)?;
    let value_dim = fields.take_size_or("v_head_dim", MAX_DIMENSION / config.heads, 128)?;
    let supported = "the same as in the layers with full attention";
    fields.require("swa_num_attention_heads", &json!(config.heads), supported);
    fields.require("swa_head_dim", &json!(dim), supported);
    fields.require("swa_v_head_dim", &json!(value_dim), supported);

    const KV_HEADS: &str = "swa_num_key_value_heads";
    let full_kv_heads = config.kv_heads;
    let kv_heads = fields.take_size_or(KV_HEADS, MAX_DIMENSION, 2 * full_kv_heads)?;
    if !kv_heads.is_multiple_of(full_kv_heads) || !config.heads.is_multiple_of(kv_heads) {
        let supported = "a multiple of num_key_value_heads that divides num_attention_heads";
        return Err(fields.unsupported_error(KV_HEADS, &json!(kv_heads), supported));
    }
    config.kv_heads = kv_heads;
    config.head_dim = dim.max(value_dim.next_multiple_of(2));

    let rotated = take_rotated_channels(fields, dim)?;
    let heads = |window: &Option<usize>| StoredHeads {
        rotary: 0..rotated[usize::from(window.is_some())],
        value_dim,
        ..StoredHeads::plain(dim, window.map_or(full_kv_heads, |_| kv_heads))
    };
    config.extras.stored_heads = config.windows.iter().map(heads).collect();
    rope::read_by_layer_type(config, fields, defaults, rotated)
}

/// Returns how many channels of a head rotate, with full attention and with a window. Leaves the
/// other settings of the two rotations as [`rope::read_by_layer_type`] reads them.
fn take_rotated_channels(fields: &mut Fields, dim: usize) -> Result<[usize; 2], ImportError> {
    const KINDS: [&str; 2] = ["full_attention", "sliding_attention"];
    let parameters = fields.take("rope_parameters").unwrap_or_default();
    let older = fields.take("rope_scaling").unwrap_or_default();
    let is_by_kind = KINDS.iter().any(|kind| parameters[kind].is_object());
    let default_share = fields.take_positive(PARTIAL)?.unwrap_or(0.334);
    if let Some(theta) = fields.take("swa_rope_theta") {
        fields.set("rope_local_base_freq", theta);
    }
    let mut rotated = [0; 2];
    let mut bases = json!({});
    for (kind, channels) in KINDS.into_iter().zip(&mut rotated) {
        let own = if is_by_kind {
            &parameters[kind]
        } else {
            &parameters
        };
        // A scaling's amplitude would apply to some channels only, and differently in each kind.
        let is_scaled = |name: &&Value| !name.is_null() && **name != "default";
        let mut names = [own, &older]
            .into_iter()
            .flat_map(|scaling| [&scaling["rope_type"], &scaling["type"]]);
        if let Some(name) = names.find(is_scaled) {
            return Err(fields.unsupported_error("rope_type", name, "default in this family"));
        }
        let share = own[PARTIAL].as_f64().unwrap_or(default_share);
        *channels = (dim as f64 * share) as usize;
        if !(2..=dim).contains(channels) || !channels.is_multiple_of(2) {
            return Err(fields.unsupported_error(PARTIAL, &json!(share), "whole pairs of a head"));
        }
        // The publisher's one object has the base of full attention.
        if is_by_kind || kind == KINDS[0] {
            bases[kind] = json!({ "rope_theta": own["rope_theta"] });
        }
    }
    fields.set("rope_parameters", bases);
    Ok(rotated)
}
