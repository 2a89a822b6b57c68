//! Provides the devices on which the tests run. A test without its device is skipped, unless an
//! environment variable requires that device.

use obelysk_cuda::gpu::{Gpu, probe};
use obelysk_cuda::groups::form_groups;
use obelysk_cuda::{CudaBackend, DeviceError, source};
use obelysk_test_gpu::host::Host;
use std::collections::BTreeSet;
use std::path::Path;

/// Failing copy number for a link between devices that never fails.
pub const LINK_NEVER_FAILS: usize = usize::MAX;

fn is_required(variable: &str) -> bool {
    std::env::var(variable).is_ok_and(|v| v == "1")
}

/// Returns the device if it is available. Otherwise prints a skip notice, or panics if the
/// environment variable `variable` is `1`.
pub fn available_or_skip<D>(device: Result<D, DeviceError>, variable: &str) -> Option<D> {
    device.map_or_else(
        |error| {
            assert!(!is_required(variable), "{variable}=1, and {error}");
            println!("SKIPPED, no kernel was run: {error}");
            None
        },
        Some,
    )
}

/// Returns the cache folder for compiled kernels.
pub fn cache_folder() -> &'static Path {
    Path::new(env!("CARGO_TARGET_TMPDIR"))
}

/// Returns the CPU emulator with threads in their natural order.
pub fn host() -> Option<Host> {
    available_or_skip(Host::new(cache_folder(), 0), "REQUIRE_KERNELS")
}

/// Returns a group of `count` emulated devices that shard as much as possible. Their link fails at
/// copy number `failing_copy`; with 0 there is no link.
pub fn group(host: &Host, count: usize, failing_copy: usize) -> CudaBackend<Host> {
    form_groups(host.linked_devices(count, failing_copy), count)[0].with_shard_threshold(0)
}

/// Returns the emulator for the oldest architecture, which has no tensor cores.
pub fn oldest_host() -> Option<Host> {
    available_or_skip(Host::oldest(cache_folder(), 0), "REQUIRE_KERNELS")
}

/// Returns the emulator for the newest architecture, for which NVRTC uses another compiler.
pub fn newest_host() -> Option<Host> {
    available_or_skip(Host::newest(cache_folder(), 0), "REQUIRE_KERNELS")
}

/// Returns two emulated backends with shuffled warps: one device of the oldest architecture that
/// runs blocks in reverse order, and a group of three of the newest. The test that all kernels are
/// launched covers the default architecture and the natural order.
pub fn hosts() -> Vec<CudaBackend<Host>> {
    let single = oldest_host().map(|host| CudaBackend::new(host.with_thread_order(3)));
    let several = newest_host().map(|host| group(&host.with_thread_order(6), 3, LINK_NEVER_FAILS));
    single.into_iter().chain(several).collect()
}

/// Returns the CPU emulator with modified kernel source. Only the kernels in `needed` are compiled.
pub fn host_with_source(needed: &BTreeSet<&str>, text: &str, order: u64) -> Host {
    let mut text = text.to_owned();
    for kernel in source::kernels()
        .keys()
        .filter(|kernel| !needed.contains(*kernel))
    {
        text = text.replace(
            &format!("extern \"C\" __global__ void {kernel}("),
            &format!("__device__ inline void {kernel}("),
        );
    }
    Host::from_source(cache_folder(), &text, order).unwrap()
}

/// Returns the first GPU. Without one, the calling test runs on the stand-in driver instead.
pub fn gpu() -> Option<Gpu> {
    crate::stand_in::real_or_stand_in().map(|[gpu]| gpu)
}

/// Returns the first GPU, and never the stand-in driver. This is for long tests whose PTX the
/// emulator has interpreted already: the toy proofs cover what the stand-in adds, the driver's
/// calls.
pub fn real_gpu() -> Option<Gpu> {
    if probe::gpus().is_err() {
        println!("SKIPPED: the long comparisons on a GPU need a real one");
        return None;
    }
    gpu()
}
