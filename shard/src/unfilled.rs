//! Allocates vectors that the caller overwrites, without clearing them first. The allocator reuses
//! freed memory, so clearing would be one more pass over every buffer.

use bytemuck::Pod;

/// Returns a vector of `len` arbitrary values. The caller must write each one before it is read.
///
/// # Panics
/// As [`crate::zeroed::vec`].
#[expect(unsafe_code, reason = "no safe interface skips the initialisation")]
pub(crate) fn vec<T: Pod>(len: usize) -> Vec<T> {
    let mut values: Vec<T> = Vec::new();
    if values.try_reserve_exact(len).is_err() {
        crate::zeroed::out_of_memory(len.saturating_mul(size_of::<T>()));
    }
    let start = values.as_mut_ptr();
    // SAFETY: the capacity is at least `len`, and any bytes are a valid `T`. The compiler must assume
    // that the empty assembly block has written some.
    unsafe {
        #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
        std::arch::asm!("/* {} */", in(reg) start, options(nostack, preserves_flags));
        if cfg!(any(
            test,
            debug_assertions,
            not(any(target_arch = "x86_64", target_arch = "aarch64"))
        )) {
            // With garbage, a test fails if a kernel relies on zeros.
            start.write_bytes(0x5a, len);
        }
        values.set_len(len);
    }
    values
}
