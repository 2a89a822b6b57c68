//! One engine for registered models of all hash suites. A model's registration says which it is of; nothing else does, and no item can ask
//! for another.

use crate::calibration;
use crate::device::DeviceEngine;
use crate::engine::{Engine, EngineError, WorkOutput, WorkRequest};
use crate::model_folder::ModelFolder;
use crate::prover_engine::CacheLimits;
use obelysk_cuda::Device;
use obelysk_cuda::card::Card;
use obelysk_protocol::transcript::{Blake2s, HashSuite as _, Poseidon252};
use std::sync::Arc;

/// An engine for each suite, on one device.
pub struct SuiteEngine<D: Device = Card> {
    blake2s: DeviceEngine<Blake2s, D>,
    poseidon252: DeviceEngine<Poseidon252, D>,
}

/// An engine that takes models, and lets go of them, while it works.
pub trait ModelEngine: Engine {
    /// Takes one more model.
    fn adopt(&self, folder: ModelFolder);
    /// Lets go of a segment whose files are gone.
    fn forget_segment(&self, model: &[u8; 32], segment: u32);
}

impl<D: Device> ModelEngine for SuiteEngine<D> {
    fn adopt(&self, folder: ModelFolder) {
        Self::adopt(self, folder);
    }

    fn forget_segment(&self, model: &[u8; 32], segment: u32) {
        Self::forget_segment(self, model, segment);
    }
}

impl SuiteEngine {
    /// On a card, or without one on the processors; the rest is as in [`DeviceEngine::new`].
    #[must_use]
    pub fn on(card: Option<Card>, gpu_only: bool, folders: Vec<ModelFolder>, weight_bytes: usize) -> Arc<dyn ModelEngine> {
        Self::on_within(card, gpu_only, folders, CacheLimits::default().with_weight_bytes(weight_bytes))
    }

    /// As [`Self::on`], with limits for all caches.
    #[must_use]
    pub fn on_within(card: Option<Card>, gpu_only: bool, folders: Vec<ModelFolder>, limits: CacheLimits) -> Arc<dyn ModelEngine> {
        let calibration = folders.iter().find(|folder| calibration::is(folder)).cloned();
        let engine = Self::within(card, gpu_only, folders, limits);
        engine.blake2s.warm_up(calibration.as_ref());
        Arc::new(engine)
    }

    /// On the processors of this machine.
    #[must_use]
    pub fn on_processors(folders: impl IntoIterator<Item = ModelFolder>) -> Self {
        Self::within(None, false, folders, CacheLimits::default())
    }

    /// As any engine.
    #[must_use]
    pub fn into_shared(self) -> Arc<dyn Engine> {
        Arc::new(self)
    }
}

impl<D: Device> SuiteEngine<D> {
    /// For these models; the rest is as in [`DeviceEngine::new`].
    #[must_use]
    pub fn new(device: Option<D>, gpu_only: bool, folders: impl IntoIterator<Item = ModelFolder>, weight_bytes: usize) -> Self {
        Self::within(device, gpu_only, folders, CacheLimits::default().with_weight_bytes(weight_bytes))
    }

    /// As [`Self::new`], with limits for all caches.
    #[must_use]
    pub fn within(
        device: Option<D>,
        gpu_only: bool,
        folders: impl IntoIterator<Item = ModelFolder>,
        limits: CacheLimits,
    ) -> Self {
        let blake2s = DeviceEngine::within(device, gpu_only, Vec::new(), limits);
        let engine = Self { poseidon252: blake2s.beside(), blake2s };
        folders.into_iter().for_each(|folder| engine.adopt(folder));
        engine
    }

    /// Takes one more model.
    pub fn adopt(&self, folder: ModelFolder) {
        match folder.registered.suite() {
            Poseidon252::ID => self.poseidon252.adopt(folder),
            _ => self.blake2s.adopt(folder),
        }
    }

    /// Lets go of a segment whose files are gone.
    pub fn forget_segment(&self, model: &[u8; 32], segment: u32) {
        self.blake2s.forget_segment(model, segment);
        self.poseidon252.forget_segment(model, segment);
    }
}

impl<D: Device> Engine for SuiteEngine<D> {
    fn models(&self) -> Vec<[u8; 32]> {
        [self.blake2s.models(), self.poseidon252.models()].concat()
    }

    fn lost(&self) -> Option<String> {
        // Both are on the same device.
        self.blake2s.lost()
    }

    fn run(&self, request: &WorkRequest, inputs: &[Vec<u8>], progress: &dyn Fn(u32)) -> Result<WorkOutput, EngineError> {
        if self.poseidon252.models().contains(&request.model) {
            self.poseidon252.run(request, inputs, progress)
        } else {
            self.blake2s.run(request, inputs, progress)
        }
    }
}
