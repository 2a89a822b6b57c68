//! Turns the kernels' reports of values outside their calibrated range into the CPU's warnings.
//! The reports are downloaded with a pass's output.

use obelysk_model::infer::int16::accelerator::{Overflow, RangeMonitor};
use obelysk_protocol::circuit::descriptor::{Int16Model, LayerParams};

/// The kinds of overflow, each of which has one word for `report_overflow` in `common.cuh`.
pub(crate) const KINDS: [Overflow; 3] = [Overflow::Activation, Overflow::Branch, Overflow::Stream];

/// Returns the offset of a kind's word, in bytes.
pub(crate) fn offset(kind: Overflow) -> usize {
    KINDS.iter().take_while(|&&other| other != kind).count() * size_of::<u32>()
}

/// Returns the magnitude of a layer's clipped activations, or 0 if it clips none.
pub(super) fn clipped_activation(spec: &LayerParams<'_>) -> u32 {
    RangeMonitor::clipped_activation(spec).map_or(0, i32::cast_unsigned)
}

/// Warns of the overflows that the first of `words` report, and calls `on_out_of_range` for each.
pub(super) fn warn(model: &Int16Model, words: &[i32], on_out_of_range: &dyn Fn()) {
    for (kind, word) in KINDS.into_iter().zip(words) {
        let layer = (!word).cast_unsigned() as usize;
        if let Some(spec) = model.layers.get(layer) {
            RangeMonitor::new(model, layer, &spec.unpack()).warn(kind);
            on_out_of_range();
        }
    }
}
