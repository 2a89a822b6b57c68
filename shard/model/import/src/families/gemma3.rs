//! Gemma 3: QK norms in place of Gemma 2's cap on scores, and a second rotation for windows.

use super::{Defaults, Family, gemma2};
use crate::config::MAX_DIMENSION;
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError, rope, windows};

pub(super) const FAMILY: Family = Family {
    architecture: "Gemma3ForCausalLM",
    model_type: "gemma3_text",
    defaults: Defaults {
        vocab: 262_208,
        positions: 131_072,
        rope_theta: 1e6,
        ..gemma2::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let mut config = gemma2::read_common(family, fields)?;
    config.qk_norm = true;
    let window = Some(windows::required_size(fields, 4096)?);
    let period = fields
        .take_size("sliding_window_pattern", MAX_DIMENSION)?
        .unwrap_or(6);
    windows::listed_or(&mut config, fields, window, |l| {
        !(l + 1).is_multiple_of(period)
    })?;
    let head_dims = [config.head_dim; 2];
    rope::read_by_layer_type(&mut config, fields, &family.defaults, head_dims)?;
    Ok(config)
}
