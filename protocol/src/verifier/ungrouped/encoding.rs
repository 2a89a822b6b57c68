//! Reads and writes the segments of format 2, and tells the formats of headers apart.

use super::JOINT_PROOF_VERSION;
use super::mode::Mode;
use crate::circuit::Circuit;
use crate::transcript::Digest;
use crate::verifier::bytes::{BytesError, Reader};
use crate::verifier::groups::GROUPS_PROOF_VERSION;
use crate::verifier::hiding::PadsProof;
use crate::verifier::opening::{OpeningParams, OpeningProof};
use crate::verifier::proof::{Header, SegmentProof, opening_shape, read_claims, write_claims};

impl Header {
    /// Returns whether the proof has the format of a registration with one joint tree of weights.
    #[must_use]
    pub const fn is_joint(&self) -> bool {
        self.version == JOINT_PROOF_VERSION
    }

    /// Returns whether the proof has layer groups.
    #[must_use]
    pub const fn is_grouped(&self) -> bool {
        self.version == GROUPS_PROOF_VERSION
    }

    /// Returns the root that commits to the values of segment `index`. With layer groups it returns
    /// `None`, because only the registration says which group has the segment.
    #[must_use]
    pub fn value_root(&self, index: usize) -> Option<Digest> {
        let index = if self.is_joint() { 0 } else { index };
        self.roots
            .get(index)
            .copied()
            .filter(|_| !self.is_grouped())
    }
}

/// Appends a segment.
pub fn write_segment(proof: &SegmentProof, out: &mut Vec<u8>) {
    write_claims(&proof.claims, out);
    proof.pads.iter().for_each(|pads| pads.write(out));
    proof.opening.write(out);
}

/// Reads one segment, for the circuit built from the registered model and the header. In mode 2 it
/// has only the row part of its opening.
///
/// # Errors
/// [`BytesError`]. The caller must read or report any bytes after the last segment
/// ([`Reader::remaining`]).
pub fn read_segment(
    reader: &mut Reader<'_>,
    circuit: &Circuit,
    params: &OpeningParams,
    mode: Mode,
) -> Result<SegmentProof, BytesError> {
    let claims = read_claims(reader, circuit, params.h as usize)?;
    let shape = opening_shape(circuit, params);
    // Rows have tails only if the weights are hidden, and then the proof's values have pads.
    if params.tail > 0 {
        let pads = Some(PadsProof::read(reader, params)?);
        let opening = if mode.opens_each() {
            OpeningProof::read_masked(reader, &shape)?
        } else {
            OpeningProof::read_rows(reader, &shape)?
        };
        return Ok(SegmentProof {
            claims,
            pads,
            opening,
        });
    }
    let opening = if mode.opens_each() {
        OpeningProof::read(reader, &shape)?
    } else {
        OpeningProof::read_rows(reader, &shape)?
    };
    Ok(SegmentProof {
        claims,
        pads: None,
        opening,
    })
}
