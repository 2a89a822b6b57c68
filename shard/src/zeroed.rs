//! Allocates large zeroed vectors, whose pages the operating system provides only on first use.

use bytemuck::Zeroable;

/// The start of the message with which the prover panics if a large allocation fails.
pub const OUT_OF_MEMORY: &str = "out of memory: ";

/// Returns a vector of `len` zeros.
///
/// # Panics
/// If the allocation fails, with an out-of-memory message. A node reports this message as the
/// reason why the work item failed.
pub(crate) fn vec<T: Zeroable>(len: usize) -> Vec<T> {
    bytemuck::try_zeroed_vec(len)
        .unwrap_or_else(|()| out_of_memory(len.saturating_mul(size_of::<T>())))
}

#[cold]
pub(crate) fn out_of_memory(bytes: usize) -> ! {
    panic!(
        "{OUT_OF_MEMORY}cannot allocate {bytes} bytes; use a machine with more memory, or fewer \
         tokens"
    )
}

#[cfg(test)]
mod tests {
    #[test]
    #[should_panic(expected = "out of memory: cannot allocate")]
    fn a_failed_allocation_names_its_cause() {
        std::hint::black_box(super::vec::<u64>(1 << 58));
    }
}
