//! The public values against which one segment is verified: its circuit, its commitment, the
//! Fiat-Shamir seeds of its fork (the segment's own transcript), and its boundaries (the hidden
//! states that it shares with its neighbours).
//!
//! Values of the same type are set by name, never by position, so that a caller cannot swap the two
//! seeds or the two boundaries by accident.

use crate::circuit::segment::Circuit;
use crate::field::QM31;
use crate::transcript::{Digest, Seed};
use std::ops::Range;

/// A segment of a statement, with the commitment to its values.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct SegmentInstance<'a, D = Digest> {
    /// The segment's position in the model.
    pub index: usize,
    /// The segment's circuit for this statement.
    pub circuit: &'a Circuit,
    /// The Merkle root of the segment's values, which was absorbed before the seed was drawn.
    pub root: D,
    /// The segment after the last one that the circuit covers.
    end: usize,
}

impl<'a, D> SegmentInstance<'a, D> {
    /// Describes segment `index`.
    #[must_use]
    pub const fn new(index: usize, circuit: &'a Circuit, root: D) -> Self {
        Self {
            index,
            circuit,
            root,
            end: index + 1,
        }
    }

    /// Describes a span of segments, which have one circuit.
    #[must_use]
    pub const fn of_span(span: Range<usize>, circuit: &'a Circuit, root: D) -> Self {
        Self {
            index: span.start,
            circuit,
            root,
            end: span.end,
        }
    }

    /// Returns the segments that the circuit covers.
    #[must_use]
    pub const fn span(&self) -> Range<usize> {
        self.index..self.end
    }
}

/// The two seeds from which a segment's challenges are derived. They differ only in mode 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForkSeeds<D = Digest> {
    /// The proof's seed, from which the boundary points are derived.
    pub seed: Seed<D>,
    /// The seed from which the segment's transcript fork starts.
    pub start: Seed<D>,
}

impl<D: Copy> ForkSeeds<D> {
    /// Returns the seeds of a fork that starts from the proof's seed: every fork in modes 1 and 2,
    /// and the first in mode 0.
    #[must_use]
    pub const fn new(seed: Seed<D>) -> Self {
        Self { seed, start: seed }
    }

    /// Starts the fork from `start`, a result of [`super::ungrouped::next_start`].
    #[must_use]
    pub const fn with_start(self, start: Seed<D>) -> Self {
        Self { start, ..self }
    }
}

/// The claimed values of the boundaries on both sides of a segment, one per limb. By default both
/// sides are empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentBoundaries<'a, E = QM31> {
    /// The values of the boundary with the previous segment.
    pub incoming: &'a [E],
    /// The values of the boundary with the next segment.
    pub outgoing: &'a [E],
}

impl<'a, E> SegmentBoundaries<'a, E> {
    /// Selects the boundaries of segment `index` from all of a proof's boundary values. Each
    /// boundary has `limbs` values, one per limb into which the hidden state's integers are split.
    ///
    /// The boundary before the first segment and after the last is the remainder of the list. It is
    /// either empty or the single value for hidden tokens, which is unambiguous because models with
    /// hidden tokens have at least two limbs.
    #[must_use]
    pub fn select(boundaries: &'a [E], limbs: usize, index: usize) -> Self {
        let hidden_text_value = boundaries.chunks_exact(limbs.max(1)).remainder();
        let boundary_at = |i: Option<usize>| {
            i.and_then(|i| boundaries.get(i * limbs..(i + 1) * limbs))
                .unwrap_or(hidden_text_value)
        };
        Self {
            incoming: boundary_at(index.checked_sub(1)),
            outgoing: boundary_at(Some(index)),
        }
    }

    /// Sets the values of the boundary with the previous segment.
    #[must_use]
    pub const fn with_incoming(self, incoming: &'a [E]) -> Self {
        Self { incoming, ..self }
    }

    /// Sets the values of the boundary with the next segment.
    #[must_use]
    pub const fn with_outgoing(self, outgoing: &'a [E]) -> Self {
        Self { outgoing, ..self }
    }
}
