//! Encodes one group's *piece* of a proof, and assembles the pieces
//! (`docs/specification/layer-groups.md`, "Pieces"). A piece has the values of the group's
//! boundaries, and then the group's bytes as they appear in the proof.

use super::{Group, ProofLayout};
use crate::circuit::PublicInput;
use crate::field::QM31;
use crate::verifier::bytes::{BytesError, Reader, put_felts};
use crate::verifier::joint::write_compact_segment;
use crate::verifier::opening::CombinedProof;
use crate::verifier::proof::{Header, Proof, SegmentProof};
use crate::verifier::registered::Registered;

/// The proof of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupProof {
    /// The values of the boundary before the group, and then of the one after each span.
    pub boundaries: Vec<Vec<QM31>>,
    /// The proof of each span.
    pub spans: Vec<SegmentProof>,
    /// The opening of all spans. Only separate trees in modes 0 and 1 have none.
    pub opening: Option<CombinedProof>,
}

impl GroupProof {
    /// Adds the next span, with the values of the boundaries before and after it.
    pub fn push(&mut self, incoming: Vec<QM31>, span: SegmentProof, outgoing: Vec<QM31>) {
        if self.spans.is_empty() {
            self.boundaries.push(incoming);
        }
        self.spans.push(span);
        self.boundaries.push(outgoing);
    }

    /// Returns the group's piece of a proof of format 4.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_felts(&mut out, self.boundaries.iter().flatten());
        for span in &self.spans {
            write_compact_segment(span, &mut out);
        }
        if let Some(opening) = &self.opening {
            opening.write(&mut out);
        }
        out
    }
}

/// Reads [`GroupProof::boundaries`] from the start of a piece.
///
/// # Errors
/// [`BytesError`] for truncated or non-canonical bytes.
pub fn read_boundaries(
    reader: &mut Reader<'_>,
    model: &Registered,
    input: &PublicInput,
    group: &Group,
) -> Result<Vec<Vec<QM31>>, BytesError> {
    let between_segments = 1..model.segments(input).count();
    let read = |next_segment: usize| {
        let count = if between_segments.contains(&next_segment) {
            model.descriptor.boundary_columns(input.tokens())
        } else {
            input.text_values()
        };
        reader.many(count, Reader::felt)
    };
    let starts = group.spans().iter().map(|span| span.start);
    starts.chain([group.segments().end]).map(read).collect()
}

/// Joins the proofs of all groups, in order. It replaces the header's boundary values.
#[must_use]
pub fn assemble(mut header: Header, groups: Vec<GroupProof>) -> Proof {
    header.boundaries.clear();
    let mut proof = Proof {
        header,
        segments: Vec::new(),
        opening: None,
    };
    for group in groups {
        // A group's first boundary is the last one of the group before it.
        let outgoing = group.boundaries.into_iter().skip(1).flatten();
        proof.header.boundaries.extend(outgoing);
        proof.segments.extend(group.spans);
        proof.end_group(group.opening);
    }
    proof
}

/// The reason why pieces do not form a proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AssembleError {
    /// This group's piece is missing, surplus or unreadable.
    #[error("the piece of group {0} is missing, surplus or unreadable")]
    Piece(usize),
    /// This is the first group whose input differs from the previous group's output. Group 0
    /// follows the last one, with which it shares any hidden tokens.
    #[error("the input of group {0} is not the output of the group before it")]
    Boundary(usize),
}

/// Like [`assemble`], from the pieces' bytes to the proof's bytes.
///
/// # Errors
/// [`AssembleError`] if a piece is missing, or two neighbours disagree about their boundary.
///
/// # Soundness
/// The proof is valid if the header is, and [`super::verify_piece`] has accepted every piece for
/// the header's statement, seed and roots.
pub fn assemble_bytes(
    model: &Registered,
    mut header: Header,
    pieces: &[&[u8]],
) -> Result<Vec<u8>, AssembleError> {
    let input = header.input();
    let layout = ProofLayout::new(model, &input);
    let count = layout.groups().len();
    if pieces.len() != count {
        return Err(AssembleError::Piece(pieces.len().min(count)));
    }
    let mut boundaries = Vec::new();
    let mut bodies = Vec::new();
    for (group, piece) in layout.groups().iter().zip(pieces) {
        let mut reader = Reader::new(piece);
        let values = read_boundaries(&mut reader, model, &input, group);
        boundaries.push(values.map_err(|_| AssembleError::Piece(group.index()))?);
        bodies.push(&piece[piece.len() - reader.remaining()..]);
    }
    let differs = |&next: &usize| boundaries[next - 1].last() != boundaries[next % count].first();
    if let Some(next) = (1..=count).find(differs) {
        return Err(AssembleError::Boundary(next % count));
    }
    let outgoing = boundaries
        .into_iter()
        .flat_map(|group| group.into_iter().skip(1));
    header.boundaries = outgoing.flatten().collect();
    let mut out = Vec::new();
    header.write(&mut out);
    out.reserve_exact(bodies.iter().map(|body| body.len()).sum());
    bodies.iter().for_each(|body| out.extend_from_slice(body));
    Ok(out)
}
