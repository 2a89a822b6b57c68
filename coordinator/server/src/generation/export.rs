//! Turns the rows (per-token hidden states) that pipeline stages saved while generating into a
//! proving job's forward-pass results, so that all its segments can be committed at once. This is
//! called an *export*.
//!
//! A stage is accountable for a result only given the input that it saw. A node could send one set
//! of rows down the pipeline and upload another, and the next stage would then be blamed for a
//! result that does not follow from the uploaded one. So each upload states the digest of its
//! input, and a result is used only if that digest matches the previous segment's output. From the
//! first mismatch on, the job recomputes the results with ordinary forward-pass work items.
//!
//! With layer groups there is one result per group, and stages report only its digest. The states
//! stay in the nodes' caches, from which [`super::uploads::fetch_state`] gets one if another node
//! needs it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use obelysk_coordinator_core::{JobId, NodeId};
use obelysk_net::identity::Id;
use obelysk_net::service::generate::Prompt;
use obelysk_net::service::stages::Prefix;
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_wire::BlobRef;
use tokio::sync::mpsc;

use super::ids::ModelId;

/// Minimum upload rate that the timeout allows for, in bytes per second.
const MIN_UPLOAD_RATE: u64 = 2 << 20;

/// A forward result that is only in the caches of nodes.
#[derive(Debug, Clone, Copy)]
pub(super) struct CachedState {
    pub(super) model: ModelId,
    pub(super) node: NodeId,
    pub(super) blob: BlobRef,
}

/// A forward result that a stage uploaded or cached.
#[derive(Debug, Clone, Copy)]
pub(super) struct UploadedResult {
    /// The index of the segment, or of the layer group.
    pub(super) segment: u32,
    pub(super) node: NodeId,
    pub(super) input_digest: [u8; 32],
    pub(super) output: BlobRef,
    /// Whether the node's route chose all tokens of the job's texts.
    pub(super) is_own_text: bool,
}

/// A job's request for saved rows. `forward_results` collects the uploads, and stops waiting when
/// `results` and all its clones are dropped.
#[derive(Debug)]
pub(super) struct ExportRequest {
    pub(super) job: JobId,
    /// The job's prompts with their completions.
    pub(super) texts: Vec<Prompt>,
    /// Number of padding rows that the proof covers after the job's tokens.
    pub(super) padding_rows: usize,
    /// Carries the uploaded results. The channel needs no bound, because each segment is uploaded
    /// at most once.
    pub(super) results: mpsc::UnboundedSender<UploadedResult>,
}

/// An export in progress: first its padding rows pass through the stages, then the stages upload.
#[derive(Debug)]
pub(super) struct Export {
    pub(super) request: ExportRequest,
    /// The sequences that the export needs, each with its number of leading rows. Emptied when the
    /// uploads are requested.
    pub(super) prefixes: Vec<Prefix>,
    /// Whether the stages chose all tokens of those sequences.
    pub(super) is_own_text: bool,
    /// The nodes that have yet to cache their states, with the segments that each ran.
    expected_caches: BTreeMap<NodeId, Range<u32>>,
    /// Size of each segment's output hidden state.
    state_bytes: Vec<u64>,
    /// The node expected to upload each segment's result. An entry is removed when its upload
    /// begins.
    expected_uploaders: BTreeMap<u32, NodeId>,
    /// Index of the last segment, the model's head, whose forward result is empty.
    head_segment: u32,
    /// The time at which the uploads were requested.
    requested_at: Instant,
}

/// Permission to upload one result.
#[derive(Debug)]
pub(super) struct UploadGrant {
    pub(super) job: JobId,
    pub(super) length: u64,
    pub(super) results: mpsc::UnboundedSender<UploadedResult>,
}

impl Export {
    pub(super) fn new(request: ExportRequest, prefixes: Vec<Prefix>, widths: &[usize]) -> Self {
        let rows = prefixes.iter().map(|prefix| prefix.rows).sum::<usize>() + request.padding_rows;
        // A state has whole blocks, even if the proof's last block is short.
        let rows = TokenBlocks::blocks(rows).rows();
        let state_bytes = widths
            .iter()
            .map(|width| (rows * width * size_of::<i32>()) as u64)
            .collect();
        Self {
            request,
            prefixes,
            is_own_text: false,
            state_bytes,
            expected_uploaders: BTreeMap::new(),
            expected_caches: BTreeMap::new(),
            head_segment: 0,
            requested_at: Instant::now(),
        }
    }

    /// Creates an export of one cached state.
    pub(super) fn of_cached(request: ExportRequest, state: CachedState) -> Self {
        Self {
            state_bytes: vec![state.blob.length],
            expected_uploaders: [(0, state.node)].into(),
            head_segment: 1,
            ..Self::new(request, Vec::new(), &[])
        }
    }

    /// Records the nodes that must cache their states, and returns the rows to name to them.
    pub(super) fn expect_caches(&mut self, nodes: BTreeMap<NodeId, Range<u32>>) -> Vec<Prefix> {
        self.expected_caches = nodes;
        self.requested_at = Instant::now();
        std::mem::take(&mut self.prefixes)
    }

    /// Accepts a node's digests as the results of the groups that it ran alone. No single node is
    /// accountable for any other group.
    pub(super) fn record_cached(
        &mut self,
        node: NodeId,
        states: &BTreeMap<u32, Id<32>>,
        groups: &[Range<u32>],
    ) {
        let Some(stage) = self.expected_caches.remove(&node) else {
            return;
        };
        let state_before = |segment: u32| {
            if segment == 0 || segment as usize == self.state_bytes.len() {
                return Some(BlobRef::of(&[]));
            }
            Some(BlobRef {
                digest: states.get(&segment)?.0,
                length: self.state_bytes[segment as usize - 1],
            })
        };
        for (segment, group) in (0..).zip(groups) {
            if stage.start <= group.start
                && group.end <= stage.end
                && let Some((input, output)) =
                    state_before(group.start).zip(state_before(group.end))
            {
                let _ = self.request.results.send(UploadedResult {
                    segment,
                    node,
                    input_digest: input.digest,
                    output,
                    is_own_text: self.is_own_text,
                });
            }
        }
    }

    /// Returns whether a response of this node is outstanding.
    pub(super) fn awaits(&self, node: NodeId) -> bool {
        self.expected_caches.contains_key(&node)
            || self
                .expected_uploaders
                .values()
                .any(|expected| *expected == node)
    }

    pub(super) fn uses(&self, sequence: u64) -> bool {
        self.prefixes
            .iter()
            .any(|prefix| prefix.sequence == sequence)
    }

    pub(super) fn is_uploading(&self) -> bool {
        self.prefixes.is_empty()
    }

    /// Records which node must upload each segment, and returns the rows to request from them.
    pub(super) fn expect_uploads(
        &mut self,
        stages: impl Iterator<Item = (NodeId, Range<u32>)>,
    ) -> Vec<Prefix> {
        self.expected_uploaders = stages
            .flat_map(|(node, segments)| segments.map(move |segment| (segment, node)))
            .collect();
        self.head_segment = self
            .expected_uploaders
            .last_key_value()
            .map_or(0, |(segment, _)| *segment);
        self.requested_at = Instant::now();
        std::mem::take(&mut self.prefixes)
    }

    /// Lets a node upload a segment's result, once.
    pub(super) fn claim(&mut self, node: NodeId, segment: u32) -> Option<UploadGrant> {
        self.expected_uploaders
            .get(&segment)
            .filter(|expected| **expected == node)?;
        self.expected_uploaders.remove(&segment);
        let length = if segment == self.head_segment {
            0
        } else {
            *self.state_bytes.get(segment as usize)?
        };
        Some(UploadGrant {
            job: self.request.job,
            length,
            results: self.request.results.clone(),
        })
    }

    /// Stops waiting for a node that has left.
    pub(super) fn forget_node(&mut self, node: NodeId) {
        self.expected_caches.remove(&node);
        self.expected_uploaders
            .retain(|_, expected| *expected != node);
    }

    /// Returns whether no further upload is expected to begin.
    pub(super) fn is_over(&self) -> bool {
        self.is_uploading() && self.expected_uploaders.is_empty() && self.expected_caches.is_empty()
    }

    /// Returns the nodes that have not begun an upload although there was time for all uploads.
    /// `stall` is the time allowed in addition to the transfers.
    pub(super) fn overdue(&self, stall: Duration) -> impl Iterator<Item = NodeId> {
        let is_late = self.requested_at.elapsed()
            > upload_timeout(
                self.state_bytes
                    .iter()
                    .take(self.head_segment as usize)
                    .sum(),
                stall,
            );
        self.expected_uploaders
            .values()
            .chain(self.expected_caches.keys())
            .copied()
            .filter(move |_| is_late)
    }
}

pub(super) fn upload_timeout(bytes: u64, stall: Duration) -> Duration {
    stall + Duration::from_secs(bytes / MIN_UPLOAD_RATE)
}

/// Returns the uploads from segment 0 onwards, as far as each was computed from the previous one's
/// output.
pub(super) fn consistent_prefix(mut uploads: Vec<UploadedResult>) -> Vec<(NodeId, BlobRef)> {
    uploads.sort_by_key(|upload| upload.segment);
    let mut input = BlobRef::of(&[]).digest;
    let mut results = Vec::new();
    for (segment, upload) in (0..).zip(uploads) {
        if upload.segment != segment || upload.input_digest != input {
            tracing::warn!(
                segment,
                "saved rows are missing or do not follow from the previous result; forward \
                 items compute the rest"
            );
            break;
        }
        input = upload.output.digest;
        results.push((upload.node, upload.output));
    }
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    fn upload(segment: u32, input: &[u8], output: &[u8]) -> UploadedResult {
        UploadedResult {
            segment,
            node: NodeId(segment + 1),
            input_digest: BlobRef::of(input).digest,
            output: BlobRef::of(output),
            is_own_text: false,
        }
    }

    #[test]
    fn a_stage_that_uploads_other_rows_than_it_sent_cannot_get_the_next_one_blamed() {
        let honest = vec![
            upload(2, b"b", b""),
            upload(0, b"", b"a"),
            upload(1, b"a", b"b"),
        ];
        assert_eq!(consistent_prefix(honest).len(), 3);
        // Node 1 sent `x` down the pipeline and uploads the right rows, `a`. Node 2's result
        // follows from `x`, so it must not be used.
        let inconsistent_uploads = vec![
            upload(0, b"", b"a"),
            upload(1, b"x", b"y"),
            upload(2, b"y", b""),
        ];
        assert_eq!(
            consistent_prefix(inconsistent_uploads),
            [(NodeId(1), BlobRef::of(b"a"))]
        );
        assert_eq!(
            consistent_prefix(vec![upload(0, b"", b"a"), upload(2, b"a", b"")]).len(),
            1
        );
    }

    #[test]
    fn only_the_stage_of_a_segment_may_upload_it_and_only_once() {
        let (results, _receiver) = mpsc::unbounded_channel();
        let request = ExportRequest {
            job: JobId([1; 32]),
            texts: Vec::new(),
            padding_rows: 0,
            results,
        };
        let mut export = Export::new(request, vec![Prefix::new(1, 4)], &[2; 8]);
        assert!(
            export.claim(NodeId(1), 0).is_none(),
            "no upload was requested yet"
        );
        export.expect_uploads([(NodeId(1), 0..1), (NodeId(2), 1..2)].into_iter());
        assert!(export.claim(NodeId(2), 0).is_none());
        assert_eq!(
            export.claim(NodeId(1), 0).map(|claim| claim.length),
            Some(32)
        );
        assert!(export.claim(NodeId(1), 0).is_none() && !export.is_over());
        assert_eq!(
            export.claim(NodeId(2), 1).map(|claim| claim.length),
            Some(0)
        );
        assert!(export.is_over());
    }
}
