//! Where kernels run in tests. It refuses to be skipped where tests must run.

use obelysk_cuda::card::Card;
use obelysk_cuda::groups::grouped;
use obelysk_cuda::host::Host;
use obelysk_cuda::{CudaBackend, DeviceError, source};
use std::collections::BTreeSet;
use std::path::Path;

/// A way between devices that never fails.
pub const LINKED: usize = usize::MAX;

fn required(variable: &str) -> bool {
    std::env::var(variable).is_ok_and(|v| v == "1")
}

/// A place, or why there is none.
pub fn place<D>(found: Result<D, DeviceError>, variable: &str) -> Option<D> {
    found.map_or_else(
        |error| {
            assert!(!required(variable), "{variable}=1, and {error}");
            println!("SKIPPED, no kernel was run: {error}");
            None
        },
        Some,
    )
}

/// Where compiled kernels are kept.
pub fn folder() -> &'static Path {
    Path::new(env!("CARGO_TARGET_TMPDIR"))
}

/// The processor with threads in their order.
pub fn host() -> Option<Host> {
    place(Host::new(folder(), 0), "REQUIRE_KERNELS")
}

/// So many devices that share whatever they can, and whose way to each other fails at copy number `copies`: 0 for none.
pub fn group(host: &Host, count: usize, copies: usize) -> CudaBackend<Host> {
    grouped(host.several(count, copies), count)[0].sharing_from(0)
}

/// Threads forwards over blocks on one device, and backwards on three. Their own order is that of the test that all kernels are launched.
pub fn hosts() -> Vec<CudaBackend<Host>> {
    host().map_or_else(Vec::new, |host| vec![CudaBackend::new(host.in_order(3)), group(&host.in_order(6), 3, LINKED)])
}

/// The processor with another text of the kernels, of which only the `wanted` ones are compiled.
pub fn altered(wanted: &BTreeSet<&str>, text: &str, order: u64) -> Host {
    let mut text = text.to_owned();
    for kernel in source::kernels().keys().filter(|kernel| !wanted.contains(*kernel)) {
        text = text.replace(&format!("extern \"C\" __global__ void {kernel}("), &format!("inline void {kernel}("));
    }
    Host::of_text(folder(), &text, order).unwrap()
}

/// The first card.
pub fn card() -> Option<Card> {
    place(Card::open(0, folder(), None), "REQUIRE_GPU")
}
