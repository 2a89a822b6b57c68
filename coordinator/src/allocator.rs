//! Wraps the program's allocator, so that a node can say when it runs out of memory, and
//! buffers of whole pages are not padded.

use std::alloc::{GlobalAlloc, Layout};
use std::io::Write as _;

use libmimalloc_sys::{mi_free, mi_realloc_aligned};
use mimalloc::MiMalloc;

/// mimalloc, with a report of every failed allocation.
pub struct ReportingAllocator;

/// The only alignment that mimalloc grants to larger blocks without padding them.
const PAGE_BYTES: usize = 4096;

/// Raises the alignment of a request for `bytes` that fills whole pages. Padding would move a power
/// of two, which most of the prover's buffers are, into a size class that is a quarter larger.
#[inline]
fn unpadded(layout: Layout, bytes: usize) -> Layout {
    if bytes.is_multiple_of(PAGE_BYTES) {
        layout.align_to(PAGE_BYTES).unwrap_or(layout)
    } else {
        layout
    }
}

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

// SAFETY: every call goes to mimalloc with at least the requested alignment, and returns its result
// unchanged. `mi_free` and `mi_realloc_aligned` know a block by its address alone, whereas `MiMalloc`
// would rely on the layout, which `unpadded` changes. The report does not unwind.
#[expect(unsafe_code, reason = "an allocator has no safe interface")]
unsafe impl GlobalAlloc for ReportingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        reported(
            unsafe { MiMalloc.alloc(unpadded(layout, layout.size())) },
            layout.size(),
        )
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        reported(
            unsafe { MiMalloc.alloc_zeroed(unpadded(layout, layout.size())) },
            layout.size(),
        )
    }

    #[inline]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        let alignment = unpadded(layout, bytes).align();
        // SAFETY: the caller passes a live block of this allocator.
        let resized = unsafe { mi_realloc_aligned(pointer.cast(), bytes, alignment) };
        reported(resized.cast(), bytes)
    }

    #[inline]
    unsafe fn dealloc(&self, pointer: *mut u8, _: Layout) {
        // SAFETY: the caller passes a live block of this allocator.
        unsafe { mi_free(pointer.cast()) }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    #[expect(unsafe_code, reason = "a block's size has no safe interface")]
    fn a_power_of_two_is_not_padded() {
        for log in 12..19 {
            let buffer = vec![1u32; 1 << (log - 2)];
            // SAFETY: the global allocator is mimalloc, and the buffer is live.
            let bytes = unsafe { libmimalloc_sys::mi_usable_size(buffer.as_ptr().cast()) };
            assert_eq!(bytes, 1 << log);
        }
    }
}
