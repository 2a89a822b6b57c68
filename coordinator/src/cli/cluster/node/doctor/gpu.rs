//! Checks the NVIDIA driver, the runtime compiler and the GPUs. A machine without them proves on
//! its CPU, so a check fails only if the device was requested.

use super::Check;
use crate::cli::common::output::format_size;
use obelysk_cuda::DeviceError;
use obelysk_cuda::gpu::compile::{MIN_ARCHITECTURE, target_for_driver};
use obelysk_cuda::gpu::libraries::Kind;
use obelysk_cuda::gpu::probe::{self, GpuInfo, Report};
use obelysk_cuda::gpu::{MIN_FREE_BYTES, nccl};
use obelysk_node::DeviceChoice;

/// Remedy shown for a GPU problem when no GPU was requested.
const OPTIONAL_GPU_REMEDY: &str = "no action is needed if this node proves on its CPU";

/// Remedy shown if NCCL is missing or does not work.
pub(crate) const NCCL_REMEDY: &str = "only generation on several GPUs and split proofs use NCCL; they also \
                               work without it, but more slowly";
/// Remedy shown if NCCL can copy, but is too old to sum.
const OLD_NCCL_REMEDY: &str = "until then the GPUs generate in stages, which is slower";

/// Formats a driver's version, which CUDA encodes as `1000 * major + 10 * minor`.
pub(crate) fn cuda_version(version: u32) -> String {
    format!("{}.{}", version / 1000, version % 1000 / 10)
}

/// Adds the file that was loaded, if any, to a library's check.
fn with_file(mut check: Check, kind: Kind) -> Check {
    if let Some(path) = kind.loaded_path() {
        check.detail += &format!(" ({})", path.display());
    }
    check
}

/// Probes this machine and checks it against the `requested` device.
pub(crate) fn check_machine(requested: &DeviceChoice) -> Vec<Check> {
    let report = probe::report();
    let name_file = |check: Check| match check.name.as_str() {
        "driver" => with_file(check, Kind::Driver),
        "nvrtc" => with_file(check, Kind::Compiler),
        _ => check,
    };
    let checks = check_report(requested, &report).into_iter();
    let mut checks: Vec<Check> = checks.map(name_file).collect();
    if (0..report.gpus.len())
        .filter(|&ordinal| requested.includes(ordinal))
        .count()
        > 1
    {
        let check = match [nccl::version(), nccl::version_for_sums()] {
            [_, Ok((major, minor))] => Check::passed("nccl", format_args!("{major}.{minor}")),
            [Ok(_), Err(DeviceError::Link(reason))] => {
                Check::warned("nccl", reason, OLD_NCCL_REMEDY)
            }
            [_, Err(error)] => Check::warned("nccl", error, NCCL_REMEDY),
        };
        checks.push(with_file(check, Kind::Nccl));
    }
    checks
}

/// Converts a probe report into checks.
fn check_report(requested: &DeviceChoice, report: &Report) -> Vec<Check> {
    let is_requested = *requested != DeviceChoice::Cpu;
    let mut checks = Vec::new();
    match &report.driver {
        Ok(version) => checks.push(Check::passed(
            "driver",
            format_args!("CUDA {}", cuda_version(*version)),
        )),
        Err(DeviceError::NoDriver) if !is_requested => {
            checks.push(Check::passed(
                "driver",
                "no NVIDIA driver: this node proves on its CPU",
            ));
            return checks;
        }
        Err(DeviceError::NoDevice { .. }) if !is_requested => {
            checks.push(Check::passed(
                "driver",
                "an NVIDIA driver but no GPU: this node proves on its CPU",
            ));
            return checks;
        }
        Err(error) => checks.push(fail_or_warn(is_requested, "driver", error)),
    }
    match &report.compiler {
        Ok((major, minor)) => checks.push(Check::passed("nvrtc", format_args!("{major}.{minor}"))),
        Err(error) => checks.push(fail_or_warn(is_requested, "nvrtc", error)),
    }
    // Without a compiler that suits the driver, no GPU has a target.
    let driver = report
        .compiler
        .as_ref()
        .and(report.driver.as_ref())
        .ok()
        .copied();
    checks.extend(
        report
            .gpus
            .iter()
            .enumerate()
            .map(|(ordinal, gpu)| match gpu {
                Ok(gpu) => check_gpu(gpu, requested.includes(ordinal), driver),
                Err(error) => fail_or_warn(
                    requested.includes(ordinal),
                    &format!("cuda:{ordinal}"),
                    error,
                ),
            }),
    );
    if let DeviceChoice::Cuda(ordinals) = requested
        && report.driver.is_ok()
        && let Some(&missing) = ordinals
            .iter()
            .find(|&&requested_ordinal| requested_ordinal >= report.gpus.len())
    {
        checks.push(fail_or_warn(
            true,
            "device",
            &DeviceError::NoDevice {
                wanted: missing,
                found: report.gpus.len(),
            },
        ));
    }
    checks
}

/// Reports a GPU problem as a failure if the device was requested, and as a warning otherwise.
fn fail_or_warn(is_requested: bool, name: &str, error: &DeviceError) -> Check {
    // Every `DeviceError` message already ends with what to do.
    if is_requested {
        Check::failed(name, error, "fix this, then run the check again")
    } else {
        Check::warned(name, error, OPTIONAL_GPU_REMEDY)
    }
}

/// Checks a GPU. With a driver's version, it also checks that kernels can be compiled for both.
fn check_gpu(gpu: &GpuInfo, is_requested: bool, driver: Option<u32>) -> Check {
    let name = format!("cuda:{}", gpu.ordinal);
    if gpu.architecture < MIN_ARCHITECTURE {
        let error = DeviceError::Architecture {
            name: gpu.name.clone(),
            found: gpu.architecture,
            needed: MIN_ARCHITECTURE,
        };
        return fail_or_warn(is_requested, &name, &error);
    }
    let free = format_size(gpu.free as u64);
    let memory = format_size(gpu.memory as u64);
    if gpu.free < MIN_FREE_BYTES {
        return fail_or_warn(
            is_requested,
            &name,
            &DeviceError::Occupied {
                name: gpu.name.clone(),
                free: gpu.free,
            },
        );
    }
    let mut detail = format!(
        "{}, sm_{}, {free} of {memory} free",
        gpu.name, gpu.architecture
    );
    if let Some(driver) = driver {
        match target_for_driver(gpu.architecture, driver) {
            Ok(target) => detail += &format!(", compiled for {target}"),
            Err(error) => return fail_or_warn(is_requested, &name, &error),
        }
    }
    Check::passed(name, detail)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::cluster::node::doctor::Outcome;

    fn gpu(ordinal: usize, architecture: u32) -> Result<GpuInfo, DeviceError> {
        Ok(GpuInfo {
            ordinal,
            name: "some GPU".to_owned(),
            architecture,
            memory: 24 << 30,
            free: 20 << 30,
        })
    }

    fn outcomes(requested: &DeviceChoice, report: &Report) -> Vec<(String, Outcome)> {
        check_report(requested, report)
            .into_iter()
            .map(|check| (check.name, check.outcome))
            .collect()
    }

    #[test]
    fn occupied_gpu_fails_if_requested_and_warns_otherwise() {
        let full = GpuInfo {
            free: 1 << 20,
            ..gpu(0, 90).unwrap()
        };
        assert_eq!(
            [true, false].map(|is_requested| check_gpu(&full, is_requested, None).outcome),
            [Outcome::Failed, Outcome::Warned]
        );
    }

    #[test]
    fn only_requested_devices_fail() {
        let no_driver = Report {
            driver: Err(DeviceError::NoDriver),
            compiler: Err(DeviceError::NoCompiler),
            gpus: Vec::new(),
        };
        let line = |name: &str, outcome| (name.to_owned(), outcome);
        assert_eq!(
            outcomes(&DeviceChoice::Cpu, &no_driver),
            [line("driver", Outcome::Passed)]
        );
        let failed = [
            line("driver", Outcome::Failed),
            line("nvrtc", Outcome::Failed),
        ];
        assert_eq!(outcomes(&DeviceChoice::Cuda(vec![0]), &no_driver), failed);
        // Two GPUs, one of them too old, and no compiler.
        let two_gpus = Report {
            driver: Ok(12_080),
            compiler: Err(DeviceError::NoCompiler),
            gpus: vec![gpu(0, 90), gpu(1, 61)],
        };
        let gpu_lines = |second| vec![line("cuda:0", Outcome::Passed), line("cuda:1", second)];
        let expected = |nvrtc, second| {
            [
                vec![line("driver", Outcome::Passed), line("nvrtc", nvrtc)],
                gpu_lines(second),
            ]
            .concat()
        };
        assert_eq!(
            outcomes(&DeviceChoice::Cpu, &two_gpus),
            expected(Outcome::Warned, Outcome::Warned)
        );
        for choice in [
            DeviceChoice::Cuda(vec![1]),
            DeviceChoice::Cuda(vec![0, 1]),
            DeviceChoice::AllGpus,
        ] {
            assert_eq!(
                outcomes(&choice, &two_gpus),
                expected(Outcome::Failed, Outcome::Failed),
                "{choice:?}"
            );
        }
        let mut with_missing_device = expected(Outcome::Failed, Outcome::Warned);
        with_missing_device.push(line("device", Outcome::Failed));
        assert_eq!(
            outcomes(&DeviceChoice::Cuda(vec![0, 2]), &two_gpus),
            with_missing_device
        );
    }
}
