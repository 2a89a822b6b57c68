//! Estimates how long a node takes for a work item.
//!
//! The tables are for Llama 3 70B with 1,024 tokens, of which 512 are generated. Other jobs are
//! scaled by a layer's weights times the tokens, which is only a rough guide.

use super::workload::{Unit, Workload};
use obelysk_coordinator::core::Work;
use obelysk_cuda::estimate::GpuSpec;
use obelysk_node::engine::WorkKind;

/// The layer and the text for which the tables were made.
const LAYER_WEIGHT_BYTES: f64 = 1_711_276_032.0;
const TOKENS: f64 = 1024.0;
/// The layers of the group from which the GPUs' times come.
pub const GROUP_LAYERS: f64 = 5.0;

/// The seconds of a segment's steps. Committing includes a forward pass.
#[derive(Clone, Copy)]
struct Steps {
    forward: f64,
    commit: f64,
    prove: f64,
    open: f64,
}

// Core-seconds, measured with separate trees by the example `segment` of `obelysk-shard`.
const EMBEDDING: Steps = Steps {
    forward: 5.7,
    commit: 8.5,
    prove: 6.9,
    open: 10.9,
};
const LAYER: Steps = Steps {
    forward: 31.3,
    commit: 49.2,
    prove: 53.9,
    open: 9.2,
};
const HEAD: Steps = Steps {
    forward: 15.8,
    commit: 26.1,
    prove: 13.1,
    open: 12.0,
};

/// The GPUs for which the cost model has been run.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum GpuKind {
    H100,
    #[value(name = "rtx-4090")]
    Rtx4090,
}

/// The speed and memory of a node. Times are core-seconds; a GPU counts as one core.
#[derive(Clone, Copy)]
pub struct Device {
    pub cores: u32,
    pub gpu: Option<&'static GpuSpec>,
    /// The share of an item's time in which the device does not wait for its host.
    pub kernel_share: f64,
    layer: Steps,
    /// Committing to a layer's weights after downloading them. For GPUs this is an assumption.
    load_s: f64,
    /// Preparing and uploading a layer's weights that are not resident.
    upload_s: f64,
}

impl Device {
    /// Returns a node whose weights and witnesses all fit its memory.
    pub fn cpu(cores: u32) -> Self {
        Self {
            cores,
            gpu: None,
            kernel_share: 1.0,
            layer: LAYER,

            load_s: 35.0,
            upload_s: 0.0,
        }
    }

    /// Returns a node with one GPU. The times are those of `group` in the output of `bench layer
    /// --estimate GPU --shape llama3-70b --weights int16 --tokens 1024 --json`, per layer. They
    /// include the host time of a release build.
    pub fn gpu(kind: GpuKind) -> Self {
        let h100 = Self {
            cores: 1,
            gpu: GpuSpec::named("h100"),
            kernel_share: 0.82,
            layer: Steps {
                forward: 0.045,
                commit: 0.07,
                prove: 0.066,
                open: 0.02,
            },
            load_s: 3.0,
            upload_s: 2.2,
        };
        match kind {
            GpuKind::H100 => h100,
            GpuKind::Rtx4090 => Self {
                gpu: GpuSpec::named("rtx-4090"),
                kernel_share: 0.93,
                layer: Steps {
                    forward: 0.086,
                    commit: 0.096,
                    prove: 0.278,
                    open: 0.067,
                },
                ..h100
            },
        }
    }
}

/// The core-seconds of one job's items on one kind of node.
#[derive(Clone, Copy)]
pub struct Costs<'a> {
    pub workload: &'a Workload,
    pub device: Device,
}

impl Costs<'_> {
    /// Returns the job's work per layer, relative to that of the tables.
    pub fn scale(&self) -> f64 {
        self.workload.layer_weight_bytes as f64 / LAYER_WEIGHT_BYTES * self.workload.tokens as f64
            / TOKENS
    }

    /// Sums a step over a unit. The embedding and the head relate to a layer as they do on a CPU.
    fn sum(&self, unit: &Unit, step: fn(Steps) -> f64) -> f64 {
        let on_cpu = |segment| match segment {
            0 => step(EMBEDDING),
            _ if segment + 1 == self.workload.segments => step(HEAD),
            _ => step(LAYER),
        };
        let layers = unit.segments.clone().map(on_cpu).sum::<f64>() / step(LAYER);
        layers * step(self.device.layer) * self.scale()
    }

    pub fn forward(&self, unit: &Unit) -> f64 {
        self.sum(unit, |steps| steps.forward)
    }

    pub fn commit(&self, unit: &Unit) -> f64 {
        self.sum(unit, |steps| steps.commit)
    }

    pub fn prove(&self, unit: &Unit) -> f64 {
        self.sum(unit, |steps| steps.prove)
    }

    pub fn open(&self, unit: &Unit) -> f64 {
        self.sum(unit, |steps| steps.open)
    }

    /// Returns the time of everything that follows a unit's forward item.
    pub fn total(&self, unit: &Unit) -> f64 {
        self.commit(unit) + self.prove(unit) + self.open(unit)
    }

    pub fn load(&self, unit: &Unit) -> f64 {
        self.device.load_s * unit.weight_bytes as f64 / LAYER_WEIGHT_BYTES
    }

    pub fn upload(&self, unit: &Unit) -> f64 {
        self.device.upload_s * unit.weight_bytes as f64 / LAYER_WEIGHT_BYTES
    }

    /// Returns the time of an item. `step` is the number of the job's aggregated step.
    pub fn item(&self, work: Work, step: u32) -> f64 {
        let unit = self.workload.unit(work);
        if let Some(job) = self.workload.earlier {
            return job.item_s(self, unit, work.kind, step);
        }
        match work.kind {
            WorkKind::Forward if unit.state_bytes == 0 => 0.0,
            WorkKind::Forward => self.forward(unit),
            WorkKind::Commit => self.commit(unit),
            WorkKind::Prove => self.prove(unit) + self.open(unit),
            WorkKind::Open | WorkKind::Joint => self.open(unit),
        }
    }
}
