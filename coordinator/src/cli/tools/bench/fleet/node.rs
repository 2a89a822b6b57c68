//! Tracks what a simulated node holds, and the work that it repeats for lack of memory.

use super::costs::Costs;
use super::plan::Plan;
use obelysk_coordinator::core::{JobId, Work};
use obelysk_cuda::budget::{GpuPlan, ProvingWeights, waiting_witness_limit};
use obelysk_cuda::estimate::{gather_time, upload_time};
use obelysk_model::validate::internal::{WITNESS_MEMORY_SHARE, WITNESS_REPEATS};
use obelysk_net::engine::WorkKind;
use obelysk_wire::BlobRef;
use std::collections::{BTreeMap, BTreeSet};

/// A proof reads its weights to commit, to prove, and to answer the queries.
const WEIGHT_PASSES: f64 = 3.0;

/// The data on one node.
#[derive(Default)]
pub(crate) struct Node {
    /// The units whose weights are on its disk.
    pub weights: BTreeSet<u32>,
    /// The digests of the blobs that it has received.
    blobs: BTreeSet<[u8; 32]>,
    /// The cached bytes of the witness of each unit that it has committed to.
    witnesses: BTreeMap<(JobId, u32), f64>,
    /// The memory for witnesses beside those of one unit, or `None` if none is ever evicted.
    waiting_witness_bytes: Option<f64>,
    /// The memory for all witnesses, if the CPU proves.
    host_witness_bytes: Option<f64>,
    /// The time to gather or upload a byte of weights for one pass.
    move_s_per_byte: f64,
}

impl Node {
    /// Creates a node that proves with the memory of `gpu`, unless the CPU proves.
    pub(crate) fn new(plan: &Plan<'_>, costs: &Costs<'_>, gpu: Option<&GpuPlan>) -> Self {
        let (Some(spec), Some(layer), Some(gpu)) = (&plan.fleet.gpu, costs.gpu, gpu) else {
            let memory_bytes = plan.fleet.memory_bytes / u64::from(plan.fleet.nodes_per_machine);
            return Self {
                host_witness_bytes: Some(WITNESS_MEMORY_SHARE * memory_bytes as f64),
                ..Self::default()
            };
        };
        let proving = gpu.proving;
        let moving = match proving.weights {
            ProvingWeights::Gathered => {
                let sources = plan.fleet.nodes_per_machine as usize;
                let sources = if proving.remote_bytes > 0 { sources } else { 1 };
                gather_time(spec, proving.moved_bytes, sources)
            }
            _ => upload_time(proving.moved_bytes),
        };
        let spare_bytes = (proving.available_bytes).saturating_sub(proving.full_working_bytes);
        let waiting_bytes = spare_bytes.min(waiting_witness_limit(gpu.budget_bytes));
        let read_bytes = WEIGHT_PASSES * proving.weight_bytes.max(1) as f64;
        Self {
            waiting_witness_bytes: (!layer.is_short_of_memory).then_some(waiting_bytes as f64),
            move_s_per_byte: costs.bound.of(moving) / read_bytes,
            ..Self::default()
        }
    }

    /// Caches a blob, and returns whether it is new.
    pub(crate) fn receive(&mut self, blob: BlobRef) -> bool {
        self.blobs.insert(blob.digest)
    }

    pub(crate) fn forget(&mut self, job: JobId) {
        self.witnesses.retain(|(other, _), _| *other != job);
    }

    /// Starts an item, and returns the core-seconds that it takes beyond [`Costs::item`].
    pub(crate) fn start(&mut self, costs: &Costs<'_>, job: JobId, work: Work) -> f64 {
        let unit = costs.workload.unit(work);
        let weight_passes = match work.kind {
            WorkKind::Forward | WorkKind::Commit => 1.0,
            _ => WEIGHT_PASSES - 1.0,
        };
        let mut seconds = weight_passes * unit.weight_bytes as f64 * self.move_s_per_byte;
        if work.kind == WorkKind::Forward {
            return seconds;
        }
        let witness_bytes = unit.witness_bytes as f64;
        // On a GPU, the times of a layer include whatever a single group must compute again.
        let gpu_bytes = witness_bytes + self.waiting_witness_bytes.unwrap_or(f64::INFINITY);
        let free_bytes =
            self.host_witness_bytes.unwrap_or(gpu_bytes) - self.witnesses.values().sum::<f64>();
        let cached_bytes = self.witnesses.entry((job, work.group)).or_insert_with(|| {
            // A node that takes over a later item repeats the commitment.
            if work.kind != WorkKind::Commit {
                seconds += costs.commit(unit);
            }
            free_bytes.clamp(0.0, witness_bytes)
        });
        if work.kind == WorkKind::Prove {
            let evicted = 1.0 - std::mem::take(cached_bytes) / witness_bytes;
            seconds += WITNESS_REPEATS * evicted * costs.witness(unit);
        }
        seconds
    }
}
