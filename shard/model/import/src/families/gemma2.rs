//! Gemma 2: norms after both branches, soft caps, and a window in every other layer.

use super::{Defaults, Family, gemma};
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, ImportError, rope, windows};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "Gemma2ForCausalLM",
    model_type: "gemma2",
    defaults: Defaults {
        width: 2304,
        ffn: 9216,
        layers: 26,
        heads: 8,
        kv_heads: Some(4),
        ..gemma::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    // The class applies these caps unless they are set to `null`.
    for (name, cap) in [
        ("attn_logit_softcapping", 50),
        ("final_logit_softcapping", 30),
    ] {
        if !fields.has(name) {
            fields.set(name, json!(cap));
        }
    }
    let mut config = read_common(family, fields)?;
    config.score_cap = fields.take_positive("attn_logit_softcapping")?;
    rope::read(&mut config, fields, &family.defaults)?;
    let window = windows::size(fields, Some(4096))?;
    windows::listed_or(&mut config, fields, window, |l| l.is_multiple_of(2))?;
    Ok(config)
}

/// Reads what later generations keep.
pub(super) fn read_common(
    family: &Family,
    fields: &mut Fields,
) -> Result<DecoderSpec, ImportError> {
    let mut config = gemma::read_common(family, fields, "hidden_activation")?;
    let scalar = fields.take_positive("query_pre_attn_scalar")?;
    config.attention_scale = 1.0 / scalar.unwrap_or(256.0).sqrt();
    config.logit_cap = fields.take_positive("final_logit_softcapping")?;
    config.post_norms = true;
    Ok(config)
}
