//! Places a job on a fleet with the coordinator's planner, and divides the memory of each machine's
//! GPUs as its nodes would.

use super::hardware::Fleet;
use super::job::Job;
use super::workload::Unit;
use obelysk_coordinator::core::NodeId;
use obelysk_coordinator_server::placement_plan::{
    MachineOffer, MachinePlan, PlacementPlan, plan_placement,
};
use obelysk_cuda::budget::{GenerationPlace, GpuPlan, Machine, MemoryPlan, generation_limit};
use obelysk_cuda::estimate::GenerationMode;
use obelysk_node::resources::{ProcessResources, codeword_disk_bytes, model_disk_bytes};
use std::ops::Range;

/// The work of one machine.
pub(crate) struct MachineWork {
    /// The segments with which it generates.
    pub stage: Range<usize>,
    /// The units that each of its nodes proves.
    pub shares: Vec<Range<usize>>,
    /// `None` without GPUs.
    pub gpu_memory: Option<MemoryPlan>,
    /// The size of its model cache.
    pub stored_bytes: u64,
    /// The codewords that a CPU caches if its disk allows.
    pub codeword_bytes: u64,
}

/// A job's place on a fleet.
pub(crate) struct Plan<'a> {
    pub job: &'a Job<'a>,
    pub fleet: &'a Fleet,
    pub process: ProcessResources,
    pub machines: Vec<MachineWork>,
    /// Whether the weights are within the memory that the machines offer for generation.
    pub holds_weights: bool,
    /// The most texts that the route's host memory and its coordinator allow at once.
    max_texts: usize,
}

/// Divides a machine's host memory, raised to the least with which its nodes get any work.
fn process(job: &Job<'_>, fleet: &Fleet) -> ProcessResources {
    let least_bytes = job.node_memory_bytes * u64::from(fleet.nodes_per_machine);
    ProcessResources::new(fleet.memory_bytes.max(least_bytes), fleet.nodes_per_machine)
}

/// Returns the coordinator's part of a plan, which is much quicker to compute than the rest.
pub(crate) fn place(job: &Job<'_>, fleet: &Fleet) -> PlacementPlan {
    let process = process(job, fleet);
    let mut offer = MachineOffer::new(
        fleet.nodes_per_machine,
        process.node_memory_bytes(),
        process.stage_weight_bytes(&fleet.gpu_budgets()),
        process.sequence_bytes(),
    );
    if fleet.gpu.is_some() {
        offer = offer.on_gpus();
    }
    let offers = vec![offer; fleet.machines as usize];
    plan_placement(&job.model, &offers, job.rows())
}

impl<'a> Plan<'a> {
    pub(crate) fn new(job: &'a Job<'a>, fleet: &'a Fleet) -> Self {
        Self::for_texts(job, fleet, 1)
    }

    /// Plans the GPUs' memory for this many texts that are generated together.
    pub(crate) fn for_texts(job: &'a Job<'a>, fleet: &'a Fleet, texts: usize) -> Self {
        let placement = place(job, fleet);
        let gpus = fleet.nodes_per_machine as usize;
        let spec = fleet.gpu.as_ref().filter(|_| gpus > 1);
        let has_slices = spec
            .zip(job.model.descriptor.int16())
            .is_some_and(|(spec, model)| {
                GenerationMode::fastest(spec, model, gpus) == GenerationMode::TensorParallel
            });
        let work = |machine| MachineWork::new(job, fleet, machine, has_slices, texts);
        Self {
            job,
            fleet,
            process: process(job, fleet),
            machines: placement.machines.iter().map(work).collect(),
            holds_weights: placement.fits,
            max_texts: placement.max_texts,
        }
    }

    /// Returns the most texts that the route generates together, and still proves on its GPUs. The
    /// plan must be that of one text.
    pub(crate) fn max_batch(&self) -> usize {
        let on_gpu = |gpu: &GpuPlan| {
            let unused = generation_limit(gpu.budget_bytes).saturating_sub(gpu.generation.total());
            let spare = (gpu.proving.available_bytes).saturating_sub(gpu.proving.min_working_bytes);
            let further = unused.min(spare).checked_div(gpu.generation.kv_cache_bytes);
            further.map(|texts| texts + 1)
        };
        let limits = self.gpus().filter_map(on_gpu);
        limits.fold(self.max_texts, usize::min).max(1)
    }

    /// Returns the machines that generate, in the order in which a token passes them.
    pub(crate) fn stages(&self) -> Vec<&MachineWork> {
        let machines = self.machines.iter();
        let mut stages: Vec<_> = machines.filter(|work| !work.stage.is_empty()).collect();
        stages.sort_by_key(|work| work.stage.start);
        stages
    }

    /// Returns the memory of all GPUs, in the order of their nodes.
    pub(crate) fn gpus(&self) -> impl Iterator<Item = &GpuPlan> {
        let plans = self.machines.iter().flat_map(|work| &work.gpu_memory);
        plans.flat_map(|plan| &plan.gpus)
    }

    /// Returns the units that each node proves.
    pub(crate) fn shares(&self) -> impl Iterator<Item = Range<usize>> {
        self.machines.iter().flat_map(|work| work.shares.clone())
    }

    /// Returns the node that proves each unit.
    pub(crate) fn unit_nodes(&self) -> Vec<NodeId> {
        let mut nodes = vec![NodeId(1); self.job.workload.units.len()];
        for (share, node) in self.shares().zip(1..) {
            nodes[share].fill(NodeId(node));
        }
        nodes
    }

    /// Returns whether all stages run on GPUs.
    pub(crate) fn generates_on_gpus(&self) -> bool {
        self.machines.iter().all(MachineWork::generates_on_gpus)
    }

    /// Returns whether there are GPUs, and each has the memory to prove its units.
    pub(crate) fn proves_on_gpus(&self) -> bool {
        self.fleet.gpu.is_some() && self.gpus().all(|gpu| gpu.proving.fits())
    }

    /// Returns whether the weights stay in the memory of the devices that work with them.
    pub(crate) fn runs_from_memory(&self) -> bool {
        let mut plans = self.machines.iter().flat_map(|work| &work.gpu_memory);
        self.holds_weights && plans.all(MemoryPlan::runs_from_gpu_memory)
    }

    /// Returns the coordinator's traffic while a job's text is generated. It receives and sends on
    /// the hidden state before each stage, and before each unit whose machine does not generate it.
    pub(crate) fn generation_traffic_bytes(&self) -> u64 {
        let units = &self.job.workload.units;
        let relayed_states = |work: &MachineWork| {
            let starts = work.shares.iter().cloned().flatten();
            let elsewhere = starts
                .map(|unit| units[unit].segments.start)
                .filter(|start| *start > 0 && !work.stage.contains(start));
            elsewhere.count() + usize::from(work.stage.start > 0 && !work.stage.is_empty())
        };
        let states: usize = self.machines.iter().map(relayed_states).sum();
        let row_bytes = units[0].state_bytes / self.job.workload.input.tokens() as u64;
        2 * (states * self.job.rows()) as u64 * row_bytes
    }
}

impl MachineWork {
    /// Returns whether the machine has GPUs, and they hold its stage.
    pub(crate) fn generates_on_gpus(&self) -> bool {
        let is_on_gpus = |plan: &MemoryPlan| !matches!(plan.generation, GenerationPlace::Cpu(_));
        self.gpu_memory.as_ref().is_some_and(is_on_gpus)
    }

    fn new(
        job: &Job<'_>,
        fleet: &Fleet,
        machine: &MachinePlan,
        has_slices: bool,
        texts: usize,
    ) -> Self {
        let units = &job.workload.units;
        let unit_at =
            |segment: u32| units.partition_point(|unit| unit.segments.start < segment as usize);
        let stage = machine.stage.start as usize..machine.stage.end as usize;
        let shares: Vec<_> = (machine.shares.iter())
            .map(|share| unit_at(share.start)..unit_at(share.end))
            .collect();
        let gpu_memory = fleet.gpu.as_ref().map(|_| {
            let gpus = Machine::new(&fleet.gpu_budgets())
                .with_stage(stage.clone())
                .with_slices(has_slices)
                // A text with several links has the keys and values of all of them.
                .with_sequences(texts * job.rows().div_ceil(job.workload.input.tokens()))
                .with_shares(shares.clone());
            job.gpu_memory.plan(&gpus)
        });
        // A node downloads whole units, also for a stage that has only a part of one.
        let is_stored = |(index, unit): &(usize, &Unit)| {
            shares.iter().any(|share| share.contains(index))
                || unit.segments.clone().any(|index| stage.contains(&index))
        };
        let stored_bytes = (units.iter().enumerate().filter(is_stored))
            .map(|(_, unit)| model_disk_bytes(&job.model, unit.segments.clone()))
            .sum();
        let codeword_bytes = (shares.iter().flat_map(|share| &units[share.clone()]))
            .filter(|_| fleet.gpu.is_none())
            .map(|unit| codeword_disk_bytes(&job.model, unit.segments.clone()))
            .sum();
        Self {
            stage,
            shares,
            gpu_memory,
            stored_bytes,
            codeword_bytes,
        }
    }
}
