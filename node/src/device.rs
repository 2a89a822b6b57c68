//! Selects the device that a node computes on: the CPU, or a GPU with the CPU as its fallback. A
//! group of GPUs that split every segment acts as one GPU, and is lost if any member is.
//!
//! If the GPU fails during a work item, only time is lost: the item is rerun on the CPU with an
//! identical result, unless `gpu_only` is set. A GPU that runs out of memory first drops the values
//! cached from earlier items and retries the item once; it stays in use. A GPU that stops
//! responding, or fails several items in a row, is marked as lost and not used again.
//!
//! An int8 decoder has no kernels, so its items run on the CPU, or are refused if `gpu_only` is set.

#[cfg(test)]
mod compression_tests;
mod diagnostics;
mod encoding;
mod fallback;
mod generation;
#[cfg(test)]
mod group_tests;

use crate::calibration;
use crate::prover_engine::{CacheLimits, ProverEngine};
use obelysk_cuda::gpu::Gpu;
use obelysk_cuda::{CudaBackend, Device, DeviceError, attempt, is_responsive};
use obelysk_net::engine::{Engine, EngineError, WorkOutput, WorkRequest};
use obelysk_net::service::devices::ProvingFallback;
use obelysk_protocol::transcript::HashSuite;
use obelysk_runtime::NodeBackend;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_shard::local;
use obelysk_wire::PERMILLE;
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

pub use obelysk_runtime::proving::device::DeviceChoice;

/// Number of consecutive failures after which a GPU is marked as lost. Trying it further would make
/// every item take twice as long.
const MAX_CONSECUTIVE_FAILURES: u32 = 3;
/// The message reported when the GPU is lost.
const GPU_LOST_MESSAGE: &str =
    "the GPU was lost: restart the node, and check its log for the driver's error";

/// A node's proving engine on its selected device.
pub(crate) enum DeviceEngine<S: HashSuite, D: Device = Gpu> {
    /// Computes on the CPU only.
    Cpu(Box<ProverEngine<S, NodeBackend>>),
    /// Computes on a GPU, with the CPU as its fallback.
    Gpu(Box<GpuEngine<S, D>>),
}

impl<S: HashSuite, D: Device> DeviceEngine<S, D> {
    /// Creates an engine for these models, on a GPU or a group of GPUs if there is a `backend`. With
    /// `gpu_only`, items that fail there are not rerun on the CPU. `limits` applies to the caches in
    /// host memory; those on a GPU are sized from its memory.
    #[must_use]
    pub(crate) fn on_backend(
        backend: Option<CudaBackend<D>>,
        gpu_only: bool,
        folders: Vec<ModelFolder>,
        limits: CacheLimits,
    ) -> Self {
        let cpu =
            ProverEngine::new(NodeBackend::default(), folders.clone()).with_limits(limits.clone());
        let Some(backend) = backend else {
            return Self::Cpu(Box::new(cpu));
        };
        let first_gpu = backend.first_member();
        let gpu = ProverEngine::new(backend, folders)
            .with_limits(limits)
            .on_group(first_gpu);
        let consecutive_failures = Arc::default();
        let lost = Arc::default();
        Self::Gpu(Box::new(GpuEngine {
            gpu,
            cpu,
            consecutive_failures,
            lost,
            fallback: Arc::default(),
            may_compress: Arc::new(Mutex::new(true)),
            gpu_only,
        }))
    }

    /// Proves a full calibration job (the small trial that measures a node's speed) on the GPU
    /// before any is timed, because kernels are compiled on first use. Afterwards, kernels are
    /// compiled in the background, as waiting for them would stall work for longer than a lease.
    pub(crate) fn warm_up(&self, calibration: Option<&ModelFolder>) {
        let Self::Gpu(engine) = self else { return };
        let backend = engine.gpu.backend();
        let prove = |folder: &ModelFolder| {
            let model = folder.load::<S, _>().map_err(|error| error.to_string())?;
            let input = calibration::spec(folder.id, 0).input();
            local::prove(backend, &model, &input).map_err(|error| error.to_string())
        };
        let outcome = calibration.map(|folder| {
            attempt(|| prove(folder))
                .map_err(|error| error.to_string())
                .flatten()
        });
        if let Some(Err(error)) = outcome {
            tracing::warn!(error, "the GPU failed its warm-up calibration");
        }
    }

    /// Returns an engine for another hash suite, without any models, that shares this engine's
    /// device and value caches.
    #[must_use]
    pub(crate) fn for_suite<T: HashSuite>(&self) -> DeviceEngine<T, D> {
        match self {
            Self::Cpu(engine) => DeviceEngine::Cpu(Box::new(engine.for_suite())),
            Self::Gpu(engine) => DeviceEngine::Gpu(Box::new(engine.for_suite())),
        }
    }

    /// Adds a model to the engine.
    pub(crate) fn adopt(&self, folder: ModelFolder) {
        match self {
            Self::Cpu(engine) => engine.adopt(folder),
            Self::Gpu(engine) => {
                engine.cpu.adopt(folder.clone());
                engine.gpu.adopt(folder);
            }
        }
    }

    /// Closes all open files of this segment.
    pub(crate) fn forget_segment(&self, model: &[u8; 32], segment: u32) {
        match self {
            Self::Cpu(engine) => engine.forget_segment(model, segment),
            Self::Gpu(engine) => {
                engine.cpu.forget_segment(model, segment);
                engine.gpu.forget_segment(model, segment);
            }
        }
    }
}

impl<S: HashSuite, D: Device> Engine for DeviceEngine<S, D> {
    fn models(&self) -> Vec<[u8; 32]> {
        match self {
            Self::Cpu(engine) => engine.models(),
            Self::Gpu(engine) => engine.gpu.models(),
        }
    }

    fn refused_models(&self) -> Vec<[u8; 32]> {
        match self {
            Self::Gpu(engine) if engine.gpu_only => {
                let mut models = engine.gpu.models();
                models.retain(|model| engine.gpu.is_int8_decoder(model));
                models
            }
            Self::Gpu(_) | Self::Cpu(_) => Vec::new(),
        }
    }

    fn lost(&self) -> Option<String> {
        match self {
            Self::Gpu(engine) if engine.gpu_only && engine.is_lost() => {
                Some(GPU_LOST_MESSAGE.to_owned())
            }
            Self::Gpu(_) | Self::Cpu(_) => None,
        }
    }

    fn run(
        &self,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
        progress: &dyn Fn(u32),
    ) -> Result<WorkOutput, EngineError> {
        match self {
            Self::Cpu(engine) => engine.run(request, inputs, progress),
            Self::Gpu(engine) => engine.run(request, inputs, progress),
        }
    }
}

/// An engine that runs items on a GPU and falls back to the CPU.
pub(crate) struct GpuEngine<S: HashSuite, D: Device> {
    gpu: ProverEngine<S, CudaBackend<D>>,
    cpu: ProverEngine<S, NodeBackend>,
    /// Number of consecutive items that failed on the GPU, not counting out-of-memory errors.
    consecutive_failures: Arc<AtomicU32>,
    lost: Arc<AtomicBool>,
    fallback: Arc<Mutex<ProvingFallback>>,
    /// Whether the GPU takes the steps that compress a proof. It is locked while one runs.
    may_compress: Arc<Mutex<bool>>,
    gpu_only: bool,
}

impl<S: HashSuite, D: Device> GpuEngine<S, D> {
    /// Returns an engine without any models that shares this engine's GPU, value caches and count
    /// of failures.
    fn for_suite<T: HashSuite>(&self) -> GpuEngine<T, D> {
        GpuEngine {
            gpu: self.gpu.for_suite(),
            cpu: self.cpu.for_suite(),
            consecutive_failures: self.consecutive_failures.clone(),
            lost: self.lost.clone(),
            fallback: self.fallback.clone(),
            may_compress: self.may_compress.clone(),
            gpu_only: self.gpu_only,
        }
    }

    fn run(
        &self,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
        progress: &dyn Fn(u32),
    ) -> Result<WorkOutput, EngineError> {
        // The GPU would refuse these items, and be marked as lost for all models after a few of them.
        if self.gpu.is_int8_decoder(&request.model) {
            return if self.gpu_only {
                Err(EngineError::Model(DeviceError::Int8Decoder.to_string()))
            } else {
                self.cpu.run(request, inputs, progress)
            };
        }
        let reporter = MonotonicProgress::new(progress);
        if !self.is_lost() {
            let error = match self.run_on_gpu(request, inputs, &reporter) {
                // Either the GPU or another node miscalculated, and only the CPU can tell which.
                Ok(Err(EngineError::Disagrees(_) | EngineError::Internal(_))) => {
                    return self.repeat_on_cpu(request, inputs, &reporter);
                }
                Ok(result) => return result,
                Err(error) => error,
            };
            self.handle_failure(&error);
            let advice = self.split_advice(&error, request);
            if self.gpu_only {
                return Err(engine_error(&error, &advice));
            }
            let subject = if self.is_lost() {
                "the GPU is lost, so all further items are"
            } else {
                "the GPU failed, so this item is"
            };
            tracing::error!(%error, group = request.group, "{subject} run on the CPU{advice}");
            reporter.start_retry();
        } else if self.gpu_only {
            return Err(EngineError::Internal(GPU_LOST_MESSAGE.to_owned()));
        }
        self.cpu
            .run(request, inputs, &|permille| reporter.report(permille))
    }

    /// Repeats an item whose result on the GPU contradicted its inputs or failed its own check. The
    /// GPU is at fault if the CPU has no such problem.
    fn repeat_on_cpu(
        &self,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
        reporter: &MonotonicProgress<'_>,
    ) -> Result<WorkOutput, EngineError> {
        reporter.start_retry();
        let output = self
            .cpu
            .run(request, inputs, &|permille| reporter.report(permille))?;
        let error = DeviceError::Differs {
            name: self.gpu.backend().device().facts().name,
            what: "a segment's commitment or proof",
        };
        // Cached values may be the wrong ones.
        self.gpu.forget_values();
        self.handle_failure(&error);
        if self.gpu_only {
            return Err(engine_error(&error, ""));
        }
        tracing::error!(%error, group = request.group, "the GPU failed, so this item ran on the CPU");
        Ok(output)
    }

    fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Relaxed)
    }

    /// Returns the clause that follows the message of a failed item if more GPUs would make room
    /// for it, and otherwise nothing.
    fn split_advice(&self, error: &DeviceError, request: &WorkRequest) -> String {
        if !error.is_full() || self.gpu.has_hidden_weights(&request.model) {
            return String::new();
        }
        let gpus = 2 * self.gpu.backend().devices().count();
        format!(
            "; to make room, divide each segment among {gpus} GPUs with `node join --device \
             cuda:all --split {gpus}`"
        )
    }

    /// Runs an item on the GPU. If the GPU runs out of memory, drops the values cached for other
    /// items and retries once.
    fn run_on_gpu(
        &self,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
        reporter: &MonotonicProgress<'_>,
    ) -> Result<Result<WorkOutput, EngineError>, DeviceError> {
        let run_once = || {
            attempt(|| {
                self.gpu
                    .run(request, inputs, &|permille| reporter.report(permille))
            })
        };
        let mut outcome = run_once();
        if let Err(error) = outcome.as_ref()
            && error.is_full()
        {
            tracing::warn!(%error, group = request.group, "the GPU is out of memory; dropping its cached values and retrying the item");
            self.gpu.backend().shared_gpus().make_room(usize::MAX, 0);
            // A step of compressing holds gigabytes that cannot be dropped, so the retry waits for its end.
            let _no_step = self.may_compress.lock();
            self.gpu.forget_values();
            reporter.start_retry();
            outcome = run_once();
        }
        if matches!(outcome, Ok(Ok(_))) {
            self.consecutive_failures.store(0, Ordering::Relaxed);
        }
        outcome
    }

    /// Decides whether the GPU can be used again after an error. Clears its caches if it is full or
    /// lost, to free memory for other items or for the CPU.
    fn handle_failure(&self, error: &DeviceError) {
        self.record_fallback(error);
        if error.is_full() {
            self.gpu.forget_values();
            return;
        }
        let failures = self.consecutive_failures.fetch_add(1, Ordering::Relaxed) + 1;
        if failures >= MAX_CONSECUTIVE_FAILURES || !self.gpu.backend().devices().all(is_responsive)
        {
            self.mark_lost();
        }
    }

    fn mark_lost(&self) {
        self.lost.store(true, Ordering::Relaxed);
        self.gpu.forget_all();
    }
}

/// Describes a GPU's failure to the coordinator. Only a full GPU lacks a resource.
fn engine_error(error: &DeviceError, split_advice: &str) -> EngineError {
    if error.is_full() {
        EngineError::Resources(format!("GPU memory ({error}{split_advice})"))
    } else {
        EngineError::Internal(format!("the GPU is faulty ({error})"))
    }
}

/// Reports the progress of an item that may be retried. A retry continues from the value where the
/// previous attempt ended, because only an increasing value renews a lease.
struct MonotonicProgress<'a> {
    report: &'a dyn Fn(u32),
    /// The overall progress at which the current attempt began.
    floor: Cell<u32>,
    highest: Cell<u32>,
}

impl<'a> MonotonicProgress<'a> {
    fn new(report: &'a dyn Fn(u32)) -> Self {
        Self {
            report,
            floor: Cell::new(0),
            highest: Cell::new(0),
        }
    }

    /// Reports the current attempt's progress, scaled to the range that remains above `floor`.
    fn report(&self, permille: u32) {
        let floor = self.floor.get();
        let permille = floor + permille.min(PERMILLE) * (PERMILLE - floor) / PERMILLE;
        self.highest.set(self.highest.get().max(permille));
        (self.report)(permille);
    }

    /// Starts the next attempt, which also counts as progress.
    fn start_retry(&self) {
        self.floor.set((self.highest.get() + 1).min(PERMILLE));
        self.report(0);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use obelysk_net::engine::WorkKind;
    use obelysk_runtime::NodeSuite;
    use obelysk_test_gpu::host::Host;
    use std::cell::RefCell;
    use std::path::Path;

    #[test]
    fn device_names_are_parsed() {
        assert_eq!("cpu".parse(), Ok(DeviceChoice::Cpu));
        assert_eq!("cuda:3".parse(), Ok(DeviceChoice::Cuda(vec![3])));
        assert_eq!("cuda:2,0".parse(), Ok(DeviceChoice::Cuda(vec![2, 0])));
        assert_eq!("cuda:all".parse(), Ok(DeviceChoice::AllGpus));
        assert_eq!("cuda".parse(), Ok(DeviceChoice::AllGpus));
        for invalid in [
            "",
            "cuda:",
            "cuda:x",
            "cuda:-1",
            "CUDA:0",
            "gpu",
            "cuda:1,1",
            "cuda:0,",
            "cuda:0,cuda:1",
        ] {
            assert!(invalid.parse::<DeviceChoice>().is_err(), "{invalid}");
        }
    }

    /// Returns a device that is emulated on the CPU, with kernels compiled from `text`.
    pub(crate) fn emulated_device(folder: &Path, text: &str) -> Option<Host> {
        match Host::from_source(folder, text, 0) {
            Ok(host) => Some(host),
            Err(error) => {
                assert!(
                    std::env::var("REQUIRE_KERNELS").as_deref() != Ok("1"),
                    "REQUIRE_KERNELS=1, and {error}"
                );
                println!("SKIPPED, no emulated device is available: {error}");
                None
            }
        }
    }

    fn request(model: &ModelFolder, kind: WorkKind, group: u32) -> WorkRequest {
        let spec = calibration::spec(model.id, 7).encode();
        WorkRequest {
            job: [0; 32],
            model: model.id,
            kind,
            group,
            spec,
            extra: Vec::new(),
        }
    }

    /// Returns an engine for these models on an emulated device, or else on the CPU.
    pub(super) fn engine_for(
        device: Option<Host>,
        gpu_only: bool,
        models: &[ModelFolder],
    ) -> DeviceEngine<NodeSuite, Host> {
        let limits = CacheLimits::default().with_weight_bytes(1 << 30);
        DeviceEngine::on_backend(
            device.map(CudaBackend::new),
            gpu_only,
            models.to_vec(),
            limits,
        )
    }

    fn engine(
        device: Option<Host>,
        gpu_only: bool,
        model: &ModelFolder,
    ) -> DeviceEngine<NodeSuite, Host> {
        engine_for(device, gpu_only, std::slice::from_ref(model))
    }

    fn gpu_engine<D: Device>(engine: &DeviceEngine<NodeSuite, D>) -> &GpuEngine<NodeSuite, D> {
        let DeviceEngine::Gpu(gpu) = engine else {
            panic!("a device was given")
        };
        gpu
    }

    #[test]
    fn gpu_failures_fall_back_to_the_cpu_unless_gpu_only() {
        let temp_dir = tempfile::tempdir().expect("folder");
        let model =
            calibration::open_or_create(&temp_dir.path().join("calibration")).expect("made");
        let item = request(&model, WorkKind::Commit, 0);
        let expected = engine(None, false, &model)
            .run(&item, &[], &|_| ())
            .expect("done")
            .blob;
        let Some(device_without_kernels) = emulated_device(temp_dir.path(), "") else {
            return;
        };
        // A device without memory is always full, but never lost. A device without kernels fails,
        // and is lost after enough failures.
        for (device, lost_after) in [
            (device_without_kernels.with_budget(0), u32::MAX),
            (
                device_without_kernels.with_thread_order(0),
                MAX_CONSECUTIVE_FAILURES,
            ),
        ] {
            let gpu_only_engine = engine(Some(device.with_thread_order(0)), true, &model);
            let fallback_engine = engine(Some(device), false, &model);
            for round in 1..=MAX_CONSECUTIVE_FAILURES {
                let reports = RefCell::new(Vec::new());
                let output = fallback_engine
                    .run(&item, &[], &|permille| reports.borrow_mut().push(permille))
                    .expect("done");
                let mut reports = reports.into_inner();
                // Repeated values are harmless.
                reports.dedup();
                assert_eq!(output.blob, expected);
                assert!(
                    reports.is_sorted_by(|a, b| a < b) && reports.len() >= 3,
                    "progress must increase to renew a lease: {reports:?}"
                );
                let error = gpu_only_engine
                    .run(&item, &[], &|_| ())
                    .expect_err("no fallback");
                let is_full = lost_after == u32::MAX;
                assert_eq!(matches!(error, EngineError::Resources(_)), is_full);
                assert!(error.to_string().contains("GPU"), "{error}");
                assert_eq!(gpu_engine(&fallback_engine).is_lost(), round >= lost_after);
                assert_eq!(gpu_only_engine.lost().is_some(), round >= lost_after);
                assert_eq!(
                    fallback_engine.lost(),
                    None,
                    "the CPU fallback keeps the engine usable"
                );
            }
        }
        let unresponsive_engine = engine(Some(device_without_kernels.as_lost()), true, &model);
        assert!(unresponsive_engine.run(&item, &[], &|_| ()).is_err());
        assert!(
            gpu_engine(&unresponsive_engine).is_lost() && unresponsive_engine.lost().is_some(),
            "an unresponsive GPU is lost after one failure"
        );
        let cpu_engine = engine(None, false, &model);
        cpu_engine.adopt(model.clone());
        assert_eq!(cpu_engine.models(), [model.id]);
    }

    #[test]
    #[ignore = "slow"]
    fn a_gpu_that_miscalculates_a_forward_pass_fails_and_is_lost() {
        let temp_dir = tempfile::tempdir().expect("folder");
        let model =
            calibration::open_or_create(&temp_dir.path().join("calibration")).expect("made");
        // With this bug, the embedding's values are in no lookup table.
        let sound = obelysk_cuda::source::text();
        let faulty = sound.replace(
            "sum += terms[k].factor * (u32)(i32)weights[at - first];",
            "sum = 0x12345678u;",
        );
        assert_ne!(faulty, sound);
        let Some(device) = emulated_device(temp_dir.path(), &faulty) else {
            return;
        };
        let item = request(&model, WorkKind::Forward, 0);
        let run = |engine: &DeviceEngine<NodeSuite, Host>| {
            engine.run(&item, &[], &|_| ()).map(|done| done.blob)
        };
        let expected = run(&engine(None, false, &model));
        let error =
            run(&engine(Some(device.with_thread_order(0)), true, &model)).expect_err("no fallback");
        assert!(
            error.to_string().contains("differently from the CPU"),
            "{error}"
        );
        let fallback_engine = engine(Some(device), false, &model);
        for round in 1..=MAX_CONSECUTIVE_FAILURES {
            assert_eq!(run(&fallback_engine), expected);
            assert_eq!(
                gpu_engine(&fallback_engine).is_lost(),
                round == MAX_CONSECUTIVE_FAILURES
            );
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_warmed_up_gpu_runs_an_item_of_the_calibration() {
        let temp_dir = tempfile::tempdir().expect("folder");
        let model =
            calibration::open_or_create(&temp_dir.path().join("calibration")).expect("made");
        let Some(device) = emulated_device(temp_dir.path(), obelysk_cuda::source::text()) else {
            return;
        };
        let engine = engine(Some(device), true, &model);
        engine.warm_up(Some(&model));
        let item = request(&model, WorkKind::Commit, 0);
        assert!(engine.run(&item, &[], &|_| ()).is_ok());
    }

    /// Extra memory for the twiddle factors: more than what always stays on a GPU, and far less
    /// than a segment.
    const TWIDDLE_BYTES: usize = 1 << 16;

    #[test]
    #[ignore = "slow"]
    fn a_full_gpu_drops_cached_values_and_retries() {
        let temp_dir = tempfile::tempdir().expect("folder");
        let model =
            calibration::open_or_create(&temp_dir.path().join("calibration")).expect("made");
        let Some(device) = emulated_device(temp_dir.path(), obelysk_cuda::source::text()) else {
            return;
        };
        let cpu_engine = engine(None, false, &model);
        let hidden_state = cpu_engine
            .run(&request(&model, WorkKind::Forward, 0), &[], &|_| ())
            .expect("done")
            .blob;
        let inputs = [Vec::new(), vec![hidden_state]];
        let commit = |engine: &DeviceEngine<NodeSuite, Host>, group: usize| {
            let item = request(&model, WorkKind::Commit, group as u32);
            engine
                .run(&item, &inputs[group], &|_| ())
                .map(|done| done.blob)
        };
        let peak_bytes = |group: usize, budget: usize| {
            let fresh_engine = engine(Some(device.with_budget(budget)), true, &model);
            commit(&fresh_engine, group).expect("done");
            gpu_engine(&fresh_engine)
                .gpu
                .backend()
                .device()
                .peak_bytes()
        };
        // Measure twice: when limited to its unconstrained peak, a GPU caches less and so uses
        // less. The second peak has little slack.
        let peaks = [0, 1].map(|group| peak_bytes(group, peak_bytes(group, usize::MAX)));
        // The smaller group stays cached on the GPU, so the larger one fits only after it is
        // dropped.
        let (smaller_group, larger_group) = if peaks[0] < peaks[1] { (0, 1) } else { (1, 0) };
        let constrained_engine = engine(
            Some(device.with_budget(peaks[larger_group] + TWIDDLE_BYTES)),
            true,
            &model,
        );
        for group in [smaller_group, larger_group, smaller_group, larger_group] {
            assert_eq!(
                commit(&constrained_engine, group),
                commit(&cpu_engine, group),
                "group {group} of {peaks:?}"
            );
        }
        assert!(!gpu_engine(&constrained_engine).is_lost());
    }
}
