//! Implements `node doctor --full`, which runs every kernel of the selected GPUs against the CPU.

use super::report::{self, GpuReport, ModuleLoad};
use super::{Check, Outcome, gpu};
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size};
use obelysk_cuda::estimate::TimeRange;
use obelysk_cuda::full_check::{self, CheckError, CheckResult, DefaultProof, DeviceResults};
use obelysk_cuda::gpu::probe::{self, GpuInfo};
use obelysk_cuda::gpu::{Gpu, nccl};
use obelysk_cuda::metered::Metered;
use obelysk_cuda::{CudaBackend, Device as _, DeviceError, generation, source};
use obelysk_node::DeviceChoice;
use std::path::Path;
use std::time::Instant;

const WRONG_RESULT_REMEDY: &str =
    "do not use this GPU; attach the report to an issue, and try another driver or NVRTC";
const DEVICE_REMEDY: &str = "fix this, then run the check again";

/// Checks the machine and its selected GPUs, and adds the results to `checks`. The report has only
/// these results, because the other checks name folders and addresses.
pub(crate) fn run(
    out: &Out,
    home: &Home,
    requested: &DeviceChoice,
    report_path: &Path,
    checks: &mut Vec<Check>,
) -> Result<(), Failure> {
    let machine = probe::report();
    let mut gpu_checks = gpu::check_machine(requested);
    let mut reports = Vec::new();
    let mut opened = Vec::new();
    let spinner = out.spinner("checking the GPUs");
    for info in machine.gpus.iter().flatten() {
        let mut report = GpuReport::new(info, machine.driver.as_ref().ok().copied());
        if requested.includes(info.ordinal) && is_usable(info, &gpu_checks) {
            let name = format!("cuda:{} compile", info.ordinal);
            spinner.set_message(name.clone());
            match open(info.ordinal, &home.kernel_cache(), &mut report.modules) {
                Ok(gpu) => {
                    gpu_checks.push(Check::passed(name, describe_loads(&report.modules)));
                    opened.push((reports.len(), gpu));
                }
                Err(error) => gpu_checks.push(Check::failed(name, error, DEVICE_REMEDY)),
            }
        }
        reports.push(report);
    }
    let (indices, mut gpus): (Vec<usize>, Vec<Gpu>) = opened.into_iter().unzip();
    if gpus.len() > 1 {
        gpu_checks.push(check_link(&mut gpus));
    }
    let backends: Vec<_> = gpus
        .into_iter()
        .map(|gpu| CudaBackend::new(Metered::new(gpu)))
        .collect();
    for (index, backend) in indices.into_iter().zip(&backends) {
        let report = &mut reports[index];
        let prefix = format!("cuda:{}", report.ordinal);
        let on_start = |name| spinner.set_message(format!("{prefix} {name}"));
        let results = full_check::check_device(backend, &on_start);
        gpu_checks.extend(to_checks(&prefix, &results.checks, Some(&results)));
        report.measured = Some(results);
    }
    if let [first, others @ ..] = backends.as_slice()
        && !others.is_empty()
    {
        let on_start = |name| spinner.set_message(format!("group {name}"));
        let results = full_check::check_group(&first.with_peers(others), &on_start);
        gpu_checks.extend(to_checks("group", &results, None));
    }
    spinner.finish_and_clear();
    let written = report::write(report_path, home, &machine, &reports, &gpu_checks);
    checks.extend(gpu_checks);
    written
}

/// Returns whether the driver, the compiler and this GPU have passed their own checks.
fn is_usable(info: &GpuInfo, checks: &[Check]) -> bool {
    let names = ["driver", "nvrtc", &format!("cuda:{}", info.ordinal)];
    !checks
        .iter()
        .any(|check| check.outcome == Outcome::Failed && names.contains(&check.name.as_str()))
}

/// Opens a GPU and compiles all its modules, and records how long each takes.
fn open(ordinal: usize, cache: &Path, loads: &mut Vec<ModuleLoad>) -> Result<Gpu, DeviceError> {
    let gpu = time_load("built-in", cache, loads, || Gpu::open(ordinal, cache, None))?;
    for (module, text) in [
        ("poseidon", source::poseidon_text()),
        ("generation", generation::text()),
        ("tiling", source::tiling_text()),
    ] {
        time_load(module, cache, loads, || gpu.compile(text))?;
    }
    Ok(gpu)
}

fn time_load<T>(
    module: &'static str,
    cache: &Path,
    loads: &mut Vec<ModuleLoad>,
    load: impl FnOnce() -> Result<T, DeviceError>,
) -> Result<T, DeviceError> {
    let cached_files = || std::fs::read_dir(cache).map_or(0, Iterator::count);
    let files_before = cached_files();
    let started = Instant::now();
    let loaded = load()?;
    loads.push(ModuleLoad {
        module,
        seconds: started.elapsed().as_secs_f64(),
        // Compiling adds a file to the cache.
        from_cache: files_before > 0 && cached_files() == files_before,
    });
    Ok(loaded)
}

fn describe_loads(loads: &[ModuleLoad]) -> String {
    let describe = |load: &ModuleLoad| {
        let source = if load.from_cache { " (cached)" } else { "" };
        format!("{} {:.1} s{source}", load.module, load.seconds)
    };
    loads.iter().map(describe).collect::<Vec<_>>().join(", ")
}

fn check_link(gpus: &mut [Gpu]) -> Check {
    match nccl::link(gpus) {
        Ok(()) => Check::passed("group link", "the GPUs copy directly, with NCCL"),
        Err(error) => Check::warned("group link", error, gpu::NCCL_REMEDY),
    }
}

/// Converts the results of one GPU, or of the group, into lines whose names begin with `prefix`.
fn to_checks(prefix: &str, results: &[CheckResult], device: Option<&DeviceResults>) -> Vec<Check> {
    let to_check = |result: &CheckResult| {
        let name = format!("{prefix} {}", result.name);
        let check = match &result.error {
            None => Check::passed(name, describe_success(result, device)),
            Some(error) => {
                let suspects = full_check::suspects(result, results);
                let mut detail = error.to_string();
                if !suspects.is_empty() {
                    detail += &format!("; suspected kernels: {}", suspects.join(", "));
                }
                Check::failed(name, detail, remedy(error))
            }
        };
        Check {
            kernels: result.kernels.iter().copied().collect(),
            seconds: Some(result.seconds),
            ..check
        }
    };
    results.iter().map(to_check).collect()
}

fn remedy(error: &CheckError) -> &'static str {
    match error {
        CheckError::Device(_) => DEVICE_REMEDY,
        CheckError::Lost => "see the first check that failed",
        CheckError::NeverLaunched(_) => {
            "a failed check may have stopped before these kernels; if none failed, report this"
        }
        _ => WRONG_RESULT_REMEDY,
    }
}

fn describe_times(proof: &DefaultProof) -> String {
    let mut text = format!(
        "same as the CPU: a group takes {:.0} ms ({:.0} ms on the GPU)",
        proof.measured.wall_seconds * 1e3,
        proof.measured.gpu_seconds * 1e3
    );
    if let Some((gpu, estimate)) = proof.estimated_for.zip(proof.estimated) {
        let range = TimeRange::new(estimate.low.wall_seconds, estimate.high_wall_seconds);
        text += &format!("; the estimate for {gpu} is {range}");
    }
    text
}

fn describe_success(result: &CheckResult, device: Option<&DeviceResults>) -> String {
    let per_second = |bytes: f64| format!("{}/s", format_size(bytes as u64));
    let rates = device.and_then(|device| device.rates);
    let uploads = device.and_then(|device| device.uploads);
    match (result.name, rates, uploads, device) {
        (full_check::RATES_CHECK, Some(rates), ..) => {
            let rates = rates.per_second;
            format!(
                "copies {}; per second {:.2e} multiplications, {:.2e} int8 products, {:.2e} hashes",
                per_second(rates.copy_bytes),
                rates.multiplications,
                rates.tensor_products.unwrap_or(rates.dot_products),
                rates.hashes
            )
        }
        (full_check::UPLOADS_CHECK, _, Some(uploads), _) => format!(
            "{}, and {} beside kernels",
            per_second(uploads.ordered_bytes_per_second),
            per_second(uploads.overlapped_bytes_per_second)
        ),
        (
            full_check::DEFAULT_PROOF_CHECK,
            ..,
            Some(DeviceResults {
                default_proof: Some(proof),
                ..
            }),
        ) => describe_times(proof),
        (full_check::COVERAGE_CHECK, .., Some(device)) => format!(
            "all {} kernels for this architecture were launched",
            full_check::all_kernels().len() - device.kernels_for_other_gpus.len()
        ),
        _ => format!(
            "same as the CPU: {} kernels, {:.1} s",
            result.kernels.len(),
            result.seconds
        ),
    }
}
