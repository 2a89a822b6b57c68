//! Writes the report of `node doctor --full`. It is meant to be attached to a public issue, so it
//! names no host, user, folder, token or address.

use super::{Check, Outcome};
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, write_atomic};
use obelysk_cuda::full_check::DeviceResults;
use obelysk_cuda::gpu::compile::{self, target_for_driver};
use obelysk_cuda::gpu::probe::{self, GpuInfo};
use obelysk_cuda::gpu::{libraries, nccl};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// The report's path, unless `--report` gives another.
pub(crate) const DEFAULT_PATH: &str = "obelysk-gpu-report.json";
/// Version of the report's layout. Adding a key does not change it.
const FORMAT: u32 = 1;

#[derive(Serialize)]
struct Report<'a> {
    format: u32,
    obelysk: &'static str,
    /// Whether none of the report's checks failed.
    passed: bool,
    system: System,
    /// The CUDA version that the driver supports.
    driver: Option<String>,
    nvrtc: Option<String>,
    nccl: Option<String>,
    gpus: &'a [GpuReport],
    checks: Vec<Check>,
}

/// The operating system and the CPU. What the system does not tell is `None`.
#[derive(Serialize)]
struct System {
    os: &'static str,
    distribution: Option<String>,
    architecture: &'static str,
    cpu: Option<String>,
    threads: Option<usize>,
    /// The release of NVIDIA's kernel module, such as 570.86.15.
    driver_release: Option<String>,
}

/// One GPU of the machine, whether or not it was selected.
#[derive(Serialize)]
pub(crate) struct GpuReport {
    pub ordinal: usize,
    name: String,
    architecture: u32,
    memory_bytes: usize,
    free_bytes: usize,
    compile_target: Option<String>,
    pub modules: Vec<ModuleLoad>,
    /// `None` if the GPU's kernels were not checked.
    pub measured: Option<DeviceResults>,
}

/// The time to compile and load a module of kernels.
#[derive(Serialize)]
pub(crate) struct ModuleLoad {
    pub module: &'static str,
    pub seconds: f64,
    /// Whether an earlier run had compiled the module, so that it was only loaded.
    pub from_cache: bool,
}

impl GpuReport {
    /// Describes a GPU that has not been checked yet.
    pub(crate) fn new(info: &GpuInfo, driver: Option<u32>) -> Self {
        Self {
            ordinal: info.ordinal,
            name: info.name.clone(),
            architecture: info.architecture,
            memory_bytes: info.memory,
            free_bytes: info.free,
            compile_target: driver
                .and_then(|driver| target_for_driver(info.architecture, driver).ok()),
            modules: Vec::new(),
            measured: None,
        }
    }
}

/// Writes the report to `path`.
pub(crate) fn write(
    path: &Path,
    home: &Home,
    machine: &probe::Report,
    gpus: &[GpuReport],
    checks: &[Check],
) -> Result<(), Failure> {
    let private_folders = [
        Some(home.root().to_owned()),
        Some(std::env::temp_dir()),
        std::env::home_dir(),
    ];
    let mut private_folders: Vec<PathBuf> = private_folders.into_iter().flatten().collect();
    private_folders.extend(
        libraries::loaded_paths()
            .filter_map(Path::parent)
            .map(Path::to_owned),
    );
    let redact = |check: &Check| Check {
        detail: without_folders(&check.detail, &private_folders),
        ..check.clone()
    };
    let driver = machine.driver.as_ref().ok();
    let report = Report {
        format: FORMAT,
        obelysk: env!("CARGO_PKG_VERSION"),
        passed: checks.iter().all(|check| check.outcome != Outcome::Failed),
        system: system(),
        driver: driver.map(|&version| super::gpu::cuda_version(version)),
        // The probe omits a compiler that does not suit the driver, whose version matters most.
        nvrtc: compile::version()
            .ok()
            .map(|(major, minor)| format!("{major}.{minor}")),
        nccl: driver
            .and_then(|_| nccl::version().ok())
            .map(|(major, minor)| format!("{major}.{minor}")),
        gpus,
        checks: checks.iter().map(redact).collect(),
    };
    let text = serde_json::to_string_pretty(&report)? + "\n";
    write_atomic(path, text.as_bytes())
}

/// Removes these folders from an error message, because they may contain the user's name.
fn without_folders(text: &str, folders: &[PathBuf]) -> String {
    let mut folders: Vec<_> = folders
        .iter()
        .filter(|folder| folder.parent().is_some())
        .collect();
    // A folder within another one goes first, or the end of its path would remain.
    folders.sort_by_key(|folder| std::cmp::Reverse(folder.as_os_str().len()));
    folders.into_iter().fold(text.to_owned(), |text, folder| {
        let path = folder.to_string_lossy();
        if folder.is_absolute() {
            text.replace(&*path, "FOLDER")
        } else {
            // A relative path could also be a word, so only a check's file is matched.
            text.replace(&format!("({path}/"), "(FOLDER/")
        }
    })
}

fn system() -> System {
    System {
        os: std::env::consts::OS,
        distribution: read_value("/etc/os-release", "PRETTY_NAME="),
        architecture: std::env::consts::ARCH,
        cpu: read_value("/proc/cpuinfo", "model name"),
        threads: std::thread::available_parallelism().ok().map(usize::from),
        driver_release: read_value("/sys/module/nvidia/version", ""),
    }
}

/// Returns the rest of the first line of a file that begins with `key`.
fn read_value(path: &str, key: &str) -> Option<String> {
    let text = std::fs::read_to_string(path).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(key))?;
    Some(value.trim_matches([' ', '\t', ':', '"']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_folders_are_removed_from_messages() {
        let folders = ["/home/ada", "/", ".", "/home/ada/box7", "ada"].map(PathBuf::from);
        assert_eq!(
            without_folders("cannot write /home/ada/tmp/a.bin", &folders),
            "cannot write FOLDER/tmp/a.bin"
        );
        for text in ["12.9 (/home/ada/box7/a.so)", "12.9 (ada/a.so)"] {
            assert_eq!(without_folders(text, &folders), "12.9 (FOLDER/a.so)");
        }
    }
}
