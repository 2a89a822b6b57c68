//! `obelysk`: prove, verify, and run clusters from the command line.
#![deny(unsafe_code)]

mod allocator;
mod cli;
mod freed_memory;

use core::ffi::c_long;
use libmimalloc_sys::{
    mi_option_arena_max_object_size, mi_option_arena_purge_immediate_size,
    mi_option_arena_purge_min_size, mi_option_arena_reserve, mi_option_purge_delay,
    mi_option_remap_threshold, mi_option_t,
};
use obelysk_cuda::gpu::nccl;

// Proving allocates and frees buffers of hundreds of megabytes. The system allocator returns each
// buffer to the kernel and then incurs the page faults again, and its peak memory use is higher
// (docs/reference/performance.md).
#[global_allocator]
static ALLOCATOR: allocator::ReportingAllocator = allocator::ReportingAllocator;

/// Milliseconds before freed memory goes back to the kernel, while [`freed_memory`] decides instead:
/// a day. A negative delay would also disable [`release_freed_memory`].
const WATCHED_PURGE_DELAY_MS: c_long = 86_400_000;
/// The purge delay without that thread.
const PURGE_DELAY_MS: c_long = freed_memory::INTERVAL.as_millis() as _;
/// The default of `mi_option_arena_max_object_size`. Larger allocations are mapped individually.
const DEFAULT_ARENA_MAX_OBJECT_KIB: c_long = 2 << 20;
/// The default of `mi_option_arena_reserve`: the step in which the allocator reserves address space.
const DEFAULT_ARENA_RESERVE_KIB: c_long = 1 << 20;
/// The options that are scaled down for a node with little memory, with their defaults.
const MEMORY_SCALED_OPTIONS: [(mi_option_t, c_long); 2] = [
    (
        mi_option_arena_max_object_size,
        DEFAULT_ARENA_MAX_OBJECT_KIB,
    ),
    (mi_option_arena_reserve, DEFAULT_ARENA_RESERVE_KIB),
];
/// The smallest range that the allocator can return to the kernel. By default it waits for a whole
/// huge page.
const SLICE_KIB: c_long = 64;
/// An allocation is large if it exceeds the node's memory divided by this number.
const LARGE_ALLOCATION_DIVISOR: usize = 64;
/// The size from which every allocation is large under `RLIMIT_DATA` or `RLIMIT_AS`. The allocator
/// never unmaps the space of smaller ones, so those limits would go on counting it: several
/// gigabytes after the folded rows of a 70B layer group.
const LARGE_BYTES_UNDER_LIMIT: usize = 16 << 20;

fn main() -> std::process::ExitCode {
    configure_nccl();
    retain_large_buffers();
    let purge_delay_ms = if freed_memory::watch(release_freed_memory) {
        WATCHED_PURGE_DELAY_MS
    } else {
        PURGE_DELAY_MS
    };
    set_allocator_option(mi_option_purge_delay, purge_delay_ms);
    obelysk_runtime::machine::release_memory_with(release_freed_memory);
    cli::main()
}

/// Makes NCCL connect this process's GPUs over loopback and without multicast, unless the user has
/// chosen otherwise.
#[expect(
    unsafe_code,
    reason = "NCCL reads these settings only from the environment"
)]
fn configure_nccl() {
    for (variable, value) in nccl::missing_settings() {
        // SAFETY: `main` has started no other thread yet, so nothing else reads the environment.
        unsafe { std::env::set_var(variable, value) }
    }
}

/// Makes the allocator treat large buffers like small ones. By default it returns a freed one to the
/// kernel at once, and moves a growing one to a mapping of twice its size, which `RLIMIT_AS` counts.
fn retain_large_buffers() {
    set_allocator_option(mi_option_arena_purge_immediate_size, c_long::MAX / 1024);
    set_allocator_option(mi_option_remap_threshold, 0);
}

/// Makes the allocator return freed memory to the kernel immediately. Otherwise, a coordinator's
/// freed buffers of many different sizes would accumulate.
fn release_memory_at_once() {
    set_allocator_option(mi_option_purge_delay, 0);
    set_allocator_option(mi_option_arena_purge_min_size, SLICE_KIB);
    #[cfg(target_os = "linux")]
    disable_huge_pages();
}

/// Turns transparent huge pages off for this process. With them, one small buffer keeps 2 MiB
/// resident, and the kernel fills returned memory again in the background.
#[cfg(target_os = "linux")]
#[expect(
    unsafe_code,
    reason = "mimalloc reads its own option for this before `main` starts"
)]
fn disable_huge_pages() {
    use core::ffi::{c_int, c_ulong};
    const PR_SET_THP_DISABLE: c_int = 41;
    unsafe extern "C" {
        fn prctl(option: c_int, ...) -> c_int;
    }
    let [disable, unused]: [c_ulong; 2] = [1, 0];
    // SAFETY: this option takes four integers and touches no memory. A failure only costs memory.
    unsafe { prctl(PR_SET_THP_DISABLE, disable, unused, unused, unused) };
}

#[expect(unsafe_code, reason = "the allocator's options have no safe interface")]
fn set_allocator_option(option: mi_option_t, value: c_long) {
    // SAFETY: the call stores one integer in the allocator's table of options. The only other
    // thread so far is that of `freed_memory`, which reads options after its first sleep.
    unsafe { libmimalloc_sys::mi_option_set(option, value) }
}

/// Makes the allocator return freed allocations to the kernel if they are large relative to a
/// node's `memory_bytes`. If they were retained for reuse, the gigabyte buffers of a 70B layer
/// would leave holes that later buffers do not fit, and the node would run out of memory. Address
/// space is reserved in steps of the same size, because `RLIMIT_DATA` and `RLIMIT_AS` also count
/// memory that is reserved but unused.
#[expect(unsafe_code, reason = "the allocator's options have no safe interface")]
fn fit_allocator_to(memory_bytes: usize) {
    let mut large_bytes = memory_bytes / LARGE_ALLOCATION_DIVISOR;
    if obelysk_runtime::machine::has_address_space_limit() {
        large_bytes = large_bytes.min(LARGE_BYTES_UNDER_LIMIT);
    }
    let limit_kib = c_long::try_from(large_bytes / 1024).unwrap_or(c_long::MAX);
    for (option, default_kib) in MEMORY_SCALED_OPTIONS {
        // SAFETY: the call reads one integer of the allocator's table of options.
        let is_set_by_user = unsafe { libmimalloc_sys::mi_option_get(option) } != default_kib;
        if !is_set_by_user {
            set_allocator_option(option, limit_kib.min(default_kib));
        }
    }
}

/// Gives freed memory back to the kernel now, without waiting for the purge delay.
fn release_freed_memory() {
    mimalloc::collect(true);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Detects a mimalloc upgrade that changes a default, which would silently disable
    /// [`fit_allocator_to`].
    #[test]
    #[expect(unsafe_code, reason = "the allocator's options have no safe interface")]
    fn mimalloc_defaults_are_as_expected() {
        for (option, default_kib) in MEMORY_SCALED_OPTIONS {
            // SAFETY: the call reads one integer of the allocator's table of options.
            assert_eq!(
                unsafe { libmimalloc_sys::mi_option_get(option) },
                default_kib,
                "option {option}"
            );
        }
    }
}
