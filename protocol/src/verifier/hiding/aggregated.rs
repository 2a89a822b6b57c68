//! Verifies a segment with hidden weights whose opening is shared with all other segments
//! (`docs/zero-knowledge.md`, "One opening of all segments").
//!
//! The fork is that of a segment with its own opening, but it ends once its claims are batched. Its
//! last message is σ, the pad row's value at a random point.

use super::{
    PadsProof, check_pad_capacity, check_supported, opening_error, padded_input, reduce_claims,
    rows,
};
use crate::field::QM31;
use crate::transcript::{Digest, HashSuite};
use crate::verifier::aggregate::{ForkSeeds, SegmentBoundaries, SegmentInstance, segment_fork};
use crate::verifier::error::VerifyError;
use crate::verifier::line::{self, LineProof};
use crate::verifier::opening::{BatchedSegment, Field, MaskedClaims, OpeningError};
use crate::verifier::proof::SegmentProof;
use crate::verifier::registered::Registered;
use crate::verifier::statement::StatementView;

/// The result of verifying a fork whose claims remain to be opened.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BatchedFork {
    /// The closing digest, which commits to the fork's whole transcript.
    pub digest: Digest,
    /// The segment's batched claim.
    pub segment: BatchedSegment,
}

impl PadsProof {
    /// Appends σ, for a segment without its own opening. It follows the points of the lines,
    /// because a released struct cannot gain a field.
    pub fn push_sigma(&mut self, sigma: QM31) {
        self.line.masked.push(sigma);
    }

    /// Undoes [`Self::push_sigma`].
    fn split_sigma(&self) -> Option<(LineProof, QM31)> {
        let mut line = self.line.clone();
        let sigma = line.masked.pop()?;
        Some((line, sigma))
    }
}

/// Verifies one segment in its transcript fork, up to its batched claim.
///
/// # Errors
/// Any [`VerifyError`] of the steps, and [`VerifyError::Input`] for a model that does not support
/// pads.
///
/// # Soundness
/// As for [`super::verify_padded`]. The segment is valid only if `opening::verify_masked_all`
/// accepts the returned claim: until then, none of its equations has been checked.
pub fn verify_batched_fork<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    instance: SegmentInstance<'_>,
    boundaries: SegmentBoundaries<'_>,
    proof: &SegmentProof,
) -> Result<BatchedFork, VerifyError> {
    check_supported(model, statement.mode())?;
    let missing_pads = || VerifyError::Count {
        step: "values under pads",
        found: 0,
        expected: 1,
    };
    let pads = proof.pads.as_ref().ok_or_else(missing_pads)?;
    let (line, sigma) = pads.split_sigma().ok_or_else(missing_pads)?;
    if proof.opening.combined.is_some() {
        return Err(opening_error(OpeningError::ProofShape {
            field: Field::Combined,
        }));
    }
    let SegmentInstance {
        index,
        circuit,
        root,
    } = instance;
    let params = model.opening();
    let input = padded_input::<S>(model, statement, &seeds.seed, index, circuit, boundaries);
    let transcript = &mut segment_fork::<S>(&seeds.start, statement, index)
        .with_stretching(model.security.is_stretched());
    let sent = &proof.claims;
    let mut pending = reduce_claims(transcript, model, &input, index, root, sent, pads.inverse)?;
    let oracles = rows(transcript, &params, &mut pending, &proof.opening.rows)?;
    check_pad_capacity(&params, &pending)?;
    let zeros = line::verify(transcript, &pending.equations, pending.free, &line)?;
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
