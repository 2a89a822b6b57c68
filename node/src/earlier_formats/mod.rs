//! Proves the jobs of models without layer groups, where each segment has its own items. Their
//! trees are separate or joint, and their segments are opened one by one (mode 1) or together, in
//! aggregated steps (mode 2).

mod aggregated;
pub mod aggregated_bytes;
mod hidden_weights;
mod item;
mod joint_items;
pub mod joint_trees;
mod segments;

use crate::engine::{EngineError, WorkKind};
use crate::job_bytes::OpenJob;
use crate::prover_engine::CacheLimits;
use aggregated::OpeningCache;
use hidden_weights::CommittedSlot;
use obelysk_model::bounded_cache::BoundedCache;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::job::{Backend, Committed};
use obelysk_shard::registration::{Codewords, committed_bytes};

/// Maximum number of cached statements. Each running job has one.
const MAX_STATEMENTS: usize = 4;
/// Maximum number of cached digests of values: enough for all segments of the largest job.
const MAX_VALUE_DIGESTS: usize = 4096;
/// With joint trees, a segment has no committed weights of its own. Their file then only records
/// that its weights match the registration.
pub(crate) const CHECKED_MARKER: &[u8] = b"checked\n";

/// The results of a segment's items that its later items reuse.
pub(crate) struct SegmentCaches<B: Backend> {
    /// Each segment's activations with their commitment, from commit until the opening.
    pub(crate) committed: BoundedCache<Committed<B>>,
    /// With joint trees, the digest of each segment's values, which takes the place of its root.
    value_digests: BoundedCache<Digest>,
    /// Committed segments with hidden weights, each valid for one proof.
    pub(crate) committed_hidden: BoundedCache<CommittedSlot<B>>,
    /// Each job's public statement and Fiat-Shamir seed, decoded from its challenge.
    statements: BoundedCache<OpenJob>,
    /// Each segment's state between the steps of the aggregated opening.
    joint: OpeningCache<B>,
}

impl<B: Backend> SegmentCaches<B> {
    pub(crate) fn new(limits: &CacheLimits) -> Self {
        Self {
            committed: BoundedCache::new(limits.committed_bytes),
            value_digests: BoundedCache::new(MAX_VALUE_DIGESTS),
            committed_hidden: BoundedCache::new(limits.committed_bytes),
            statements: BoundedCache::new(MAX_STATEMENTS),
            joint: OpeningCache::new(limits.aggregated_bytes, limits.spill_folder.clone()),
        }
    }

    /// Drops everything that is in the backend's memory.
    pub(crate) fn clear(&self) {
        self.committed.clear();
        self.value_digests.clear();
        self.committed_hidden.clear();
        self.joint.clear();
    }
}

/// Returns the size of the file with a segment's committed weights.
pub(crate) fn committed_file_bytes(
    registered: &Registered,
    codewords: Codewords,
    segment: usize,
) -> u64 {
    if registered.is_joint() {
        return CHECKED_MARKER.len() as u64;
    }
    // A registration has an epoch only if its weights are hidden, and the codewords of hidden
    // weights are never stored.
    let codewords = if registered.epoch.is_some() {
        Codewords::Recomputed
    } else {
        codewords
    };
    committed_bytes(&registered.descriptor, codewords, segment)
}

/// Answers an item of a layer group whose kind only segments have. The replicated log has an empty
/// open result for every group, which a coordinator may ask a node for.
pub(crate) fn group_opening(kind: WorkKind) -> Result<Vec<u8>, EngineError> {
    if kind == WorkKind::Open {
        Ok(Vec::new())
    } else {
        Err(EngineError::Malformed(
            "layer groups have no joint steps".to_owned(),
        ))
    }
}
