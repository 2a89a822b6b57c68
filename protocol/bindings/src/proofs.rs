//! The C functions that verify and inspect proofs.

use crate::response::{
    inspect, model, verify, verify_hidden, verify_with_draws, verify_with_options,
};
use crate::{respond, slice_from_raw};

/// Verifies a proof with options given as UTF-8 text; see [`verify_with_options`].
///
/// # Safety
/// Each pointer must be valid for reads of its length, and the bytes must not be modified during
/// the call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_verify_with_options(
    registration: *const u8,
    registration_len: usize,
    proof: *const u8,
    proof_len: usize,
    options: *const u8,
    options_len: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that all three pointers are valid for their lengths.
    let [registration, proof, options] = unsafe {
        [
            slice_from_raw(registration, registration_len),
            slice_from_raw(proof, proof_len),
            slice_from_raw(options, options_len),
        ]
    };
    respond(|| verify_with_options(registration, proof, &String::from_utf8_lossy(options)))
}

/// Verifies a proof against a registered model; see [`verify`].
///
/// # Safety
/// Both pointers must be valid for reads of their lengths, and the bytes must not be modified
/// during the call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_verify(
    registration: *const u8,
    registration_len: usize,
    proof: *const u8,
    proof_len: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that both pointers are valid for their lengths.
    let (registration, proof) = unsafe {
        (
            slice_from_raw(registration, registration_len),
            slice_from_raw(proof, proof_len),
        )
    };
    respond(|| verify(registration, proof))
}

/// Verifies a proof that may have sampled completions; see [`verify_with_draws`].
///
/// # Safety
/// The same requirements as for [`obelysk_verify`] apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_verify_with_draws(
    registration: *const u8,
    registration_len: usize,
    proof: *const u8,
    proof_len: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that both pointers are valid for their lengths.
    let (registration, proof) = unsafe {
        (
            slice_from_raw(registration, registration_len),
            slice_from_raw(proof, proof_len),
        )
    };
    respond(|| verify_with_draws(registration, proof))
}

/// Verifies a proof that may hide prompts or completions; see [`verify_hidden`].
///
/// # Safety
/// The same requirements as for [`obelysk_verify`] apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_verify_hidden(
    registration: *const u8,
    registration_len: usize,
    proof: *const u8,
    proof_len: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that both pointers are valid for their lengths.
    let (registration, proof) = unsafe {
        (
            slice_from_raw(registration, registration_len),
            slice_from_raw(proof, proof_len),
        )
    };
    respond(|| verify_hidden(registration, proof, false))
}

/// Verifies a proof that may hide text and may have sampled completions; see [`verify_hidden`].
///
/// # Safety
/// The same requirements as for [`obelysk_verify`] apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_verify_hidden_with_draws(
    registration: *const u8,
    registration_len: usize,
    proof: *const u8,
    proof_len: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that both pointers are valid for their lengths.
    let (registration, proof) = unsafe {
        (
            slice_from_raw(registration, registration_len),
            slice_from_raw(proof, proof_len),
        )
    };
    respond(|| verify_hidden(registration, proof, true))
}

/// Returns the claims in a proof's header without verifying them; see [`inspect`].
///
/// # Safety
/// The pointer must be valid for reads of `len` bytes, which must not be modified during the call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_inspect(proof: *const u8, len: usize) -> *mut u8 {
    // SAFETY: the caller guarantees that the pointer is valid for `len` bytes.
    let proof = unsafe { slice_from_raw(proof, len) };
    respond(|| inspect(proof))
}

/// Returns the model id and hash suite of a registration; see [`model`].
///
/// # Safety
/// The pointer must be valid for reads of `len` bytes, which must not be modified during the call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_model(registration: *const u8, len: usize) -> *mut u8 {
    // SAFETY: the caller guarantees that the pointer is valid for `len` bytes.
    let registration = unsafe { slice_from_raw(registration, len) };
    respond(|| model(registration))
}
