//! Verifies a segment with hidden weights whose opening is shared with the rest of its group
//! (`docs/specification/zero-knowledge.md`, "One opening of all segments").
//!
//! The fork ends once its claims are batched. Its
//! last message is σ, the pad row's value at a random point.

use super::{
    check_model, check_pad_capacity, input_with_pads, opening_error, reduce_padded_claims, rows,
};
use crate::transcript::{Digest, HashSuite};
use crate::verifier::error::VerifyError;
use crate::verifier::groups::SpanProof;
use crate::verifier::instance::{ForkSeeds, SegmentBoundaries, SegmentInstance};
use crate::verifier::line;
use crate::verifier::opening::{BatchedSegment, Field, MaskedClaims, OpeningError};
use crate::verifier::registered::Registered;
use crate::verifier::span::segment_fork;
use crate::verifier::statement::LazyStatement;

/// The result of verifying a fork whose claims remain to be opened.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub(crate) struct BatchedFork {
    /// The closing digest, which commits to the fork's whole transcript.
    pub digest: Digest,
    /// The segment's batched claim.
    pub segment: BatchedSegment,
}

/// Verifies one segment in its transcript fork, up to its batched claim.
///
/// # Errors
/// Any [`VerifyError`] of the steps, and [`VerifyError::Input`] for a model that does not support
/// pads.
///
/// # Soundness
/// The root must have been absorbed before the seed, and the neighbouring segments must use the
/// same boundary values. The segment is valid only if `opening::verify_masked_all` accepts the
/// returned claim: until then, none of its equations has been checked.
pub(crate) fn verify_batched_fork<S: HashSuite>(
    model: &Registered,
    statement: &LazyStatement,
    seeds: ForkSeeds,
    instance: SegmentInstance<'_>,
    boundaries: SegmentBoundaries<'_>,
    proof: &SpanProof,
) -> Result<BatchedFork, VerifyError> {
    check_model(model)?;
    let (pads, sigma) = proof
        .pads
        .as_ref()
        .zip(proof.sigma)
        .ok_or(VerifyError::Count {
            step: "values under pads",
            found: 0,
            expected: 1,
        })?;
    if proof.opening.combined.is_some() {
        return Err(opening_error(OpeningError::ProofShape {
            field: Field::Combined,
        }));
    }
    let SegmentInstance {
        index,
        circuit,
        root,
        ..
    } = instance;
    let params = model.opening();
    let input = input_with_pads::<S>(model, statement, &seeds.seed, index, circuit, boundaries);
    let transcript = &mut segment_fork::<S>(&seeds.start, statement, index)
        .with_stretching(model.security.is_stretched);
    let sent = &proof.claims;
    // The usual steps run on value = sent + pad. The pads are unknown, so each equation is recorded
    // instead of checked.
    let mut pending =
        reduce_padded_claims(transcript, model, &input, index, root, sent, pads.inverse)?;
    let oracles = rows(transcript, &params, &mut pending, &proof.opening.rows)?;
    // The other half of the pad row must stay random, to mask what the opening reveals of it.
    check_pad_capacity(&params, &pending)?;
    // An opening proves only linear claims, so products of pads become forms that must be 0.
    let zeros = line::verify(transcript, &pending.equations, pending.free, &pads.line)?;
    let claims = MaskedClaims {
        oracles: &oracles,
        zeros: &zeros,
    };
    let segment =
        BatchedSegment::draw(transcript, &params, &claims, |_| sigma).map_err(opening_error)?;
    Ok(BatchedFork {
        digest: transcript.digest(),
        segment,
    })
}
