//! Sizes the caches of a hybrid's sequences.
//!
//! Memory is reserved in rows, but a delta slice takes the same for a sequence of any length. So each
//! sequence reserves some further rows, which would take as much as its states.

use std::ops::Range;

use obelysk_protocol::circuit::descriptor::{DeltaRule, Int16Layer, Int16Model};
use obelysk_protocol::circuit::int16::delta::slot_block_logs;

/// The most states that a node retains for one sequence.
const RETAINED_STATES: usize = 4;
/// For each projected channel, a row of the open chunk has at most its input and two limbs of an update.
const OPEN_ROW_CELLS: usize = 3;

/// The memory that one sequence takes in one segment.
#[derive(Debug, Clone, Copy, Default)]
struct SegmentBytes {
    per_row: u64,
    fixed: u64,
}

/// The memory of a hybrid's sequences.
#[derive(Debug, Clone)]
pub(super) struct HybridCaches {
    /// The embedding, followed by the layers.
    segments: Vec<SegmentBytes>,
    /// The rows that each sequence reserves for its states.
    pub(super) state_rows: usize,
}

impl HybridCaches {
    /// Sizes a model whose attention slices each take `row_bytes` for a row. A stage with the whole
    /// model also saves `saved_bytes` of hidden states for it.
    pub(super) fn new(model: &Int16Model, row_bytes: u64, saved_bytes: u64) -> Self {
        let of_layer = |layer: &Int16Layer| SegmentBytes {
            per_row: u64::from(layer.has_attention()) * row_bytes,
            fixed: layer.features.delta_rule.as_ref().map_or(0, state_bytes),
        };
        let layers = model.layers.iter().map(of_layer);
        let segments = std::iter::once(SegmentBytes::default()).chain(layers);
        Self::of_segments(segments.collect(), saved_bytes)
    }

    fn of_segments(segments: Vec<SegmentBytes>, saved_bytes: u64) -> Self {
        let total = sum(&segments);
        Self {
            state_rows: total.fixed.div_ceil((total.per_row + saved_bytes).max(1)) as usize,
            segments,
        }
    }

    /// Returns the bytes that a reserved row stands for in a stage that saves `saved_bytes` of a row.
    /// They cover any sequence, also in a stage that has more than its share of delta slices.
    pub(super) fn row_bytes(&self, segments: &Range<u32>, saved_bytes: u64) -> u64 {
        let end = self.segments.len().min(segments.end as usize);
        let own = sum(self
            .segments
            .get(segments.start as usize..end)
            .unwrap_or(&[]));
        (own.per_row + saved_bytes).max(own.fixed.div_ceil(self.state_rows.max(1) as u64))
    }
}

fn sum(segments: &[SegmentBytes]) -> SegmentBytes {
    SegmentBytes {
        per_row: segments.iter().map(|segment| segment.per_row).sum(),
        fixed: segments.iter().map(|segment| segment.fixed).sum(),
    }
}

/// Returns the most memory that a sequence takes in a delta slice, on a CPU or a GPU.
fn state_bytes(rule: &DeltaRule) -> u64 {
    let state_cells: usize = slot_block_logs(rule).map(|log| 1 << log).sum();
    let projected = rule.projected_blocks();
    let open_cells = OPEN_ROW_CELLS * DeltaRule::CHUNK * (projected.count << projected.log);
    ((RETAINED_STATES * state_cells + open_cells) * size_of::<i16>()) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_rows_cover_a_sequence_in_every_stage_and_little_more_in_the_whole_model() {
        let segment = |per_row, fixed| SegmentBytes { per_row, fixed };
        let [delta, attention, other] = [segment(0, 7001), segment(40, 0), segment(0, 0)];
        let segments = vec![other, delta, other, delta, delta, attention, other];
        let caches = HybridCaches::of_segments(segments.clone(), 60);
        assert_eq!(caches.state_rows, 211);
        assert_eq!(caches.row_bytes(&(0..8), 60), 100);
        for (start, end) in (0..7).flat_map(|start| (start..8).map(move |end| (start, end))) {
            let own = sum(&segments[start as usize..end as usize]);
            for (rows, saved_bytes) in [(1, 0), (200, 0), (200, 20), (100_000, 20)] {
                let row_bytes = caches.row_bytes(&(start..end), saved_bytes);
                let reserved = (rows + caches.state_rows as u64) * row_bytes;
                assert!(reserved >= rows * (own.per_row + saved_bytes) + own.fixed);
            }
        }
    }
}
