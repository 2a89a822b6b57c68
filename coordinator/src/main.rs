//! `obelysk`: prove, verify, and run clusters from the command line.
#![deny(unsafe_code)]

mod cli;

// Proving allocates and frees buffers of hundreds of megabytes; the system allocator returns each to the kernel and pays
// the page faults again, and its peak memory was higher (docs/performance.md).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` of mimalloc.h: milliseconds before freed memory goes back to the kernel; 10 by default.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
/// When this has passed since something was freed, all that is free then goes back, also what was in use a moment ago. So it is longer than
/// the proof of a short text, and a busy node takes memory from the kernel once and not every few seconds (docs/performance.md).
const PURGE_MILLISECONDS: core::ffi::c_long = 30_000;

fn main() -> std::process::ExitCode {
    set_purge_delay(PURGE_MILLISECONDS);
    cli::main()
}

/// Returns freed memory to the kernel at once. A coordinator's buffers of many sizes would otherwise pile up beside each other.
fn release_memory_at_once() {
    set_purge_delay(0);
}

#[expect(unsafe_code, reason = "the allocator's options have no safe interface")]
fn set_purge_delay(milliseconds: core::ffi::c_long) {
    // SAFETY: the call stores one integer in the allocator's table of options; the index is that of an option in both
    // versions of mimalloc that the crate builds, and callers have started no other thread yet.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY, milliseconds) }
}

/// Gives freed memory back to the kernel now, without waiting for [`PURGE_MILLISECONDS`].
#[expect(unsafe_code, reason = "the allocator's collection has no safe interface")]
fn release_freed_memory() {
    // SAFETY: any thread may call this at any time; it touches only memory that is free.
    unsafe { libmimalloc_sys::mi_collect(true) }
}
