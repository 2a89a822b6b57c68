//! Verifies a segment that has its own opening, as in modes 0 and 1 of format 2.

use crate::transcript::{Digest, HashSuite, Transcript};
use crate::verifier::affine::Affine;
use crate::verifier::error::VerifyError;
use crate::verifier::hiding::{
    check_pad_capacity, check_supported, opening_error, reduce_claims, rows,
};
use crate::verifier::mode::Mode;
use crate::verifier::opening::{
    Field, MaskedClaims, OpeningError, OpeningParams, OpeningProof, OracleClaim, verify_combined,
    verify_masked, verify_rows,
};
use crate::verifier::proof::SegmentProof;
use crate::verifier::registered::Registered;
use crate::verifier::segment::SegmentInput;
use crate::verifier::{line, stretching};

/// Verifies the claims on all oracles of one segment, which have separate trees.
///
/// Checks lengths, all grinding, both sumchecks, all Merkle proofs and every fold at every queried
/// position.
///
/// # Errors
/// [`OpeningError`] with the first check that fails.
///
/// # Soundness
/// As for [`verify_rows`].
pub fn verify_own_opening<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    oracles: &[OracleClaim],
    proof: &OpeningProof,
) -> Result<(), OpeningError> {
    let reduced = verify_rows(transcript, params, oracles, proof, true)?;
    match &proof.combined {
        Some(combined) => verify_combined(transcript, params, &reduced, combined),
        None => Err(OpeningError::ProofShape {
            field: Field::Combined,
        }),
    }
}

/// Verifies a segment, including its opening, in the segment's own transcript (its fork).
///
/// # Errors
/// Any [`VerifyError`] of the steps, and [`VerifyError::Input`] for a model or mode that does not
/// support pads, or whose segments share one opening.
///
/// # Soundness
/// The errors are listed in `soundness::budget`. The root must have been absorbed before the seed,
/// and the neighbouring segments must use the same boundary values.
pub fn verify_padded<S: HashSuite>(
    transcript: &mut Transcript<S>,
    model: &Registered,
    mode: u8,
    input: &SegmentInput<'_, Affine>,
    index: usize,
    root: Digest,
    proof: &SegmentProof,
) -> Result<(), VerifyError> {
    check_supported(model, mode)?;
    if !Mode::from_id(mode).is_some_and(|mode| model.opens_each(mode)) {
        return Err(VerifyError::Input(
            "in mode 2 or with joint trees, a segment has no opening of its own".to_owned(),
        ));
    }
    stretching::check_transcript(model, transcript)?;
    let (Some(pads), Some(combined)) = (&proof.pads, &proof.opening.combined) else {
        return Err(VerifyError::Count {
            step: "values under pads",
            found: 0,
            expected: 1,
        });
    };
    let params = model.opening();
    let mut pending = reduce_claims(
        transcript,
        model,
        input,
        index,
        root,
        &proof.claims,
        pads.inverse,
    )?;
    let oracles = rows(transcript, &params, &mut pending, &proof.opening.rows)?;
    check_pad_capacity(&params, &pending)?;
    let zeros = line::verify(transcript, &pending.equations, pending.free, &pads.line)?;
    verify_masked(
        transcript,
        &params,
        &MaskedClaims {
            oracles: &oracles,
            zeros: &zeros,
        },
        combined,
    )
    .map_err(opening_error)
}
