//! SmolLM3: Llama with some layers that do not rotate, and may have a window.

use super::{DefaultTokens, Defaults, Family, llama};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError, rope, windows};

pub(super) const FAMILY: Family = Family {
    architecture: "SmolLM3ForCausalLM",
    model_type: "smollm3",
    defaults: Defaults {
        vocab: 128_256,
        width: 2048,
        layers: 36,
        heads: 16,
        kv_heads: Some(4),
        positions: 32_768,
        rope_theta: 2e6,
        tied: true,
        special_tokens: DefaultTokens {
            bos: Some(128_000),
            eos: &[128_001],
        },
        ..llama::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = llama::read(family, fields)?;
    let unrotated = rope::skip_layers(&mut config, fields)?;
    let window = windows::size_if_enabled(fields, None)?;
    windows::listed_or(&mut config, fields, window, |l| unrotated[l])?;
    Ok(config)
}
