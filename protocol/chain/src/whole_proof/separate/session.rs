//! Parses and traces a proof without layer groups.

use crate::joint::JointLayout;
use crate::whole_proof::session::{
    Tracer, in_segment, malformed, misplaced_opening, trace_opening,
};
use crate::{SegmentTrace, SessionError};
use obelysk_protocol::transcript::{Digest, Poseidon252, Transcript};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::mode::MODE_SEQUENTIAL;
use obelysk_protocol::verifier::opening::CombinedProof;
use obelysk_protocol::verifier::proof::{Header, Proof, opening_shape};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::seed::open_statement;
use obelysk_protocol::verifier::statement::StatementView as _;
use obelysk_protocol::verifier::ungrouped::read_segment;

/// Parses what follows the header of a proof with separate trees.
pub(crate) fn parse_separate(
    model: &Registered,
    header: Header,
    mut reader: Reader<'_>,
) -> Result<Proof, SessionError> {
    let (outline, _, _) = open_statement::<Poseidon252>(model, &header)?;
    let params = model.opening();
    let mut segments = Vec::new();
    let mut rows = Vec::new();
    for index in 0..header.roots.len() {
        let circuit = outline.circuit(model, index)?;
        rows.extend(opening_shape(&circuit, &params).row_counts());
        segments
            .push(read_segment(&mut reader, &circuit, &params, outline.mode).map_err(malformed)?);
    }
    let joint =
        (!outline.mode.opens_each()).then(|| CombinedProof::read(&mut reader, &params, &rows));
    let opening = joint.transpose().map_err(malformed)?;
    match reader.remaining() {
        0 => Ok(Proof {
            header,
            segments,
            opening,
        }),
        n => Err(malformed(format!("{n} bytes follow the proof"))),
    }
}

/// Verifies all segments, and the heads of their openings, in the main transcript.
pub(crate) fn trace_single_group(
    tracer: &mut Tracer<'_>,
    transcript: &mut Transcript<Poseidon252>,
) -> Result<(), SessionError> {
    let Tracer { model, proof, .. } = *tracer;
    let params = model.opening();
    let opens_each = model.opens_each(tracer.outline.mode);
    if proof.opening.is_some() == opens_each {
        return Err(misplaced_opening());
    }
    let mut start = tracer.session.opened.1;
    for (index, segment) in proof.segments.iter().enumerate() {
        // `open_statement` has checked the number of roots.
        let root = proof.header.roots[if model.is_joint() { 0 } else { index }];
        let (mut trace, mut fork) = tracer.trace_claims(index, root, start)?;
        match &segment.opening.combined {
            Some(combined) if opens_each => {
                let opening = trace_opening(&mut fork, &params, &trace.rows, combined, None);
                tracer
                    .session
                    .openings
                    .push(opening.map_err(|e| in_segment(index, e))?);
                trace.closing = fork.digest();
            }
            None if !opens_each => {}
            _ => return Err(in_segment(index, misplaced_opening())),
        }
        start = tracer.push_segment(transcript, start, trace);
    }
    let Some(opening) = &proof.opening else {
        return Ok(());
    };
    let layout = model
        .is_joint()
        .then(|| JointLayout::new(params, &tracer.session.programs));
    tracer.push_opening(
        transcript,
        0..proof.segments.len(),
        opening,
        layout.as_ref(),
    )
}

/// Returns the start of a fork in mode 0, if it follows other segments of its group.
pub(crate) fn chained_start(header: &Header, before: &[SegmentTrace]) -> Option<Digest> {
    let previous = before.last().filter(|_| header.mode == MODE_SEQUENTIAL);
    previous.map(|segment| segment.closing)
}
