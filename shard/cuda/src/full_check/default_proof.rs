//! Proves a random model with the rows and spans of a default registration, and times its group of
//! layers beside the cost model's estimate.

use super::proofs::{MANIFEST, TOY_SECURITY};
use super::{CheckError, CheckedBackend, Rates, all_kernels, ensure_equal};
use crate::estimate::layer_times::{RUNS, Size};
use crate::estimate::{GpuSpec, SampleGroup, prove_group_alone};
use crate::metered::Times;
use crate::{CudaBackend, Device};
use obelysk_model::WeightSource;
use obelysk_model::infer::generate_batch;
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_shard::job::{LoadedModel, forward_state};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::prove;
use obelysk_shard::registration::register_groups;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Instant;

/// Multiplications per second below which a device gets a toy. Any real GPU is far above this, and
/// an emulated one would need hours for the full size.
const MIN_GPU_RATE: f64 = 2e10;

/// The model and the text that are proved.
#[derive(Clone, Copy, Debug, Serialize)]
struct Workload {
    /// The shape, as `obelysk bench layer --shape` takes it.
    shape: &'static str,
    /// Layers of the model, of which one group is proved.
    model_layers: u32,
    vocab: u32,
    tokens: u32,
    /// Whether the queries and the grinding are those of a real registration.
    is_secure: bool,
}

/// The layers of SmolLM2-135M, in their lean form, with a short last block.
const FULL: Workload = Workload {
    shape: "576,9,3,64,1536",
    model_layers: 30,
    vocab: 1024,
    tokens: 200,
    is_secure: true,
};
const TOY: Workload = Workload {
    shape: "32,2,1,16,32",
    model_layers: 1,
    vocab: 16,
    tokens: 2,
    is_secure: false,
};

impl Workload {
    fn sample(&self) -> Result<SampleGroup, CheckError> {
        let shape: Shape = self.shape.parse().map_err(CheckError::stopped)?;
        let shape = Shape {
            layers: self.model_layers,
            vocab: self.vocab,
            ..shape
        };
        let build = |shape: &Shape| Ok(RandomModel::int16(shape, 1).with_context(self.tokens + 1));
        SampleGroup::new(&shape, self.vocab, &build).map_err(CheckError::stopped)
    }

    fn input(&self, sample: &dyn WeightSource) -> Result<PublicInput, CheckError> {
        let mut ids: Vec<u32> = (0..self.tokens).collect();
        let completions = generate_batch(sample.descriptor(), sample, &[&ids], 1, &[]);
        ids.extend(completions.map_err(CheckError::stopped)?.concat());
        Ok(PublicInput {
            ids,
            sequences: vec![Sequence::greedy(self.tokens, 1)],
            output: Vec::new(),
        })
    }
}

/// The time to commit and prove a group whose weights are resident.
#[derive(Clone, Copy, Debug, Serialize)]
#[non_exhaustive]
pub struct GroupTimes {
    /// Time in kernels and copies, by the GPU's clock.
    pub gpu_seconds: f64,
    /// Time by the host's clock.
    pub wall_seconds: f64,
}

/// The times of the default proof's group of layers.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct DefaultProof {
    #[serde(flatten)]
    workload: Workload,
    /// Number of layers in the group.
    pub layers: usize,
    /// The times on this device.
    pub measured: GroupTimes,
    /// The GPU that [`Self::estimated`] assumes.
    pub estimated_for: Option<&'static str>,
    /// The cost model's times for that GPU.
    pub estimated: Option<GroupEstimate>,
}

/// The time of all launches of one kernel in the default proof's group of layers.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct KernelTimes {
    /// Number of launches on this device.
    pub launches: usize,
    /// Their time by the GPU's clock.
    pub measured_seconds: f64,
}

/// The cost model's times for a group, which are those of `bench fleet` for such layers.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct GroupEstimate {
    /// The low end of the estimate.
    #[serde(flatten)]
    pub low: GroupTimes,
    /// The high end of the wall time.
    pub high_wall_seconds: f64,
}

impl GroupEstimate {
    /// Scales the table's first run, whose text is the nearest to this check's in length.
    fn new(spec: &GpuSpec, layer: Size, layers: usize) -> Option<Self> {
        let run = RUNS.first()?;
        let times = run.gpus.get(&spec.name)?.scaled(run.layer, layer);
        let wall_seconds = layers as f64 * times.low.total();
        Some(Self {
            low: GroupTimes {
                gpu_seconds: times.kernel_share * wall_seconds,
                wall_seconds,
            },
            high_wall_seconds: layers as f64 * times.high.total(),
        })
    }
}

/// Compares the whole proof with the CPU's, and then times its group of layers.
pub(super) fn check<D: Device>(
    gpu: &CheckedBackend<D>,
    rates: Option<Rates>,
) -> Result<(DefaultProof, BTreeMap<&'static str, KernelTimes>), CheckError> {
    let is_fast = rates.is_some_and(|rates| rates.per_second.multiplications >= MIN_GPU_RATE);
    let workload = if is_fast { FULL } else { TOY };
    let sample = workload.sample()?;
    let input = workload.input(&sample)?;
    let security = if workload.is_secure {
        SecurityParams::standard(sample.descriptor().blowup_log())
    } else {
        TOY_SECURITY
    };
    let folder = tempfile::tempdir().map_err(CheckError::stopped)?;
    let dir = folder.path();
    let cpu = Simd::default();
    let registered = register_groups::<Blake2s, _>(
        &cpu,
        &sample,
        sample.groups(),
        security,
        MANIFEST,
        dir,
        &|_| (),
    )
    .map_err(CheckError::stopped)?;
    let on_cpu =
        LoadedModel::<Blake2s, Simd>::new(registered.clone(), sample.clone(), dir.to_owned());
    let on_gpu =
        LoadedModel::<Blake2s, CudaBackend<_>>::new(registered, sample.clone(), dir.to_owned());
    let (expected, _) = prove(&cpu, &on_cpu, &input).map_err(CheckError::stopped)?;
    let (found, _) = prove(gpu, &on_gpu, &input).map_err(CheckError::stopped)?;
    ensure_equal("a proof", found.write(), expected.write())?;

    // The proof above has compiled the kernels and uploaded the weights, so neither is timed.
    let state = forward_state(&sample, &input, 0, &[]).map_err(CheckError::stopped)?;
    let prove_layers = || {
        let state = state.clone().unwrap_or_default();
        let started = Instant::now();
        prove_group_alone(
            gpu,
            &on_gpu,
            &input.clone().into(),
            SampleGroup::INDEX,
            state,
            &|_| (),
        )
        .map(|()| started.elapsed().as_secs_f64())
        .map_err(CheckError::stopped)
    };
    gpu.device().start();
    let metered_seconds = prove_layers();
    let times = gpu.device().stop()?;
    let gpu_seconds = times.values().map(|calls| calls.seconds).sum();
    let metered_seconds = metered_seconds?;
    // Timing each kernel slows a real GPU down, so its wall time takes another run.
    let wall_seconds = if is_fast {
        prove_layers()?
    } else {
        metered_seconds
    };
    let layers = sample.descriptor().layer_count();
    let layer = Size::of_average_layer(&on_gpu.registered, &input).map_err(CheckError::stopped)?;
    let facts = gpu.device().facts();
    let spec = GpuSpec::of_device_or_reference(&facts.name, facts.architecture);
    let proof = DefaultProof {
        workload,
        layers,
        measured: GroupTimes {
            gpu_seconds,
            wall_seconds,
        },
        estimated_for: spec.map(|spec| spec.name.as_str()),
        estimated: spec.and_then(|spec| GroupEstimate::new(spec, layer, layers)),
    };
    Ok((proof, times_by_kernel(&times)))
}

/// Adds up each kernel's launches in all phases, and leaves out the copies.
fn times_by_kernel(times: &Times) -> BTreeMap<&'static str, KernelTimes> {
    let kernels = all_kernels();
    let mut sums = BTreeMap::<_, KernelTimes>::new();
    for (&(_, name), calls) in times.iter().filter(|((_, name), _)| kernels.contains(name)) {
        let sum = sums.entry(name).or_default();
        sum.launches += calls.count;
        sum.measured_seconds += calls.seconds;
    }
    sums
}
