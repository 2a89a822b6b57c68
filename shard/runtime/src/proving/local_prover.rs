//! Loads a model for proving in this process, with any hash suite and on any device. The
//! generic prover is instantiated here, so this crate needs an optimised build.

use super::hidden;
use super::job_bytes::JobSpec;
use crate::machine::MemoryBudget;
use crate::models::model_folder::{ModelFolder, ModelFolderError};
use crate::ungrouped::modes;
use crate::{NodeBackend, NodeSuite};
use obelysk_cuda::gpu::Gpu;
use obelysk_cuda::groups::form_groups;
use obelysk_cuda::metered::{Metered, Times};
use obelysk_cuda::{CudaBackend, Device, DeviceError};
use obelysk_model::WeightSource;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::continued::Answer;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252};
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::{Checkpoint, VerifyError};
use obelysk_shard::continued::{self, ProvedChain, TextState};
use obelysk_shard::job::{Backend, JobError, LoadedModel};
use obelysk_shard::local::{self, Phases, Progress, ProverDevice};
use obelysk_shard::registration::{
    Codewords, RegisterError, WeightEncoder, register_with_codewords,
};
use std::ops::Range;
use std::path::Path;

/// A GPU's memory divided by this number is reserved for weight tiles (blocks of weight matrices).
pub const TILE_MEMORY_DIVISOR: usize = 4;

/// Returns the memory budget for cached weights and tiles.
fn weight_bytes() -> usize {
    MemoryBudget::of_node(1).weight_bytes()
}

/// A model that is loaded and ready for proving.
pub trait Prover {
    /// Proves one statement, giving the same bytes as a cluster would.
    ///
    /// # Errors
    /// Fails if the input or the mode does not suit the model, if hidden weights lack a valid permit, or if
    /// proving fails.
    fn prove(&self, spec: &JobSpec, progress: &Progress<'_>) -> Result<(Proof, Phases), JobError>;

    /// Makes a continued proof, as [`continued::prove_chain`] describes.
    ///
    /// # Errors
    /// Same as [`Prover::prove`]; also fails if the model's proofs cannot be continued.
    fn prove_chain(
        &self,
        _answer: &Answer,
        _parent: Option<&TextState>,
        _links: &[Range<usize>],
        _progress: &Progress<'_>,
    ) -> Result<ProvedChain, JobError> {
        Err(cannot_continue())
    }

    /// Computes the keys and values of a checkpoint again, so that a proof can continue it.
    ///
    /// # Errors
    /// Fails if the model does not give this checkpoint, or its proofs cannot be continued.
    fn restore_state(&self, _checkpoint: &Checkpoint) -> Result<TextState, JobError> {
        Err(cannot_continue())
    }

    /// Computes the keys and values of rows that nobody has proved, for a benchmark.
    ///
    /// # Errors
    /// Fails if the ids do not suit the model, or its proofs cannot be continued.
    fn compute_state(&self, _ids: &[u32]) -> Result<TextState, JobError> {
        Err(cannot_continue())
    }
}

fn cannot_continue() -> JobError {
    VerifyError::Input("this prover cannot make continued proofs".to_owned()).into()
}

/// A prover for public weights, with the model loaded once per backend.
struct LocalProver<S: HashSuite, B: Backend>(Vec<(B, LoadedModel<S, B>)>);

impl<S: HashSuite, B: Backend> LocalProver<S, B> {
    fn devices(&self) -> Vec<ProverDevice<'_, S, B>> {
        let loaded = self.0.iter();
        loaded
            .map(|(backend, model)| ProverDevice { backend, model })
            .collect()
    }
}

impl<S: HashSuite, B: Backend> Prover for LocalProver<S, B> {
    fn prove(&self, spec: &JobSpec, progress: &Progress<'_>) -> Result<(Proof, Phases), JobError> {
        let mode = modes::of_spec(spec)?;
        local::prove_across_devices(&self.devices(), &spec.input(), mode, progress)
    }

    fn prove_chain(
        &self,
        answer: &Answer,
        parent: Option<&TextState>,
        links: &[Range<usize>],
        progress: &Progress<'_>,
    ) -> Result<ProvedChain, JobError> {
        continued::prove_chain(&self.devices(), answer, parent, links, progress)
    }

    fn restore_state(&self, checkpoint: &Checkpoint) -> Result<TextState, JobError> {
        let (backend, model) = self.0.first().ok_or(JobError::Place)?;
        TextState::restore(backend, model, checkpoint)
    }

    fn compute_state(&self, ids: &[u32]) -> Result<TextState, JobError> {
        let (backend, model) = self.0.first().ok_or(JobError::Place)?;
        TextState::compute(backend, model, ids)
    }
}

/// Loads a model onto the GPUs, each of which gets its own segments, or onto the CPU if there are
/// none. Hidden weights are proved on the first GPU.
///
/// # Errors
/// Fails if the model's files cannot be loaded.
pub fn load(model: &ModelFolder, gpus: Vec<Gpu>) -> Result<Box<dyn Prover>, ModelFolderError> {
    load_split(model, gpus, 1)
}

/// Like [`load`], but forms groups of at least `split` GPUs. Each group splits its segments across
/// its GPUs.
///
/// # Errors
/// Fails if the model's files cannot be loaded.
pub(crate) fn load_split(
    model: &ModelFolder,
    gpus: Vec<Gpu>,
    split: usize,
) -> Result<Box<dyn Prover>, ModelFolderError> {
    if model.registered.has_hidden_weights() {
        let weights = model.open_weights(weight_bytes(), &|_| ())?;
        return Ok(match gpus.into_iter().next() {
            Some(gpu) => Box::new(hidden::HiddenProver::new(
                CudaBackend::new(gpu),
                model,
                weights,
            )?),
            None => Box::new(hidden::HiddenProver::new(
                NodeBackend::default(),
                model,
                weights,
            )?),
        });
    }
    if gpus.is_empty() {
        load_on(model, vec![NodeBackend::default()])
    } else {
        load_on(model, form_groups(gpus, split))
    }
}

fn load_on<B: Backend>(
    model: &ModelFolder,
    backends: Vec<B>,
) -> Result<Box<dyn Prover>, ModelFolderError> {
    match model.registered.suite() {
        Poseidon252::ID => load_for_suite::<Poseidon252, B>(model, backends),
        _ => load_for_suite::<Blake2s, B>(model, backends),
    }
}

fn load_for_suite<S: HashSuite, B: Backend>(
    model: &ModelFolder,
    backends: Vec<B>,
) -> Result<Box<dyn Prover>, ModelFolderError> {
    // Each backend gets an equal share of the budget: half for raw weights and, unless it has its
    // own memory, half for tiles.
    let cache_bytes = weight_bytes() / backends.len().max(1) / 2;
    let load_backend = |backend: B| {
        let tile_bytes = backend.own_memory().map_or(cache_bytes, |device_bytes| {
            obelysk_shard::group::weight_cache_bytes(device_bytes, &model.registered)
        });
        Ok((
            backend,
            model.load_with_limits(cache_bytes, tile_bytes, &|_| ())?,
        ))
    };
    Ok(Box::new(LocalProver::<S, B>(
        backends
            .into_iter()
            .map(load_backend)
            .collect::<Result<_, ModelFolderError>>()?,
    )))
}

/// Proves on the CPU, with a model that is loaded for the CPU backend.
///
/// # Errors
/// Fails if the input does not suit the model, or if proving fails.
pub fn prove(
    model: &LoadedModel<NodeSuite, NodeBackend>,
    input: &PublicInput,
) -> Result<(Proof, Phases), JobError> {
    local::prove(&NodeBackend::default(), model, input)
}

/// Commits to a model's weights on the CPU, under the hash suite with this id.
///
/// # Errors
/// Fails if the weights cannot be read or their commitments cannot be written.
pub fn register(
    suite: u8,
    model: &dyn WeightSource,
    security: SecurityParams,
    manifest: Digest,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<Registered, RegisterError> {
    let cpu = NodeBackend::default();
    register_with(&cpu, suite, model, security, manifest, dir, progress)
}

/// Like [`register`], with any encoder.
pub(crate) fn register_with<E: WeightEncoder>(
    encoder: &E,
    suite: u8,
    model: &dyn WeightSource,
    security: SecurityParams,
    manifest: Digest,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<Registered, E::Error> {
    let register = match suite {
        Poseidon252::ID => register_with_codewords::<Poseidon252, E>,
        _ => register_with_codewords::<Blake2s, E>,
    };
    let codewords = Codewords::Recomputed;
    register(encoder, model, security, manifest, dir, codewords, progress)
}

/// A prover on a device that measures where its time is spent.
pub trait MeteredProver {
    /// Like [`prove`], but on the device.
    ///
    /// # Errors
    /// Fails if the input does not suit the model, or if proving fails.
    fn prove(&self, input: &PublicInput) -> Result<(Proof, Phases), JobError>;
    /// Starts measuring.
    fn start(&self);
    /// Stops measuring and returns the times.
    ///
    /// # Errors
    /// Fails if the device reports an error.
    fn stop(&self) -> Result<Times, DeviceError>;
}

struct DeviceProver<D: Device> {
    backend: CudaBackend<Metered<D>>,
    model: LoadedModel<NodeSuite, CudaBackend<Metered<D>>>,
}

impl<D: Device> MeteredProver for DeviceProver<D> {
    fn prove(&self, input: &PublicInput) -> Result<(Proof, Phases), JobError> {
        local::prove(&self.backend, &self.model, input)
    }

    fn start(&self) {
        self.backend.device().start();
    }

    fn stop(&self) -> Result<Times, DeviceError> {
        self.backend.device().stop()
    }
}

/// Loads a model onto a metered device, using `tile_bytes` bytes of device memory for weight tiles.
///
/// # Errors
/// Fails if the model's files cannot be loaded.
pub fn load_metered<D: Device>(
    backend: CudaBackend<Metered<D>>,
    model: &ModelFolder,
    tile_bytes: usize,
) -> Result<Box<dyn MeteredProver>, ModelFolderError> {
    let model = model.load_with_limits(weight_bytes() / 2, tile_bytes, &|_| ())?;
    Ok(Box::new(DeviceProver { backend, model }))
}

/// Calls [`load_metered`] for a GPU.
///
/// # Errors
/// Fails if the model's files cannot be loaded.
pub fn load_metered_gpu(
    backend: CudaBackend<Metered<Gpu>>,
    model: &ModelFolder,
    tile_bytes: usize,
) -> Result<Box<dyn MeteredProver>, ModelFolderError> {
    load_metered(backend, model, tile_bytes)
}
