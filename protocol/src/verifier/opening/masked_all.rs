//! Verifies one zero-knowledge opening of all segments (`docs/specification/zero-knowledge.md`,
//! "One opening of all segments").
//!
//! Each segment has batched its claims, which are forms in its own pads, into one claim with a
//! public value. A challenge δ adds these claims up, and the steps of `masked` then run once, on
//! the vectors of all segments.

use super::OpeningError;
use super::masked::{BatchedSegment, EXTRA_VECTORS, FRESH_ROWS, verify_batched};
use super::proof::{CombinedProof, OpeningLengths};
use super::shape::{MAX_ORACLES, OpeningParams, absorb_all, label, row_vars};
use crate::field::{QM31, eq_vector};
use crate::transcript::{HashSuite, Transcript};
use crate::verifier::bytes::{BytesError, Reader};
use crate::verifier::joint::TreeLayout;

/// Starts the opening of all segments and returns the weight of each segment's claim. The
/// transcript must have absorbed every closing digest. Shared with the prover.
///
/// # Errors
/// [`OpeningError::Params`] if there are no segments, or more vectors than an opening supports.
pub fn draw_segment_weights<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    segments: &[BatchedSegment],
) -> Result<Vec<QM31>, OpeningError> {
    let vectors = segments.iter().map(BatchedSegment::vector_count).sum();
    if !(1..=MAX_ORACLES).contains(&vectors) {
        return Err(OpeningError::Params);
    }
    absorb_all(transcript, params, vectors);
    let vars = row_vars(segments.len()) as usize;
    let mut delta = eq_vector(&transcript.draw_many(label::DELTA, vars));
    delta.truncate(segments.len());
    Ok(delta)
}

/// Verifies the batched claims of all segments, which must have been drawn for these parameters.
///
/// `proof.values` holds only the value at ζ of the θ-weighted sum of all vectors.
///
/// # Errors
/// [`OpeningError`] with the first check that fails.
///
/// # Soundness
/// The errors are those of `masked_all_bits`. The transcript must have absorbed the closing digest
/// of every transcript that drew one of `segments`, and the layout must be the registration's.
pub fn verify_masked_all<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    layout: TreeLayout,
    segments: &[BatchedSegment],
    proof: &CombinedProof,
) -> Result<(), OpeningError> {
    params.validate()?;
    let delta = draw_segment_weights(transcript, params, segments)?;
    let oracles = segments.iter().map(|s| s.oracles().len()).sum();
    proof.check_lengths(params, oracles, lengths(segments.len(), oracles))?;
    verify_batched(transcript, params, layout, segments, &delta, proof)
}

/// Reads an opening of all segments, as encoded by [`CombinedProof::write`]. `row_counts` has, for
/// each segment, the number of rows that each oracle's claim covers.
///
/// # Errors
/// [`BytesError`]; memory use stays proportional to the bytes given.
pub fn read_masked_all(
    reader: &mut Reader<'_>,
    params: &OpeningParams,
    row_counts: &[Vec<usize>],
) -> Result<CombinedProof, BytesError> {
    let mut committed_rows = Vec::new();
    for (fresh, registered) in row_counts.iter().filter_map(|rows| rows.split_last()) {
        committed_rows.extend(registered);
        committed_rows.push(fresh.saturating_add(FRESH_ROWS));
    }
    let lengths = lengths(row_counts.len(), committed_rows.len());
    CombinedProof::read_lengths(reader, params, &committed_rows, lengths)
}

fn lengths(segments: usize, oracles: usize) -> OpeningLengths {
    OpeningLengths::masked_all(oracles + EXTRA_VECTORS * segments)
}
