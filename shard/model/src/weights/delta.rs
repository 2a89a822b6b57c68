//! Lays out the small matrices of a delta slice (`docs/specification/delta-rule.md`, "Fields").

use super::Matrix;
use obelysk_protocol::circuit::descriptor::{DeltaRule, FeatureMatrix, Int16Model};

/// Builds the matrix of the gates from weights that are indexed by `[decay or strength][head][input]`.
/// Each set of heads is repeated to fill its block.
pub(crate) fn delta_gates_matrix(model: &Int16Model, rule: &DeltaRule, weights: &[i16]) -> Matrix {
    let width = model.width as usize;
    let blocks = rule.gate_blocks(model);
    let sets = weights.chunks_exact(width << rule.set_log());
    let rows: Vec<i16> = sets
        .flat_map(|set| set.repeat(1 << (blocks.log - rule.set_log())))
        .collect();
    Matrix::from_int16(
        FeatureMatrix::DeltaGates.name(),
        width,
        blocks.count << blocks.log,
        &rows,
    )
}

/// Builds the matrix of the taps. `taps` has those of each projected channel, from the row's own to the
/// earliest.
pub(crate) fn delta_taps_matrix(
    model: &Int16Model,
    rule: &DeltaRule,
    taps: &[[i16; DeltaRule::TAPS]],
) -> Matrix {
    let blocks = rule.projected_blocks();
    let outputs = 1 << blocks.log;
    let inputs = (2 * DeltaRule::TAPS * blocks.count).next_multiple_of(1 << model.tile_k_log);
    let mut weights = vec![0; inputs * outputs];
    for (channel, taps) in taps.iter().enumerate() {
        let first = channel % outputs * inputs + 2 * DeltaRule::TAPS * (channel / outputs);
        for (weight, &tap) in weights[first..].iter_mut().step_by(2).zip(taps) {
            *weight = tap;
        }
    }
    Matrix::from_int16(FeatureMatrix::DeltaTaps.name(), inputs, outputs, &weights)
}
