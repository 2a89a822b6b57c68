//! Encodes one group's *piece* of a proof, and assembles the pieces
//! (`docs/specification/layer-groups.md`, "Pieces"). A piece has the values of the group's
//! boundaries, and then the group's bytes as they appear in the proof.

use super::Group;
use crate::circuit::continued::Text;
use crate::circuit::{Circuit, PublicInput};
use crate::field::QM31;
use crate::verifier::bytes::{BytesError, Reader, put_felts};
use crate::verifier::continued::LinkHeader;
use crate::verifier::continued::histogram::HistogramProof;
use crate::verifier::hiding::PadsProof;
use crate::verifier::opening::{CombinedProof, OpeningParams, OpeningProof};
use crate::verifier::proof::{
    Header, LOGUP_DEGREE, opening_shape, read_claims_with, write_claims_with,
};
use crate::verifier::registered::Registered;
use crate::verifier::segment::ClaimsProof;

/// The proof of one span.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpanProof {
    /// Lookups, products, final sumcheck.
    pub claims: ClaimsProof,
    /// With hidden weights: the proof of the equations between padded values.
    pub pads: Option<PadsProof>,
    /// With hidden weights: σ, the pad row's value at a random point.
    pub sigma: Option<QM31>,
    /// The row step of the opening. The group's opening has the other steps.
    pub opening: OpeningProof,
    /// With indexed scores: the proof of the attention weights.
    pub histogram: Option<HistogramProof>,
}

/// Returns how many values of a LogUp round are written. The verifier derives the last one before
/// it absorbs the round, which it cannot do if the values have pads.
pub(in crate::verifier) const fn round_values(has_pads: bool) -> usize {
    if has_pads {
        LOGUP_DEGREE
    } else {
        LOGUP_DEGREE - 1
    }
}

impl SpanProof {
    /// Returns the proof of a span with public weights.
    #[must_use]
    pub const fn new(claims: ClaimsProof, opening: OpeningProof) -> Self {
        Self {
            claims,
            pads: None,
            sigma: None,
            opening,
            histogram: None,
        }
    }

    /// Appends the canonical encoding (`docs/specification/proof-format.md`).
    pub fn write(&self, out: &mut Vec<u8>) {
        if let Some(histogram) = &self.histogram {
            histogram.write(out);
        }
        write_claims_with(&self.claims, round_values(self.pads.is_some()), out);
        if let Some(pads) = &self.pads {
            pads.write_with(self.sigma, out);
        }
        self.opening.write(out);
    }

    /// Reads what [`Self::write`] wrote. The values that were left out are 0 in the result.
    ///
    /// # Errors
    /// [`BytesError`] for truncated or non-canonical bytes.
    pub fn read(
        reader: &mut Reader<'_>,
        circuit: &Circuit,
        params: &OpeningParams,
    ) -> Result<Self, BytesError> {
        // Rows have tails only if the weights are hidden, and then the proof's values have pads.
        let has_pads = params.tail > 0;
        let claims = read_claims_with(reader, circuit, params.h as usize, round_values(has_pads))?;
        let mut pads = has_pads
            .then(|| PadsProof::read(reader, params))
            .transpose()?;
        Ok(Self {
            claims,
            sigma: pads.as_mut().and_then(|pads| pads.line.masked.pop()),
            pads,
            opening: OpeningProof::read_rows(reader, &opening_shape(circuit, params))?,
            histogram: None,
        })
    }
}

/// The proof of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupProof {
    /// The values of the boundary before the group, and then of the one after each span.
    pub boundaries: Vec<Vec<QM31>>,
    /// The proof of each span.
    pub spans: Vec<SpanProof>,
    /// The opening of all spans. Only a model without layer groups may have none.
    pub opening: Option<CombinedProof>,
}

impl GroupProof {
    /// Adds the next span, with the values of the boundaries before and after it.
    pub fn push(&mut self, incoming: Vec<QM31>, span: impl Into<SpanProof>, outgoing: Vec<QM31>) {
        if self.spans.is_empty() {
            self.boundaries.push(incoming);
        }
        self.spans.push(span.into());
        self.boundaries.push(outgoing);
    }

    /// Returns the group's piece of a proof of format 4.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_felts(&mut out, self.boundaries.iter().flatten());
        self.write_body(&mut out);
        out
    }

    /// Appends the group's bytes as they appear in a proof.
    pub(in crate::verifier) fn write_body(&self, out: &mut Vec<u8>) {
        for span in &self.spans {
            span.write(out);
        }
        if let Some(opening) = &self.opening {
            opening.write(out);
        }
    }
}

impl Group {
    /// Reads [`GroupProof::boundaries`] from the start of a piece.
    ///
    /// # Errors
    /// [`BytesError`] for truncated or non-canonical bytes.
    pub(crate) fn read_boundaries(
        &self,
        reader: &mut Reader<'_>,
        model: &Registered,
        input: &PublicInput,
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
        let starts = self.spans().iter().map(|span| span.start);
        starts.chain([self.segments().end]).map(read).collect()
    }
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

/// Joins the pieces of all groups, in order, to a proof. It replaces the header's boundary values.
///
/// # Errors
/// [`AssembleError`] if a piece is missing, or two neighbours disagree about their boundary.
///
/// # Soundness
/// The proof is valid if the header is, and [`Group::verify_piece`] has accepted every piece for
/// the header's statement, seed and roots.
pub fn join_pieces(
    model: &Registered,
    mut header: Header,
    pieces: &[&[u8]],
) -> Result<Vec<u8>, AssembleError> {
    let pieces = SplitPieces::new(model, (&header.input()).into(), pieces)?;
    header.boundaries = pieces.boundaries;
    let mut out = Vec::new();
    header.write(&mut out);
    Ok(append(out, &pieces.bodies))
}

/// Like [`join_pieces`], for a link of a continued proof.
///
/// # Errors
/// As [`join_pieces`].
pub fn join_link(
    model: &Registered,
    mut link: LinkHeader,
    pieces: &[&[u8]],
) -> Result<Vec<u8>, AssembleError> {
    let text = Text {
        input: &link.header.input(),
        prefix: Some(&link.prefix),
    };
    let pieces = SplitPieces::new(model, text, pieces)?;
    link.header.boundaries = pieces.boundaries;
    let mut out = Vec::new();
    link.write(&mut out);
    Ok(append(out, &pieces.bodies))
}

fn append(mut header: Vec<u8>, bodies: &[&[u8]]) -> Vec<u8> {
    header.reserve_exact(bodies.iter().map(|body| body.len()).sum());
    for body in bodies {
        header.extend_from_slice(body);
    }
    header
}

/// The pieces of all groups, divided into what goes into the header and what follows it.
struct SplitPieces<'a> {
    boundaries: Vec<QM31>,
    bodies: Vec<&'a [u8]>,
}

impl<'a> SplitPieces<'a> {
    /// Reads each piece's boundaries, and requires that neighbours agree about theirs.
    fn new(model: &Registered, text: Text<'_>, pieces: &[&'a [u8]]) -> Result<Self, AssembleError> {
        let layout = model.layout_of(text);
        let count = layout.groups().len();
        if pieces.len() != count {
            return Err(AssembleError::Piece(pieces.len().min(count)));
        }
        let mut boundaries = Vec::new();
        let mut bodies = Vec::new();
        for (group, piece) in layout.groups().iter().zip(pieces) {
            let mut reader = Reader::new(piece);
            let values = group.read_boundaries(&mut reader, model, text.input);
            boundaries.push(values.map_err(|_| AssembleError::Piece(group.index()))?);
            bodies.push(&piece[piece.len() - reader.remaining()..]);
        }
        let differs =
            |&next: &usize| boundaries[next - 1].last() != boundaries[next % count].first();
        if let Some(next) = (1..=count).find(differs) {
            return Err(AssembleError::Boundary(next % count));
        }
        let outgoing = boundaries
            .into_iter()
            .flat_map(|group| group.into_iter().skip(1));
        Ok(Self {
            boundaries: outgoing.flatten().collect(),
            bodies,
        })
    }
}
