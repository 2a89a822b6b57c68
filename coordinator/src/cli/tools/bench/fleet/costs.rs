//! Estimates how long a node takes for a work item.

use super::layer_times::GpuLayer;
use super::plan::Plan;
use super::workload::{Unit, Workload};
use obelysk_coordinator::core::Work;
use obelysk_cuda::estimate::TimeRange;
use obelysk_cuda::estimate::layer_times::Steps;
use obelysk_model::validate::internal::OperationCounts;
use obelysk_net::engine::WorkKind;
use obelysk_runtime::proving::estimate::StepSeconds;

/// Times that were measured on one CPU may be this many times as long on another.
const CPU_SLOWDOWN: f64 = 2.0;
/// The core-seconds of committing to a byte of weights after downloading it, as in `model validate`.
const CPU_LOAD_S_PER_BYTE: f64 = 1e-8;
/// The same on a GPU, which is an assumption: three seconds for a layer of Llama 3 70B.
const GPU_LOAD_S_PER_BYTE: f64 = 1.75e-9;

/// One end of a range of times.
#[derive(Clone, Copy)]
pub(crate) enum Bound {
    Low,
    High,
}

impl Bound {
    /// Returns the range of a time that is derived from measurements on a CPU.
    pub(crate) const fn cpu_range(seconds: f64) -> TimeRange {
        TimeRange::new(seconds, CPU_SLOWDOWN * seconds)
    }

    pub(crate) const fn of(self, range: TimeRange) -> f64 {
        match self {
            Self::Low => range.low,
            Self::High => range.high,
        }
    }
}

/// The seconds of a segment on one device.
#[derive(Clone, Copy)]
struct SegmentTimes {
    steps: Steps,
    /// Computing its witness after a forward pass. A CPU reuses that pass's matrix products, and a
    /// GPU repeats them.
    witness: f64,
}

impl SegmentTimes {
    /// Prices a segment as a cluster's scheduler does.
    fn on_cpu(counts: &OperationCounts, bound: Bound) -> Self {
        let estimate = StepSeconds::of(counts);
        let seconds = |on_fast_cpu: f64| bound.of(Bound::cpu_range(on_fast_cpu));
        let steps = Steps {
            forward: seconds(estimate.forward),
            encode: seconds(estimate.encode),
            prove: seconds(estimate.prove),
            open: seconds(estimate.open),
        };
        let witness = seconds(estimate.witness);
        Self { steps, witness }
    }

    const fn on_gpu(steps: Steps) -> Self {
        let witness = steps.forward;
        Self { steps, witness }
    }
}

/// The core-seconds of one job's items on the nodes of one fleet. A GPU counts as one core.
#[derive(Clone, Copy)]
pub(crate) struct Costs<'a> {
    pub workload: &'a Workload,
    pub bound: Bound,
    /// The cores of one node.
    pub cores: u32,
    /// `None` if the CPU proves.
    pub gpu: Option<GpuLayer>,
    embedding: SegmentTimes,
    layer: SegmentTimes,
    head: SegmentTimes,
    load_s_per_byte: f64,
}

impl<'a> Costs<'a> {
    /// Returns the costs on the devices that prove.
    pub(crate) fn new(plan: &Plan<'a>, bound: Bound) -> Self {
        Self::of_workload(plan, &plan.job.workload, bound)
    }

    /// Like [`Self::new`], for another proof with the same units.
    pub(crate) fn of_workload(plan: &Plan<'_>, workload: &'a Workload, bound: Bound) -> Self {
        let on_cpus = Self::on_cpus(plan, workload, bound);
        let Some(gpu) = GpuLayer::new(plan, workload) else {
            return on_cpus;
        };
        let layer = gpu.steps(bound);
        // The embedding and the head relate to a layer as they do on a CPU.
        let ratios = layer.zip(on_cpus.layer.steps, |gpu, cpu| gpu / cpu);
        let on_gpu = |cpu: SegmentTimes| {
            SegmentTimes::on_gpu(cpu.steps.zip(ratios, |seconds, ratio| seconds * ratio))
        };
        Self {
            cores: 1,
            gpu: Some(gpu),
            embedding: on_gpu(on_cpus.embedding),
            layer: SegmentTimes::on_gpu(layer),
            head: on_gpu(on_cpus.head),
            load_s_per_byte: bound.of(Bound::cpu_range(GPU_LOAD_S_PER_BYTE)),
            ..on_cpus
        }
    }

    /// Returns the costs on CPUs whose memory holds all weights and witnesses.
    pub(crate) fn on_cpus(plan: &Plan<'_>, workload: &'a Workload, bound: Bound) -> Self {
        Self {
            workload,
            bound,
            cores: (plan.fleet.cores / plan.fleet.nodes_per_machine).max(1),
            gpu: None,
            embedding: SegmentTimes::on_cpu(&workload.embedding.operations, bound),
            layer: SegmentTimes::on_cpu(&workload.layer.operations, bound),
            head: SegmentTimes::on_cpu(&workload.head.operations, bound),
            load_s_per_byte: bound.of(Bound::cpu_range(CPU_LOAD_S_PER_BYTE)),
        }
    }

    /// Sums a step over a unit.
    fn sum(&self, unit: &Unit, step: fn(SegmentTimes) -> f64) -> f64 {
        let times = |segment| match segment {
            0 => self.embedding,
            _ if segment + 1 == self.workload.segments => self.head,
            _ => self.layer,
        };
        unit.segments.clone().map(times).map(step).sum()
    }

    pub(crate) fn forward(&self, unit: &Unit) -> f64 {
        self.sum(unit, |times| times.steps.forward)
    }

    pub(crate) fn witness(&self, unit: &Unit) -> f64 {
        self.sum(unit, |times| times.witness)
    }

    pub(crate) fn commit(&self, unit: &Unit) -> f64 {
        self.sum(unit, |times| times.witness + times.steps.encode)
    }

    pub(crate) fn prove(&self, unit: &Unit) -> f64 {
        self.sum(unit, |times| times.steps.prove)
    }

    pub(crate) fn open(&self, unit: &Unit) -> f64 {
        self.sum(unit, |times| times.steps.open)
    }

    /// Returns the time of everything that follows a unit's forward item.
    pub(crate) fn total(&self, unit: &Unit) -> f64 {
        self.commit(unit) + self.prove(unit) + self.open(unit)
    }

    pub(crate) fn load(&self, unit: &Unit) -> f64 {
        self.load_s_per_byte * unit.weight_bytes as f64
    }

    /// Returns the time of an item.
    pub(crate) fn item(&self, work: Work) -> f64 {
        let unit = self.workload.unit(work);
        match work.kind {
            WorkKind::Forward if unit.state_bytes == 0 => 0.0,
            WorkKind::Forward => self.forward(unit),
            WorkKind::Commit => self.commit(unit),
            // A group's last item proves and opens it.
            _ => self.prove(unit) + self.open(unit),
        }
    }
}
