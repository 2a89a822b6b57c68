//! The verifier's C ABI for other languages: functions that take and return bytes, built both as a
//! WebAssembly module and as a shared library.
//!
//! This crate has no verification logic of its own. The only state between calls is the cache of
//! tokenizers in `obelysk-response`, and a `VerifierCache` that the caller owns. Each response
//! is JSON, prefixed with its length as a little-endian `u32`, and the caller must release it with
//! [`obelysk_free`]. A panic is returned as a response too, except in WebAssembly, where it cannot
//! be caught and traps.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.

#[cfg(feature = "proofs")]
mod cache;
mod checkpoints;
#[cfg(feature = "text")]
mod exchange;
mod json;
#[cfg(feature = "proofs")]
mod options;
mod policy;
#[cfg(feature = "proofs")]
mod proofs;
#[cfg(feature = "proofs")]
mod response;
#[cfg(feature = "text")]
mod run_file;
#[cfg(feature = "text")]
mod sample;
#[cfg(feature = "text")]
mod text;

// The module for proofs alone compiles these two files itself, because their crate needs a
// tokenizer.
#[cfg(not(feature = "text"))]
#[path = "../../response/src/known.rs"]
pub mod known;
#[cfg(not(feature = "text"))]
#[path = "../../response/src/warnings.rs"]
pub mod warnings;
#[cfg(feature = "text")]
use obelysk_response::{known, warnings};

#[cfg(feature = "proofs")]
pub use cache::{obelysk_cache_free, obelysk_cache_new, obelysk_verify_with_cache};
#[cfg(feature = "text")]
pub use exchange::{obelysk_verify_receipt, obelysk_verify_response};
#[cfg(feature = "proofs")]
pub use proofs::{
    obelysk_inspect, obelysk_model, obelysk_verify, obelysk_verify_hidden,
    obelysk_verify_hidden_with_draws, obelysk_verify_with_draws, obelysk_verify_with_options,
};
#[cfg(feature = "proofs")]
pub use response::{inspect, model, verify, verify_hidden, verify_with_draws, verify_with_options};
#[cfg(feature = "text")]
pub use run_file::{obelysk_verify_run, obelysk_write_run};
#[cfg(feature = "text")]
pub use sample::obelysk_sample_statement;
use std::panic::{AssertUnwindSafe, catch_unwind};
#[cfg(feature = "text")]
pub use text::{obelysk_check_texts, obelysk_check_verdict, obelysk_proof_options};

/// Size of a response's length prefix.
const PREFIX_BYTES: usize = size_of::<u32>();

/// Allocates a block that the caller fills and then passes to another function. Returns null if
/// there is not enough memory.
#[unsafe(no_mangle)]
pub extern "C" fn obelysk_allocate(len: usize) -> *mut u8 {
    let mut block = Vec::new();
    if block.try_reserve_exact(len).is_err() {
        return std::ptr::null_mut();
    }
    block.resize(len, 0u8);
    into_raw(block)
}

/// Frees a block. For a block from [`obelysk_allocate`], `len` is the requested length; for a
/// response, it is the JSON length plus four.
///
/// # Safety
/// The block must come from this library, have this length, and not be used afterwards.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_free(block: *mut u8, len: usize) {
    if !block.is_null() {
        // SAFETY: the caller guarantees that `into_raw` created the block from a boxed slice of
        // this length.
        drop(unsafe { Box::from_raw(std::ptr::slice_from_raw_parts_mut(block, len)) });
    }
}

/// Returns the known `models`, each with its `preset`, `release`, `source` and `model_id`.
#[unsafe(no_mangle)]
pub extern "C" fn obelysk_known_models() -> *mut u8 {
    respond(|| json::close_object(json::open_object("models", known::KNOWN_MODELS)))
}

/// Borrows the caller's bytes. A null pointer gives an empty slice.
///
/// # Safety
/// Unless it is null, `pointer` must be valid for reads of `len` bytes, which must not be modified
/// while the slice is in use.
unsafe fn slice_from_raw<'a>(pointer: *const u8, len: usize) -> &'a [u8] {
    if pointer.is_null() || len == 0 {
        return &[];
    }
    // SAFETY: the pointer is not null, and the caller guarantees the rest.
    unsafe { std::slice::from_raw_parts(pointer, len) }
}

/// Runs `call` and returns its JSON as a length-prefixed block. A panic is caught and becomes a
/// `failure` response, so the calling process continues.
fn respond(call: impl FnOnce() -> String) -> *mut u8 {
    let json = catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|panic| {
        let message = panic
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        // A `failure` is neither an acceptance nor a rejection.
        json::message_object("failure", &message.unwrap_or("no panic message"))
    });
    let mut block = Vec::with_capacity(PREFIX_BYTES + json.len());
    // The length is far below 4 GiB, because no list in a response is longer than those in a proof.
    block.extend_from_slice(&(json.len() as u32).to_le_bytes());
    block.extend_from_slice(json.as_bytes());
    into_raw(block)
}

fn into_raw(block: Vec<u8>) -> *mut u8 {
    Box::into_raw(block.into_boxed_slice()).cast()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_becomes_a_failure_response() {
        let response = respond(|| panic!("an \"impossible\" {}", "case"));
        // SAFETY: a response is a length prefix followed by that many bytes.
        let text = unsafe {
            let length = u32::from_le_bytes(response.cast::<[u8; PREFIX_BYTES]>().read()) as usize;
            let text = String::from_utf8_lossy(slice_from_raw(response.add(PREFIX_BYTES), length))
                .into_owned();
            obelysk_free(response, PREFIX_BYTES + length);
            text
        };
        assert_eq!(text, r#"{"failure":"an \"impossible\" case"}"#);
    }
}
