//! Estimates the memory that nodes need for a job's segments.

use obelysk_model::validate::internal::ProofSize;
use obelysk_model::validate::{
    DEFAULT_RATE, ResourceEstimate, SegmentEstimate, segment_memory_bytes,
};

use crate::job::Job;

/// Maximum number of segments for which memory requirements are reported. No model has this many.
const MAX_SEGMENTS: usize = 1024;
/// Memory per cell of the embedding's selection table, in bytes. With hidden text there is a cell
/// for every pair of a token position and a vocabulary token; the figure covers the cell, its word,
/// and the sumchecks' folded copies.
const SELECTION_CELL_BYTES: u64 = 36;

/// Estimates the peak memory of each segment of a job. It is empty if there is no estimate.
pub(super) fn segment_peak_bytes(job: &Job) -> Vec<u64> {
    let descriptor = &job.model.descriptor;
    let input = job.spec.input();
    if job.segments().passes() > 1 {
        return segment_memory_bytes(descriptor, &input).unwrap_or_default();
    }
    let estimate = ResourceEstimate::for_size(
        descriptor,
        descriptor.layer_count() as u64,
        ProofSize::of(&input),
        DEFAULT_RATE,
    );
    let Ok(estimate) = estimate else {
        return Vec::new();
    };
    let segment_bytes = |segment_estimate: &SegmentEstimate| {
        std::iter::repeat_n(
            segment_estimate.memory_bytes,
            usize::try_from(segment_estimate.count)
                .unwrap_or(0)
                .min(MAX_SEGMENTS),
        )
    };
    let mut bytes: Vec<u64> = estimate
        .segments
        .iter()
        .flat_map(segment_bytes)
        .take(MAX_SEGMENTS)
        .collect();
    // With hidden text, the embedding (the first segment) also holds the selection table.
    if let Some((embedding, _)) = bytes.first_mut().zip(job.spec.text()) {
        *embedding +=
            job.spec.ids.len() as u64 * u64::from(descriptor.vocab()) * SELECTION_CELL_BYTES;
    }
    // Token lists can double both the head's rows and its columns.
    if let Some(head) = bytes.last_mut()
        && !job.spec.lists.is_empty()
    {
        *head = head.saturating_mul(4);
    }
    bytes
}
