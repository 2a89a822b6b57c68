//! Selects the GPUs that prove, and divides a job among them.

use super::job_bytes::JobSpec;
use crate::error::{Error, RequestError};
use crate::host::{Host, format_bytes};
use crate::models::model_folder::ModelFolder;
use obelysk_cuda::gpu::{Gpu, nccl, probe};
use obelysk_cuda::groups::gpus_per_segment;
use obelysk_cuda::{Device as _, DeviceError, self_test};
use std::collections::BTreeSet;
use std::path::Path;
use std::str::FromStr;

/// The environment variable that sets the memory budget of each GPU, in bytes.
const MEMORY_VARIABLE: &str = "OBELYSK_GPU_MEMORY_BYTES";

/// A device selection, parsed from `cpu`, `cuda:0`, `cuda:0,1`, or `cuda` or `cuda:all` for all GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum DeviceChoice {
    /// The CPU only.
    #[default]
    Cpu,
    /// The GPUs with these indices: at least one, without duplicates.
    Cuda(Vec<usize>),
    /// All GPUs that the driver finds.
    AllGpus,
}

impl FromStr for DeviceChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "cpu" => return Ok(Self::Cpu),
            "cuda" | "cuda:all" => return Ok(Self::AllGpus),
            _ => {}
        }
        let indices = text.strip_prefix("cuda:").and_then(|all| {
            all.split(',')
                .map(|n| n.parse().ok())
                .collect::<Option<Vec<_>>>()
        });
        let are_distinct =
            |indices: &Vec<usize>| indices.iter().collect::<BTreeSet<_>>().len() == indices.len();
        let remedy = "use cpu, cuda for all GPUs, cuda:0 for the first, or cuda:0,1 for two";
        indices
            .filter(are_distinct)
            .map(Self::Cuda)
            .ok_or_else(|| format!("`{text}` is not a valid device: {remedy}"))
    }
}

impl DeviceChoice {
    /// Opens the selected GPUs, if any, and checks that their results match the CPU's. Compiled
    /// kernels are cached in `folder`.
    ///
    /// # Errors
    /// Fails if a GPU cannot be opened or its results differ from the CPU's.
    pub fn open(&self, folder: &Path) -> Result<Vec<Gpu>, DeviceError> {
        let indices = match self {
            Self::Cpu => Vec::new(),
            Self::Cuda(indices) => indices.clone(),
            Self::AllGpus => (0..probe::gpus()?).collect(),
        };
        let budget = memory_budget();
        indices
            .into_iter()
            .map(|index| self_test(Gpu::open(index, folder, budget)?))
            .collect()
    }

    /// Returns the index of the first selected GPU, if there is one.
    #[must_use]
    pub fn first(&self) -> Option<usize> {
        match self {
            Self::Cpu => None,
            Self::Cuda(indices) => indices.first().copied(),
            Self::AllGpus => Some(0),
        }
    }

    /// Returns whether the GPU with this index is selected.
    #[must_use]
    pub fn includes(&self, index: usize) -> bool {
        match self {
            Self::Cpu => false,
            Self::Cuda(indices) => indices.contains(&index),
            Self::AllGpus => true,
        }
    }
}

/// Returns the memory budget of each GPU, if the environment sets one.
fn memory_budget() -> Option<usize> {
    let text = std::env::var(MEMORY_VARIABLE)
        .ok()
        .filter(|text| !text.is_empty())?;
    text.parse()
        .inspect_err(|_| tracing::warn!("{MEMORY_VARIABLE} is ignored: give a number of bytes"))
        .ok()
}

/// Describes a GPU's name, architecture, and usable and total memory.
pub fn describe(gpu: &Gpu) -> String {
    let facts = gpu.facts();
    let budget = format_bytes(facts.budget as u64);
    let memory = format_bytes(facts.memory as u64);
    format!(
        "{}, sm_{}, {budget} of {memory}",
        facts.name, facts.architecture
    )
}

/// Enables direct copies between several GPUs, and returns the library that makes them. If that is
/// not possible, a note says why.
pub fn link(host: &dyn Host, gpus: &mut [Gpu]) -> Option<String> {
    if gpus.len() < 2 {
        return None;
    }
    nccl::link(gpus)
        .and_then(|()| nccl::version())
        .map(|(major, minor)| format!("NCCL {major}.{minor}"))
        .inspect_err(|error| host.note(&error.to_string()))
        .ok()
}

/// Returns the minimum number of GPUs per segment: the `requested` number, or else as many as a
/// segment needs.
pub fn min_gpus_per_segment(
    model: &ModelFolder,
    spec: &JobSpec,
    gpus: &[Gpu],
    requested: Option<u32>,
) -> Result<usize, Error> {
    let has_hidden_weights = model.registered.has_hidden_weights();
    let count = gpus.len();
    match requested.map(|gpus| gpus as usize) {
        Some(requested) if requested > count.max(1) => {
            Err(RequestError::TooFewGpus { requested, count }.into())
        }
        Some(2..) if has_hidden_weights => Err(RequestError::SplitHidden.into()),
        Some(requested) => Ok(requested),
        None if has_hidden_weights => Ok(1),
        None => {
            // Each budget is the memory that the prover may use on that GPU.
            let budgets: Vec<usize> = gpus.iter().map(|gpu| gpu.facts().budget).collect();
            Ok(gpus_per_segment(
                &model.registered.descriptor,
                &spec.input(),
                &budgets,
            ))
        }
    }
}
