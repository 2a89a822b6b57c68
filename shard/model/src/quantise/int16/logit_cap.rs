//! Makes a soft cap on logits part of the integer model, which can then be sampled. The cap's table
//! converts units, so the head's weights need not be scaled by a power of two.

use super::embedding_and_head::MAX_LOGIT_FRACTION;
use super::folded::{FoldedMatrix, finest_scale};
use super::{first_feature, publishable_scale};
use crate::import::DecoderSpec;
use obelysk_protocol::circuit::descriptor::{Int16Model, SoftCap};
use obelysk_protocol::circuit::int16::CAPPED_LOGIT_BOUND;

/// The fixed-point format of the head.
pub(super) struct LogitFormat {
    /// Factor on the weights before rounding.
    pub scale: f64,
    /// Fractional bits of a logit, after any cap.
    pub fraction: i32,
    pub cap: Option<SoftCap>,
}

impl LogitFormat {
    /// Returns the finest format for the logits of `head` under a soft cap.
    pub(crate) fn capped(descriptor: &Int16Model, head: &FoldedMatrix<'_>, cap: f64) -> Self {
        let fraction = libm::ilogb(f64::from(SoftCap::MAX_CAP) / cap).min(MAX_LOGIT_FRACTION);
        let one = 2f64.powi(fraction);
        let finest = finest_scale(head, &[], CAPPED_LOGIT_BOUND).min(one);
        let scale = publishable_scale(descriptor, finest);
        let decay = libm::exp(-2.0 * f64::from(1 << SoftCap::STEP_LOG) / scale / cap);
        let cap = SoftCap::new((cap * one).round() as u32, (decay * 2f64.powi(64)) as u64);
        Self {
            scale,
            fraction,
            cap: Some(cap),
        }
    }
}

/// Returns the cap if the integer model applies it, which takes layer features and a head without
/// biases.
pub(crate) fn proved_logit_cap(config: &DecoderSpec) -> Option<f64> {
    config
        .logit_cap
        .filter(|_| first_feature(config).is_some() && !config.layer_norm)
}

/// Stores the cap among the features of the last layer.
pub(crate) fn set_logit_cap(model: &mut Int16Model, cap: Option<SoftCap>) {
    if let Some(layer) = model.layers.last_mut() {
        layer.features.logit_cap = cap;
    }
}
