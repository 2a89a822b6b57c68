//! Estimates the passes of generation along a planned route.

use super::costs::{Bound, Costs};
use super::layer_times::GpuLayer;
use super::plan::{MachineWork, Plan};
use super::workload::Unit;
use obelysk_cuda::budget::GenerationPlace;
use obelysk_cuda::estimate::{
    GenerationMode, GenerationRoute, GenerationStage, Link, TimeRange, upload_time,
};
use serde::Serialize;

/// The one-way latency between two processes of one machine.
const LOOPBACK_S: f64 = 100e-6;
/// Reading a byte from a host's memory, at 100 GB/s in a server and 30 in a small machine.
const MEMORY_S_PER_BYTE: TimeRange = TimeRange::new(1.0 / 100e9, 1.0 / 30e9);
/// Reading a byte from disk, at 2 GB/s from a local SSD and 0.5 from a cloud's volume.
const DISK_S_PER_BYTE: TimeRange = TimeRange::new(1.0 / 2e9, 1.0 / 0.5e9);
/// The core-seconds of decoding one token with one byte of weights, as in `model validate`.
const DECODE_S_PER_BYTE: f64 = 0.8e-10;
/// A CPU that also proves has half of its time for tokens.
const SHARED_CPU_SLOWDOWN: f64 = 2.0;

/// The times of generation.
#[derive(Clone, Copy, Default, Serialize)]
pub(crate) struct GenerationTimes {
    /// From the request to the first token.
    pub prefill: TimeRange,
    /// A further token of each text of a batch, halfway through the answer.
    pub token: TimeRange,
    pub token_while_proving: TimeRange,
}

impl GenerationTimes {
    /// Estimates a route on which `batch` texts are decoded together.
    pub(crate) fn new(plan: &Plan<'_>, batch: usize) -> Self {
        let stage = |work: &&MachineWork| {
            let mode = match work.gpu_memory.as_ref().map(|plan| plan.generation) {
                Some(GenerationPlace::Slices) => GenerationMode::TensorParallel,
                _ => GenerationMode::Pipeline,
            };
            let gpus = plan.fleet.nodes_per_machine as usize;
            // The stage keeps the state before each unit, and its own last one.
            let starts = plan
                .job
                .workload
                .units
                .iter()
                .map(|unit| unit.segments.start);
            let inner =
                starts.filter(|start| (work.stage.start + 1..work.stage.end).contains(start));
            GenerationStage::new(work.stage.clone(), gpus, mode)
                .with_saved_states(inner.count() + 1)
        };
        let (gpus, cpus): (Vec<_>, Vec<_>) =
            (plan.stages().into_iter()).partition(|work| work.generates_on_gpus());
        let gpus = Self::on_gpus(plan, gpus.iter().map(stage).collect(), batch);
        let cpus = cpus.iter().map(|work| Self::on_cpu(plan, work, batch));
        cpus.fold(gpus.unwrap_or_default(), Self::then)
    }

    /// Returns the time from the request to the last of `tokens` tokens.
    pub(crate) fn total(&self, tokens: u32) -> TimeRange {
        self.prefill + self.token * f64::from(tokens - 1)
    }

    /// Adds the next part of a route.
    fn then(self, next: Self) -> Self {
        Self {
            prefill: self.prefill + next.prefill,
            token: self.token + next.token,
            token_while_proving: self.token_while_proving + next.token_while_proving,
        }
    }

    fn on_gpus(plan: &Plan<'_>, stages: Vec<GenerationStage>, batch: usize) -> Option<Self> {
        let spec = plan.fleet.gpu.as_ref().filter(|_| !stages.is_empty())?;
        let args = plan.job.args;
        let relay = Link::new(relay_s(plan), plan.fleet.network_bytes_per_second());
        let route = GenerationRoute::new(spec, plan.job.model.descriptor.int16()?, stages, relay);
        let context = (args.prompt_tokens + args.max_tokens / 2) as usize;
        let streaming = upload_time(plan.gpus().map(|gpu| gpu.streamed_bytes).sum());
        let longest_kernel =
            GpuLayer::new(plan, &plan.job.workload).map(|layer| layer.longest_kernel);
        let while_proving =
            route.token_while_proving(batch, context, longest_kernel.unwrap_or_default());
        Some(Self {
            prefill: route.prefill(args.prompt_tokens as usize).seconds + streaming,
            token: route.token(batch, context).seconds + streaming,
            token_while_proving: while_proving + streaming,
        })
    }

    fn on_cpu(plan: &Plan<'_>, work: &MachineWork, batch: usize) -> Self {
        let workload = &plan.job.workload;
        let cores = f64::from(plan.fleet.cores);
        let resident_bytes = plan.process.cpu_weight_bytes(&plan.job.model.descriptor);
        let stage_bytes = workload.weight_bytes(work.stage.clone());
        let waits = DISK_S_PER_BYTE * stage_bytes.saturating_sub(resident_bytes) as f64
            + TimeRange::exact(2.0 * relay_s(plan));
        // The embedding is only looked up.
        let bytes = workload.weight_bytes(work.stage.start.max(1)..work.stage.end) as f64;
        let products = Bound::cpu_range(DECODE_S_PER_BYTE * bytes * batch as f64 / cores);
        let token = (MEMORY_S_PER_BYTE * bytes).max(products);
        let forward_s =
            Costs::on_cpus(plan, workload, Bound::Low).forward(&Unit::of(work.stage.clone()));
        let prompt_share = f64::from(plan.job.args.prompt_tokens) / workload.input.tokens() as f64;
        Self {
            prefill: token.max(Bound::cpu_range(forward_s * prompt_share / cores)) + waits,
            token: token + waits,
            token_while_proving: token * SHARED_CPU_SLOWDOWN + waits,
        }
    }
}

/// Returns the one-way latency between a stage and the coordinator.
fn relay_s(plan: &Plan<'_>) -> f64 {
    if plan.fleet.has_coordinator() {
        LOOPBACK_S
    } else {
        plan.fleet.coordinator.latency_ms as f64 / 1e3
    }
}
