//! Keeps the weights of a process's stages on its GPUs, within a share of their memory. The rest of
//! that memory is for proving.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use obelysk_cuda::ResidentModels;
use obelysk_cuda::budget::weight_limit;
use obelysk_cuda::generation::{Generator, Parallelism};
use obelysk_model::WeightSource;
use obelysk_model::infer::InferError;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_net::service::devices::{StageMode, StageReport};
use obelysk_net::service::stages::GenerationMemory;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment_count;
use obelysk_runtime::inference::generation_devices::{GenerationChoice, GenerationDevices};

use super::members::{Member, Members, lock};
use super::{ModelId, StageError};
use obelysk_net::identity::Id;

/// Time for which a new stage waits for a replaced one to end its last pass and free its memory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A stage that was placed on GPUs. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct GpuStage {
    generator: Arc<Generator>,
    /// The reason why the CPU has taken over the present sequences, if it has.
    fallback: Arc<Mutex<Option<String>>>,
}

impl GpuStage {
    pub(super) fn is_resident(&self, segment: usize) -> bool {
        self.generator.is_resident(segment)
    }

    /// Returns the number of GPUs that a pass occupies at a time.
    pub(super) fn busy_gpus(&self) -> u32 {
        let placement = self.generator.placement();
        match placement.parallelism() {
            _ if lock(&self.fallback).is_some() => 0,
            Parallelism::Tensor => placement.gpus() as u32,
            _ => 1,
        }
    }

    fn report(&self, model: Id<32>) -> StageReport {
        let failure = self.generator.failure();
        let failure = failure.map(|error| format!("a GPU failed: {error}"));
        if let Some(reason) = failure.or_else(|| lock(&self.fallback).clone()) {
            return StageReport::new(model, StageMode::Cpu, 0, Some(reason));
        }
        let placement = self.generator.placement();
        let mode = match placement.parallelism() {
            Parallelism::Tensor => StageMode::TensorParallel,
            _ => StageMode::Stages,
        };
        let reason = placement.reason().map(str::to_owned);
        StageReport::new(model, mode, placement.gpus() as u16, reason)
    }
}

/// Where one model's stage runs.
#[derive(Debug, Clone)]
struct Placement {
    segments: Range<usize>,
    /// The stage on its GPUs, or the reason why it runs on the CPU.
    gpus: Result<GpuStage, String>,
}

/// The GPUs of a process's stages. The default has none.
#[derive(Debug, Default)]
pub(super) struct StageGpus {
    /// The nodes whose GPUs these are.
    pub(super) members: Vec<usize>,
    /// The memory of each GPU, with the part for proving.
    pub(super) budgets: Vec<usize>,
    devices: GenerationDevices,
    resident_models: ResidentModels,
    placements: Mutex<BTreeMap<ModelId, Placement>>,
    /// The generators of the GPUs that these replace. It is locked while a stage is placed, which
    /// can take seconds.
    predecessors: Mutex<Vec<Weak<Generator>>>,
    /// Whether the latest stage that would fit could not be created.
    has_refused_stage: AtomicBool,
    is_failure_known: AtomicBool,
    is_discarded: AtomicBool,
}

impl StageGpus {
    /// Takes a share of the GPUs on which the nodes with these indices prove.
    pub(super) fn new(
        all: &Members,
        members: Vec<usize>,
        gpu_only: bool,
        resident_models: ResidentModels,
    ) -> Self {
        let nodes = members.iter().filter_map(|&index| all.get(index));
        let gpus = nodes.clone().flat_map(Member::generation_gpus).collect();
        Self {
            budgets: nodes.flat_map(|node| node.gpu_budgets.clone()).collect(),
            devices: GenerationDevices::new(gpus, gpu_only),
            members,
            resident_models,
            ..Self::default()
        }
    }

    /// Frees the stages of the `previous` GPUs, whose stream has ended.
    pub(super) fn replacing(self, previous: Option<&Self>) -> Self {
        if let Some(previous) = previous {
            let placements = std::mem::take(&mut *lock(&previous.placements));
            let stages = placements.values().flat_map(|placement| &placement.gpus);
            lock(&self.predecessors).extend(stages.map(|stage| Arc::downgrade(&stage.generator)));
            // Freeing memory can wait for a GPU that hangs.
            std::thread::spawn(move || drop(placements));
        }
        self
    }

    /// Marks the weights as suspect, so that they are loaded again.
    pub(super) fn discard(&self) {
        self.is_discarded.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_discarded(&self) -> bool {
        self.is_discarded.load(Ordering::Relaxed)
    }

    pub(super) fn count(&self) -> u16 {
        u16::try_from(self.budgets.len()).unwrap_or(u16::MAX)
    }

    /// Returns generation's share of the GPUs, or `None` if there are none.
    pub(super) fn memory(&self) -> Option<GenerationMemory> {
        let limits = self.devices.gpus().iter().map(|gpu| gpu.info().budget);
        let bytes = limits.clone().reduce(usize::saturating_add)?;
        let weight_bytes = limits.map(weight_limit).fold(0, usize::saturating_add);
        Some(GenerationMemory::new(
            self.count(),
            bytes as u64,
            weight_bytes as u64,
        ))
    }

    /// Returns a model's stage on the GPUs, or `None` if it runs on the CPU. Stages of other models
    /// that have no sequences make room for it. Blocking.
    pub(super) fn place(
        &self,
        model: ModelId,
        descriptor: &Descriptor,
        segments: Range<usize>,
    ) -> Result<Option<GpuStage>, StageError> {
        // The range comes from the coordinator, and must be valid before anything is sized by it.
        if segments.is_empty() || segments.end > segment_count(descriptor) {
            return Err(InferError::Segment(segments.end).into());
        }
        let mut predecessors = lock(&self.predecessors);
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        for generator in predecessors.drain(..) {
            while generator.strong_count() > 0 && Instant::now() < deadline {
                std::thread::sleep(RELEASE_POLL_INTERVAL);
            }
        }
        let previous = lock(&self.placements).get(&model).cloned();
        let is_known = match previous.filter(|old| old.segments == segments) {
            Some(Placement { gpus: Ok(gpus), .. }) => return Ok(Some(gpus)),
            on_cpu => on_cpu.is_some(),
        };
        let fits = |model| Generator::fits(self.devices.gpus(), model, segments.clone());
        let mut placements = lock(&self.placements);
        placements.retain(|id, other| *id != model || other.segments == segments);
        placements.retain(|_, other| {
            let is_idle = |gpus: &GpuStage| Arc::strong_count(&gpus.fallback) == 1;
            descriptor.int16().is_none_or(fits) || !other.gpus.as_ref().is_ok_and(is_idle)
        });
        drop(placements);
        // A stage on the CPU gets another chance, but its warning is not repeated.
        let note = |text: &str| {
            if !is_known {
                warn(text);
            }
        };
        let should_work = descriptor.int16().is_some_and(fits);
        let choice = self.devices.choose(descriptor, segments.clone(), &note);
        let is_refused = should_work && !matches!(choice, Ok(GenerationChoice::Gpus(_)));
        self.has_refused_stage.store(is_refused, Ordering::Relaxed);
        let gpus = match choice? {
            GenerationChoice::Gpus(generator) => {
                self.resident_models.publish(model, &generator);
                let fallback = Arc::default();
                Ok(GpuStage {
                    generator,
                    fallback,
                })
            }
            GenerationChoice::Cpu(reason) => {
                Err(reason.unwrap_or_else(|| "all GPUs are lost".to_owned()))
            }
        };
        let stage = gpus.clone().ok();
        lock(&self.placements).insert(model, Placement { segments, gpus });
        Ok(stage)
    }

    /// Returns the accelerator of a stage without sequences, with what happens if a GPU fails.
    pub(super) fn offload(&self, stage: &GpuStage) -> Offload<'static> {
        let fallback = stage.fallback.clone();
        *lock(&fallback) = None;
        self.devices.offload(stage.generator.clone(), move |text| {
            warn(text);
            *lock(&fallback) = Some(text.to_owned());
        })
    }

    /// Uploads a segment if it fits, and returns whether it is then on a GPU. Blocking.
    pub(super) fn load(
        &self,
        stage: &GpuStage,
        weights: &dyn WeightSource,
        segment: usize,
    ) -> Result<bool, StageError> {
        // The source retains the segment. Reading it here lets other threads upload meanwhile.
        let _read = weights.segment(segment)?;
        if let Err(error) = stage.generator.load(&weights, segment) {
            self.devices.allow_fallback(error, &warn)?;
        }
        Ok(stage.is_resident(segment))
    }

    /// Returns the number of GPUs that hold a model's stage, if any do.
    pub(super) fn gpus_holding(&self, model: &ModelId) -> Option<u16> {
        let placements = lock(&self.placements);
        let stage = placements.get(model)?.gpus.as_ref().ok()?;
        u16::try_from(stage.generator.placement().gpus()).ok()
    }

    /// Returns whether a GPU has failed so that a generator is unusable, or cannot be created.
    pub(super) fn has_failed(&self) -> bool {
        let placements = lock(&self.placements);
        let mut stages = placements.values().flat_map(|placement| &placement.gpus);
        self.has_refused_stage.load(Ordering::Relaxed)
            || stages.any(|stage| stage.generator.failure().is_some())
    }

    /// Like [`Self::has_failed`], but returns `true` only once.
    pub(super) fn take_new_failure(&self) -> bool {
        self.has_failed() && !self.is_failure_known.swap(true, Ordering::Relaxed)
    }

    /// Returns how each stage is computed.
    pub(super) fn reports(&self) -> Vec<StageReport> {
        let report = |(model, placement): (&ModelId, &Placement)| match &placement.gpus {
            Ok(stage) => stage.report(Id(*model)),
            Err(reason) => StageReport::new(Id(*model), StageMode::Cpu, 0, Some(reason.clone())),
        };
        lock(&self.placements).iter().map(report).collect()
    }
}

fn warn(text: &str) {
    tracing::warn!("{text}");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SuiteEngine;
    use obelysk_model::infer::int16::stage::{Chunk, Stage};
    use obelysk_model::toy::{self, Int16Toy};
    use obelysk_test_gpu::host::Host;

    /// Half of this holds the weights of one toy model, but not of two.
    const GPU_BYTES: usize = 2 << 20;
    const SEGMENTS: Range<usize> = 0..4;

    fn stage_gpus(device: Host, gpu_only: bool) -> StageGpus {
        let mut members = Members::default();
        members.push(Arc::new(SuiteEngine::new(Some(device), gpu_only, [], 0)));
        StageGpus::new(&members, vec![0], gpu_only, ResidentModels::default())
    }

    #[test]
    #[ignore = "slow"]
    fn a_stage_runs_in_its_share_of_the_gpu_or_falls_back() {
        let folder = tempfile::tempdir().expect("folder");
        let Some(device) = crate::device::tests::emulated_device(folder.path(), "") else {
            return;
        };
        let model = toy::int16(&Int16Toy::default());
        let descriptor = toy::int16_of(&model);
        let next_token = |offload| {
            let mut stage = Stage::with_offload(descriptor, SEGMENTS, offload).expect("valid");
            let chunk = Chunk::new(0, 0, &[3, 1, 4]).with_next_token(None);
            stage
                .try_run(descriptor, &model.weights, &[chunk], &|| ())
                .expect("runs")
        };
        let place = |gpus: &StageGpus, id: u8| gpus.place([id; 32], &model.descriptor, SEGMENTS);

        let gpus = stage_gpus(device.with_budget(GPU_BYTES), false);
        assert!(
            gpus.memory()
                .is_some_and(|memory| memory.weight_bytes < GPU_BYTES as u64 / 2)
        );
        let stage = place(&gpus, 1).expect("works").expect("fits");
        assert!(gpus.load(&stage, &model, 1).expect("loads") && !stage.is_resident(2));
        assert_eq!(
            next_token(Some(Offload::required(stage.generator.clone()))),
            next_token(None)
        );
        assert!(
            place(&gpus, 2).expect("works").is_none(),
            "a busy stage keeps its memory"
        );
        drop(stage);
        assert!(
            place(&gpus, 2).expect("works").is_some(),
            "an idle stage makes room"
        );

        assert!(
            place(&stage_gpus(device.as_lost(), false), 1)
                .expect("falls back")
                .is_none()
        );
        assert!(place(&stage_gpus(device.as_lost(), true), 1).is_err());
    }
}
