//! Whole proofs in this process, for every hash suite and device: compiled here once, beside the engine that proves parts of them.

use crate::hidden;
use crate::job_bytes::JobSpec;
use crate::machine::MemoryBudget;
use crate::model_folder::{ModelFolder, ModelFolderError};
use crate::{NodeBackend, NodeSuite};
use obelysk_cuda::card::Card;
use obelysk_cuda::groups::grouped;
use obelysk_cuda::metered::{Metered, Times};
use obelysk_cuda::{CudaBackend, Device, DeviceError};
use obelysk_model::WeightSource;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::job::{Backend, JobError, LoadedModel};
use obelysk_shard::local::{self, Phases, Place, Progress};
use obelysk_shard::registration::{Codewords, RegisterError, register_with};
use std::path::Path;

/// Part of a card's memory that tiles of weights have.
pub(crate) const TILES_PART: usize = 4;

/// Memory for cached weights and tiles.
fn weight_bytes() -> usize {
    MemoryBudget::of_node(1).weight_bytes()
}

/// A model where it can be proved with.
pub trait Prover {
    /// Proves a public input, whose output is ignored.
    ///
    /// # Errors
    /// [`JobError`].
    fn prove(&self, input: &PublicInput, mode: Mode, progress: &Progress<'_>) -> Result<(Proof, Phases), JobError>;

    /// Proves a job to the bytes that a cluster makes of it: with hidden weights, under its permit.
    ///
    /// # Errors
    /// [`JobError`].
    fn prove_job(&self, job: &JobSpec, mode: Mode, progress: &Progress<'_>) -> Result<(Proof, Phases), JobError> {
        self.prove(&job.input(), mode, progress)
    }
}

struct Loaded<S: HashSuite, B: Backend>(Vec<(B, LoadedModel<S, B>)>);

impl<S: HashSuite, B: Backend> Prover for Loaded<S, B> {
    fn prove(&self, input: &PublicInput, mode: Mode, progress: &Progress<'_>) -> Result<(Proof, Phases), JobError> {
        let places: Vec<_> = self.0.iter().map(|(backend, model)| Place { backend, model }).collect();
        local::prove_at(&places, (input, mode), progress)
    }
}

/// Loads a model onto cards, each of which then has its own segments, or without any onto the processors. Hidden weights are proved on the first card.
///
/// # Errors
/// [`ModelFolderError`].
pub fn load(model: &ModelFolder, cards: Vec<Card>) -> Result<Box<dyn Prover>, ModelFolderError> {
    load_split(model, cards, 1)
}

/// As [`load`], onto groups of at least `split` cards, each of which splits its segments over them.
///
/// # Errors
/// [`ModelFolderError`].
pub fn load_split(model: &ModelFolder, cards: Vec<Card>, split: usize) -> Result<Box<dyn Prover>, ModelFolderError> {
    if model.registered.epoch.is_some() {
        let weights = model.checked(weight_bytes(), &|_| ())?;
        return Ok(match cards.into_iter().next() {
            Some(card) => Box::new(hidden::Loaded::new(CudaBackend::new(card), model, weights)?),
            None => Box::new(hidden::Loaded::new(NodeBackend::default(), model, weights)?),
        });
    }
    if cards.is_empty() { load_on(model, vec![NodeBackend::default()]) } else { load_on(model, grouped(cards, split)) }
}

fn load_on<B: Backend>(model: &ModelFolder, backends: Vec<B>) -> Result<Box<dyn Prover>, ModelFolderError> {
    match model.registered.suite() {
        Poseidon252::ID => under::<Poseidon252, B>(model, backends),
        _ => under::<Blake2s, B>(model, backends),
    }
}

fn under<S: HashSuite, B: Backend>(model: &ModelFolder, backends: Vec<B>) -> Result<Box<dyn Prover>, ModelFolderError> {
    let half = weight_bytes() / backends.len().max(1) / 2;
    let place = |backend: B| {
        let tiles = backend.own_memory().map_or(half, |own| own / TILES_PART);
        Ok((backend, model.load_parted((half, tiles), &|_| ())?))
    };
    Ok(Box::new(Loaded::<S, B>(backends.into_iter().map(place).collect::<Result<_, ModelFolderError>>()?)))
}

/// Proves on the processors, with a model that is loaded for them.
///
/// # Errors
/// [`JobError`].
pub fn prove(model: &LoadedModel<NodeSuite, NodeBackend>, input: &PublicInput) -> Result<(Proof, Phases), JobError> {
    local::prove(&NodeBackend::default(), model, input)
}

/// Commits to a model's weights under the suite of this number.
///
/// # Errors
/// [`RegisterError`].
pub fn register(
    suite: u8,
    model: &dyn WeightSource,
    security: SecurityParams,
    manifest: Digest,
    to: (&Path, Codewords),
    progress: &dyn Fn(usize),
) -> Result<Registered, RegisterError> {
    let k = NodeBackend::default();
    match suite {
        Poseidon252::ID => register_with::<Poseidon252, _>(&k, model, security, manifest, to, progress),
        _ => register_with::<Blake2s, _>(&k, model, security, manifest, to, progress),
    }
}

/// A model on a device that says what its time went into.
pub trait MeteredProver {
    /// As [`prove`], on the device.
    ///
    /// # Errors
    /// [`JobError`].
    fn prove(&self, input: &PublicInput) -> Result<(Proof, Phases), JobError>;
    /// Turns the meter on.
    fn start(&self);
    /// Turns it off and reads it.
    ///
    /// # Errors
    /// [`DeviceError`].
    fn stop(&self) -> Result<Times, DeviceError>;
}

struct OnDevice<D: Device> {
    backend: CudaBackend<Metered<D>>,
    model: LoadedModel<NodeSuite, CudaBackend<Metered<D>>>,
}

impl<D: Device> MeteredProver for OnDevice<D> {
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

/// Loads a model onto a device, of whose memory `tiles` bytes are for weights.
///
/// # Errors
/// [`ModelFolderError`].
pub fn load_metered<D: Device>(
    backend: CudaBackend<Metered<D>>,
    model: &ModelFolder,
    tiles: usize,
) -> Result<Box<dyn MeteredProver>, ModelFolderError> {
    let model = model.load_parted((weight_bytes() / 2, tiles), &|_| ())?;
    Ok(Box::new(OnDevice { backend, model }))
}

/// [`load_metered`] of a card.
///
/// # Errors
/// [`ModelFolderError`].
pub fn load_metered_card(
    backend: CudaBackend<Metered<Card>>,
    model: &ModelFolder,
    tiles: usize,
) -> Result<Box<dyn MeteredProver>, ModelFolderError> {
    load_metered(backend, model, tiles)
}
