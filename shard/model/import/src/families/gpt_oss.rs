//! gpt-oss: attention sinks, and experts with biases and clamps.

use super::{DefaultTokens, Defaults, Family, mixtral};
use crate::fields::Fields;
use crate::layout::{ExpertLayout, Layout};
use crate::slices::MIN_CHANNELS;
use crate::{ClampedSwiglu, DecoderSpec, ExpertConfig, ImportError, windows};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "GptOssForCausalLM",
    model_type: "gpt_oss",
    defaults: Defaults {
        vocab: 201_088,
        width: 2880,
        ffn: 2880,
        layers: 36,
        heads: 64,
        head_dim: Some(64),
        rope_theta: 1.5e5,
        attention_bias: Some(true),
        special_tokens: DefaultTokens::NONE,
        ..mixtral::FAMILY.defaults
    },
    layout: Layout {
        router: "mlp.router",
        experts: ExpertLayout::Stacked {
            gate_and_up: "mlp.experts.gate_up_proj",
            down: "mlp.experts.down_proj",
            by_input: true,
            is_interleaved: true,
        },
        ..Layout::LLAMA
    },
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let yarn = json!({
        "rope_type": "yarn",
        "factor": 32.0,
        "truncate": false,
        "original_max_position_embeddings": 4096,
    });
    fields.set_default("rope_parameters", yarn);
    let mut config = family.read_like_llama(fields)?;
    let window = Some(windows::required_size(fields, 128)?);
    windows::listed_or(&mut config, fields, window, |l| l.is_multiple_of(2))?;
    let experts = ExpertConfig {
        has_biases: true,
        ..ExpertConfig::new(128, 4, true)
    };
    config.extras.experts = Some(experts.read(fields)?);
    let clamped_swiglu = ClampedSwiglu {
        alpha: fields.take_positive("swiglu_alpha")?.unwrap_or(1.702),
        limit: fields.take_positive("swiglu_limit")?.unwrap_or(7.0),
    };
    // The bias of the down projection is divided by about the square of a small limit.
    if clamped_swiglu.limit < 0.1 {
        let limit = json!(clamped_swiglu.limit);
        return Err(fields.unsupported_error("swiglu_limit", &limit, "a limit of at least 0.1"));
    }
    config.extras.has_sinks = true;
    config.extras.clamped_swiglu = Some(clamped_swiglu);
    config.extras.bias_channel = Some(config.ffn);
    // The circuits need one block for each power of two in the width: 2,880 becomes 2,048 + 1,024.
    let step = (config.ffn.next_power_of_two() / 4).max(MIN_CHANNELS);
    config.ffn = (config.ffn + 1).next_multiple_of(step);
    Ok(config)
}
