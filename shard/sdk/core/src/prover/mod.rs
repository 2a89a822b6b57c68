//! Defines the prover: the devices or the cluster on which models run. Everything that the feature
//! `prover` adds is below this module. A request passes through `generate.rs`, then `job.rs`.

mod bridge;
mod cluster;
mod cluster_jobs;
mod compress;
mod generate;
mod home;
mod inference;
mod job;
mod model;
mod parent;
mod proof;
mod register;
mod request;
mod ungrouped;

pub use cluster::Cluster;
pub use cluster_jobs::{FetchedProof, JobId};
pub use compress::CompressedProof;
pub use inference::Inference;
pub use job::Job;
pub use parent::Parent;
pub use proof::{Proof, ProveOptions};
pub use request::Request;

use crate::error::RequestError;
use crate::progress::Reporter;
use crate::{DeviceChoice, Error, Home};
use obelysk_cuda::gpu::Gpu;
use obelysk_runtime::cluster::remote::ClusterClient;
use obelysk_runtime::extension::Extension;
use obelysk_runtime::inference::generation_devices::GenerationDevices;
use obelysk_runtime::proving::device;
use obelysk_runtime::proving::in_process::RetainedStates;
use obelysk_runtime::proving::nodes::Nodes;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Generates, scores and proves on the CPU, on GPUs or on a cluster, with the same results on each.
/// The `obelysk` command uses it, and the methods of [`Model`](crate::Model) and [`Cluster`] are
/// shortcuts for it. With a cluster or nodes, its methods panic in an async task.
///
/// It retains the keys and values of its last continued proof and of that proof's parent. Any other
/// [parent](crate::ProveOptions::parent) costs a forward pass over its text.
///
/// ```no_run
/// use obelysk_sdk::{DeviceChoice, Home, ProveOptions, Request};
///
/// let home = Home::find()?;
/// let mut prover = home.prover(DeviceChoice::Cuda(vec![0, 1]))?.gpu_only(true);
/// let model = home.open_for_proving("smollm2", &prover)?;
/// let request = Request::batch([("Once upon".into(), 8), ("In the".into(), 16)]);
/// let answers = prover.generate(&model, &request)?;
/// prover.prove(&model, &answers, &ProveOptions::default())?.save("proof.obk")?;
/// # Ok::<(), obelysk_sdk::Error>(())
/// ```
pub struct Prover {
    reporter: Reporter,
    device: DeviceChoice,
    kernel_cache: PathBuf,
    gpus: Mutex<OpenGpus>,
    descriptions: Vec<String>,
    gpu_only: bool,
    retains_products: bool,
    split: Option<u32>,
    cluster: Option<Cluster>,
    /// The number of node processes that each proof starts.
    nodes: u32,
    /// Nodes that stay between proofs. They prove in place of `cluster` and `nodes`.
    running_nodes: Option<Arc<dyn Nodes>>,
    home: Option<Home>,
    states: RetainedStates,
}

/// The open GPUs. A proof consumes them, and the next call opens them again.
#[derive(Default)]
struct OpenGpus {
    gpus: Vec<Gpu>,
    /// Whether linking them has been tried.
    is_linked: bool,
}

impl std::fmt::Debug for Prover {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Prover")
            .field("device", &self.device)
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl Prover {
    fn new(home: Option<&Home>, device: DeviceChoice) -> Result<Self, Error> {
        let kernel_cache = match home {
            Some(home) => home.folder.kernel_cache(),
            None if device == DeviceChoice::Cpu => PathBuf::new(),
            None => Home::find()?.folder.kernel_cache(),
        };
        let gpus = device.open(&kernel_cache)?;
        Ok(Self {
            reporter: home.map(|home| home.reporter.clone()).unwrap_or_default(),
            descriptions: gpus.iter().map(device::describe).collect(),
            device,
            kernel_cache,
            gpus: Mutex::new(OpenGpus {
                gpus,
                is_linked: false,
            }),
            gpu_only: false,
            retains_products: true,
            split: None,
            cluster: None,
            nodes: 0,
            running_nodes: None,
            home: home.cloned(),
            states: RetainedStates::default(),
        })
    }

    /// Makes a GPU's failure an error, instead of a reason to continue on the CPU.
    #[must_use]
    pub fn gpu_only(mut self, gpu_only: bool) -> Self {
        self.gpu_only = gpu_only;
        self
    }

    /// Sets whether an [`Inference`] retains its matrix products, so that a proof on this CPU need not
    /// repeat them. This is on by default; turn it off for answers that will not be proved. All
    /// inferences share the process's budgets of memory and disk.
    #[must_use]
    pub fn retain_products(mut self, retain: bool) -> Self {
        self.retains_products = retain;
        self
    }

    /// Splits each segment across at least this many GPUs. The default is as many as it needs.
    ///
    /// # Errors
    /// [`RequestError::TooFewGpus`] if fewer are selected.
    pub fn split(mut self, gpus_per_segment: Option<u32>) -> Result<Self, Error> {
        let count = self.descriptions.len();
        let requested = gpus_per_segment.unwrap_or(1) as usize;
        if requested > count.max(1) {
            return Err(RequestError::TooFewGpus { requested, count }.into());
        }
        self.split = gpus_per_segment.filter(|&gpus| gpus > 0);
        Ok(self)
    }

    /// Proves on this cluster, or with `None` in this process. The prover's own devices still
    /// generate whatever [`Cluster::generate_on`] leaves to this machine.
    #[must_use]
    pub fn cluster(mut self, cluster: Option<Cluster>) -> Self {
        self.cluster = cluster;
        self
    }

    /// Starts this many node processes on this machine's CPU for each proof, unless a cluster is
    /// set. The default, 0, proves in this process. Requires [`Home::extension`].
    #[must_use]
    pub fn nodes(mut self, nodes: u32) -> Self {
        self.nodes = nodes;
        self
    }

    /// Describes each GPU's name, architecture and memory, for display.
    #[must_use]
    pub fn gpus(&self) -> &[String] {
        &self.descriptions
    }

    /// Enables direct copies between the GPUs now, instead of at the start of the next request.
    /// Returns the name of the library that makes them, if this call enabled them.
    ///
    /// # Errors
    /// [`Error::Device`] if the GPUs cannot be opened again after a proof.
    pub fn link_gpus(&mut self) -> Result<Option<String>, Error> {
        self.open_and_link(&mut self.lock_gpus())
    }

    fn lock_gpus(&self) -> MutexGuard<'_, OpenGpus> {
        self.gpus.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open_and_link(&self, open: &mut OpenGpus) -> Result<Option<String>, Error> {
        if open.gpus.is_empty() {
            open.gpus = self.device.open(&self.kernel_cache)?;
            open.is_linked = false;
        }
        if std::mem::replace(&mut open.is_linked, true) {
            return Ok(None);
        }
        Ok(device::link(self.reporter.host(), &mut open.gpus))
    }

    /// Runs a model without proving, on the GPUs if any are selected.
    fn with_devices<T>(
        &self,
        work: impl FnOnce(&GenerationDevices) -> Result<T, Error>,
    ) -> Result<T, Error> {
        // Several threads may score on the CPU at once.
        if self.device == DeviceChoice::Cpu {
            return work(&GenerationDevices::default());
        }
        let mut open = self.lock_gpus();
        self.open_and_link(&mut open)?;
        GenerationDevices::borrow(&mut open.gpus, self.gpu_only, work)
    }

    fn proves_on_nodes(&self) -> bool {
        self.existing_nodes().is_some() || self.nodes > 0
    }

    /// Returns the nodes that prove, unless they are started for each proof.
    fn existing_nodes(&self) -> Option<Arc<dyn Nodes>> {
        let of_cluster = || Some(self.cluster.as_ref()?.jobs.clone() as Arc<dyn Nodes>);
        self.running_nodes.clone().or_else(of_cluster)
    }

    /// Returns what starts local nodes and their home folder, if they are to prove.
    fn local_nodes(&self) -> Result<Option<(&dyn Extension, &Home)>, Error> {
        match &self.home {
            _ if self.nodes == 0 || self.existing_nodes().is_some() => Ok(None),
            Some(
                home @ Home {
                    extension: Some(extension),
                    ..
                },
            ) => Ok(Some((&**extension, home))),
            _ => Err(Error::NeedsExtension("starting local nodes")),
        }
    }

    fn remote(&self) -> Option<&ClusterClient> {
        self.cluster.as_ref().and_then(Cluster::remote)
    }
}
