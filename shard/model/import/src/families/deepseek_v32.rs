//! DeepSeek-V3.2: DeepSeek-V3 with an indexer, which limits each query to its `index_topk` best
//! keys. A text of at most that many tokens attends to all keys, so the model is limited to that
//! length, and the indexer is left out.

use super::{Defaults, Family, deepseek_v3};
use crate::config::MAX_DIMENSION;
use crate::fields::Fields;
use crate::heads::LatentSpec;
use crate::layout::Layout;
use crate::{DecoderSpec, ExpertConfig, ImportError};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "DeepseekV32ForCausalLM",
    model_type: "deepseek_v32",
    defaults: Defaults {
        positions: 163_840,
        ..deepseek_v3::FAMILY.defaults
    },
    layout: Layout {
        has_indexer: true,
        ..Layout::LLAMA
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    fields.set_default("n_group", json!(8));
    fields.set_default("topk_group", json!(4));
    read_indexed(family, fields, deepseek_v3::LATENTS, 18_432)
}

/// Reads a model with these defaults for its latents and for the inner width of its dense layers.
pub(super) fn read_indexed(
    family: &Family,
    fields: &mut Fields,
    latents: LatentSpec,
    dense_inner: usize,
) -> Result<DecoderSpec, ImportError> {
    fields.require("mlp_bias", &json!(false), "false");
    // These classes always rotate neighbours.
    fields.require("rope_interleave", &json!(true), "true");
    fields.set_default("routed_scaling_factor", json!(2.5));
    if let Some(count) = fields.take("num_experts") {
        fields.set("n_routed_experts", count);
    }
    let mut config = deepseek_v3::read_attention(family, fields, latents)?;
    let keys = fields.take_size_or("index_topk", MAX_DIMENSION, 2048)?;
    config.positions = config.positions.min(keys);
    fields.take_layer_kinds(
        "layer_types",
        config.layers,
        ["indexed_attention", "deepseek_sparse_attention"],
        "indexed_attention for each layer",
    )?;
    let inner = fields.take_size_or("intermediate_size", MAX_DIMENSION, dense_inner)?;
    let is_dense = deepseek_v3::read_dense_layers(fields, config.layers, 3)?;
    let experts = ExpertConfig::new(256, 8, true);
    deepseek_v3::read_experts(config, fields, experts, |l| is_dense[l].then_some(inner))
}
