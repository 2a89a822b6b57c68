//! Opens the GPUs selected on the command line. This happens before any work starts, so that a
//! missing GPU or driver is reported immediately, with exit code 2.

use super::exit::Failure;
use super::home::Home;
use super::output::{Out, format_size};
use crate::cli::args::DeviceArgs;
use obelysk_cuda::Device as _;
use obelysk_cuda::gpu::{Gpu, nccl};
use obelysk_node::DeviceChoice;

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
    for facts in gpus.iter().map(Gpu::facts) {
        let budget = format_size(facts.budget as u64);
        let memory = format_size(facts.memory as u64);
        out.field(
            "GPU",
            format_args!(
                "{}, sm_{}, {budget} of {memory}",
                facts.name, facts.architecture
            ),
        );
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
    if gpus.len() < 2 {
        return;
    }
    match nccl::link(gpus).and_then(|()| nccl::version()) {
        Ok((major, minor)) => out.field("between GPUs", format_args!("NCCL {major}.{minor}")),
        Err(error) => out.note(&error.to_string()),
    }
}
