//! Reads each kernel's registers, shared memory and spills from NVIDIA's assembler, which is part
//! of NVRTC and needs no GPU, and derives how many blocks a multiprocessor runs at once.

use obelysk_cuda::device::{DeviceError, LaunchShape};
use obelysk_cuda::estimate::GpuSpec;
use obelysk_cuda::gpu::{cache, compile};
use obelysk_cuda::source;
use std::collections::BTreeMap;
use std::path::Path;

/// From this version on, NVRTC may answer from the driver's cache, and then prints no report.
const FIRST_CACHING_COMPILER: (u32, u32) = (12, 9);

// The rules of allocation since sm_80, from `cuda_occupancy.h` of the CUDA toolkit.
const WARP_THREADS: u32 = 32;
/// A multiprocessor has four register files, and a warp's registers are all in one of them.
const REGISTER_FILES: u32 = 4;
const FILE_REGISTERS: u32 = 16_384;
/// A warp gets its registers in multiples of this number.
const REGISTER_UNIT: u32 = 256;
/// The shared memory that the driver takes for each block.
const RESERVED_SHARED_BYTES: u32 = 1024;
/// A block gets its shared memory in multiples of this size.
const SHARED_UNIT_BYTES: u32 = 128;

/// The resources of one kernel's machine code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KernelResources {
    /// Registers of each thread.
    pub registers: u32,
    /// Shared memory of each block, besides that which a launch adds.
    pub shared_bytes: u32,
    /// Bytes that a thread stores in memory for lack of registers.
    pub spilled_bytes: u32,
}

impl KernelResources {
    /// Returns the number of a launch's blocks that one multiprocessor runs at once.
    pub(super) fn resident_blocks(&self, spec: &GpuSpec, shape: LaunchShape) -> u32 {
        let warps = shape.threads.div_ceil(WARP_THREADS).max(1);
        let warp_registers = (self.registers.max(1) * WARP_THREADS).next_multiple_of(REGISTER_UNIT);
        let shared_bytes = (self.shared_bytes + shape.shared + RESERVED_SHARED_BYTES)
            .next_multiple_of(SHARED_UNIT_BYTES);
        (FILE_REGISTERS / warp_registers * REGISTER_FILES / warps)
            .min(spec.resident_threads / (warps * WARP_THREADS))
            .min((spec.shared_kib << 10) / shared_bytes)
            .min(spec.resident_blocks)
            .max(1)
    }
}

/// Returns the resources of every kernel of the source `text`. The assembler's report is cached in
/// `folder`. If NVRTC is older than the architecture, its newest older architecture is used.
///
/// # Errors
/// The errors of [`compile::compile`], or [`DeviceError::Compile`] if the report lacks a kernel.
pub fn kernel_resources(
    folder: &Path,
    text: &str,
    architecture: u32,
) -> Result<BTreeMap<String, KernelResources>, DeviceError> {
    let compiler = compile::version()?;
    let target = compile::target(architecture)?.replace("compute_", "sm_");
    let mut options = compile::options(&target);
    options.push("--ptxas-options=-v".to_owned());
    if compiler >= FIRST_CACHING_COMPILER {
        options.push("--no-cache".to_owned());
    }
    let key = cache::Key {
        text,
        options: &options,
        compiler,
        driver: 0,
    };
    let assemble = || compile::log(text, &target, &options).map(String::into_bytes);
    cache::load_or_compile(folder, &key, assemble, |report| {
        let resources = parse_report(&String::from_utf8_lossy(report));
        let mut kernels = source::declarations(text).into_keys();
        match kernels.find(|kernel| !resources.contains_key(*kernel)) {
            None => Ok(resources),
            Some(kernel) => Err(DeviceError::Compile {
                architecture: target.clone(),
                log: format!("the assembler does not report the registers of `{kernel}`"),
            }),
        }
    })
}

/// Parses the output of `ptxas -v`. A function that is not inlined is listed after the kernel that
/// calls it, and its spills count as that kernel's.
fn parse_report(report: &str) -> BTreeMap<String, KernelResources> {
    let kernel = |entry: &str| {
        let amounts = |unit: &'static str| {
            entry.match_indices(unit).filter_map(|(end, _)| {
                let number = entry[..end].rsplit(' ').next()?;
                number.parse::<u32>().ok()
            })
        };
        let resources = KernelResources {
            registers: amounts(" registers").next()?,
            shared_bytes: amounts(" bytes smem").sum(),
            spilled_bytes: amounts(" bytes spill stores").reduce(|sum, bytes| sum + bytes)?,
        };
        Some((entry.split_once('\'')?.0.to_owned(), resources))
    };
    let entries = report.split("Compiling entry function '").skip(1);
    entries.filter_map(kernel).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scarcest_resource_limits_the_resident_blocks() {
        let blocks = |gpu, registers, threads, shared| {
            let resources = KernelResources {
                registers,
                ..KernelResources::default()
            };
            let shape = LaunchShape {
                blocks: 1,
                threads,
                shared,
            };
            resources.resident_blocks(GpuSpec::named(gpu).unwrap(), shape)
        };
        let by_registers = [32, 48, 53, 120, 214].map(|count| blocks("h100", count, 256, 0));
        assert_eq!(by_registers, [8, 5, 4, 2, 1]);
        // Each of the four register files holds ten of these warps, and not ten and two thirds.
        assert_eq!(blocks("h100", 48, 64, 0), 20);
        assert_eq!(blocks("rtx-4090", 32, 256, 0), 6);
        assert_eq!(blocks("rtx-3090", 32, 32, 0), 16);
        // Four blocks would fit 100 KiB without the driver's share.
        assert_eq!(blocks("rtx-4090", 32, 256, 25 << 10), 3);
    }
}
