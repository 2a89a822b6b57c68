//! Checks the weights of a delta slice and of an output gate. The recurrence itself needs no check,
//! because its sums are bounded whatever the weights are.

use super::super::{CheckError, CheckResult, check_norm, parameter_error};
use super::{
    blocks, check_bound, check_limb_sums, check_norm_reader, down_input_bounds, int16_row,
    limb_sum_bounds,
};
use crate::tables::NORM_L2;
use crate::weights::{LayerMatrices, Matrix, delta_gates_matrix, delta_taps_matrix};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{
    DeltaRule, FeatureMatrix, Int16Layer, Int16Model, NormSpec,
};
use obelysk_protocol::circuit::int16::READER_TOP;
use obelysk_protocol::circuit::int16::delta::MAX_GATE_ACCUMULATOR;

/// Largest sum of the magnitudes of a channel's taps. With 16-bit inputs, the convolution then stays
/// within the bound of a gate.
pub(crate) const MAX_TAP_SUM: i64 = (1 << 14) - 1;

/// Checks an output gate's projection. Returns the largest magnitude of each gated value, if no value
/// exceeds `bound`.
pub(super) fn gated_reach(
    at: &str,
    layer: &Int16Layer,
    matrices: &LayerMatrices<'_, Matrix>,
    bound: i64,
) -> Result<Vec<i64>, CheckError> {
    let matrix = matrices.feature(FeatureMatrix::OutputGate);
    let gate = check_norm_reader(&format!("{at} output.gate"), matrix, &[], READER_TOP)?;
    let reach = down_input_bounds(layer, &gate, &vec![bound; gate.len()]);
    // The limbs of a gated value cover products below 2^30.
    let limit = (1 << (30 - layer.gated.unwrap_or(0))) - 1;
    for (channel, &reach) in reach.iter().enumerate() {
        check_bound(&format!("{at} gated output"), channel, reach, limit)?;
    }
    Ok(reach)
}

/// Bounds the two accumulators of one row of `delta.o`, whose inputs are at most `reach`. A head's outputs
/// are together only as long as one of them can be, so Cauchy-Schwarz applies to each head.
pub(crate) fn output_sum_bounds(rule: &DeltaRule, row: &[i16], low: u8, reach: &[i64]) -> [i64; 2] {
    let [low_sum, high_sum] = limb_sum_bounds(row, low, reach);
    let by_head = blocks::limb_bound(row, low, output_bound(rule, row, reach));
    [low_sum, high_sum.min(by_head)]
}

/// Bounds a row's product with the unrounded inputs of `delta.o`.
pub(crate) fn output_bound<W: Copy + Into<f64>>(rule: &DeltaRule, row: &[W], reach: &[i64]) -> f64 {
    let head = |head: usize| {
        let channels = (0..rule.head_dim as usize).map(|c| rule.channel(head, c));
        let terms = channels.map(|channel| row[channel].into() * reach[channel] as f64);
        terms.map(|term| term * term).sum::<f64>().sqrt()
    };
    (0..rule.heads.len()).map(head).sum()
}

/// Checks that a matrix equals the one that its own values give: repeated sets, and zeros between taps.
fn check_layout(at: &str, found: &Matrix, expected: &Matrix) -> CheckResult {
    let differs =
        |&i: &usize| (found.data[i], found.high[i]) != (expected.data[i], expected.high[i]);
    match (0..found.data.len()).find(differs) {
        Some(i) => Err(parameter_error(at, "repeated or padding weight", i as i64)),
        None => Ok(()),
    }
}

fn check_gates(model: &Int16Model, at: &str, rule: &DeltaRule, matrix: &Matrix) -> CheckResult {
    let blocks = rule.gate_blocks(model);
    let set_heads = 1 << rule.set_log();
    let mut weights = Vec::new();
    for first in (0..matrix.outputs).step_by(1 << blocks.log) {
        let mut set = Vec::new();
        matrix.widen(first..first + set_heads, &mut set);
        weights.extend(set);
    }
    check_layout(at, matrix, &delta_gates_matrix(model, rule, &weights))?;
    let bias = |output: usize| {
        let head = (output >> blocks.log) * set_heads + output % set_heads;
        rule.heads.get(head).map_or(0, |head| head.bias)
    };
    let biases: Vec<i32> = (0..matrix.outputs).map(bias).collect();
    check_norm_reader(at, matrix, &biases, MAX_GATE_ACCUMULATOR).map(drop)
}

fn check_taps(model: &Int16Model, at: &str, rule: &DeltaRule, matrix: &Matrix) -> CheckResult {
    let rows: Vec<Vec<i16>> = (0..matrix.outputs).map(|n| int16_row(matrix, n)).collect();
    let mut taps = Vec::new();
    for block in 0..rule.projected_blocks().count {
        for row in &rows {
            let own: [i16; DeltaRule::TAPS] =
                std::array::from_fn(|i| row[2 * (DeltaRule::TAPS * block + i)]);
            let sum = own.iter().map(|&tap| i64::from(tap).abs()).sum();
            check_bound(at, taps.len(), sum, MAX_TAP_SUM)?;
            taps.push(own);
        }
    }
    check_layout(at, matrix, &delta_taps_matrix(model, rule, &taps))
}

/// Checks a delta slice.
pub(super) fn check(
    model: &Int16Model,
    at: &str,
    layer: &Int16Layer,
    rule: &DeltaRule,
    matrices: &LayerMatrices<'_, Matrix>,
) -> CheckResult {
    let named = |kind: FeatureMatrix| (format!("{at} {}", kind.name()), matrices.feature(kind));
    for &eps in rule
        .eps
        .iter()
        .chain(rule.heads.iter().map(|head| &head.eps))
    {
        check_norm(&format!("{at} delta"), &NormSpec { eps })?;
    }
    let (name, matrix) = named(FeatureMatrix::DeltaQkv);
    check_norm_reader(&name, matrix, &[], READER_TOP)?;
    let (name, matrix) = named(FeatureMatrix::DeltaGates);
    check_gates(model, &name, rule, matrix)?;
    let (name, matrix) = named(FeatureMatrix::DeltaTaps);
    check_taps(model, &name, rule, matrix)?;
    let reach = gated_reach(at, layer, matrices, NORM_L2)?;
    let (name, matrix) = named(FeatureMatrix::DeltaOutput);
    (0..matrix.outputs).into_par_iter().try_for_each(|channel| {
        let bounds = output_sum_bounds(rule, &int16_row(matrix, channel), layer.o.low, &reach);
        let bias = layer.o.bias.get(channel).copied().unwrap_or(0);
        check_limb_sums(model, &name, channel, &layer.o, bias, bounds)
    })
}
