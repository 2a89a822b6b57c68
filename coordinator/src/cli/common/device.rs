//! Opens the GPUs selected on the command line. This happens before any work starts, so that a
//! missing GPU or driver is reported immediately, with exit code 2.

use super::exit::Failure;
use super::home::Home;
use super::output::{Out, format_size};
use crate::cli::args::DeviceArgs;
use obelysk_cuda::gpu::{Gpu, probe};
use obelysk_cuda::{Device as _, DeviceError};
use obelysk_runtime::proving::device;
use obelysk_sdk::{DeviceChoice, Prover};
use std::path::Path;

/// The PCI vendor id of NVIDIA, and the beginning of the class of GPUs, as Linux prints them.
const NVIDIA_VENDOR: &str = "0x10de";
const GPU_CLASS: &str = "0x03";

/// Parses the device selected by the options.
pub(crate) fn parse_choice(args: &DeviceArgs) -> Result<DeviceChoice, Failure> {
    let device = args
        .device
        .as_deref()
        .map_or(Ok(DeviceChoice::Cpu), str::parse)
        .map_err(Failure::input)?;
    if args.gpu_only && device == DeviceChoice::Cpu {
        return Err(Failure::input(
            "--gpu-only needs a GPU: give --device cuda, or remove --gpu-only",
        ));
    }
    Ok(device)
}

/// Opens the selected GPUs, if any. Their compiled kernels are cached in the home folder.
pub(crate) fn open(home: &Home, device: &DeviceChoice) -> Result<Vec<Gpu>, Failure> {
    Ok(device.open(&home.kernel_cache())?)
}

/// Open GPUs, with the index of each.
#[derive(Default)]
pub(crate) struct OpenGpus {
    pub indices: Vec<usize>,
    pub gpus: Vec<Gpu>,
}

/// Opens the requested GPUs. Without a request, it opens those that are usable, and says what is wrong
/// with any others.
pub(crate) fn open_usable(
    out: &Out,
    home: &Home,
    requested: Option<&DeviceChoice>,
) -> Result<OpenGpus, Failure> {
    if let Some(device) = requested {
        let gpus = open(home, device)?;
        let indices = match device {
            DeviceChoice::Cuda(indices) => indices.clone(),
            _ => (0..gpus.len()).collect(),
        };
        return Ok(OpenGpus { indices, gpus });
    }
    let warn_of_cpu = |error: &DeviceError| {
        out.warn_on_stderr(&format!(
            "this machine's GPU cannot be used, so the CPU does all the work: {error}"
        ));
    };
    let count = probe::gpus().unwrap_or_else(|error| {
        if expects_gpu(&error) {
            warn_of_cpu(&error);
        }
        0
    });
    let mut usable = OpenGpus::default();
    let mut failures = Vec::new();
    for index in 0..count {
        match DeviceChoice::Cuda(vec![index]).open(&home.kernel_cache()) {
            Ok(gpus) => {
                usable.indices.push(index);
                usable.gpus.extend(gpus);
            }
            Err(error) => failures.push((index, error)),
        }
    }
    if usable.gpus.is_empty() {
        // A missing compiler fails every GPU alike.
        failures.dedup_by(|(_, a), (_, b)| a == b);
        failures.iter().for_each(|(_, error)| warn_of_cpu(error));
    } else {
        for (index, error) in failures {
            out.warn_on_stderr(&format!("cuda:{index} is left out: {error}"));
        }
    }
    Ok(usable)
}

/// Returns whether the user has a reason to expect a GPU, although the driver offers none.
fn expects_gpu(error: &DeviceError) -> bool {
    match error {
        DeviceError::NoDevice { .. } if std::env::var_os("CUDA_VISIBLE_DEVICES").is_some() => false,
        // A container or a service may have been denied the GPU.
        DeviceError::NoDriver | DeviceError::NoDevice { .. } => {
            has_nvidia_gpu(Path::new("/sys/bus/pci/devices"))
        }
        _ => true,
    }
}

/// Returns whether this folder of PCI devices lists an NVIDIA GPU.
fn has_nvidia_gpu(folder: &Path) -> bool {
    let mut devices = std::fs::read_dir(folder).into_iter().flatten().flatten();
    devices.any(|device| {
        let starts_with = |file, prefix| {
            std::fs::read_to_string(device.path().join(file)).is_ok_and(|it| it.starts_with(prefix))
        };
        starts_with("vendor", NVIDIA_VENDOR) && starts_with("class", GPU_CLASS)
    })
}

/// Says what the GPUs of a command that keeps running do, if it has any.
pub(crate) fn print_use(out: &Out, count: usize, work: &str) {
    match count {
        0 => {}
        1 => out.field("device", format_args!("{work} on 1 GPU")),
        _ => out.field("device", format_args!("{work} on {count} GPUs")),
    }
}

/// Prints each GPU's name, architecture and memory.
pub(crate) fn print_gpus(out: &Out, gpus: &[Gpu]) {
    for gpu in gpus {
        out.field("GPU", device::describe(gpu));
    }
}

/// Prints the size and the usable memory of a node's group, if it has several GPUs. Segments are
/// divided evenly, so the GPU with the least memory sets the limit for all.
pub(crate) fn print_group(out: &Out, node: &str, gpus: &[Gpu]) {
    let count = gpus.len();
    if count < 2 {
        return;
    }
    let smallest_budget = gpus.iter().map(|gpu| gpu.facts().budget).min();
    let memory = format_size((count * smallest_budget.unwrap_or(0)) as u64);
    out.field(
        "GPU group",
        format_args!("{node} splits segments across {count} GPUs, with {memory} in all"),
    );
}

/// Enables direct copies between the GPUs of one proof or one node, or prints why that is not
/// possible.
pub(crate) fn connect_gpus(out: &Out, gpus: &mut [Gpu]) {
    print_link(out, device::link(out, gpus));
}

/// Prints the library that copies between GPUs, if there is one.
pub(crate) fn print_link(out: &Out, library: Option<String>) {
    if let Some(library) = library {
        out.field("between GPUs", library);
    }
}

/// Opens a prover on the selected device, and prints its GPUs.
pub(crate) fn open_prover(
    out: &Out,
    sdk: &obelysk_sdk::Home,
    args: &DeviceArgs,
) -> Result<Prover, Failure> {
    let prover = sdk.prover(parse_choice(args)?)?.gpu_only(args.gpu_only);
    prover.gpus().iter().for_each(|gpu| out.field("GPU", gpu));
    Ok(prover)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gpu_of_nvidia_counts() {
        let folder = tempfile::tempdir().unwrap();
        let has_gpu_with = |name: &str, vendor: &str, class: &str| {
            let device = folder.path().join(name);
            std::fs::create_dir(&device).unwrap();
            std::fs::write(device.join("vendor"), vendor).unwrap();
            std::fs::write(device.join("class"), class).unwrap();
            has_nvidia_gpu(folder.path())
        };
        assert!(!has_gpu_with("display", "0x1a03\n", "0x030000\n"));
        assert!(!has_gpu_with("bridge", "0x10de\n", "0x068000\n"));
        assert!(has_gpu_with("h100", "0x10de\n", "0x030200\n"));
    }
}
