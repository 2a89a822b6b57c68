//! Phi-3 and Phi-4: fused matrices, and an optional window and partial rotation.

use super::{DefaultTokens, Defaults, Family, llama};
use crate::fields::Fields;
use crate::layout::{DenseLayout, Layout};
use crate::{DecoderSpec, ImportError, windows};

pub(super) const FAMILY: Family = Family {
    architecture: "Phi3ForCausalLM",
    model_type: "phi3",
    defaults: Defaults {
        vocab: 32_064,
        width: 3072,
        ffn: 8192,
        positions: 4096,
        norm_eps: 1e-5,
        partial_rotation: Some(1.0),
        attention_bias: None,
        special_tokens: DefaultTokens {
            bos: Some(1),
            eos: &[32_000],
        },
        ..llama::FAMILY.defaults
    },
    layout: Layout {
        has_fused_qkv: true,
        dense: DenseLayout {
            block: "mlp",
            matrices: ["gate_up_proj", "gate_up_proj", "down_proj"],
        },
        ..Layout::LLAMA
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = family.read_like_llama(fields)?;
    let window = windows::size(fields, None)?;
    windows::in_all_layers(&mut config, fields, window)?;
    Ok(config)
}
