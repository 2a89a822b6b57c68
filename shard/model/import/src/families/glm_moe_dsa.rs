//! GLM-5: DeepSeek-V3.2 with other sizes.

use super::{Defaults, Family, deepseek_v3, deepseek_v32};
use crate::fields::Fields;
use crate::heads::LatentSpec;
use crate::{DecoderSpec, ImportError};

pub(super) const FAMILY: Family = Family {
    architecture: "GlmMoeDsaForCausalLM",
    model_type: "glm_moe_dsa",
    defaults: Defaults {
        vocab: 154_880,
        width: 6144,
        layers: 78,
        heads: 64,
        positions: 202_752,
        norm_eps: 1e-5,
        ..deepseek_v32::FAMILY.defaults
    },
    layout: deepseek_v32::FAMILY.layout,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let latents = LatentSpec {
        query_rank: 2048,
        unrotated_dim: 192,
        value_dim: 256,
        ..deepseek_v3::LATENTS
    };
    deepseek_v32::read_indexed(family, fields, latents, 12_288)
}
