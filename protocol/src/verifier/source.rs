//! Supplies the parts of a proof to the verifier, from bytes or from a parsed proof.

use super::bytes::Reader;
use super::error::VerifyError;
use super::joint::read_compact_segment;
use super::mode::Mode;
use super::opening::{self, BatchedSegment, CombinedProof, ReducedOracle};
use super::proof::{Proof, SegmentProof, read_segment};
use super::registered::Registered;
use crate::circuit::Circuit;
use std::borrow::Cow;

/// The claims that the forks leave to the aggregated opening.
#[derive(Default)]
pub(super) struct GroupClaims {
    /// With public weights: one claim per oracle.
    pub reduced: Vec<ReducedOracle>,
    /// With hidden weights: one claim per segment.
    pub batched: Vec<BatchedSegment>,
}

impl GroupClaims {
    fn read_opening(
        &self,
        reader: &mut Reader<'_>,
        model: &Registered,
    ) -> Result<CombinedProof, VerifyError> {
        let params = model.opening();
        if model.epoch.is_some() {
            let rows: Vec<_> = self
                .batched
                .iter()
                .map(BatchedSegment::row_counts)
                .collect();
            return opening::read_masked_all(reader, &params, &rows).map_err(malformed);
        }
        let rows = |oracle: &ReducedOracle| oracle.residual.coefficients.len();
        let rows: Vec<usize> = self.reduced.iter().map(rows).collect();
        CombinedProof::read(reader, &params, &rows).map_err(malformed)
    }
}

/// Supplies the parts of a proof in order, so that the verifier needs only one segment in memory at
/// a time.
pub(super) trait ProofSource<'a> {
    /// Returns the next segment's proof, which belongs to `circuit`.
    fn segment(
        &mut self,
        circuit: &Circuit,
        mode: Mode,
    ) -> Result<Cow<'a, SegmentProof>, VerifyError>;
    /// Returns whether the segments lack their derivable values.
    fn is_compact(&self) -> bool {
        false
    }
    /// Receives each segment back once it is complete and verified.
    fn retain(&mut self, _segment: Cow<'a, SegmentProof>) {}
    /// Returns the aggregated opening that follows the last span of a group, if there is one.
    fn opening(
        &mut self,
        claims: &GroupClaims,
        mode: Mode,
    ) -> Result<Option<Cow<'a, CombinedProof>>, VerifyError>;
}

/// A source over an already parsed proof whose segment count has been checked.
pub(super) struct MemorySource<'a> {
    proof: &'a Proof,
    next: usize,
    /// The group's opening that was taken from the last segment.
    group_opening: Option<CombinedProof>,
}

impl<'a> MemorySource<'a> {
    pub fn new(proof: &'a Proof) -> Self {
        Self {
            proof,
            next: 0,
            group_opening: None,
        }
    }
}

impl<'a> ProofSource<'a> for MemorySource<'a> {
    fn segment(&mut self, _: &Circuit, _: Mode) -> Result<Cow<'a, SegmentProof>, VerifyError> {
        let found = self.next;
        let expected = self.next + 1;
        self.next += 1;
        let segment = self.proof.segments.get(found).map(Cow::Borrowed);
        let mut segment = segment.ok_or(VerifyError::Count {
            step: "segments",
            found,
            expected,
        })?;
        if self.group_opening.is_some() {
            return Err(malformed("a group's opening precedes its last span"));
        }
        if self.proof.header.is_grouped() {
            self.group_opening = segment.to_mut().take_group_opening();
        }
        Ok(segment)
    }

    fn opening(
        &mut self,
        _: &GroupClaims,
        _: Mode,
    ) -> Result<Option<Cow<'a, CombinedProof>>, VerifyError> {
        let of_all = self.proof.opening.as_ref().map(Cow::Borrowed);
        Ok(self.group_opening.take().map(Cow::Owned).or(of_all))
    }
}

/// A source that parses canonical proof bytes on demand.
pub(super) struct ByteSource<'a, 'b> {
    pub reader: &'b mut Reader<'a>,
    pub model: &'b Registered,
    /// Collects the parsed parts, if the caller wants them.
    pub parsed: Option<&'b mut Proof>,
}

impl<'a> ProofSource<'a> for ByteSource<'_, '_> {
    fn segment(
        &mut self,
        circuit: &Circuit,
        mode: Mode,
    ) -> Result<Cow<'a, SegmentProof>, VerifyError> {
        let params = self.model.opening();
        let segment = if self.model.is_joint() {
            read_compact_segment(self.reader, circuit, &params)
        } else {
            read_segment(self.reader, circuit, &params, mode)
        };
        segment.map(Cow::Owned).map_err(malformed)
    }

    fn is_compact(&self) -> bool {
        self.model.is_joint() && self.model.epoch.is_none()
    }

    fn retain(&mut self, segment: Cow<'a, SegmentProof>) {
        if let Some(proof) = &mut self.parsed {
            proof.segments.push(segment.into_owned());
        }
    }

    fn opening(
        &mut self,
        claims: &GroupClaims,
        mode: Mode,
    ) -> Result<Option<Cow<'a, CombinedProof>>, VerifyError> {
        if self.model.opens_each(mode) {
            return Ok(None);
        }
        let opening = claims.read_opening(self.reader, self.model)?;
        if let Some(proof) = &mut self.parsed {
            proof.end_group(Some(opening.clone()));
        }
        Ok(Some(Cow::Owned(opening)))
    }
}

pub(super) fn malformed(e: impl std::fmt::Display) -> VerifyError {
    VerifyError::Malformed(e.to_string())
}
