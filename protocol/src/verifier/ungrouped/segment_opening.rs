//! Verifies a segment that may have its own opening, as in modes 0 and 1 of format 2.

use super::mode::Mode;
use crate::transcript::{Digest, HashSuite, Transcript};
use crate::verifier::affine::Affine;
use crate::verifier::boundary::input_for_span;
use crate::verifier::error::VerifyError;
use crate::verifier::hiding::{
    check_model, check_pad_capacity, input_with_pads, opening_error, reduce_padded_claims, rows,
};
use crate::verifier::instance::{ForkSeeds, SegmentBoundaries, SegmentInstance};
use crate::verifier::masks::StatementMasks;
use crate::verifier::opening::{
    Field, MaskedClaims, OpeningError, OpeningParams, OpeningProof, OpeningShape, OracleClaim,
    ReducedOracle, absorb_statement, reduce_rows, verify_combined, verify_masked, verify_row_step,
};
use crate::verifier::proof::SegmentProof;
use crate::verifier::registered::Registered;
use crate::verifier::segment::{self, OpeningClaims, SegmentInput};
use crate::verifier::span::{VerifiedFork, check_no_pads, checked_oracles, segment_fork};
use crate::verifier::statement::StatementView;
use crate::verifier::{line, stretching};

impl OpeningProof {
    /// Checks all lengths that `shape` fixes. `opens_each` says whether the proof must also contain
    /// steps 2 to 5.
    ///
    /// # Errors
    /// [`OpeningError::ProofShape`] with the first field that does not fit.
    pub fn check_shape(&self, shape: &OpeningShape, opens_each: bool) -> Result<(), OpeningError> {
        self.check_rows(shape)?;
        match &self.combined {
            Some(combined) if opens_each => {
                combined.check_shape(&shape.params, shape.oracles.len())
            }
            None if !opens_each => Ok(()),
            _ => Err(OpeningError::ProofShape {
                field: Field::Combined,
            }),
        }
    }
}

/// Like [`verify_row_step`]. `opens_each` says whether the proof must also contain steps 2 to 5.
///
/// # Errors
/// As [`verify_row_step`]. The lengths of the other steps' fields are checked too.
pub fn verify_rows<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    oracles: &[OracleClaim],
    proof: &OpeningProof,
    opens_each: bool,
) -> Result<Vec<ReducedOracle>, OpeningError> {
    proof.check_shape(&OpeningShape::of(params, oracles)?, opens_each)?;
    absorb_statement(transcript, params, oracles);
    reduce_rows(transcript, params, oracles, &proof.rows)
}

/// Verifies the claims on all oracles of one segment, which have separate trees.
///
/// Checks lengths, all grinding, both sumchecks, all Merkle proofs and every fold at every queried
/// position.
///
/// # Errors
/// [`OpeningError`] with the first check that fails.
///
/// # Soundness
/// As for [`verify_row_step`].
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
    if !model.opens_each(check_supported(model, mode)?) {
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
    let mut pending = reduce_padded_claims(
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

/// Verifies a segment's opening, continuing from the transcript and the claims that
/// [`segment::verify`] produced.
///
/// # Errors
/// [`VerifyError::Input`] if the registration does not match the circuit or the mode is unknown,
/// and [`VerifyError::Opening`] if the opening does not verify.
///
/// # Soundness
/// As for [`verify_segment`]. In addition, the transcript and claims must come directly from a
/// successful [`segment::verify`] for the same statement, seed and segment.
pub fn verify_segment_opening<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
    mut transcript: Transcript<S>,
    instance: SegmentInstance<'_>,
    claims: OpeningClaims,
    proof: &OpeningProof,
) -> Result<VerifiedFork, VerifyError> {
    let oracles = checked_oracles(model, statement, &transcript, instance, claims)?;
    let params = model.opening();
    let reduced = if model.opens_each(Mode::of_argument(statement.mode())?) {
        verify_own_opening(&mut transcript, &params, &oracles, proof).map(|()| Vec::new())
    } else {
        verify_row_step(&mut transcript, &params, &oracles, proof)
    };
    Ok(VerifiedFork {
        reduced: reduced.map_err(opening_error)?,
        digest: transcript.digest(),
    })
}

/// Verifies a segment whose proof has all values: one of format 2, or one that was never encoded.
///
/// # Errors
/// [`VerifyError`] if the segment's claims or their opening do not verify. A segment with hidden
/// weights must have its own opening; `verify_batched_fork`
/// verifies the others.
///
/// # Soundness
/// Without its own opening, the segment is valid only if the aggregated opening accepts
/// the returned claims.
pub fn verify_segment<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    instance: SegmentInstance<'_>,
    boundaries: SegmentBoundaries<'_>,
    proof: &SegmentProof,
) -> Result<VerifiedFork, VerifyError> {
    let SegmentInstance {
        index,
        circuit,
        root,
        ..
    } = instance;
    let mut transcript = segment_fork::<S>(&seeds.start, statement, index)
        .with_stretching(model.security.is_stretched);
    // Only a model with hidden weights has an epoch. Its proof masks every sent value with a
    // one-time pad.
    if model.has_hidden_weights() {
        let input = input_with_pads::<S>(model, statement, &seeds.seed, index, circuit, boundaries);
        verify_padded(
            &mut transcript,
            model,
            statement.mode(),
            &input,
            index,
            root,
            proof,
        )?;
        return Ok(VerifiedFork {
            digest: transcript.digest(),
            reduced: Vec::new(),
        });
    }
    check_no_pads(proof.pads.as_ref())?;
    let input = input_for_span::<S>(
        model,
        statement,
        &seeds.seed,
        instance.span(),
        circuit,
        boundaries,
    );
    let masks = StatementMasks::for_circuit(circuit, &model.descriptor, statement.text())?;
    let claims = segment::verify_with(&mut transcript, &input, &proof.claims, &masks)?;
    verify_segment_opening(
        model,
        statement,
        transcript,
        instance,
        claims,
        &proof.opening,
    )
}

/// Checks that proofs of this model in this mode can use pads, and returns the mode.
///
/// # Errors
/// [`VerifyError`] for an unknown mode, or a model whose weights cannot be hidden.
pub fn check_supported(model: &Registered, mode: u8) -> Result<Mode, VerifyError> {
    check_model(model)?;
    Mode::of_argument(mode)
}
