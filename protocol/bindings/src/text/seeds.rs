//! Supplies the seeds of the tokenizer's hash maps in WebAssembly, which has no randomness.
//!
//! Constant seeds change no result. They only let the author of a tokenizer make it slow to load,
//! which its regular expressions could do anyway.

/// Fills a buffer with zeros. `getrandom` calls this when it is built with its `custom` backend.
///
/// # Safety
/// `dest` must be valid for writes of `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "Rust" fn __getrandom_v03_custom(
    dest: *mut u8,
    len: usize,
) -> Result<(), getrandom::Error> {
    // SAFETY: the caller guarantees that `dest` is valid for `len` bytes.
    unsafe { dest.write_bytes(0, len) };
    Ok(())
}
