//! Joins neighbouring spans at their *boundary*, the hidden state between them
//! (`docs/specification/soundness.md` §6).
//!
//! Each span commits to its own copy of the state, and proves the copy's value at a random point.
//! That value occurs once in the proof, so the copies must be equal.

use super::final_sumcheck::RowShape;
use super::instance::SegmentBoundaries;
use super::registered::Registered;
use super::segment::{Boundary, InputOn, SegmentInput};
use super::statement::StatementView;
use crate::PROTOCOL_VERSION;
use crate::circuit::continued::Text;
use crate::circuit::segment::Circuit;
use crate::circuit::{PublicInput, segment_count};
use crate::transcript::{ForkKind, HashSuite, Machine, Seed, fork};
use std::ops::Range;

/// Returns the random point at which the given segment and the next one evaluate their copies of
/// the boundary state.
#[must_use]
pub fn boundary_point<M: Machine>(
    seed: &Seed<M::Digest>,
    statement: &impl StatementView,
    model: &Registered,
    segment_index: usize,
) -> Vec<M::Element> {
    // The point depends only on the seed, so neither side waits for the other. Two different states
    // of n variables agree at it with probability at most n / q.
    let mut transcript = fork::<M>(
        seed,
        PROTOCOL_VERSION,
        statement.mode(),
        ForkKind::Boundary,
        segment_index as u32,
    );
    transcript.draw_many(
        "boundary.point",
        boundary_vars(statement, model, segment_index),
    )
}

/// Returns a span's view of the statement: its circuit, its two boundaries and the claimed output.
#[must_use]
pub fn input_for_span<'a, M: Machine>(
    model: &Registered,
    statement: &'a impl StatementView,
    seed: &Seed<M::Digest>,
    span: Range<usize>,
    circuit: &'a Circuit,
    boundaries: SegmentBoundaries<'_, M::Element>,
) -> InputOn<'a, M> {
    let last = model.segments(statement.input()).count() - 1;
    let boundary = |segment_index: usize, values: &[M::Element]| {
        if segment_index == last && statement.input().text_values() == 0 {
            return Boundary::EMPTY;
        }
        Boundary {
            point: boundary_point::<M>(seed, statement, model, segment_index),
            values: values.to_vec(),
        }
    };
    SegmentInput {
        circuit,
        boundary_in: boundary(
            span.start.checked_sub(1).unwrap_or(last),
            boundaries.incoming,
        ),
        boundary_out: boundary(span.end - 1, boundaries.outgoing),
        output: &statement.input().output,
        shape: RowShape {
            h: usize::from(model.descriptor.row_log()),
            g_fold: u32::from(model.security.g_fold),
        },
    }
}

/// Returns the number of boundary values in a proof for this input: one per column of each boundary
/// between spans, and one more if tokens are hidden.
#[must_use]
pub fn boundary_count(model: &Registered, input: &PublicInput) -> usize {
    boundary_count_of(model, input.into())
}

/// Like [`boundary_count`], also for a link of a continued proof.
pub(super) fn boundary_count_of(model: &Registered, text: Text<'_>) -> usize {
    let input = text.input;
    (model.layout_of(text).spans().count() - 1) * model.descriptor.boundary_columns(input.tokens())
        + input.text_values()
}

/// Returns the number of variables of the boundary after the given segment. After the last segment,
/// the boundary is the column of hidden tokens if there are any.
pub(super) fn boundary_vars(
    statement: &impl StatementView,
    model: &Registered,
    segment_index: usize,
) -> usize {
    let text = (segment_index == model.segments(statement.input()).count() - 1)
        .then(|| statement.input().text_vars())
        .flatten();
    text.unwrap_or_else(|| model.descriptor.boundary_vars(statement.input().tokens()))
}

/// Returns the index of the previous segment. The last segment precedes the first, because hidden
/// tokens form a boundary between them. Proofs with hidden tokens have no passes.
#[must_use]
pub fn segment_before(model: &Registered, index: usize) -> usize {
    index
        .checked_sub(1)
        .unwrap_or(segment_count(&model.descriptor) - 1)
}

/// Like [`input_for_span`], for a single segment.
#[must_use]
pub fn input_for_segment<'a, S: HashSuite>(
    model: &Registered,
    statement: &'a impl StatementView,
    seed: &Seed,
    index: usize,
    circuit: &'a Circuit,
    boundaries: SegmentBoundaries<'_>,
) -> SegmentInput<'a> {
    input_for_span::<S>(
        model,
        statement,
        seed,
        index..index + 1,
        circuit,
        boundaries,
    )
}
