//! Computes the soundness budget of a proof in any format and mode.

use super::mode::Mode;
use super::sequential::fork_grinding;
use crate::circuit::{Circuit, Segments};
use crate::verifier::hiding::{equation_count, max_pads};
use crate::verifier::opening::{masked_bits, opening_bits};
use crate::verifier::registered::Registered;
use crate::verifier::soundness::{Entry, fork_budget, opening_budget, span_budget};

/// Lists every challenge in the segments' own transcripts (forks) for a proof over these circuits.
/// For a joint registration, it also lists those of [`opening_budget`]. A mode 2 proof of another
/// registration has these too, and the caller must add them.
#[must_use]
pub fn budget(model: &Registered, mode: Mode, circuits: &[Circuit]) -> Vec<Entry> {
    let of_segment = |circuit| segment_budget(model, mode, circuit);
    let mut entries: Vec<Entry> = circuits.iter().flat_map(of_segment).collect();
    // Joint trees are opened together in every mode, so a caller that asks for mode 1 must not get
    // a list without the queries.
    if model.security.has_joint_trees && !circuits.is_empty() {
        entries.extend(opening_budget(model, Segments::new(&model.descriptor, 1)));
    }
    entries
}

/// Lists every challenge in a segment's fork, which may end with the segment's own opening.
pub(super) fn segment_budget(model: &Registered, mode: Mode, circuit: &Circuit) -> Vec<Entry> {
    let grinding = fork_grinding(model, mode, circuit);
    if !model.opens_each(mode) {
        return span_budget(model, circuit, grinding);
    }
    fork_budget(model, circuit, grinding, |shape| match model.epoch {
        Some(_) => masked_bits(shape, equation_count(circuit), max_pads(&shape.params)),
        None => opening_bits(shape),
    })
}
