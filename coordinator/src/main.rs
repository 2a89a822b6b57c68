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
/// `mi_option_arena_max_object_size` of mimalloc.h, in KiB, and its default. Larger allocations are mapped one by one.
const ARENA_MAX_OBJECT_SIZE: libmimalloc_sys::mi_option_t = 45;
const DEFAULT_ARENA_MAX_OBJECT_KIB: core::ffi::c_long = 2 << 20;
/// `mi_option_arena_reserve`, in KiB, and its default: the step in which the allocator reserves address space.
const ARENA_RESERVE: libmimalloc_sys::mi_option_t = 23;
const DEFAULT_ARENA_RESERVE_KIB: core::ffi::c_long = 1 << 20;
/// The options that shrink with a node's memory, with their defaults.
const SIZED_OPTIONS: [(libmimalloc_sys::mi_option_t, core::ffi::c_long); 2] =
    [(ARENA_MAX_OBJECT_SIZE, DEFAULT_ARENA_MAX_OBJECT_KIB), (ARENA_RESERVE, DEFAULT_ARENA_RESERVE_KIB)];
/// An allocation counts as large from this part of a node's memory on.
const LARGE_ALLOCATION_PART: usize = 64;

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

/// Has allocations that are large for a node with `memory_bytes` go back to the kernel when they are freed. Kept for reuse, the gigabyte
/// buffers of a 70B layer leave holes that the next ones do not fit, and the node outgrows its memory. Address space is reserved in steps of
/// the same size, as `RLIMIT_DATA` and `RLIMIT_AS` also count what is reserved and unused.
#[expect(unsafe_code, reason = "the allocator's options have no safe interface")]
fn fit_allocator_to(memory_bytes: usize) {
    let kib = core::ffi::c_long::try_from(memory_bytes / LARGE_ALLOCATION_PART / 1024).unwrap_or(core::ffi::c_long::MAX);
    for (option, default_kib) in SIZED_OPTIONS {
        // SAFETY: the calls read and store one integer in the allocator's table of options, and ignore an index beyond it. The default
        // value shows that this version of mimalloc has the option there and that the user has not set it. The caller has started no other
        // thread yet.
        unsafe {
            if libmimalloc_sys::mi_option_get(option) == default_kib {
                libmimalloc_sys::mi_option_set(option, kib.min(default_kib));
            }
        }
    }
}

/// Gives freed memory back to the kernel now, without waiting for [`PURGE_MILLISECONDS`].
#[expect(unsafe_code, reason = "the allocator's collection has no safe interface")]
fn release_freed_memory() {
    // SAFETY: any thread may call this at any time; it touches only memory that is free.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An upgrade of mimalloc that moves an option would otherwise turn [`fit_allocator_to`] off unnoticed.
    #[test]
    #[expect(unsafe_code, reason = "the allocator's options have no safe interface")]
    fn the_allocator_has_its_options_where_they_are_looked_for() {
        for (option, default_kib) in SIZED_OPTIONS {
            // SAFETY: the call reads one integer of the allocator's table of options.
            assert_eq!(unsafe { libmimalloc_sys::mi_option_get(option) }, default_kib, "option {option}");
        }
    }
}
