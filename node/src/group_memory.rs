//! Estimates the memory of a layer group's work items. A node streams a group, so it needs little
//! more than for the group's largest span.

use obelysk_model::cuts::{LinkModel, LinkSize};
use obelysk_model::validate::{DEFAULT_RATE, ResourceEstimate};
use obelysk_protocol::circuit::continued::{layers_with_state, state_cells};
use obelysk_protocol::field::QM31;
use obelysk_protocol::verifier::groups::Group;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::proving::job_bytes::JobSpec;
use std::ops::Range;

/// Bytes per committed value: the value, and the data that it is computed from.
const VALUE_BYTES: u64 = 8;
/// Bytes per leaf of a LogUp tree, for all levels above it.
const LEAF_BYTES: u64 = 32;
/// A span leaves one folded row of weights, and one of values, for its group's opening.
const FOLDED_ROWS: u64 = 2;

/// Returns the peak memory of each group of a proof, given that of each single segment.
#[must_use]
pub fn peak_bytes(
    model: &Registered,
    tokens: usize,
    segment_bytes: &dyn Fn(usize) -> u64,
) -> Vec<u64> {
    let layout = model.layout(tokens);
    let merged_bytes = if layout.spans().any(|span| span.len() > 1) {
        merged_layer_bytes(model, tokens)
    } else {
        0
    };
    let folded_bytes = (FOLDED_ROWS * size_of::<QM31>() as u64) << model.descriptor.row_log();
    let group_bytes = |group: &Group| {
        let spans = group.spans().iter();
        let largest = spans
            .map(|span| segment_bytes(span.start) + (span.len() as u64 - 1) * merged_bytes)
            .max();
        largest.unwrap_or(0) + (group.spans().len() as u64 - 1) * folded_bytes
    };
    layout.groups().iter().map(group_bytes).collect()
}

/// Returns the peak memory of a job's largest work item, given that of its largest segment. Without
/// layer groups, an item is one segment.
#[must_use]
pub fn largest_item_bytes(model: &Registered, tokens: usize, segment_bytes: u64) -> u64 {
    if !model.is_grouped() {
        return segment_bytes;
    }
    let groups = peak_bytes(model, tokens, &|_| segment_bytes);
    groups.into_iter().fold(segment_bytes, u64::max)
}

/// Returns the memory that a link of a continued proof needs for its largest segment, and for the
/// state of its largest group and the parent's. It is 0 for another job.
#[must_use]
pub fn link_bytes(model: &Registered, job: &JobSpec) -> u64 {
    let link_model = job.link.as_ref().and_then(|_| LinkModel::new(model).ok());
    let Some((decoder, link_model)) = model.descriptor.int16().zip(link_model) else {
        return 0;
    };
    let input = job.input();
    let text = job.with_prefix(&input);
    let segment = LinkSize::new(
        link_model,
        &(text.inherited()..text.end()),
        text.checked().len(),
    );
    let parent_rows = job.parent().map(|parent| parent.ids().len());
    let layer_cells = |layer: usize| -> u64 {
        let texts = parent_rows.into_iter().chain([text.end()]);
        texts.map(|rows| state_cells(decoder, layer, rows)).sum()
    };
    let group_cells = |segments: &Range<usize>| -> u64 {
        let layers = layers_with_state(decoder, segments.clone());
        layers.into_iter().map(layer_cells).sum()
    };
    let cells = model.groups().ranges().iter().map(group_cells).max();
    segment.memory_bytes + size_of::<i16>() as u64 * cells.unwrap_or(0)
}

/// Returns the memory that one more layer adds to a span.
fn merged_layer_bytes(model: &Registered, tokens: usize) -> u64 {
    let estimate = ResourceEstimate::estimate(&model.descriptor, 1, tokens, DEFAULT_RATE);
    estimate
        .iter()
        .flat_map(|estimate| &estimate.segments)
        .filter(|segment| segment.name == "layer")
        .map(|layer| VALUE_BYTES * layer.values + LEAF_BYTES * layer.leaves + layer.weight_bytes)
        .max()
        .unwrap_or(0)
}
