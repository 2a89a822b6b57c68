//! Formats the layer placement (which node holds which layers) as text and JSON for `obelysk top`.
//!
//! A share is the range of a model's segments that one node proves. Segment 0 is the embedding, the
//! last segment is the head, and each segment between them is one layer.

use crate::cli::cluster::monitor::observe::{short_id, strip_control_chars};
use obelysk_net::service::placement::Share;
use serde_json::{Value, json};
use std::ops::Range;

fn model_name(share: &Share) -> String {
    share.model_name.as_deref().map_or_else(
        || share.model.map(|id| short_id(&id.0)).unwrap_or_default(),
        strip_control_chars,
    )
}

/// Describes segments as parts of a share's model, such as `embedding, layers 0-19`.
fn describe_segments(share: &Share, segments: &Range<u32>) -> String {
    let head_segment = share.model_segments.saturating_sub(1);
    // Segment `s` is layer `s - 1`. The range excludes its end, so its last layer is `end - 2`.
    let layer_segments = segments.start.max(1)..segments.end.min(head_segment);
    let parts = [
        segments.contains(&0).then(|| "embedding".to_owned()),
        (layer_segments.len() == 1).then(|| format!("layer {}", layer_segments.start - 1)),
        (layer_segments.len() > 1).then(|| {
            format!(
                "layers {}-{}",
                layer_segments.start - 1,
                layer_segments.end - 2
            )
        }),
        segments.contains(&head_segment).then(|| "head".to_owned()),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    if parts.is_empty() {
        "nothing".to_owned()
    } else {
        parts.join(", ")
    }
}

/// Describes how much of a share the node has loaded and holds in memory, or why it failed.
fn describe_state(share: &Share) -> String {
    let segment_count = share.segments.len() as u32;
    match &share.failure {
        Some(failure) => format!("left out: {}", strip_control_chars(failure)),
        None if segment_count == 0 => "spare".to_owned(),
        None if share.loaded < segment_count => {
            format!("loading, {} of {segment_count}", share.loaded)
        }
        None if share.resident == 0 => "on disk".to_owned(),
        None if share.resident < segment_count => {
            format!("{} of {segment_count} in memory", share.resident)
        }
        None => "in memory".to_owned(),
    }
}

/// Formats one line for each share, and then one for each generation stage.
pub(crate) fn lines(shares: &[Share]) -> Vec<String> {
    let line = |share: &Share, segments: &Range<u32>, state: String| {
        format!(
            "{:16} {:16} {:30} {state}",
            model_name(share),
            strip_control_chars(&share.node_name),
            describe_segments(share, segments)
        )
    };
    let stage = |share: &Share| {
        let state = format!(
            "replica {}, {} of {} in memory",
            share.replica?,
            share.stage_resident,
            share.stage.len()
        );
        Some(line(share, &share.stage, state))
    };
    shares
        .iter()
        .map(|share| line(share, &share.segments, describe_state(share)))
        .chain(shares.iter().filter_map(stage))
        .collect()
}

/// Converts a share to JSON, for `--json` and the web page.
pub(crate) fn to_json(share: &Share) -> Value {
    json!({
        "model": share.model, "model_name": model_name(share), "node": share.node, "node_name": share.node_name,
        "first_segment": share.segments.start, "segments": share.segments.len(), "loaded": share.loaded, "resident": share.resident,
        "holds": describe_segments(share, &share.segments), "state": describe_state(share),
        "replica": share.replica, "stage_first_segment": share.stage.start, "stage_segments": share.stage.len(), "stage_resident": share.stage_resident,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_are_named_as_embedding_layers_and_head() {
        let describe = |segments| {
            let mut share = Share::default();
            share.model_segments = 82;
            describe_segments(&share, &segments)
        };
        assert_eq!(describe(0..21), "embedding, layers 0-19");
        assert_eq!(describe(80..82), "layer 79, head");
        assert_eq!([describe(0..1), describe(0..0)], ["embedding", "nothing"]);
    }
}
