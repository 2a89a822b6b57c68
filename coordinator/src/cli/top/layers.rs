//! Which node holds which layers: asking the coordinator, and the lines and JSON that show it.

use super::super::admin::Desk;
use super::super::observe::{plain, short};
use obelysk_node::service::placement::{self, Share};
use obelysk_node::service::{LeaderStream, ServiceError};
use serde_json::{Value, json};

/// The stream on which `top` asks for the placement.
#[derive(Default)]
pub struct PlacementWatch {
    stream: Option<LeaderStream>,
    /// The coordinator runs a release that places no models.
    unsupported: bool,
}

impl PlacementWatch {
    /// Every node's share of every model; none if the coordinator cannot say now.
    pub async fn shares(&mut self, desk: &Desk) -> Vec<Share> {
        let opened = match (self.stream.take(), desk.dialer()) {
            (Some(stream), _) => Ok(stream),
            (None, Ok(mut dialer)) if !self.unsupported => dialer.open(placement::SERVICE).await,
            (None, _) => return Vec::new(),
        };
        self.unsupported = matches!(opened, Err(ServiceError::Unsupported(_)));
        let Ok(mut stream) = opened else { return Vec::new() };
        let Ok(shares) = placement::shares(&mut stream).await else { return Vec::new() };
        self.stream = Some(stream);
        shares
    }

    /// Ends the stream.
    pub async fn close(self) {
        if let Some(stream) = self.stream {
            stream.close().await;
        }
    }
}

fn model_name(share: &Share) -> String {
    share.model_name.as_deref().map_or_else(|| share.model.map(|id| short(&id.0)).unwrap_or_default(), plain)
}

/// A share's segments in a model's terms, such as `embedding, layers 0-19`.
fn holds(share: &Share) -> String {
    let head = share.model_segments.saturating_sub(1);
    let layers = share.segments.start.max(1)..share.segments.end.min(head);
    let parts = [
        share.segments.contains(&0).then(|| "embedding".to_owned()),
        (layers.len() == 1).then(|| format!("layer {}", layers.start - 1)),
        (layers.len() > 1).then(|| format!("layers {}-{}", layers.start - 1, layers.end - 2)),
        share.segments.contains(&head).then(|| "head".to_owned()),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    if parts.is_empty() { "nothing".to_owned() } else { parts.join(", ") }
}

fn state(share: &Share) -> String {
    let segments = share.segments.len() as u32;
    match &share.failure {
        Some(failure) => format!("left out: {}", plain(failure)),
        None if segments == 0 => "spare".to_owned(),
        None if share.loaded < segments => format!("loading, {} of {segments}", share.loaded),
        None if share.resident == 0 => "on disk".to_owned(),
        None if share.resident < segments => format!("{} of {segments} in memory", share.resident),
        None => "in memory".to_owned(),
    }
}

/// One line for each share.
pub fn lines(shares: &[Share]) -> Vec<String> {
    let line =
        |share: &Share| format!("{:16} {:16} {:30} {}", model_name(share), plain(&share.node_name), holds(share), state(share));
    shares.iter().map(line).collect()
}

/// A share for programs, and for the page.
pub fn to_json(share: &Share) -> Value {
    json!({
        "model": share.model, "model_name": model_name(share), "node": share.node, "node_name": share.node_name,
        "first_segment": share.segments.start, "segments": share.segments.len(), "loaded": share.loaded, "resident": share.resident,
        "holds": holds(share), "state": state(share),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_are_named_as_embedding_layers_and_head() {
        let named = |segments| {
            let mut share = Share::default();
            share.model_segments = 82;
            share.segments = segments;
            holds(&share)
        };
        assert_eq!(named(0..21), "embedding, layers 0-19");
        assert_eq!(named(80..82), "layer 79, head");
        assert_eq!([named(0..1), named(0..0)], ["embedding", "nothing"]);
    }
}
