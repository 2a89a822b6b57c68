//! Estimates the size of an audit report before its proofs exist, so that a store that cannot take
//! it is found before the time for proving is spent.

use obelysk_node::ModelFolder;
use obelysk_runtime::register::limits::proof_bytes;

/// Approximate size of one segment's part of a proof in mode 1. It gives 3.7 MB for GPT-2 and 8.4
/// MB for SmolLM2-135M, whose short proofs have 3.9 and 8.2 MB.
const SEGMENT_BYTES: u64 = 256 << 10;
/// A proof has a segment for each layer, one for the embedding and one for the head.
const SEGMENTS_BESIDE_LAYERS: u64 = 2;

/// The size of a report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReportSize {
    pub files: u64,
    pub total_bytes: u64,
    pub largest_file_bytes: u64,
}

impl ReportSize {
    /// Adds `count` files of `bytes` bytes each.
    #[must_use]
    pub fn with_files(self, count: u64, bytes: u64) -> Self {
        Self {
            files: self.files.saturating_add(count),
            total_bytes: self.total_bytes.saturating_add(count.saturating_mul(bytes)),
            largest_file_bytes: self.largest_file_bytes.max(bytes * count.min(1)),
        }
    }
}

/// Estimates the size of a model's proof in its default mode. It depends little on the number of
/// tokens.
pub fn estimate_proof_bytes(model: &ModelFolder) -> u64 {
    let registered = &model.registered;
    let segments = registered.descriptor.layer_count() as u64 + SEGMENTS_BESIDE_LAYERS;
    let shortest = registered.is_joint().then(|| proof_bytes(registered, 1));
    shortest
        .and_then(Result::ok)
        .unwrap_or(segments * SEGMENT_BYTES)
}
