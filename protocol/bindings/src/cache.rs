//! The C functions that verify many proofs with a [`VerifierCache`], which the caller owns.

use crate::response::verify_with_cache;
use crate::{respond, slice_from_raw};
use obelysk_protocol::verifier::VerifierCache;

/// Creates a cache of about `max_bytes` at most. Release it with [`obelysk_cache_free`].
#[unsafe(no_mangle)]
pub extern "C" fn obelysk_cache_new(max_bytes: usize) -> *mut VerifierCache {
    Box::into_raw(Box::new(VerifierCache::new(max_bytes)))
}

/// Frees a cache.
///
/// # Safety
/// Unless it is null, `cache` must come from [`obelysk_cache_new`], and no longer be used.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_cache_free(cache: *mut VerifierCache) {
    if !cache.is_null() {
        // SAFETY: the caller guarantees that this is the last use of a boxed cache.
        drop(unsafe { Box::from_raw(cache) });
    }
}

/// Returns the same as [`obelysk_verify_with_options`](crate::obelysk_verify_with_options). Any
/// number of threads and models may share the cache.
///
/// # Safety
/// `cache` must be null or a live result of [`obelysk_cache_new`]. Each other pointer must be valid
/// for reads of its length, and the bytes must not be modified during the call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_verify_with_cache(
    cache: *const VerifierCache,
    registration: *const u8,
    registration_len: usize,
    proof: *const u8,
    proof_len: usize,
    options: *const u8,
    options_len: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that the cache is null or live.
    let cache = unsafe { cache.as_ref() };
    // SAFETY: the caller guarantees that all three pointers are valid for their lengths.
    let [registration, proof, options] = unsafe {
        [
            slice_from_raw(registration, registration_len),
            slice_from_raw(proof, proof_len),
            slice_from_raw(options, options_len),
        ]
    };
    respond(|| {
        verify_with_cache(
            cache,
            registration,
            proof,
            &String::from_utf8_lossy(options),
        )
    })
}
