//! Describes the devices on which a node works, for the [supply service](super::supply).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::identity::Id;

/// A node's report on its GPU usage. It is empty for a node without GPUs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DeviceReport {
    /// The number of GPUs on which the node generates: those of its whole process, or none.
    pub generation_gpus: u16,
    /// The name of the other node of its process that generates on this node's GPUs.
    pub generating_node: Option<String>,
    /// The stages that the node runs.
    pub stages: Vec<StageReport>,
    /// Set once the node has proved on its CPU.
    pub proving_fallback: Option<ProvingFallback>,
}

impl DeviceReport {
    /// Returns whether there is nothing to report.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Describes the report in clauses whose subject is the node.
    #[must_use]
    pub fn clauses(&self) -> Vec<String> {
        let mut clauses = Vec::new();
        if let Some(node) = &self.generating_node {
            clauses.push(format!("lends its GPU to node {node} for generation"));
        }
        if self.generation_gpus > 0 && self.stages.iter().all(|stage| stage.is_predicted) {
            clauses.push(format!("generates on {}", Gpus(self.generation_gpus)));
        }
        clauses.extend(self.stages.iter().map(ToString::to_string));
        clauses.extend(self.proving_fallback.iter().map(ToString::to_string));
        clauses
    }
}

/// The way in which a stage is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StageMode {
    /// Each GPU has a slice of every layer.
    TensorParallel,
    /// Each GPU has consecutive layers, and they work in turn.
    Stages,
    /// The CPU generates.
    Cpu,
}

/// A node's report on its generation stage for one model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StageReport {
    /// The model's id.
    pub model_id: Id<32>,
    /// The name under which the model is published, which the coordinator adds.
    pub model_name: Option<String>,
    /// The way in which the stage is computed.
    pub mode: StageMode,
    /// The number of GPUs that hold its weights.
    pub gpus: u16,
    /// The reason why it is not computed in a faster way.
    pub reason: Option<String>,
    /// Whether the node has not loaded the stage, and the coordinator only expects this.
    pub is_predicted: bool,
}

impl StageReport {
    /// Describes a stage that the node has loaded.
    #[must_use]
    pub const fn new(model_id: Id<32>, mode: StageMode, gpus: u16, reason: Option<String>) -> Self {
        Self {
            model_id,
            model_name: None,
            mode,
            gpus,
            reason,
            is_predicted: false,
        }
    }
}

impl fmt::Display for StageReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_predicted {
            "would generate"
        } else {
            "generates"
        })?;
        match &self.model_name {
            Some(name) => write!(f, " {name}")?,
            None => write!(f, " model {:.8}", self.model_id.to_string())?,
        }
        let gpus = Gpus(self.gpus);
        match self.mode {
            StageMode::TensorParallel => write!(f, " tensor-parallel on {gpus}")?,
            StageMode::Stages if self.gpus > 1 => write!(f, " in stages on {gpus}")?,
            StageMode::Stages => write!(f, " on {gpus}")?,
            StageMode::Cpu => f.write_str(" on the CPU")?,
        }
        self.reason.iter().try_for_each(|why| write!(f, ": {why}"))
    }
}

/// The proving work that a node has moved from its GPU to its CPU.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ProvingFallback {
    /// Whether the node has stopped using its GPU.
    pub is_permanent: bool,
    /// The number of times that the GPU failed, and the CPU repeated its work.
    pub failures: u64,
    /// The GPU's latest error.
    pub reason: String,
}

impl fmt::Display for ProvingFallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = &self.reason;
        match self.failures {
            _ if self.is_permanent => write!(f, "proves on the CPU: its GPU is lost ({reason})"),
            1 => write!(f, "has proved once on the CPU: {reason}"),
            count => write!(f, "has proved {count} times on the CPU: {reason}"),
        }
    }
}

/// A number of GPUs, displayed with its noun.
struct Gpus(u16);

impl fmt::Display for Gpus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            1 => f.write_str("1 GPU"),
            count => write!(f, "{count} GPUs"),
        }
    }
}
