//! Supplies the parts of a proof to the verifier, and parses them from bytes on demand.

use super::bytes::{BytesError, Reader};
use super::error::VerifyError;
use super::groups::{GroupProof, SpanProof};
use super::instance::SegmentBoundaries;
use super::opening::CombinedProof;
use crate::field::QM31;

/// Reads one part, in the lengths that the verifier expects at that point.
pub(super) type Parse<'a, T> = &'a dyn Fn(&mut Reader<'_>) -> Result<T, BytesError>;

/// Supplies the parts of a proof in order, so that the verifier needs only one span in memory at a
/// time.
pub(super) trait ProofSource<E = QM31> {
    /// Returns whether the parts come from bytes, which leave out derivable values.
    fn is_encoded(&self) -> bool {
        true
    }
    /// Returns the next span's proof.
    fn span(&mut self, parse: Parse<'_, SpanProof>) -> Result<SpanProof, VerifyError>;
    /// Receives each span back once it is complete and verified.
    fn retain(&mut self, _span: SpanProof, _boundaries: SegmentBoundaries<'_, E>) {}
    /// Returns the opening that follows the last span of a group, if there is one.
    fn opening(
        &mut self,
        parse: Parse<'_, Option<CombinedProof>>,
    ) -> Result<Option<CombinedProof>, VerifyError>;
}

impl<E> ProofSource<E> for Reader<'_> {
    fn span(&mut self, parse: Parse<'_, SpanProof>) -> Result<SpanProof, VerifyError> {
        parse(self).map_err(malformed)
    }

    fn opening(
        &mut self,
        parse: Parse<'_, Option<CombinedProof>>,
    ) -> Result<Option<CombinedProof>, VerifyError> {
        parse(self).map_err(malformed)
    }
}

/// A source that parses bytes, and collects the finished pieces.
pub(super) struct PieceCollector<'a, 'b> {
    reader: &'b mut Reader<'a>,
    pieces: &'b mut Vec<GroupProof>,
    piece: GroupProof,
}

impl<'a, 'b> PieceCollector<'a, 'b> {
    pub(crate) fn new(reader: &'b mut Reader<'a>, pieces: &'b mut Vec<GroupProof>) -> Self {
        Self {
            reader,
            pieces,
            piece: GroupProof::default(),
        }
    }
}

impl ProofSource for PieceCollector<'_, '_> {
    fn span(&mut self, parse: Parse<'_, SpanProof>) -> Result<SpanProof, VerifyError> {
        parse(self.reader).map_err(malformed)
    }

    fn retain(&mut self, span: SpanProof, boundaries: SegmentBoundaries<'_>) {
        let SegmentBoundaries { incoming, outgoing } = boundaries;
        self.piece.push(incoming.to_vec(), span, outgoing.to_vec());
    }

    fn opening(
        &mut self,
        parse: Parse<'_, Option<CombinedProof>>,
    ) -> Result<Option<CombinedProof>, VerifyError> {
        let opening = parse(self.reader).map_err(malformed)?;
        self.piece.opening.clone_from(&opening);
        self.pieces.push(std::mem::take(&mut self.piece));
        Ok(opening)
    }
}

pub(super) fn malformed(e: impl std::fmt::Display) -> VerifyError {
    VerifyError::Malformed(e.to_string())
}
