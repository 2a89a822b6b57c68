//! Provides the released functions that verify a whole proof, each with a fixed policy.

use super::proof::MemorySource;
use crate::circuit::input::HIDDEN_ID;
use crate::transcript::HashSuite;
use crate::verifier::aggregate::{
    Accepted, check_proof, parse_and_verify, reject_lists, verify_parts,
};
use crate::verifier::error::VerifyError;
use crate::verifier::proof::Proof;
use crate::verifier::registered::Registered;
use crate::verifier::registration::Registration;
use crate::verifier::seed::open_statement;
use crate::verifier::source::malformed;
use crate::verifier::text;

/// Checks a proof's equations and its security level, whatever it states. It applies no policy: the
/// statement may hide tokens, and with token lists its completions need not be the model's own.
#[doc(hidden)]
pub fn verify_secure<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
) -> Result<Accepted, VerifyError> {
    check_proof::<S>(&model.into(), bytes, None)
}

/// Parses and verifies a serialised proof. It also accepts sampled completions (see
/// [`verify_sampled`]), and never panics on any bytes.
///
/// # Errors
/// - [`VerifyError::Malformed`] if the bytes are not a canonical proof.
/// - [`VerifyError::Hiding`] if the weights are masked but the circuits rely on checked weights.
/// - [`VerifyError::Security`] if the model's parameters give less than `MINIMUM_SECURITY_BITS`.
/// - [`VerifyError::HiddenText`] if the proof hides tokens; use [`text::verify`] for those.
/// - [`VerifyError::Input`] if the proof has token lists; use [`verifier::verify`](crate::verifier::verify) for those.
/// - Otherwise as for [`verify`].
pub fn verify_bytes<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
) -> Result<Accepted, VerifyError> {
    verify_secure::<S>(model, bytes)
        .and_then(reject_lists)
        .and_then(reject_hidden_text)
}

/// Like [`verifier::verify`](crate::verifier::verify) with the default options, but returns no warnings.
///
/// # Errors
/// As for [`verify_bytes`], and [`VerifyError::Drawn`] for a sampled completion.
pub fn verify_registered(model: &Registered, bytes: &[u8]) -> Result<Accepted, VerifyError> {
    verify_sampled(model, bytes)?.greedy()
}

/// Like [`verifier::verify`](crate::verifier::verify) with any sampling allowed, but returns no warnings.
///
/// # Errors
/// As [`verify_bytes`].
///
/// # Soundness
/// The party that chooses the seed can try many and keep the completion it prefers. The caller must
/// check `Sequence::sampling` and consider who chose the seed.
pub fn verify_sampled(model: &Registered, bytes: &[u8]) -> Result<Accepted, VerifyError> {
    text::verify(model, bytes).and_then(reject_hidden_text)
}

fn reject_hidden_text(accepted: Accepted) -> Result<Accepted, VerifyError> {
    if accepted.ids.contains(&HIDDEN_ID) {
        Err(VerifyError::HiddenText)
    } else {
        Ok(accepted)
    }
}

/// Checks the equations of a parsed proof, for tests on toy models. It does not enforce a security
/// level: use [`verifier::verify`](crate::verifier::verify) for a verdict.
///
/// # Errors
/// Returns a [`VerifyError`], which names the segment if the failure is within one.
///
/// # Soundness
/// The security level is the minimum of `soundness::budget`. This function only reports it,
/// whereas [`verify_bytes`] rejects models registered below `MINIMUM_SECURITY_BITS`. The
/// statement is about the registration that the caller passes and trusts.
#[doc(hidden)]
pub fn verify<S: HashSuite>(model: &Registered, proof: &Proof) -> Result<Accepted, VerifyError> {
    let registration = &Registration::from(model);
    let (statement, transcript, seed) = open_statement::<S>(registration, &proof.header)?;
    let found = proof.segments.len();
    if model.is_grouped() && proof.opening.is_some() {
        return Err(malformed("an opening follows the last group"));
    }
    let expected = registration
        .layout(statement.input.tokens())
        .spans()
        .count();
    if found != expected {
        return Err(VerifyError::Count {
            step: "segments",
            found,
            expected,
        });
    }
    verify_parts::<S>(
        registration,
        &proof.header,
        statement,
        transcript,
        seed,
        &mut MemorySource::new(proof),
    )
    .and_then(reject_lists)
}

/// Like [`verify_bytes`], but without the minimum security level, which is what "reduced" means
/// here. Meant for tests on toy models whose weak parameters make forgeries cheap to attempt.
///
/// # Errors
/// As [`verify_bytes`].
#[doc(hidden)]
pub fn verify_reduced<S: HashSuite>(
    model: &Registered,
    bytes: &[u8],
) -> Result<Accepted, VerifyError> {
    parse_and_verify::<S>(&model.into(), bytes, None, None).and_then(reject_lists)
}
