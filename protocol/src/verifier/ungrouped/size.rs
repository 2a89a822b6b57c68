//! Computes the expected size of a proof without layer groups.

use super::Ungrouped;
use super::mode::Mode;
use crate::verifier::opening::OpeningParams;
use crate::verifier::proof::LOGUP_DEGREE;
use crate::verifier::size::{self, SegmentSize};

impl Ungrouped {
    /// Returns the expected bytes of a proof after its header.
    pub(in crate::verifier) fn body_bytes(
        &self,
        params: &OpeningParams,
        segments: &[SegmentSize],
        mode: u8,
    ) -> f64 {
        if self.is_joint() {
            return size::body_bytes(params, segments);
        }
        let claims: usize = segments.iter().map(|s| s.bytes(params, LOGUP_DEGREE)).sum();
        let opens_each = Mode::from_id(mode).is_some_and(Mode::opens_each);
        let per_opening = if opens_each { 1 } else { segments.len().max(1) };
        let opening_bytes = |segments: &[SegmentSize]| {
            // Every oracle has a tree of its own.
            let widths = segments.iter().flat_map(|s| s.symbols(params)).flatten();
            let oracles = widths.clone().count();
            size::opening_bytes(params, oracles, oracles, widths.sum())
        };
        claims as f64 + segments.chunks(per_opening).map(opening_bytes).sum::<f64>()
    }
}
