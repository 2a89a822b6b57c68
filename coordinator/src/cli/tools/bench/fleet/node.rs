//! Tracks what a simulated node holds, and the work that it repeats for lack of memory.

use super::costs::{Costs, GROUP_LAYERS};
use obelysk_coordinator::core::{JobId, Work};
use obelysk_node::engine::WorkKind;
use obelysk_protocol::wire::BlobRef;
use std::collections::{BTreeMap, BTreeSet};

/// A GPU caches weights in this share of its memory with groups, and otherwise in half as much.
const WEIGHT_SHARE: f64 = 0.5;
/// A GPU caches witnesses in this share of its memory.
const WITNESS_SHARE: f64 = 0.25;

/// The data on one node.
#[derive(Default)]
pub struct Node {
    /// The units whose weights are on its disk.
    pub weights: BTreeSet<u32>,
    /// The digests of the blobs that it has received.
    blobs: BTreeSet<[u8; 32]>,
    /// The cached bytes of the witness of each unit that it has committed to.
    witnesses: BTreeMap<(JobId, u32), f64>,
}

impl Node {
    /// Caches a blob, and returns whether it is new.
    pub fn receive(&mut self, blob: BlobRef) -> bool {
        self.blobs.insert(blob.digest)
    }

    pub fn forget(&mut self, job: JobId) {
        self.witnesses.retain(|(other, _), _| *other != job);
    }

    /// Starts an item, and returns the core-seconds that it takes beyond [`Costs::item`].
    pub fn start(&mut self, costs: &Costs<'_>, job: JobId, work: Work) -> f64 {
        let workload = costs.workload;
        let unit = workload.unit(work);
        let memory_bytes = costs
            .device
            .gpu
            .map_or(f64::INFINITY, |gpu| gpu.budget() as f64);
        let weight_share = workload
            .earlier
            .map_or(WEIGHT_SHARE, |_| WEIGHT_SHARE / 2.0);
        let weight_bytes: u64 = self
            .weights
            .iter()
            .map(|&unit| workload.units[unit as usize].weight_bytes)
            .sum();
        let streamed = (1.0 - weight_share * memory_bytes / weight_bytes as f64).max(0.0);
        // Proving reads the weights once more, to answer the queries.
        let weight_passes = match work.kind {
            WorkKind::Forward | WorkKind::Commit => 1.0,
            WorkKind::Prove => 2.0,
            WorkKind::Open | WorkKind::Joint => 0.0,
        };
        let mut seconds = streamed * weight_passes * costs.upload(unit);
        if work.kind == WorkKind::Forward {
            return seconds;
        }
        let witness_bytes = unit.witness_bytes as f64;
        // The tables include whatever a single group of the default size must recompute.
        let covered_bytes = GROUP_LAYERS * witness_bytes / unit.segments.len() as f64;
        let free_bytes =
            covered_bytes.max(WITNESS_SHARE * memory_bytes) - self.witnesses.values().sum::<f64>();
        let cached_bytes = self
            .witnesses
            .entry((job, work.segment))
            .or_insert_with(|| {
                // A node that takes over a later item repeats the commitment.
                if work.kind != WorkKind::Commit {
                    seconds += costs.commit(unit);
                }
                free_bytes.clamp(0.0, witness_bytes)
            });
        if work.kind == WorkKind::Prove {
            // An uncached witness is recomputed for the proof, and again for the queries.
            let evicted = 1.0 - std::mem::take(cached_bytes) / witness_bytes;
            seconds += 2.0 * evicted * costs.forward(unit);
        }
        seconds
    }
}
