//! Checks a mixture of experts: whichever experts a token uses, and with whatever weights, no sum
//! may leave its window.

use super::super::{CheckError, CheckResult, parameter_error};
use super::{
    check_limb_sums, check_norm_reader, down_input_bounds, int16_row, limb_sum_bounds,
    reader_bound, reader_reach,
};
use crate::weights::{LayerMatrices, Matrix};
use crate::wide;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{Experts, FeatureMatrix, Int16Layer, Int16Model};
use obelysk_protocol::circuit::int16::READER_TOP;

/// Largest error of the product of an activation and a weighted up projection. Weighting is exact
/// to 1/32, which an activation multiplies by less than `2^15`, and the coarse activation adds 8.
const MAX_PRODUCT_ERROR: i64 = (1 << 10) + 8;

/// Checks the router and the experts of a layer.
pub(super) fn check_experts(
    descriptor: &Int16Model,
    at: &str,
    layer: &Int16Layer,
    experts: Experts,
    matrices: &LayerMatrices<'_, Matrix>,
) -> CheckResult {
    check_router(
        &format!("{at} router"),
        experts,
        matrices.feature(FeatureMatrix::Router),
        &layer.features.router_bias,
    )?;
    // With both factors below 2^15, a product and its roundings stay below 2^30.
    if let Some(&entry) = layer
        .activation
        .iter()
        .find(|v| v.unsigned_abs() >= 1 << 15)
    {
        return Err(parameter_error(at, "activation", entry.into()));
    }
    // The high limb of such a product must fit in 16 bits.
    let shift = layer.gated.unwrap_or(0);
    if shift + layer.down.low < 15 {
        return Err(parameter_error(at, "gated", shift.into()));
    }
    let check_reader = |matrix: &Matrix, biases: FeatureMatrix| {
        let biases = experts.has_biases.then(|| matrices.feature(biases));
        check_stacked_reader(
            &format!("{at} {}", matrix.name),
            matrix,
            biases,
            descriptor.width as usize,
        )
    };
    let gate = check_reader(matrices.gate(), FeatureMatrix::GateBias)?;
    let mut up = check_reader(matrices.up(), FeatureMatrix::UpBias)?;
    if let Some([min, max]) = experts.up_clamp {
        let clamped = |y: i64| y.max(min.into()).min(max.into()).abs();
        up.iter_mut()
            .for_each(|reach| *reach = clamped(*reach).max(clamped(-*reach)));
    }
    let reach = down_input_bounds(layer, &gate, &up);
    let inner = layer.inner_width(descriptor) as usize;
    let at = format!("{at} down");
    let check_output = |channel: usize| {
        let row = unpadded_row(&at, matrices.down(), channel, inner)?;
        let bounds = routed_limb_sum_bounds(experts, shift, &row, layer.down.low, &reach);
        check_limb_sums(descriptor, &at, channel, &layer.down, 0, bounds)
    };
    (0..matrices.down().outputs)
        .into_par_iter()
        .try_for_each(check_output)
}

/// Checks the router's bounds, that its padding experts are zero, and that later outputs repeat the
/// first ones.
fn check_router(at: &str, experts: Experts, router: &Matrix, bias: &[i32]) -> CheckResult {
    check_norm_reader(at, router, bias, READER_TOP)?;
    for channel in experts.count as usize..router.outputs {
        let row = int16_row(router, channel);
        let original = channel % experts.padded_count();
        if original == channel {
            check_zeros(at, channel, 0, &row)?;
        } else if row != int16_row(router, original) {
            return Err(CheckError::Dimensions(format!(
                "{at}: output {channel} does not repeat output {original}"
            )));
        }
    }
    Ok(())
}

/// Checks that the weights of an output, which start at input `first`, are zero.
fn check_zeros(at: &str, channel: usize, first: usize, weights: &[i16]) -> CheckResult {
    match weights.iter().position(|&weight| weight != 0) {
        Some(offset) => Err(CheckError::Padding {
            at: at.to_owned(),
            row: first + offset,
            channel,
        }),
        None => Ok(()),
    }
}

/// Returns the `inputs` weights of every expert for one output, and checks the padding between
/// them.
fn unpadded_row(
    at: &str,
    matrix: &Matrix,
    channel: usize,
    inputs: usize,
) -> Result<Vec<i16>, CheckError> {
    let stride = Experts::stride(inputs);
    let mut row = Vec::with_capacity(matrix.inputs);
    for (expert, weights) in int16_row(matrix, channel).chunks_exact(stride).enumerate() {
        check_zeros(at, channel, expert * stride + inputs, &weights[inputs..])?;
        row.extend_from_slice(&weights[..inputs]);
    }
    Ok(row)
}

/// Checks the gate or up projections, and returns their largest outputs by `[expert][channel]`.
fn check_stacked_reader(
    at: &str,
    matrix: &Matrix,
    biases: Option<&Matrix>,
    width: usize,
) -> Result<Vec<i64>, CheckError> {
    let experts = matrix.inputs / Experts::stride(width);
    let check_output = |channel: usize| {
        let biases = biases.map_or_else(|| vec![0; experts], |biases| int16_row(biases, channel));
        check_zeros(at, channel, experts, &biases[experts..])?;
        unpadded_row(at, matrix, channel, width)?
            .chunks_exact(width)
            .zip(biases)
            .map(|(row, bias)| reader_bound(row) + (i64::from(bias).abs() << 15))
            .map(|bound| reader_reach(at, channel, bound, READER_TOP))
            .collect::<Result<Vec<i64>, _>>()
    };
    let by_channel: Vec<Vec<i64>> = (0..matrix.outputs)
        .into_par_iter()
        .map(check_output)
        .collect::<Result<_, _>>()?;
    Ok((0..experts)
        .flat_map(|expert| by_channel.iter().map(move |reach| reach[expert]))
        .collect())
}

/// Like [`limb_sum_bounds`], for the sum over a token's experts. `row` and `reach` hold all experts
/// without padding, `reach` is for an expert of weight 1, and products drop `shift` bits.
///
/// Low limbs are arbitrary, so the worst experts add up. High limbs are proportional to the
/// experts' weights, whose sum is at most 1, so only the worst expert counts, and the roundings of
/// each slot.
pub(crate) fn routed_limb_sum_bounds(
    experts: Experts,
    shift: u8,
    row: &[i16],
    low: u8,
    reach: &[i64],
) -> [i64; 2] {
    let ffn = row.len() / experts.count as usize;
    let mut low_sums = Vec::new();
    let mut magnitudes = Vec::new();
    let mut high = 0;
    for (row, reach) in row.chunks_exact(ffn).zip(reach.chunks_exact(ffn)) {
        let [low_sum, high_sum] = limb_sum_bounds(row, low, reach);
        low_sums.push(low_sum);
        high = high_sum.max(high);
        magnitudes.push(wide!(row.iter().map(|&w| i64::from(w).abs()).sum::<i64>()));
    }
    let [low_sum, magnitude] = [low_sums, magnitudes].map(|mut sums| {
        sums.sort_unstable();
        sums.iter().rev().take(experts.active as usize).sum::<i64>()
    });
    // An input is off by the product's error and its own rounding, and then loses its low limb.
    let rounding = (MAX_PRODUCT_ERROR >> shift) + 2 + (1 << low);
    [low_sum, high + ((magnitude * rounding) >> low) + 1]
}
