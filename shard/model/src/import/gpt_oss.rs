//! Reads what gpt-oss adds to the configuration of a mixture of experts.

use super::fields::Fields;
use super::slices::MIN_CHANNELS;
use super::{DecoderSpec, ImportError};
use serde_json::json;

/// The activation of gpt-oss, which clamps both the gate and the up projection.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ClampedSwiglu {
    pub(crate) alpha: f64,
    pub(crate) limit: f64,
}

impl ClampedSwiglu {
    /// Returns `g sigmoid(alpha g)` for `g = min(x, limit)`.
    #[must_use]
    pub fn gate(&self, x: f64) -> f64 {
        let gate = x.min(self.limit);
        gate / (1.0 + libm::exp(-self.alpha * gate))
    }

    /// Returns the range to which the up projection is clamped. The model adds 1 after its clamp;
    /// here the bias and this range include it.
    #[must_use]
    pub fn up_range(&self) -> [f64; 2] {
        [1.0 - self.limit, 1.0 + self.limit]
    }

    /// Returns the gate and up bias of the channel that carries the down projection's bias. It is
    /// large enough to be rounded precisely, and is not clamped.
    pub(crate) fn constant_input(&self) -> f32 {
        self.limit.min(4.0) as f32
    }
}

/// Supplies the rotary scaling that the `transformers` class has by default.
pub(super) fn set_default_rope(fields: &mut Fields) {
    let yarn = json!({
        "rope_type": "yarn",
        "factor": 32.0,
        "truncate": false,
        "original_max_position_embeddings": 4096,
    });
    if fields.peek("rope_parameters").is_null() {
        fields.set("rope_parameters", yarn);
    }
}

/// Completes a configuration whose common fields have been read.
pub(super) fn complete(
    mut config: DecoderSpec,
    fields: &mut Fields,
) -> Result<DecoderSpec, ImportError> {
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
