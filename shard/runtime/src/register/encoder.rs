//! Chooses the device that encodes and hashes weights, in a registration or when a node loads a
//! segment: the CPU, or a GPU with the CPU as its fallback. Compressing a proof borrows the same GPU.
//!
//! A GPU checks a new tree itself, as far as that is cheap. A tree that is rebuilt must have the
//! registered root. If the GPU's does not, the CPU decides whether the GPU or the weights are at
//! fault, even when only the GPU may be used, because the caller deletes weights that are wrong.

use crate::Error;
use crate::NodeBackend;
use crate::compression::{GateTask, GpuOutcome};
use crate::host::Host;
use obelysk_cuda::{CudaBackend, Device, DeviceError};
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_shard::kernels::LeafParts;
use obelysk_shard::registration::{EncodeTask, WeightEncoder};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// A GPU that computes trees of weights and proofs of gates. Its owner decides which failures end its use.
pub trait EncodingGpu: Send + Sync {
    /// Returns the name of the GPU.
    fn name(&self) -> String;
    /// Returns whether the GPU must not be used again.
    fn is_lost(&self) -> bool;
    /// Computes a tree as [`CudaBackend::weight_tree`] does.
    ///
    /// # Errors
    /// Fails if the GPU does, or has been lost.
    fn weight_tree(
        &self,
        suite: u8,
        task: &EncodeTask,
        leaves: Option<&mut [u8]>,
    ) -> Result<Vec<Digest>, DeviceError>;
    /// Proves a task as [`GateTask::prove_on_gpu`] does, or returns `None` to leave it to the CPU.
    fn prove_gates(&self, _task: &GateTask<'_>) -> Option<GpuOutcome> {
        None
    }
    /// Records that the GPU failed, or computed a wrong tree.
    fn record_failure(&self, error: &DeviceError);
}

/// A GPU that serves one command, and is lost after its first failure.
struct DedicatedGpu<D: Device> {
    backend: CudaBackend<D>,
    has_failed: AtomicBool,
}

impl<D: Device> EncodingGpu for DedicatedGpu<D> {
    fn name(&self) -> String {
        self.backend.device().facts().name
    }

    fn is_lost(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    fn weight_tree(
        &self,
        suite: u8,
        task: &EncodeTask,
        leaves: Option<&mut [u8]>,
    ) -> Result<Vec<Digest>, DeviceError> {
        self.backend.weight_tree(suite, task, leaves)
    }

    fn prove_gates(&self, task: &GateTask<'_>) -> Option<GpuOutcome> {
        Some(task.prove_on_gpu(&self.backend))
    }

    fn record_failure(&self, _error: &DeviceError) {
        self.has_failed.store(true, Ordering::Relaxed);
    }
}

/// The number of trees that each device has delivered.
#[derive(Default)]
struct TreeCounts {
    on_gpu: AtomicUsize,
    on_cpu: AtomicUsize,
}

/// Encodes and hashes weights on the CPU, which is the default, or on a GPU. Clones share their
/// devices.
#[derive(Clone, Default)]
pub struct Encoder<'a> {
    gpu: Option<Arc<dyn EncodingGpu>>,
    /// Whether a failure of the GPU is an error, instead of a reason to use the CPU.
    gpu_only: bool,
    cpu: Arc<NodeBackend>,
    /// Receives the notes for the user. Without a host they are logged.
    host: Option<&'a dyn Host>,
    trees: Arc<TreeCounts>,
}

impl<'a> Encoder<'a> {
    /// Creates an encoder on a GPU that also has other work.
    #[must_use]
    pub fn on_gpu(gpu: Arc<dyn EncodingGpu>, gpu_only: bool) -> Self {
        Self {
            gpu: Some(gpu),
            gpu_only,
            ..Self::default()
        }
    }

    /// Creates an encoder with a GPU of its own, which it uses until the first failure.
    #[must_use]
    pub(crate) fn on_backend<D: Device>(backend: CudaBackend<D>, gpu_only: bool) -> Self {
        let gpu = DedicatedGpu {
            backend,
            has_failed: AtomicBool::new(false),
        };
        Self::on_gpu(Arc::new(gpu), gpu_only)
    }

    /// Sends notes to `host` instead of the log.
    #[must_use]
    pub(crate) fn reporting_to(self, host: &'a dyn Host) -> Self {
        Self {
            host: Some(host),
            ..self
        }
    }

    /// Returns whether a GPU was selected.
    #[must_use]
    pub fn has_gpu(&self) -> bool {
        self.gpu.is_some()
    }

    /// Tells the host which device did which work, if a GPU was selected.
    pub(crate) fn report_usage(&self) {
        let Some((gpu, host)) = self.gpu.as_ref().zip(self.host) else {
            return;
        };
        let on_gpu = self.trees.on_gpu.load(Ordering::Relaxed);
        let total = on_gpu + self.trees.on_cpu.load(Ordering::Relaxed);
        host.note(&format!(
            "{} encoded and hashed {on_gpu} of {total} weight commitments; all other steps, such \
             as calibration and quantisation, ran on the CPU",
            gpu.name()
        ));
    }

    fn encode_on_cpu<S: HashSuite>(
        &self,
        task: EncodeTask,
        leaves: Option<&mut [u8]>,
    ) -> Result<Vec<Digest>, Error> {
        self.trees.on_cpu.fetch_add(1, Ordering::Relaxed);
        Ok(self.cpu.encode_weights::<S>(task, leaves)?)
    }

    /// Records a failure of the GPU. Warns of it if the CPU may take over, and fails otherwise.
    fn allow_fallback(&self, gpu: &dyn EncodingGpu, error: DeviceError) -> Result<(), Error> {
        gpu.record_failure(&error);
        if self.gpu_only {
            return Err(Error::GpuFailed(error));
        }
        self.warn(&format!(
            "the GPU failed, encoding and hashing weights on the CPU: {error}"
        ));
        Ok(())
    }

    /// Returns the GPU, unless it has been lost.
    pub(crate) fn working_gpu(&self) -> Option<&dyn EncodingGpu> {
        self.gpu.as_deref().filter(|gpu| !gpu.is_lost())
    }

    pub(crate) fn warn(&self, warning: &str) {
        match self.host {
            Some(host) => host.note(warning),
            None => tracing::error!("{warning}"),
        }
    }
}

impl WeightEncoder for Encoder<'_> {
    type Error = Error;

    fn weight_parts<S: HashSuite>(&self, task: EncodeTask) -> Result<LeafParts, Error> {
        if self.has_gpu() {
            return task.parts_from_tree::<S, Self>(self);
        }
        Ok(self.cpu.weight_parts::<S>(task)?)
    }

    fn encode_weights<S: HashSuite>(
        &self,
        task: EncodeTask,
        mut leaves: Option<&mut [u8]>,
    ) -> Result<Vec<Digest>, Error> {
        let gpu = self.gpu.as_deref();
        let Some(gpu) = gpu.filter(|gpu| self.gpu_only || !gpu.is_lost()) else {
            return self.encode_on_cpu::<S>(task, leaves);
        };
        let gpu_nodes = match gpu.weight_tree(S::ID, &task, leaves.as_deref_mut()) {
            Ok(nodes) => nodes,
            Err(error) => {
                self.allow_fallback(gpu, error)?;
                return self.encode_on_cpu::<S>(task, leaves);
            }
        };
        if task.expected_root.is_none() || task.expected_root.as_ref() == gpu_nodes.last() {
            self.trees.on_gpu.fetch_add(1, Ordering::Relaxed);
            return Ok(gpu_nodes);
        }
        let cpu_nodes = self.encode_on_cpu::<S>(task, leaves)?;
        if cpu_nodes != gpu_nodes {
            let error = DeviceError::Differs {
                name: gpu.name(),
                what: "the Merkle tree of a segment's weights",
            };
            self.allow_fallback(gpu, error)?;
        }
        Ok(cpu_nodes)
    }
}
