//! Gemma 4: a norm of the values, a scalar on each layer's output, and other heads in the layers
//! with full attention. All layers get the widest heads, and enough of them for both kinds. With
//! `enable_moe_block`, each layer has experts beside its dense block.

use super::{Defaults, Family, gemma2};
use crate::config::MAX_DIMENSION;
use crate::fields::Fields;
use crate::heads::StoredHeads;
use crate::layout::{ExpertLayout, Layout};
use crate::{DecoderSpec, ExpertConfig, ImportError, rope, windows};
use obelysk_protocol::circuit::descriptor::Experts;
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "Gemma4ForCausalLM",
    model_type: "gemma4_text",
    defaults: Defaults {
        vocab: 262_144,
        layers: 30,
        positions: 131_072,
        rope_theta: 1e6,
        ..gemma2::FAMILY.defaults
    },
    layout: Layout {
        router: "router.proj",
        experts: ExpertLayout::Stacked {
            gate_and_up: "experts.gate_up_proj",
            down: "experts.down_proj",
            by_input: false,
            is_interleaved: false,
        },
        ..Layout::LLAMA
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    const PER_LAYER: &str = "hidden_size_per_layer_input";
    if !fields.has(PER_LAYER) {
        fields.set(PER_LAYER, json!(256));
    }
    fields.require(PER_LAYER, &json!(0), "0: no embeddings per layer");
    let has_experts = fields.take_flag("enable_moe_block", false)?;
    let mut config = read_dense(family, fields, 512)?;
    if has_experts {
        read_experts(&mut config, fields)?;
    }
    Ok(config)
}

/// Reads the experts, whose inner width becomes the model's. The class has no defaults for them.
fn read_experts(config: &mut DecoderSpec, fields: &mut Fields) -> Result<(), ImportError> {
    let mut required = |name: &str| {
        let size = fields.take_size(name, MAX_DIMENSION)?;
        size.ok_or_else(|| fields.missing_error(name, "a number, as enable_moe_block is true"))
    };
    let count = required("num_experts")?;
    let active = required("top_k_experts")?;
    let inner = required("moe_intermediate_size")?;
    if !(2..=Experts::MAX_COUNT as usize).contains(&count) {
        fields.refuse("num_experts", &json!(count), "2 to 256 experts");
    } else if active > count.min(Experts::MAX_ACTIVE as usize) {
        let supported = "at most 16 experts per token, and no more than there are in a layer";
        fields.refuse("top_k_experts", &json!(active), supported);
    } else {
        config.extras.experts = Some(ExpertConfig::new(count, active, true));
        config.extras.dense_block = Some(config.ffn);
        config.ffn = inner;
    }
    Ok(())
}

pub(super) fn read_dense(
    family: &Family,
    fields: &mut Fields,
    default_window: usize,
) -> Result<DecoderSpec, ImportError> {
    fields.require(
        "num_kv_shared_layers",
        &json!(0),
        "0: no keys and values from an earlier layer",
    );
    fields.require("attention_bias", &json!(false), "false");
    // This value leaves the attention among text tokens causal.
    if fields.peek("use_bidirectional_attention") == "vision" {
        fields.take("use_bidirectional_attention");
    }
    let mut config = gemma2::read_common(family, fields)?;
    config.norm_offset = 0.0;
    config.attention_scale = 1.0;
    config.qk_norm = true;
    config.extras.has_value_norm = true;
    config.extras.has_layer_scalars = true;

    let window = Some(windows::required_size(fields, default_window)?);
    windows::listed_or(&mut config, fields, window, |l| !(l + 1).is_multiple_of(6))?;
    // The class gives the last layer full attention, whatever the list says.
    config.windows[config.layers - 1] = None;

    let sliding = config.stored_heads(0);
    let full = read_full_heads(&config, fields)?;
    let is_common = |&n: &usize| n.is_multiple_of(full.kv_heads);
    config.kv_heads = (sliding.kv_heads..config.heads)
        .step_by(sliding.kv_heads)
        .find(is_common)
        .unwrap_or(config.heads);
    config.head_dim = sliding.dim.max(full.dim);
    let heads = config
        .windows
        .iter()
        .map(|window| window.map_or(&full, |_| &sliding));
    config.extras.stored_heads = heads.cloned().collect();

    let partial = json!({ "rope_type": "proportional", "partial_rotary_factor": 0.25 });
    fields.set_default("rope_parameters", json!({ "full_attention": partial }));
    // The class does not read the older names.
    fields.take("rope_theta");
    fields.take("rope_local_base_freq");
    rope::read_by_layer_type(
        &mut config,
        fields,
        &family.defaults,
        [full.dim, sliding.dim],
    )?;
    Ok(config)
}

/// Reads the heads of the layers with full attention.
fn read_full_heads(config: &DecoderSpec, fields: &mut Fields) -> Result<StoredHeads, ImportError> {
    const KV_HEADS: &str = "num_global_key_value_heads";
    let keys_are_values = fields.take_flag("attention_k_eq_v", false)?;
    let max_dim = MAX_DIMENSION / config.heads;
    let (dim, kv_heads) = if fields.has("per_layer_config") {
        read_layer_overrides(config, fields, max_dim)?
    } else {
        let kv_heads = fields
            .take_size(KV_HEADS, MAX_DIMENSION)?
            .filter(|_| keys_are_values);
        (
            fields.take_size_or("global_head_dim", max_dim, 512)?,
            kv_heads.unwrap_or(config.kv_heads),
        )
    };
    if !config.heads.is_multiple_of(kv_heads) {
        let supported = "a divisor of num_attention_heads";
        return Err(fields.unsupported_error(KV_HEADS, &json!(kv_heads), supported));
    }
    Ok(StoredHeads {
        keys_are_values,
        ..StoredHeads::plain(dim, kv_heads)
    })
}

/// Reads the width and number of those heads in the form in which `transformers` saves them.
fn read_layer_overrides(
    config: &DecoderSpec,
    fields: &mut Fields,
    max_dim: usize,
) -> Result<(usize, usize), ImportError> {
    let supported = "the same head_dim and num_key_value_heads in all layers with full attention, \
                     and nothing else";
    let refusal = fields.unsupported_error(
        "per_layer_config",
        fields.peek("per_layer_config"),
        supported,
    );
    let sliding = (config.head_dim, config.kv_heads);
    let mut found = vec![sliding; config.layers];
    if let Some(mut all) = fields.take_object("per_layer_config")? {
        for name in all.names() {
            let layer = name.parse().ok().and_then(|l: usize| found.get_mut(l));
            let Some((layer, mut own)) = layer.zip(all.take_object(&name)?) else {
                return Err(refusal);
            };
            *layer = (
                own.take_size_or("head_dim", max_dim, config.head_dim)?,
                own.take_size_or("num_key_value_heads", MAX_DIMENSION, config.kv_heads)?,
            );
            if !own.is_empty() {
                return Err(refusal);
            }
        }
    }
    let full = found[config.layers - 1];
    let expected = config
        .windows
        .iter()
        .map(|window| window.map_or(full, |_| sliding));
    if expected.eq(found) {
        Ok(full)
    } else {
        Err(refusal)
    }
}
