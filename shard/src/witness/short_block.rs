//! Turns the witness of whole token blocks into that of a circuit with a short block.

use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::short_block::{DroppedVariables, ShortCircuit};
use obelysk_protocol::field::M31;

/// Returns the witness of `short`, whose multiplicities are still to be counted.
#[must_use]
pub fn shorten_columns(short: &ShortCircuit, mut whole: Vec<Vec<M31>>) -> Vec<Vec<M31>> {
    // Cutting comes first, because a column of gains is needed both whole and short.
    let cut: Vec<Option<Vec<M31>>> = short
        .origins
        .par_iter()
        .map(|origin| {
            (!origin.dropped.is_empty())
                .then(|| remaining_cells(&whole[origin.index], origin.dropped))
        })
        .collect();
    cut.into_iter()
        .zip(&short.origins)
        .map(|(cut, origin)| cut.unwrap_or_else(|| std::mem::take(&mut whole[origin.index])))
        .collect()
}

fn remaining_cells(column: &[M31], dropped: DroppedVariables) -> Vec<M31> {
    let len = column.len() >> dropped.count();
    let run = 1 << dropped.mask().trailing_zeros();
    let mut cells = Vec::with_capacity(len);
    for first in (0..len as u64).step_by(run) {
        cells.extend_from_slice(&column[dropped.whole_index(first) as usize..][..run]);
    }
    cells
}
