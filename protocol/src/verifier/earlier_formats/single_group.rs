//! Verifies formats 2 and 3, in which all segments form one group that has no fork of its own.

use crate::transcript::{HashSuite, Transcript};
use crate::verifier::error::VerifyError;
use crate::verifier::groups::{GroupInstance, verify_aggregated_in, verify_opening, verify_spans};
use crate::verifier::opening::{CombinedProof, ReducedOracle};
use crate::verifier::registered::Registered;
use crate::verifier::source::ProofSource;

/// Verifies all segments, and any aggregated opening, in the main transcript. Returns the security
/// in bits.
pub(in crate::verifier) fn verify_single_group<S: HashSuite>(
    transcript: &mut Transcript<S>,
    instance: &GroupInstance<'_>,
    parts: &mut dyn ProofSource<'_>,
) -> Result<f64, VerifyError> {
    let GroupInstance {
        model, statement, ..
    } = *instance;
    let spans = verify_spans(transcript, instance, parts)?;
    if !model.opens_each(statement.mode) {
        let layout = model.tree_layout_for(model.segments(&statement.input));
        return verify_opening(transcript, instance, layout, &spans, parts);
    }
    // Every segment has opened its own claims, so nothing would check a further opening.
    match parts.opening(&spans.claims, statement.mode)? {
        None => Ok(spans.security_bits),
        Some(_) => Err(VerifyError::Count {
            step: "openings of all segments",
            found: 1,
            expected: 0,
        }),
    }
}

/// Verifies the aggregated opening of all segments' reduced claims. The main transcript must have
/// absorbed every closing digest. It is for proofs without passes.
///
/// # Errors
/// [`VerifyError::Opening`] if the opening does not verify.
pub fn verify_aggregated<S: HashSuite>(
    transcript: &mut Transcript<S>,
    model: &Registered,
    reduced: &[ReducedOracle],
    proof: &CombinedProof,
) -> Result<(), VerifyError> {
    verify_aggregated_in(transcript, model, model.tree_layout(), reduced, proof)
}
