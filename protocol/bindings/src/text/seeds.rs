//! Supplies the seeds of the tokenizer's hash maps in WebAssembly, which has no randomness.
//!
//! Constant seeds change no result. They only let the author of a tokenizer make it slow to load,
//! which its regular expressions could do anyway.

/// The fraction of the golden ratio, whose powers have no pattern in their high bits.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// Fills a buffer with constant bytes that look random. `getrandom` calls this when it is built with
/// its `custom` backend.
///
/// ahash multiplies by its seeds. With zeros all integer keys share one bucket, and loading a
/// tokenizer takes quadratic time.
///
/// # Safety
/// `dest` must be valid for writes of `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "Rust" fn __getrandom_v03_custom(
    dest: *mut u8,
    len: usize,
) -> Result<(), getrandom::Error> {
    let mut power = 1u64;
    for offset in 0..len {
        power = power.wrapping_mul(MULTIPLIER);
        // SAFETY: the caller guarantees that `dest` is valid for `len` bytes.
        unsafe { dest.add(offset).write(power.to_be_bytes()[0]) };
    }
    Ok(())
}
