//! DeepSeek-V3 and R1: latent attention, sigmoid routing within groups, and shared experts.

use super::{DefaultTokens, Defaults, Family, llama};
use crate::config::MAX_DIMENSION;
use crate::experts::ExpertGroups;
use crate::fields::Fields;
use crate::heads::{LatentSpec, StoredHeads};
use crate::layout::Layout;
use crate::{DecoderSpec, ExpertConfig, ImportError, rope};
use serde_json::{Value, json};

pub(super) const FAMILY: Family = Family {
    architecture: "DeepseekV3ForCausalLM",
    model_type: "deepseek_v3",
    defaults: Defaults {
        vocab: 129_280,
        width: 7168,
        ffn: 2048,
        ffn_field: "moe_intermediate_size",
        layers: 61,
        heads: 128,
        positions: 4096,
        special_tokens: DefaultTokens {
            bos: Some(0),
            eos: &[1],
        },
        ..llama::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

pub(super) const LATENTS: LatentSpec = LatentSpec {
    query_rank: 1536,
    kv_rank: 512,
    rotary_dim: 64,
    unrotated_dim: 128,
    value_dim: 128,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    fields.set_default("routed_scaling_factor", json!(2.5));
    fields.set_default("n_group", json!(8));
    fields.set_default("topk_group", json!(4));
    let config = read_attention(family, fields, LATENTS)?;
    let inner = fields.take_size_or("intermediate_size", MAX_DIMENSION, 18_432)?;
    let dense_layers = fields.take_count("first_k_dense_replace", 3)?;
    let experts = ExpertConfig::new(256, 8, true);
    read_experts(config, fields, experts, |l| {
        (l < dense_layers).then_some(inner)
    })
}

/// Reads the sizes and the latent attention. Keys and values are padded to the same width.
pub(super) fn read_attention(
    family: &Family,
    fields: &mut Fields,
    defaults: LatentSpec,
) -> Result<DecoderSpec, ImportError> {
    fields.require("attention_bias", &json!(false), "false");
    fields.require("hidden_act", &json!("silu"), "silu");
    if fields.has("q_lora_rank") && fields.peek("q_lora_rank").is_null() {
        fields.take("q_lora_rank");
        fields.refuse("q_lora_rank", &Value::Null, "a latent for its queries too");
    }
    let mut size = |name, default| fields.take_size_or(name, LatentSpec::MAX_CHANNELS, default);
    let latents = LatentSpec {
        query_rank: size("q_lora_rank", defaults.query_rank)?,
        kv_rank: size("kv_lora_rank", defaults.kv_rank)?,
        rotary_dim: size("qk_rope_head_dim", defaults.rotary_dim)?,
        unrotated_dim: size("qk_nope_head_dim", defaults.unrotated_dim)?,
        value_dim: size("v_head_dim", defaults.value_dim)?,
    };
    let dim = latents.unrotated_dim + latents.rotary_dim;
    rope::check_even(fields, dim)?;
    fields.set(
        "head_dim",
        json!(dim.max(latents.value_dim.next_multiple_of(2))),
    );
    let mut config = family.read_sizes(fields)?;
    if config.kv_heads != config.heads {
        fields.refuse(
            "num_key_value_heads",
            &json!(config.kv_heads),
            "as many as num_attention_heads",
        );
    }
    config.attention_scale = rope::score_factor(fields) / (dim as f64).sqrt();
    rope::read_for_channels(&mut config, fields, &family.defaults, latents.rotary_dim)?;
    let heads = StoredHeads {
        rotary: latents.unrotated_dim..dim,
        rotates_neighbours: fields.take_flag("rope_interleave", !fields.has("rope_interleave"))?,
        ..StoredHeads::plain(dim, config.heads)
    };
    config.extras.stored_heads = vec![heads; config.layers];
    config.extras.latents = Some(latents);
    Ok(config)
}

/// Reads the routed and shared experts. `dense` gives the inner width of the layers without them.
pub(super) fn read_experts(
    mut config: DecoderSpec,
    fields: &mut Fields,
    defaults: ExpertConfig,
    dense: impl Fn(usize) -> Option<usize>,
) -> Result<DecoderSpec, ImportError> {
    require_sigmoid_routing(fields)?;
    let shared = fields.take_size_or("n_shared_experts", MAX_DIMENSION / config.ffn, 1)?;
    config.extras.expert_scale = fields.take_multiplier("routed_scaling_factor")?;
    let mut experts = defaults.read_named(fields, "n_routed_experts")?;
    experts.sigmoid_groups = Some(ExpertGroups::read(fields, experts)?);
    config.extras.experts = Some(experts);
    Ok(config.with_blocks(dense, shared * config.ffn))
}

/// Refuses any routing but by biased sigmoids, with weights of a fixed sum.
pub(super) fn require_sigmoid_routing(fields: &mut Fields) -> Result<(), ImportError> {
    // `transformers` ignores these three, but the publishers' own code does not.
    fields.require("scoring_func", &json!("sigmoid"), "sigmoid");
    fields.require("topk_method", &json!("noaux_tc"), "noaux_tc");
    fields.require("moe_layer_freq", &json!(1), "1");
    if !fields.take_flag("norm_topk_prob", !fields.has("norm_topk_prob"))? {
        fields.refuse(
            "norm_topk_prob",
            &json!(false),
            "true: routing weights with a fixed sum",
        );
    }
    Ok(())
}

/// Returns whether each layer is dense: as listed, or else the first ones, `default_count` of them
/// unless the configuration has their number.
pub(super) fn read_dense_layers(
    fields: &mut Fields,
    layers: usize,
    default_count: usize,
) -> Result<Vec<bool>, ImportError> {
    let count = fields.take_count("first_k_dense_replace", default_count)?;
    let listed = fields.take_layer_kinds(
        "mlp_layer_types",
        layers,
        ["sparse", "dense"],
        "dense or sparse for each layer",
    )?;
    Ok(listed.unwrap_or_else(|| (0..layers).map(|l| l < count).collect()))
}
