//! Holds a whole proof as one [`Proof`], for the prover in one process, the encoders of calldata, and
//! tests that forge a part of it. Verdicts read the bytes piece by piece instead.
//!
//! A [`SegmentProof`] lists σ after the points of its lines, and the last one of a group has the
//! group's opening, both as in the proof's bytes.

use crate::field::QM31;
use crate::transcript::HashSuite;
use crate::verifier::aggregate::{Accepted, read_pieces, reject_lists, verify_parts};
use crate::verifier::error::VerifyError;
use crate::verifier::groups::{GroupProof, SpanProof, round_values};
use crate::verifier::hiding::PadsProof;
use crate::verifier::line::LineProof;
use crate::verifier::opening::CombinedProof;
use crate::verifier::proof::{Header, Proof, SegmentProof, write_claims_with};
use crate::verifier::registered::Registered;
use crate::verifier::seed::open_statement;
use crate::verifier::source::{Parse, ProofSource, malformed};
use crate::verifier::ungrouped::write_segment;

impl From<SegmentProof> for SpanProof {
    fn from(segment: SegmentProof) -> Self {
        let SegmentProof {
            claims,
            mut pads,
            opening,
        } = segment;
        // A segment with its own opening has no σ.
        let batched = pads.as_mut().filter(|_| opening.combined.is_none());
        let sigma = batched.and_then(|pads| pads.line.masked.pop());
        Self {
            claims,
            pads,
            sigma,
            opening,
            histogram: None,
        }
    }
}

impl From<SpanProof> for SegmentProof {
    fn from(span: SpanProof) -> Self {
        // Only a link has a histogram, and a `Proof` cannot hold a link.
        let SpanProof {
            claims,
            mut pads,
            sigma,
            opening,
            histogram: _,
        } = span;
        if let Some(pads) = &mut pads {
            pads.line.masked.extend(sigma);
        }
        Self {
            claims,
            pads,
            opening,
        }
    }
}

/// The messages that follow the claims and row rounds of a fork without its own opening.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchedPads {
    /// The inverse of the lookups' common denominator, minus its pad.
    pub inverse: QM31,
    /// The proof of the equations between padded values.
    pub line: LineProof,
    /// σ, the pad row's value at a random point.
    pub sigma: QM31,
}

impl BatchedPads {
    /// Adds σ to the messages that a fork with its own opening also sends.
    #[must_use]
    pub fn new(pads: PadsProof, sigma: QM31) -> Self {
        Self {
            inverse: pads.inverse,
            line: pads.line,
            sigma,
        }
    }

    /// Converts to the type that a [`SegmentProof`] stores. Like the proof's bytes, it has the
    /// points of the lines and σ in one list.
    #[must_use]
    pub fn into_stored(mut self) -> PadsProof {
        self.line.masked.push(self.sigma);
        PadsProof {
            inverse: self.inverse,
            line: self.line,
        }
    }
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
        proof
            .segments
            .extend(group.spans.into_iter().map(SegmentProof::from));
        match proof.segments.last_mut() {
            Some(last) if proof.header.is_grouped() => last.opening.combined = group.opening,
            _ => proof.opening = group.opening,
        }
    }
    proof
}

/// Like [`read_pieces`], with the pieces assembled.
///
/// # Errors
/// As [`read_pieces`].
pub fn read_proof<S: HashSuite>(model: &Registered, bytes: &[u8]) -> Result<Proof, VerifyError> {
    read_pieces::<S>(model, bytes).map(|(header, pieces)| assemble(header, pieces))
}

impl Proof {
    /// Returns the canonical encoding.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.header.write(&mut out);
        for segment in &self.segments {
            if self.header.is_joint() || self.header.is_grouped() {
                write_compact_segment(segment, &mut out);
            } else {
                write_segment(segment, &mut out);
            }
        }
        if let Some(opening) = &self.opening {
            opening.write(&mut out);
        }
        out
    }
}

/// Like [`SpanProof::write`].
fn write_compact_segment(proof: &SegmentProof, out: &mut Vec<u8>) {
    write_claims_with(&proof.claims, round_values(proof.pads.is_some()), out);
    proof.pads.iter().for_each(|pads| pads.write(out));
    proof.opening.write(out);
}

/// Checks the equations of a parsed proof, for tests on toy models. It does not enforce a security
/// level: use [`verifier::verify`](crate::verifier::verify) for a verdict.
///
/// # Errors
/// Returns a [`VerifyError`], which names the segment if the failure is within one.
///
/// # Soundness
/// The security level is the minimum of `soundness::budget`. This function only reports it,
/// whereas `verify_bytes` rejects models registered below `MINIMUM_SECURITY_BITS`. The
/// statement is about the registration that the caller passes and trusts.
pub fn verify<S: HashSuite>(model: &Registered, proof: &Proof) -> Result<Accepted, VerifyError> {
    let (statement, transcript, seed) = open_statement::<S>(model, &proof.header)?;
    let found = proof.segments.len();
    if model.is_grouped() && proof.opening.is_some() {
        return Err(malformed("an opening follows the last group"));
    }
    let expected = model.layout(statement.input.tokens()).spans().count();
    if found != expected {
        return Err(VerifyError::Count {
            step: "segments",
            found,
            expected,
        });
    }
    verify_parts::<S>(
        model,
        &proof.header,
        statement,
        transcript,
        seed,
        &mut MemorySource::new(proof),
    )
    .and_then(reject_lists)
}

/// A source over a [`Proof`] whose segment count has been checked.
struct MemorySource<'a> {
    proof: &'a Proof,
    next: usize,
    /// The group's opening that was taken from the last segment.
    group_opening: Option<CombinedProof>,
}

impl<'a> MemorySource<'a> {
    fn new(proof: &'a Proof) -> Self {
        Self {
            proof,
            next: 0,
            group_opening: None,
        }
    }
}

impl ProofSource for MemorySource<'_> {
    fn is_encoded(&self) -> bool {
        false
    }

    fn span(&mut self, _: Parse<'_, SpanProof>) -> Result<SpanProof, VerifyError> {
        let found = self.next;
        self.next += 1;
        let segment = self.proof.segments.get(found).cloned();
        let mut segment = segment.ok_or(VerifyError::Count {
            step: "segments",
            found,
            expected: found + 1,
        })?;
        if self.group_opening.is_some() {
            return Err(malformed("a group's opening precedes its last span"));
        }
        if self.proof.header.is_grouped() {
            self.group_opening = segment.opening.combined.take();
        }
        // The verifier must find a misplaced opening in a span that has its σ.
        let combined = segment.opening.combined.take();
        let mut span = SpanProof::from(segment);
        span.opening.combined = combined;
        Ok(span)
    }

    fn opening(
        &mut self,
        _: Parse<'_, Option<CombinedProof>>,
    ) -> Result<Option<CombinedProof>, VerifyError> {
        Ok(self
            .group_opening
            .take()
            .or_else(|| self.proof.opening.clone()))
    }
}
