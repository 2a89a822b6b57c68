//! Encodes the results of a job without layer groups, whose work items cover one segment each. Its
//! forward and commit items return the same blobs as a group's.
//!
//! | Kind | Blob |
//! |---|---|
//! | prove | boundary values before and after, as many as limbs, then the claims as in `proof.obk`;
//! with hidden weights the whole segment as there |
//! | open | the opening as in `proof.obk`; in mode 2 its rows; with hidden weights nothing |
//! | joint | see `obelysk_node::aggregated_bytes` |
//!
//! `obelysk_node::joint_trees` describes what joint trees add.

use crate::proving::job_bytes::{JobBytesError, decode_error, expect_end};
use obelysk_protocol::circuit::Segments;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::QM31;
use obelysk_protocol::verifier::bytes::{BytesError, Reader, put_felts};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::proof::{
    SegmentProof, read_claims, read_segment, write_claims, write_segment,
};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::segment::ClaimsProof;

/// Returns the number of work items of each kind, if the model has no layer groups.
pub(crate) fn segment_items(model: &Registered, tokens: usize) -> Option<usize> {
    (!model.is_grouped()).then(|| Segments::new(&model.descriptor, tokens).count())
}

/// Values of the boundaries before and after a segment.
pub type Boundaries = (Vec<QM31>, Vec<QM31>);

/// Encodes a segment's claims together with the boundary values before and after it.
#[must_use]
pub fn claims_to_bytes((before, after): &Boundaries, proof: &ClaimsProof) -> Vec<u8> {
    let mut out = Vec::new();
    put_felts(&mut out, before.iter().chain(after));
    write_claims(proof, &mut out);
    out
}

/// Decodes a segment's claims and boundary values in a job of `tokens` tokens. There is one value
/// per boundary column, and no hidden-state boundary before the first segment or after the last.
///
/// # Errors
/// Fails if the data is truncated, not canonical or has trailing bytes.
pub fn decode_claims(
    data: &[u8],
    model: &Registered,
    tokens: usize,
    segment: usize,
    circuit: &Circuit,
) -> Result<(Boundaries, ClaimsProof), JobBytesError> {
    let what = "claims";
    let to_error = decode_error(what);
    let mut reader = Reader::new(data);
    let boundaries =
        read_boundaries(&mut reader, model, tokens, segment, circuit).map_err(&to_error)?;
    let proof = read_claims(
        &mut reader,
        circuit,
        usize::from(model.descriptor.row_log()),
    )
    .map_err(&to_error)?;
    expect_end(what, &reader)?;
    Ok((boundaries, proof))
}

/// Reads the values of the boundaries before and after a segment. At the model's two ends there is
/// one value if the circuit has hidden text, and none otherwise.
fn read_boundaries(
    reader: &mut Reader<'_>,
    model: &Registered,
    tokens: usize,
    segment: usize,
    circuit: &Circuit,
) -> Result<Boundaries, BytesError> {
    let descriptor = &model.descriptor;
    let columns = |is_inner: bool| {
        if is_inner {
            descriptor.boundary_columns(tokens)
        } else {
            circuit.text.is_some().into()
        }
    };
    let before = reader.many(columns(segment > 0), Reader::felt)?;
    Ok((
        before,
        reader.many(
            columns(segment + 1 < Segments::new(descriptor, tokens).count()),
            Reader::felt,
        )?,
    ))
}

/// Encodes the complete proof of a segment with hidden weights, together with its boundary values.
#[must_use]
pub fn segment_to_bytes((before, after): &Boundaries, proof: &SegmentProof) -> Vec<u8> {
    let mut out = Vec::new();
    put_felts(&mut out, before.iter().chain(after));
    write_segment(proof, &mut out);
    out
}

/// Decodes the complete proof of a segment with hidden weights and its boundary values, in a job of
/// `tokens` tokens.
///
/// # Errors
/// Fails if the data is truncated, not canonical or has trailing bytes.
pub fn decode_segment(
    data: &[u8],
    model: &Registered,
    tokens: usize,
    segment: usize,
    circuit: &Circuit,
) -> Result<(Boundaries, SegmentProof), JobBytesError> {
    let what = "segment";
    let to_error = decode_error(what);
    let mut reader = Reader::new(data);
    let boundaries =
        read_boundaries(&mut reader, model, tokens, segment, circuit).map_err(&to_error)?;
    let proof =
        read_segment(&mut reader, circuit, &model.opening(), Mode::Forked).map_err(&to_error)?;
    expect_end(what, &reader)?;
    Ok((boundaries, proof))
}
