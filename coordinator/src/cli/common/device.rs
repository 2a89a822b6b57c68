//! Opens the GPUs selected on the command line. This happens before any work starts, so that a
//! missing GPU or driver is reported immediately, with exit code 2.

use super::exit::Failure;
use super::home::Home;
use super::output::{Out, format_size};
use crate::cli::args::DeviceArgs;
use obelysk_cuda::Device as _;
use obelysk_cuda::gpu::Gpu;
use obelysk_runtime::proving::device;
use obelysk_sdk::{DeviceChoice, Prover};

/// Parses the device selected by the options.
pub fn parse_choice(args: &DeviceArgs) -> Result<DeviceChoice, Failure> {
    let device = args
        .device
        .as_deref()
        .map_or(Ok(DeviceChoice::Cpu), str::parse)
        .map_err(Failure::input)?;
    if args.gpu_only && device == DeviceChoice::Cpu {
        return Err(Failure::input(
            "--gpu-only needs a GPU: give --device cuda:0, or remove --gpu-only",
        ));
    }
    Ok(device)
}

/// Opens the selected GPUs, if any. Their compiled kernels are cached in the home folder.
pub fn open(home: &Home, device: &DeviceChoice) -> Result<Vec<Gpu>, Failure> {
    Ok(device.open(&home.kernel_cache())?)
}

/// Prints each GPU's name, architecture and memory.
pub fn print_gpus(out: &Out, gpus: &[Gpu]) {
    for gpu in gpus {
        out.field("GPU", device::describe(gpu));
    }
}

/// Prints the size and the usable memory of a node's group, if it has several GPUs. Segments are
/// divided evenly, so the GPU with the least memory sets the limit for all.
pub fn print_group(out: &Out, node: &str, gpus: &[Gpu]) {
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
pub fn connect_gpus(out: &Out, gpus: &mut [Gpu]) {
    print_link(out, device::link(out, gpus));
}

/// Prints the library that copies between GPUs, if there is one.
pub fn print_link(out: &Out, library: Option<String>) {
    if let Some(library) = library {
        out.field("between GPUs", library);
    }
}

/// Opens a prover on the selected device, and prints its GPUs.
pub fn open_prover(
    out: &Out,
    sdk: &obelysk_sdk::Home,
    args: &DeviceArgs,
) -> Result<Prover, Failure> {
    let prover = sdk.prover(parse_choice(args)?)?.gpu_only(args.gpu_only);
    prover.gpus().iter().for_each(|gpu| out.field("GPU", gpu));
    Ok(prover)
}
