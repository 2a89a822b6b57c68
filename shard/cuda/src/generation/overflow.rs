//! Turns the kernels' reports of values outside their calibrated range into the CPU's warnings.
//! The reports are downloaded with a pass's output.

use obelysk_model::infer::int16::accelerator::{Overflow, RangeMonitor};
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model};

/// Returns the offset in bytes of a kind's words for `report_overflow` in `common.cuh`, one for each row.
pub(crate) fn offset(kind: Overflow, rows: usize) -> usize {
    let earlier = Overflow::ALL.iter().take_while(|&&other| other != kind);
    earlier.count() * rows * size_of::<u32>()
}

/// Returns the magnitude of a layer's clipped activations, or 0 if it clips none.
pub(super) fn clipped_activation(spec: &Int16Layer) -> u32 {
    RangeMonitor::clipped_activation(spec).map_or(0, i32::cast_unsigned)
}

/// Warns of the overflows that `words` report, and calls `on_out_of_range` for each.
pub(super) fn warn(model: &Int16Model, words: &[u32], on_out_of_range: &dyn Fn(usize, Overflow)) {
    let rows = words.len() / Overflow::ALL.len();
    for (kind, reports) in Overflow::ALL.into_iter().zip(words.chunks(rows.max(1))) {
        let layer = !reports.iter().max().unwrap_or(&0) as usize;
        if let Some(spec) = model.layers.get(layer) {
            RangeMonitor::new(model, layer, spec).warn(kind);
            let affected = (0..rows).filter(|&row| reports[row] != 0);
            affected.for_each(|row| on_out_of_range(row, kind));
        }
    }
}
