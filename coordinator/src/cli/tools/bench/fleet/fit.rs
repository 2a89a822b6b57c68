//! Finds what a job needs of each machine, what a fleet is short of, and which fleet would do.

use super::hardware::{Fleet, GIB, MAX_GIB, count};
use super::job::Job;
use super::plan::{Plan, place};
use crate::cli::common::output::format_size;
use obelysk_cuda::budget::ProvingWeights;
use obelysk_cuda::estimate::GpuSpec;
use obelysk_node::resources::{UNLIMITED, model_cache_limit, model_disk_bytes};
use obelysk_runtime::machine::DiskBudget;
use serde::Serialize;

/// A GPU's node keeps this many cores busy: one drives the GPU and spins while it waits, one builds
/// the next circuit, and one serves generation and the network.
const CORES_PER_GPU: u32 = 3;
/// The most GPUs in a machine that is suggested.
const MAX_SUGGESTED_GPUS: u32 = 8;
/// The most machines in a fleet that is suggested.
const MAX_SUGGESTED_MACHINES: u32 = 48;
/// Beyond this many machines, only every eighth number is tried.
const MAX_EXACT_MACHINES: u32 = 24;
const MACHINE_STEP: u32 = 8;

/// The least that each machine needs.
#[derive(Serialize)]
pub(crate) struct Needs {
    pub memory_gib: u64,
    pub disk_gib: u64,
    pub cores: u32,
    /// The size of the model cache, which an explicit `fetch_models_bytes` must allow.
    pub fetch_models_bytes: u64,
    /// The coordinator's disk space, which `disk_gib` includes if it runs on the same machine.
    pub coordinator_disk_gib: u64,
    /// The further disk space with which a CPU caches all its codewords. Less only costs time.
    pub cache_disk_gib: u64,
}

/// A resource of which a fleet can have too little.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Resource {
    Context,
    GpuMemory,
    HostMemory,
    Disk,
    Cores,
}

/// A reason why a job does not fit a fleet.
#[derive(Serialize)]
pub(crate) struct Shortage {
    pub resource: Resource,
    pub problem: String,
    pub remedy: String,
}

/// Returns the fewest GiB with which a condition holds, which must then also hold with more.
fn least_gib(suffices: impl Fn(u64) -> bool) -> u64 {
    let mut enough = 1;
    while enough < MAX_GIB && !suffices(enough * GIB) {
        enough *= 2;
    }
    let mut too_few = enough / 2;
    while enough - too_few > 1 {
        let middle = too_few.midpoint(enough);
        if suffices(middle * GIB) {
            enough = middle;
        } else {
            too_few = middle;
        }
    }
    enough
}

fn can_register(job: &Job<'_>, memory_bytes: u64, disk_bytes: u64) -> bool {
    (job.registration).is_none_or(|needs| needs.shortage(memory_bytes, disk_bytes).is_none())
}

/// Returns whether the machines' host memory suffices to register, to prove, and to generate
/// without reading weights from disk.
fn has_host_memory(job: &Job<'_>, fleet: &Fleet) -> bool {
    let generates = || {
        let placement = place(job, fleet);
        placement.max_tokens >= job.rows() && (fleet.gpu.is_some() || placement.fits)
    };
    fleet.memory_bytes >= job.node_memory_bytes * u64::from(fleet.nodes_per_machine)
        && can_register(job, fleet.memory_bytes, u64::MAX)
        && generates()
}

impl Needs {
    pub(crate) fn new(plan: &Plan<'_>) -> Self {
        let Plan { job, fleet, .. } = *plan;
        let memory_gib = least_gib(|memory_bytes| {
            let mut fleet = fleet.clone();
            fleet.memory_bytes = memory_bytes;
            has_host_memory(job, &fleet)
        });
        let machines = plan.machines.iter();
        let stored_bytes = machines.map(|work| work.stored_bytes).max().unwrap_or(0);
        let cache_gib = least_gib(|bytes| model_cache_limit(UNLIMITED, bytes) >= stored_bytes);
        let registration_gib = least_gib(|bytes| can_register(job, u64::MAX, bytes));
        let store_bytes = match job.registration {
            Some(registration) => registration.store_bytes,
            None => model_disk_bytes(&job.model, 0..job.workload.segments),
        };
        let coordinator_disk_gib = store_bytes.div_ceil(GIB);
        let shared_gib = u64::from(fleet.has_coordinator()) * coordinator_disk_gib;
        let machines = plan.machines.iter();
        let cache_disk_gib = match machines.map(|work| work.codeword_bytes).max() {
            None | Some(0) => 0,
            Some(needed) => least_gib(|bytes| DiskBudget::default_codeword_limit(bytes) >= needed),
        };
        Self {
            memory_gib,
            // The files of a registration are deleted before the model cache fills.
            disk_gib: cache_gib.max(registration_gib) + shared_gib,
            cores: (fleet.gpu.as_ref()).map_or(1, |_| CORES_PER_GPU * fleet.nodes_per_machine),
            fetch_models_bytes: stored_bytes,
            coordinator_disk_gib,
            cache_disk_gib,
        }
    }
}

pub(crate) fn runs_from_memory(job: &Job<'_>, fleet: &Fleet) -> bool {
    place(job, fleet).fits && Plan::new(job, fleet).runs_from_memory()
}

/// Returns the smallest fleet of these machines, with more than `fleet`'s nodes, that runs a job from
/// memory. A single machine first gets more GPUs, up to `max_per_machine`.
pub(crate) fn smallest_larger(job: &Job<'_>, fleet: &Fleet, max_per_machine: u32) -> Option<Fleet> {
    let mut larger = fleet.clone();
    while larger.machines < MAX_SUGGESTED_MACHINES {
        let added = match larger.machines {
            ..MAX_EXACT_MACHINES => 1,
            _ => MACHINE_STEP * max_per_machine,
        };
        larger = larger.resized(larger.nodes() + added, max_per_machine);
        if runs_from_memory(job, &larger) {
            return Some(larger);
        }
    }
    None
}

/// Returns the first reason why the GPUs cannot do a job's work from their memory.
fn gpu_problem(plan: &Plan<'_>) -> Option<String> {
    let size = |bytes: usize| format_size(bytes as u64);
    if plan.fleet.gpu.is_none() || plan.runs_from_memory() {
        return None;
    }
    if let Some(gpu) = plan.gpus().find(|gpu| !gpu.proving.fits()) {
        return Some(format!(
            "proving needs {} on a GPU and gets {}, so the CPU proves",
            size(gpu.proving.min_working_bytes),
            size(gpu.proving.available_bytes)
        ));
    }
    if let Some(gpu) = plan.gpus().find(|gpu| gpu.streamed_bytes > 0) {
        let bytes = size(gpu.streamed_bytes);
        return Some(format!("a GPU uploads {bytes} of weights for every token"));
    }
    let is_uploaded = plan
        .gpus()
        .any(|gpu| gpu.proving.weights == ProvingWeights::Uploaded);
    if is_uploaded && plan.generates_on_gpus() {
        return Some("weights are uploaded for every proof".to_owned());
    }
    let offer_bytes = plan.process.stage_weight_bytes(&plan.fleet.gpu_budgets());
    let stages = plan.stages().into_iter();
    let stage_bytes = stages.map(|work| plan.job.workload.weight_bytes(work.stage.clone()));
    Some(format!(
        "a machine's layers take {} and its GPUs have {} for them, so its CPU generates",
        format_size(stage_bytes.max().unwrap_or(0)),
        format_size(offer_bytes)
    ))
}

/// Suggests more of the same GPUs, and as many of the smallest kind that suffices.
fn gpu_remedy(job: &Job<'_>, fleet: &Fleet) -> String {
    let max_per_machine = match fleet.machines {
        1 => fleet.nodes_per_machine.max(MAX_SUGGESTED_GPUS),
        _ => fleet.nodes_per_machine,
    };
    let mut specs: Vec<&GpuSpec> = GpuSpec::all().iter().collect();
    specs.sort_by_key(|spec| spec.budget());
    let with_gpu = |spec: &GpuSpec| {
        let mut other = fleet.clone();
        other.gpu = Some(spec.clone());
        other.gpu_budget_bytes = None;
        other
    };
    let other_kind = (specs.into_iter().map(with_gpu)).find(|other| runs_from_memory(job, other));
    let fleets: Vec<String> = [smallest_larger(job, fleet, max_per_machine), other_kind]
        .iter()
        .flatten()
        .map(Fleet::to_string)
        .collect();
    if fleets.is_empty() {
        "a shorter text, or more GPUs of a larger kind".to_owned()
    } else {
        fleets.join(", or ")
    }
}

/// Returns everything that a fleet is short of.
pub(crate) fn shortages(plan: &Plan<'_>, needs: &Needs) -> Vec<Shortage> {
    let Plan { job, fleet, .. } = *plan;
    let mut shortages = Vec::new();
    let mut add = |resource, problem, remedy| {
        shortages.push(Shortage {
            resource,
            problem,
            remedy,
        });
    };
    if let Some(context) = job.context_tokens
        && job.longest_rows() as u64 > context
    {
        add(
            Resource::Context,
            "the text is longer than the model's context".to_owned(),
            format!("a text of {context} tokens"),
        );
    }
    if let Some(problem) = gpu_problem(plan) {
        add(Resource::GpuMemory, problem, gpu_remedy(job, fleet));
    }
    let memory_gib = fleet.memory_bytes / GIB;
    if memory_gib < needs.memory_gib {
        let mut problem = format!("{memory_gib} GiB of host memory are too little");
        let mut remedy = format!("{} GiB on each machine", needs.memory_gib);
        if fleet.gpu.is_none() && fleet.memory_bytes >= job.node_memory_bytes {
            if !plan.holds_weights {
                problem += ", so weights are read from disk for every token";
            }
            let larger = smallest_larger(job, fleet, 1);
            if let Some(larger) = larger.filter(|larger| has_host_memory(job, larger)) {
                remedy += &format!(", or {}", count(larger.machines, "machine"));
            }
        }
        add(Resource::HostMemory, problem, remedy);
    }
    let disk_gib = fleet.disk_bytes / GIB;
    if disk_gib < needs.disk_gib {
        add(
            Resource::Disk,
            format!("{disk_gib} GiB of disk are too little"),
            format!("{} GiB on each machine", needs.disk_gib),
        );
    }
    if fleet.cores < needs.cores {
        add(
            Resource::Cores,
            format!(
                "the GPUs wait for their host's {}",
                count(fleet.cores, "core")
            ),
            format!("{} cores on each machine", needs.cores),
        );
    }
    shortages
}
