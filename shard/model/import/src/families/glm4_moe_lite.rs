//! GLM-4.7-Flash: DeepSeek-V3 with other sizes, and a list of its dense layers.

use super::{Defaults, Family, deepseek_v3};
use crate::config::MAX_DIMENSION;
use crate::fields::Fields;
use crate::heads::LatentSpec;
use crate::layout::Layout;
use crate::{DecoderSpec, ExpertConfig, ImportError};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "Glm4MoeLiteForCausalLM",
    model_type: "glm4_moe_lite",
    defaults: Defaults {
        vocab: 154_880,
        width: 2048,
        ffn: 1536,
        layers: 47,
        heads: 20,
        positions: 202_752,
        norm_eps: 1e-5,
        ..deepseek_v3::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    fields.set_default("routed_scaling_factor", json!(1.8));
    let sizes = LatentSpec {
        query_rank: 768,
        unrotated_dim: 192,
        value_dim: 256,
        ..deepseek_v3::LATENTS
    };
    let config = deepseek_v3::read_attention(family, fields, sizes)?;
    let inner = fields.take_size_or("intermediate_size", MAX_DIMENSION, 10_240)?;
    // The class does not read this number.
    fields.take("first_k_dense_replace");
    let is_dense = deepseek_v3::read_dense_layers(fields, config.layers, 1)?;
    let dense = |l: usize| is_dense[l].then_some(inner);
    deepseek_v3::read_experts(config, fields, ExpertConfig::new(64, 4, true), dense)
}
