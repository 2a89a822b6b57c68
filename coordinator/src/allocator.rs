//! Wraps the program's allocator, so that a node can say when it runs out of memory.

use std::alloc::{GlobalAlloc, Layout};
use std::io::Write as _;

use mimalloc::MiMalloc;

/// mimalloc, with a report of every failed allocation.
pub(crate) struct ReportingAllocator;

#[inline]
fn reported(pointer: *mut u8, bytes: usize) -> *mut u8 {
    if pointer.is_null() {
        obelysk_node::out_of_memory::report(bytes);
        // A panic holds a lock while it prints its backtrace, and the standard library would wait
        // for that same lock to report this failure.
        if std::thread::panicking() {
            let _ = writeln!(
                std::io::stderr(),
                "memory allocation of {bytes} bytes failed"
            );
            std::process::abort();
        }
    }
    pointer
}

// SAFETY: every call goes to mimalloc, and returns its result unchanged. The report does not unwind.
#[expect(unsafe_code, reason = "an allocator has no safe interface")]
unsafe impl GlobalAlloc for ReportingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        reported(unsafe { MiMalloc.alloc(layout) }, layout.size())
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        reported(unsafe { MiMalloc.alloc_zeroed(layout) }, layout.size())
    }

    #[inline]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        reported(unsafe { MiMalloc.realloc(pointer, layout, bytes) }, bytes)
    }

    #[inline]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller has the same obligations.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }
}

#[cfg(test)]
mod tests {
    /// A vector register of the prover.
    #[derive(Clone)]
    #[repr(align(64))]
    struct Register(#[expect(dead_code, reason = "only its size matters")] [u8; 64]);

    /// Most of the prover's buffers are powers of two. Padding would move them into a size class
    /// that is a quarter larger.
    #[test]
    #[expect(unsafe_code, reason = "a block's size has no safe interface")]
    fn a_power_of_two_is_not_padded() {
        for log in 12..22 {
            let words = vec![1u32; 1 << (log - 2)];
            let registers = vec![Register([1; 64]); 1 << (log - 6)];
            for buffer in [words.as_ptr().cast(), registers.as_ptr().cast()] {
                // SAFETY: the global allocator is mimalloc, and the buffer is live.
                assert_eq!(unsafe { mimalloc::usable_size(buffer) }, 1 << log);
            }
        }
    }
}
