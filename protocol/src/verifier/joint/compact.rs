//! Reads and writes a segment of a joint proof, which leaves out the last value of every LogUp
//! round (`docs/specification/proof-format.md`). The verifier derives that value before it absorbs
//! the round.
//!
//! A segment with pads keeps all values, because the verifier cannot derive a padded one.

use crate::circuit::segment::Circuit;
use crate::verifier::bytes::{BytesError, Reader};
use crate::verifier::mode::Mode;
use crate::verifier::opening::{OpeningParams, OpeningProof};
use crate::verifier::proof::{
    SegmentProof, opening_shape, read_claims_with, read_segment, write_claims_with, write_segment,
};

/// The number of values of a LogUp round that are written: those at 0 and 2.
pub(in crate::verifier) const ROUND_VALUES: usize = 2;

/// Appends a segment of a joint proof.
pub fn write_compact_segment(proof: &SegmentProof, out: &mut Vec<u8>) {
    if proof.pads.is_some() {
        return write_segment(proof, out);
    }
    write_claims_with(&proof.claims, ROUND_VALUES, out);
    proof.opening.write(out);
}

/// Reads what [`write_compact_segment`] wrote. The values that were left out are 0 in the result;
/// [`crate::verifier::aggregate::read_proof`] derives them.
///
/// # Errors
/// [`BytesError`] for truncated or non-canonical bytes.
pub fn read_compact_segment(
    reader: &mut Reader<'_>,
    circuit: &Circuit,
    params: &OpeningParams,
) -> Result<SegmentProof, BytesError> {
    if params.tail > 0 {
        return read_segment(reader, circuit, params, Mode::Aggregated);
    }
    Ok(SegmentProof {
        claims: read_claims_with(reader, circuit, params.h as usize, ROUND_VALUES)?,
        pads: None,
        opening: OpeningProof::read_rows(reader, &opening_shape(circuit, params))?,
    })
}
