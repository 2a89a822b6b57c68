//! An engine for registered models of all hash suites. The suite is determined by the model's
//! registration alone, so a work item cannot request another.

use crate::calibration;
use crate::device::DeviceEngine;
use crate::prover_engine::CacheLimits;
use obelysk_cuda::generation::GenerationGpu;
use obelysk_cuda::gpu::Gpu;
use obelysk_cuda::{CudaBackend, Device, ResidentModels};
use obelysk_net::engine::{Engine, EngineError, WorkOutput, WorkRequest};
use obelysk_net::service::devices::ProvingFallback;
use obelysk_net::service::gpu::GpuReport;
use obelysk_protocol::transcript::{Blake2s, HashSuite as _, Poseidon252};
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::register::encoder::Encoder;
use std::sync::Arc;

/// Holds one engine per hash suite, all on the same device.
pub struct SuiteEngine<D: Device = Gpu> {
    blake2s: DeviceEngine<Blake2s, D>,
    poseidon252: DeviceEngine<Poseidon252, D>,
    /// The GPU's [`GpuReport::layer_us`], once it has been measured.
    layer_us: Option<u64>,
}

/// An engine to which models can be added, and from which segments can be removed, while it runs.
pub trait ModelEngine: Engine {
    /// Returns the engine's GPUs, for generation to share. The default is none.
    fn generation_gpus(&self) -> Vec<GenerationGpu> {
        Vec::new()
    }
    /// Frees the GPU memory that caches values for later work items.
    fn free_gpu_caches(&self) {}
    /// Returns the work that the CPU has taken over from the engine's GPUs, if there is any.
    fn proving_fallback(&self) -> Option<ProvingFallback> {
        None
    }
    /// Stops using the engine's GPUs if one of them fails its self-test. Blocking.
    fn check_gpus(&self) {}
    /// Lets the engine's GPUs gather weights from these models' generators, instead of uploading
    /// them.
    fn gather_from(&self, _models: &ResidentModels) {}
    /// Adds a model to the engine.
    fn adopt(&self, folder: ModelFolder);
    /// Releases a segment whose files were deleted.
    fn forget_segment(&self, model: &[u8; 32], segment: u32);
    /// Returns an encoder of weights that uses this engine's device. The default is the CPU.
    fn encoder(&self) -> Encoder<'static> {
        Encoder::default()
    }
}

impl<D: Device> ModelEngine for SuiteEngine<D> {
    fn generation_gpus(&self) -> Vec<GenerationGpu> {
        // Both engines use the same device.
        self.blake2s.generation_gpus()
    }

    fn free_gpu_caches(&self) {
        self.blake2s.free_gpu_caches();
        self.poseidon252.free_gpu_caches();
    }

    fn proving_fallback(&self) -> Option<ProvingFallback> {
        self.blake2s.proving_fallback()
    }

    fn check_gpus(&self) {
        self.blake2s.check_gpus();
    }

    fn gather_from(&self, models: &ResidentModels) {
        // Both engines use the same device.
        self.blake2s.gather_from(models);
    }

    fn adopt(&self, folder: ModelFolder) {
        Self::adopt(self, folder);
    }

    fn forget_segment(&self, model: &[u8; 32], segment: u32) {
        Self::forget_segment(self, model, segment);
    }

    fn encoder(&self) -> Encoder<'static> {
        // Both engines use the same device.
        self.blake2s.encoder()
    }
}

impl SuiteEngine {
    /// Creates a shared, warmed-up engine on a GPU or a group of them, or on the CPU if no backend is
    /// given. The other arguments are as in `DeviceEngine::new`.
    #[must_use]
    pub fn shared_on_backend(
        backend: Option<CudaBackend<Gpu>>,
        gpu_only: bool,
        folders: Vec<ModelFolder>,
        limits: CacheLimits,
    ) -> Arc<dyn ModelEngine> {
        let calibration = folders
            .iter()
            .find(|folder| calibration::is_calibration_model(folder))
            .cloned();
        let mut engine = Self::on_backend(backend, gpu_only, folders, limits);
        engine.blake2s.warm_up(calibration.as_ref());
        engine.layer_us = engine.blake2s.measure_gpu();
        Arc::new(engine)
    }

    /// Creates an engine on this machine's CPU.
    #[must_use]
    pub fn on_cpu(folders: impl IntoIterator<Item = ModelFolder>) -> Self {
        Self::with_limits(None, false, folders, CacheLimits::default())
    }

    /// Converts this engine into a shared trait object.
    #[must_use]
    pub fn into_shared(self) -> Arc<dyn Engine> {
        Arc::new(self)
    }
}

impl<D: Device> SuiteEngine<D> {
    /// Creates an engine for these models. The other arguments are as in `DeviceEngine::new`.
    #[must_use]
    pub fn new(
        device: Option<D>,
        gpu_only: bool,
        folders: impl IntoIterator<Item = ModelFolder>,
        weight_bytes: usize,
    ) -> Self {
        Self::with_limits(
            device,
            gpu_only,
            folders,
            CacheLimits::default().with_weight_bytes(weight_bytes),
        )
    }

    /// Like [`Self::new`], with limits for all caches.
    #[must_use]
    pub fn with_limits(
        device: Option<D>,
        gpu_only: bool,
        folders: impl IntoIterator<Item = ModelFolder>,
        limits: CacheLimits,
    ) -> Self {
        Self::on_backend(device.map(CudaBackend::new), gpu_only, folders, limits)
    }

    /// Like [`Self::with_limits`], on a backend that may be a group of GPUs.
    #[must_use]
    pub(crate) fn on_backend(
        backend: Option<CudaBackend<D>>,
        gpu_only: bool,
        folders: impl IntoIterator<Item = ModelFolder>,
        limits: CacheLimits,
    ) -> Self {
        let blake2s = DeviceEngine::on_backend(backend, gpu_only, Vec::new(), limits);
        let engine = Self {
            poseidon252: blake2s.for_suite(),
            blake2s,
            layer_us: None,
        };
        folders.into_iter().for_each(|folder| engine.adopt(folder));
        engine
    }

    /// Adds a model to the engine of its suite.
    pub fn adopt(&self, folder: ModelFolder) {
        match folder.registered.suite() {
            Poseidon252::ID => self.poseidon252.adopt(folder),
            _ => self.blake2s.adopt(folder),
        }
    }

    /// Releases a segment whose files were deleted.
    pub fn forget_segment(&self, model: &[u8; 32], segment: u32) {
        self.blake2s.forget_segment(model, segment);
        self.poseidon252.forget_segment(model, segment);
    }
}

impl<D: Device> Engine for SuiteEngine<D> {
    fn models(&self) -> Vec<[u8; 32]> {
        [self.blake2s.models(), self.poseidon252.models()].concat()
    }

    fn refused_models(&self) -> Vec<[u8; 32]> {
        [
            self.blake2s.refused_models(),
            self.poseidon252.refused_models(),
        ]
        .concat()
    }

    fn lost(&self) -> Option<String> {
        // Both engines use the same device.
        self.blake2s.lost()
    }

    fn gpu_report(&self) -> Option<GpuReport> {
        self.blake2s.describe_gpu(self.layer_us)
    }

    fn retest_gpu(&self) -> Result<(), EngineError> {
        self.blake2s.forget_all();
        self.poseidon252.forget_all();
        self.blake2s.test_gpu()
    }

    fn run(
        &self,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
        progress: &dyn Fn(u32),
    ) -> Result<WorkOutput, EngineError> {
        if self.poseidon252.models().contains(&request.model) {
            self.poseidon252.run(request, inputs, progress)
        } else {
            self.blake2s.run(request, inputs, progress)
        }
    }
}
