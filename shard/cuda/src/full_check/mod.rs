//! Runs every kernel of a device against the CPU, and measures the device. The
//! [self-test](crate::self_test) at start-up covers only a few kernels; this check is for a machine
//! that is used for the first time.
//!
//! The inputs are small and seeded, so the check finds code that a driver, a compiler or an
//! architecture gets wrong. It is not a test of the GPU's memory.

mod default_proof;
mod gathering;
mod group;
mod indices;
mod kernels;
mod lookups;
mod proofs;
mod rates;

pub use default_proof::{DefaultProof, GroupEstimate, GroupTimes, KernelTimes};
pub use indices::indexed_scores;
pub use rates::{Rates, UploadRates};

use crate::device::{Device, DeviceError, DeviceInfo, is_responsive};
use crate::metered::Metered;
use crate::{CudaBackend, generation, source};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

/// Name of the check that measures [`DeviceResults::rates`].
pub const RATES_CHECK: &str = "peak rates";
/// Name of the check that measures [`DeviceResults::uploads`].
pub const UPLOADS_CHECK: &str = "uploads";
/// Name of the check that measures [`DeviceResults::default_proof`].
pub const DEFAULT_PROOF_CHECK: &str = "default proof";
/// Name of the last check, which fails if a kernel was never launched.
pub const COVERAGE_CHECK: &str = "every kernel";

/// Kernels that only GPUs with int8 tensor cores use.
const TENSOR_CORE_KERNELS: [&str; 5] = [
    "multiply_expert_tiles",
    "multiply_narrow",
    "multiply_tiled",
    "multiply_wide",
    "tensor_rate",
];
/// Kernels that only GPUs without them use.
const FALLBACK_KERNELS: [&str; 1] = ["multiply_plain"];

/// The reason why a check failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckError {
    /// The device's result is wrong.
    #[error("the result differs from the CPU's ({0})")]
    Differs(&'static str),
    /// The device failed.
    #[error(transparent)]
    Device(DeviceError),
    /// A step returned an error or panicked, which wrong values from the device can also cause.
    #[error("stopped early: {0}")]
    Stopped(String),
    /// An earlier check left the device unusable.
    #[error("not run, because the GPU no longer responds")]
    Lost,
    /// No check reached these kernels.
    #[error("never launched: {}", .0.join(", "))]
    NeverLaunched(Vec<&'static str>),
}

impl From<DeviceError> for CheckError {
    fn from(error: DeviceError) -> Self {
        match error {
            DeviceError::Differs { what, .. } => Self::Differs(what),
            other => Self::Device(other),
        }
    }
}

impl CheckError {
    fn stopped(cause: impl std::fmt::Display) -> Self {
        Self::Stopped(cause.to_string())
    }
}

/// The result of one check.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CheckResult {
    /// What was checked.
    pub name: &'static str,
    /// Why the check failed, or `None` if it passed.
    pub error: Option<CheckError>,
    /// The kernels that the check launched.
    pub kernels: BTreeSet<&'static str>,
    /// The duration, including the CPU's part.
    pub seconds: f64,
}

/// The results of all checks of one device.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct DeviceResults {
    /// The checks, in the order in which they ran.
    #[serde(skip)]
    pub checks: Vec<CheckResult>,
    /// The peak rates, unless their check failed.
    pub rates: Option<Rates>,
    /// The bandwidth of uploads, unless its check failed.
    pub uploads: Option<UploadRates>,
    /// The times of a proof with layer groups, unless its check failed.
    pub default_proof: Option<DefaultProof>,
    /// The time of each kernel in that proof's group of layers.
    pub kernel_times: BTreeMap<&'static str, KernelTimes>,
    /// Kernels that are meant for other architectures, and are therefore not launched.
    pub kernels_for_other_gpus: &'static [&'static str],
}

/// A backend that records which kernels it launches.
pub type CheckedBackend<D> = CudaBackend<Metered<D>>;

/// Runs all checks on a single device. `on_start` receives the name of each check as it begins.
pub fn check_device<D: Device>(
    backend: &CheckedBackend<D>,
    on_start: &dyn Fn(&'static str),
) -> DeviceResults {
    let mut runner = Runner::new(backend, on_start);
    runner.run("self-test", kernels::self_test);
    runner.run("vectors", kernels::vectors);
    runner.run("codewords", kernels::codewords);
    runner.run("opened symbols", kernels::opened_symbols);
    runner.run("matrices", kernels::matrices);
    runner.run("thresholds", kernels::thresholds);
    runner.run("sparse runs", kernels::sparse_runs);
    runner.run("range checks", lookups::range_checks);
    runner.run("columns", kernels::columns);
    runner.run("registration", kernels::registration);
    runner.run("poseidon", kernels::poseidon);
    runner.run("joint trees", kernels::joint_trees);
    runner.run("generation", kernels::generation);
    runner.run("gathered weights", gathering::gathered_weights);
    runner.run("int16 proof", proofs::int16);
    runner.run("layer features", proofs::layer_features);
    runner.run("dense block", proofs::dense_block);
    runner.run("continued proof", proofs::continued);
    runner.run("indexed scores", indexed_scores);
    runner.run("hidden proof", proofs::hidden);
    runner.run("encoder proof", proofs::encoder_in_tiles);
    let rates = runner.run(RATES_CHECK, rates::peak_rates);
    let uploads = runner.run(UPLOADS_CHECK, |gpu| rates::uploads(gpu.device(), rates));
    let (default_proof, kernel_times) = runner
        .run(DEFAULT_PROOF_CHECK, |gpu| default_proof::check(gpu, rates))
        .unzip();
    let mut checks = runner.results;
    let kernels_for_other_gpus = kernels_for_other_gpus(&backend.device().facts());
    checks.push(check_coverage(&checks, kernels_for_other_gpus));
    DeviceResults {
        checks,
        rates,
        uploads,
        default_proof,
        kernel_times: kernel_times.unwrap_or_default(),
        kernels_for_other_gpus,
    }
}

/// Checks copies between all devices of a [group](CudaBackend::with_peers), a proof that is split
/// across them, and generation on all of them: in stages, and tensor-parallel if NCCL links them.
pub fn check_group<D: Device>(
    group: &CheckedBackend<D>,
    on_start: &dyn Fn(&'static str),
) -> Vec<CheckResult> {
    let is_linked = (group.devices().skip(1)).all(|peer| peer.reaches(group.device()));
    let mut runner = Runner::new(group, on_start);
    runner.run("copies", group::copies);
    runner.run("split proof", |group| {
        proofs::int16(&group.with_shard_threshold(group::SHARD_THRESHOLD_LOG))
    });
    runner.run("generation in stages", |group| {
        group::generation(group, generation::Parallelism::Pipeline)
    });
    if is_linked {
        runner.run("tensor-parallel generation", |group| {
            group::generation(group, generation::Parallelism::Tensor)
        });
    }
    runner.run("gathered weights", |group| {
        gathering::gathered_weights(&group.with_shard_threshold(group::SHARD_THRESHOLD_LOG))
    });
    runner.results
}

/// Returns the names of the kernels of all modules.
#[must_use]
pub fn all_kernels() -> BTreeSet<&'static str> {
    let built_in = source::kernels().keys().copied();
    built_in
        .chain(source::declarations(source::poseidon_text()).into_keys())
        .chain(source::declarations(source::tiling_text()).into_keys())
        .chain(generation::kernel_names())
        .collect()
}

/// Returns the kernels that are most likely to have made `failed` fail: those that no check that
/// passed has launched, or else all of its kernels.
#[must_use]
pub fn suspects(failed: &CheckResult, checks: &[CheckResult]) -> Vec<&'static str> {
    let has_passed = |kernel: &&str| {
        checks
            .iter()
            .any(|check| check.error.is_none() && check.kernels.contains(kernel))
    };
    let (passed, unproven): (Vec<_>, Vec<_>) = failed.kernels.iter().copied().partition(has_passed);
    if unproven.is_empty() {
        passed
    } else {
        unproven
    }
}

const fn kernels_for_other_gpus(info: &DeviceInfo) -> &'static [&'static str] {
    if info.has_tensor_cores() {
        &FALLBACK_KERNELS
    } else {
        &TENSOR_CORE_KERNELS
    }
}

/// Fails if a kernel that this device can use was launched by none of the checks.
fn check_coverage(checks: &[CheckResult], for_other_gpus: &[&str]) -> CheckResult {
    let missing: Vec<_> = all_kernels()
        .into_iter()
        .filter(|kernel| !for_other_gpus.contains(kernel))
        .filter(|kernel| !checks.iter().any(|check| check.kernels.contains(kernel)))
        .collect();
    CheckResult {
        name: COVERAGE_CHECK,
        error: (!missing.is_empty()).then_some(CheckError::NeverLaunched(missing)),
        kernels: BTreeSet::new(),
        seconds: 0.0,
    }
}

fn ensure_equal<T: PartialEq>(what: &'static str, device: T, cpu: T) -> Result<(), CheckError> {
    if device == cpu {
        Ok(())
    } else {
        Err(CheckError::Differs(what))
    }
}

/// Runs checks so that the failure of one does not affect the next.
struct Runner<'a, D: Device> {
    backend: &'a CheckedBackend<D>,
    on_start: &'a dyn Fn(&'static str),
    results: Vec<CheckResult>,
    is_lost: bool,
}

impl<'a, D: Device> Runner<'a, D> {
    fn new(backend: &'a CheckedBackend<D>, on_start: &'a dyn Fn(&'static str)) -> Self {
        Self {
            backend,
            on_start,
            results: Vec::new(),
            is_lost: false,
        }
    }

    /// Records the result of a check, and returns its measurement if it passed.
    fn run<T>(
        &mut self,
        name: &'static str,
        check: impl FnOnce(&CheckedBackend<D>) -> Result<T, CheckError>,
    ) -> Option<T> {
        (self.on_start)(name);
        let started = Instant::now();
        let outcome = if self.is_lost {
            Err(CheckError::Lost)
        } else {
            // This backend has empty caches, so it inherits no table from a wrong kernel.
            let backend = self.backend.with_memory_limit(usize::MAX);
            catch_failure(|| {
                let measurement = check(&backend)?;
                // A fault of a queued kernel belongs to this check, not to the next.
                backend.devices().try_for_each(Device::synchronise)?;
                Ok(measurement)
            })
        };
        self.is_lost =
            self.is_lost || (outcome.is_err() && !self.backend.devices().all(is_responsive));
        let devices = self.backend.devices();
        self.results.push(CheckResult {
            name,
            error: outcome.as_ref().err().cloned(),
            kernels: devices.flat_map(Metered::take_launched).collect(),
            seconds: started.elapsed().as_secs_f64(),
        });
        outcome.ok()
    }
}

/// Like [`crate::attempt`], but also catches panics: host code may be given impossible values.
fn catch_failure<T>(check: impl FnOnce() -> Result<T, CheckError>) -> Result<T, CheckError> {
    catch_unwind(AssertUnwindSafe(check)).unwrap_or_else(|payload| {
        if let Some(error) = payload.downcast_ref::<DeviceError>() {
            return Err(error.clone().into());
        }
        let message = payload.downcast_ref::<String>().map(String::as_str);
        let message = message.or_else(|| payload.downcast_ref::<&str>().copied());
        Err(CheckError::stopped(message.unwrap_or("a panic")))
    })
}
