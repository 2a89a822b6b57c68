//! Checks an int16 decoder for registration: no input of any length may take a sum of products out
//! of its window (its allowed range).
//!
//! A norm's output has an L2 norm of at most [`NORM_L2`], so the L2 norm of a weight row bounds
//! that row's output. Passed through the activation, these bounds limit each input of the down
//! projection. The largest singular values of a head's query and key matrices bound its scores.

pub(crate) mod blocks;
pub(crate) mod delta;
mod experts;
pub(crate) mod gains;
pub(crate) mod latents;

use super::{CheckError, CheckResult, check_length, check_norm};
use crate::biases::Biases;
use crate::gains::{POST, QK};
use crate::tables::NORM_L2;
use crate::weights::{LayerMatrices, Matrix, SegmentWeights, int16_segment_shapes};
use crate::wide;
use gains::{checked_gains, max_normed_score};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{
    Bias, DenseBlock, Int16Layer, Int16Model, NormSpec, ResidualProjection,
};
use obelysk_protocol::circuit::encode::{MAX_CHANNELS, MAX_LAYERS, MAX_NAME, MAX_VOCAB};
use obelysk_protocol::circuit::int16::{
    CAPPED_LOGIT_BOUND, READER_TOP, StreamBits, dimensions, high_top, logit_bound, low_top,
    score_bound,
};

/// Runs the checks that need no weights.
pub(crate) fn check_descriptor(descriptor: &Int16Model) -> CheckResult {
    if descriptor.name.len() > MAX_NAME
        || descriptor.layers.len() > MAX_LAYERS
        || descriptor.ffn as usize > MAX_CHANNELS
        || descriptor.vocab as usize > MAX_VOCAB
    {
        let text = format!(
            "the name is longer than {MAX_NAME} bytes, or there are more than {MAX_LAYERS} \
             layers, {MAX_CHANNELS} channels or {MAX_VOCAB} tokens"
        );
        return Err(CheckError::Dimensions(text));
    }
    dimensions(descriptor).map_err(|reason| CheckError::Dimensions(reason.to_owned()))?;
    for (l, layer) in descriptor.layers.iter().enumerate() {
        check_norm(&format!("layer {l} attention"), &layer.attn_norm)?;
        check_norm(&format!("layer {l} feed-forward"), &layer.ffn_norm)?;
    }
    check_norm("head", &descriptor.head.norm)
}

/// Checks segment `index`.
pub(super) fn check_segment(
    descriptor: &Int16Model,
    index: usize,
    weights: &SegmentWeights,
) -> CheckResult {
    check_segment_numbered(descriptor, index, index, weights)
}

/// Checks segment `index` of `descriptor`, but calls it segment `number` in errors, because
/// `descriptor` may describe a single layer of a larger model.
pub(crate) fn check_segment_numbered(
    descriptor: &Int16Model,
    index: usize,
    number: usize,
    weights: &SegmentWeights,
) -> CheckResult {
    let shapes = int16_segment_shapes(descriptor, index);
    check_length(
        &format!("segment {number} matrices"),
        weights.matrices.len(),
        shapes.len(),
    )?;
    for (m, (name, k, n)) in weights.matrices.iter().zip(shapes) {
        super::check_int16_matrix(&format!("segment {number} {name}"), m, &name, k, n)?;
    }
    let hidden_biases = Biases::from_weights(weights);
    for bias in descriptor.hidden_biases_of(index) {
        let blocks = descriptor.blocks_of(bias);
        let unpadded = if bias == Bias::Head {
            descriptor.vocab as usize
        } else {
            blocks.count << blocks.log
        };
        if let Some(channel) = hidden_biases
            .hidden(bias)
            .iter()
            .skip(unpadded)
            .position(|&value| value != 0)
        {
            return Err(CheckError::Padding {
                at: format!("segment {number} {}", bias.name()),
                row: 0,
                channel: unpadded + channel,
            });
        }
    }
    match index.checked_sub(1).map(|l| descriptor.layers.get(l)) {
        None => {
            check_padding(
                "embedding",
                &weights.matrices[0],
                descriptor.vocab as usize,
                descriptor.width as usize,
            )?;
            weights.matrices.get(1).map_or(Ok(()), |m| {
                check_padding(
                    "positions",
                    m,
                    descriptor.positions as usize,
                    descriptor.width as usize,
                )
            })
        }
        Some(Some(layer)) => check_layer(
            descriptor,
            layer,
            &LayerMatrices::new(descriptor, layer, &weights.matrices),
            &hidden_biases,
            &format!("layer {}", number - 1),
        ),
        Some(None) => {
            let matrix = &weights.matrices[0];
            check_padding(
                "head",
                matrix,
                descriptor.width as usize,
                descriptor.vocab as usize,
            )?;
            let biases = hidden_biases.hidden_or(Bias::Head, &descriptor.head.bias);
            for id in descriptor.suppressed_tokens() {
                // Its logit must be exactly that of a padding token.
                let id = id as usize;
                let weights = int16_row(matrix, id).into_iter().map(i64::from);
                let values = weights.chain(biases.get(id).map(|&bias| bias.into()));
                let largest = values.map(i64::abs).max().unwrap_or(0);
                check_bound("a suppressed token of the head", id, largest, 0)?;
            }
            check_norm_reader(
                "head",
                matrix,
                biases,
                (descriptor.logit_cap()).map_or(logit_bound(descriptor.has_one_witness()), |_| {
                    CAPPED_LOGIT_BOUND
                }),
            )
            .map(|_| ())
        }
    }
}

/// Checks that all weights outside the first `inputs` inputs and `outputs` outputs are zero.
fn check_padding(at: &str, matrix: &Matrix, inputs: usize, outputs: usize) -> CheckResult {
    let is_zero = |n: usize, k: usize| {
        matrix.data[n * matrix.inputs + k] == 0 && matrix.high[n * matrix.inputs + k] == 0
    };
    let first_nonzero = |n: usize| {
        let first = if n < outputs { inputs } else { 0 };
        (first..matrix.inputs)
            .find(|&k| !is_zero(n, k))
            .map(|k| (n, k))
    };
    match (0..matrix.outputs)
        .into_par_iter()
        .find_map_first(first_nonzero)
    {
        Some((channel, row)) => Err(CheckError::Padding {
            at: at.to_owned(),
            row,
            channel,
        }),
        None => Ok(()),
    }
}

/// Checks the queries, keys, values and scores.
fn check_attention(
    descriptor: &Int16Model,
    layer: &Int16Layer,
    layer_matrices: &LayerMatrices<'_, Matrix>,
    hidden_biases: &Biases,
    at: &str,
) -> CheckResult {
    let features = &layer.features;
    if let Some(spec) = features.latents {
        latents::check(descriptor, at, spec, layer_matrices)?;
    }
    if let Some(eps) = features.value_norm {
        check_norm(&format!("{at} v"), &NormSpec { eps })?;
    }
    let qk_norm = features.qk_norm;
    let [q, k, v] = layer_matrices.qkv();
    let q_bias = hidden_biases.hidden_or(Bias::Q, &layer.q_bias);
    let k_bias = hidden_biases.hidden_or(Bias::K, &layer.k_bias);
    check_norm_reader(&format!("{at} q"), q, q_bias, READER_TOP)?;
    check_norm_reader(&format!("{at} k"), k, k_bias, READER_TOP)?;
    check_norm_reader(&format!("{at} v"), v, &features.v_bias, READER_TOP)?;
    if descriptor.rotates() && qk_norm.is_none() {
        check_rotary(
            &format!("{at} q rotated"),
            descriptor,
            q,
            q_bias,
            descriptor.heads as usize,
        )?;
        check_rotary(
            &format!("{at} k rotated"),
            descriptor,
            k,
            k_bias,
            descriptor.kv_heads as usize,
        )?;
    }
    let bound = match qk_norm {
        Some(norm) => {
            let gains =
                |i: usize| checked_gains(descriptor, at, layer_matrices, QK[i], norm.eps[i]);
            max_normed_score(descriptor, &gains(0)?, &gains(1)?)
        }
        None => {
            max_score_magnitude(descriptor, q, q_bias, k, k_bias)
                * latents::score_stretch(features.latents.is_some())
        }
    };
    let limit = score_bound(layer.score_shift);
    if bound.is_nan() || bound > limit as f64 {
        return Err(CheckError::Bound {
            at: format!("{at} scores"),
            channel: 0,
            bound: bound as i64,
            limit,
        });
    }
    Ok(())
}

fn check_layer(
    descriptor: &Int16Model,
    layer: &Int16Layer,
    layer_matrices: &LayerMatrices<'_, Matrix>,
    hidden_biases: &Biases,
    at: &str,
) -> CheckResult {
    let features = &layer.features;
    if let Some(rule) = &features.delta_rule {
        return delta::check(descriptor, at, layer, rule, layer_matrices);
    }
    if layer.has_attention() {
        check_attention(descriptor, layer, layer_matrices, hidden_biases, at)?;
        let max_mix = 1 << (15 + features.mix_fraction);
        let reach = if features.output_gate {
            delta::gated_reach(at, layer, layer_matrices, max_mix)?
        } else {
            vec![max_mix; layer_matrices.o().inputs]
        };
        check_residual_projection(
            descriptor,
            &format!("{at} o"),
            layer_matrices.o(),
            &layer.o,
            hidden_biases.hidden_or(Bias::O, &layer.o.bias),
            &reach,
            None,
        )?;
    }
    if !layer.has_feed_forward() {
        return Ok(());
    }
    for (norm, kind) in features.post_norms.iter().flatten().zip(POST) {
        checked_gains(descriptor, at, layer_matrices, kind, norm.eps)?;
    }
    if let Some((block, dense)) = features.dense_block.as_ref().zip(layer.dense_block()) {
        for (kind, eps) in DenseBlock::GAINS.into_iter().zip(block.eps) {
            checked_gains(descriptor, at, layer_matrices, kind, eps)?;
        }
        let matrices = layer_matrices.dense_block();
        let at = format!("{at} dense");
        check_layer(descriptor, &dense, &matrices, hidden_biases, &at)?;
    }
    if let Some(spec) = features.experts {
        return experts::check_experts(descriptor, at, layer, spec, layer_matrices);
    }
    let gate = check_norm_reader(
        &format!("{at} gate"),
        layer_matrices.gate(),
        hidden_biases.hidden_or(Bias::Gate, &layer.gate_bias),
        READER_TOP,
    )?;
    let up = if layer.gated.is_some() {
        check_norm_reader(&format!("{at} up"), layer_matrices.up(), &[], READER_TOP)?
    } else {
        Vec::new()
    };
    let check_down = |block_reach: Option<&[f64]>| {
        check_residual_projection(
            descriptor,
            &format!("{at} down"),
            layer_matrices.down(),
            &layer.down,
            hidden_biases.hidden_or(Bias::Down, &layer.down.bias),
            &down_input_bounds(layer, &gate, &up),
            block_reach,
        )
    };
    match check_down(None) {
        // The tighter bound takes longer, so it is computed only when it is needed.
        Err(_) if layer.gated.is_some() => {
            let lengths = blocks::block_lengths(layer_matrices.up());
            let reach = down_input_bounds(layer, &gate, &lengths);
            check_down(Some(&reach.iter().map(|&r| r as f64).collect::<Vec<_>>()))
        }
        result => result,
    }
}

/// Checks that the accumulators of a reader (a matrix whose input is a norm's output) are at most
/// `limit`. Returns the largest `|y|` of each output, where `y` is the accumulator with 15 bits
/// rounded away.
fn check_norm_reader(
    at: &str,
    matrix: &Matrix,
    bias: &[i32],
    limit: i64,
) -> Result<Vec<i64>, CheckError> {
    let reach = |channel: usize| {
        let bound = reader_bound(&int16_row(matrix, channel))
            + i64::from(bias.get(channel).copied().unwrap_or(0)).abs();
        reader_reach(at, channel, bound, limit)
    };
    (0..matrix.outputs).into_par_iter().map(reach).collect()
}

/// Checks the bound on a reader's accumulator, and returns the largest `|y|`.
fn reader_reach(at: &str, channel: usize, bound: i64, limit: i64) -> Result<i64, CheckError> {
    check_bound(at, channel, bound, limit).map(|()| (bound >> 15) + 1)
}

fn check_bound(at: &str, channel: usize, bound: i64, limit: i64) -> CheckResult {
    if bound > limit {
        return Err(CheckError::Bound {
            at: at.to_owned(),
            channel,
            bound,
            limit,
        });
    }
    Ok(())
}

/// Checks that every rotated pair of query or key channels fits in 16 bits. A rotation can move the
/// pair's whole length into one channel.
fn check_rotary(
    at: &str,
    descriptor: &Int16Model,
    matrix: &Matrix,
    bias: &[i32],
    heads: usize,
) -> CheckResult {
    let half = descriptor.head_dim as usize / 2;
    let check_pair = |i: usize| {
        let [a, b] = [0, half].map(|second| {
            descriptor.order().proof_index(
                descriptor.qk_part_log(),
                heads,
                i / half,
                i % half + second,
            )
        });
        let [rows_a, rows_b] = [a, b].map(|n| {
            int16_row(matrix, n)
                .into_iter()
                .map(f64::from)
                .collect::<Vec<_>>()
        });
        let bias = [a, b]
            .map(|n| f64::from(bias.get(n).copied().unwrap_or(0)).powi(2))
            .iter()
            .sum::<f64>()
            .sqrt();
        // Allow for two roundings of half a unit each, and one more after the rotation, whose
        // coefficients add less than one part in 2^13.
        let length =
            // 0.71 is sqrt(2) / 2 rounded up: the length of an error of half a unit in both
            // channels.
            (pair_singular_bound(&rows_a, &rows_b) * NORM_L2 as f64 + bias) / 32_768.0 + 0.71;
        let bound = (length * (1.0 + 1.0 / 8192.0) + 0.5).ceil() as i64;
        check_bound(at, a, bound, i16::MAX.into())
    };
    (0..heads * half).into_par_iter().try_for_each(check_pair)
}

/// Returns a slight overestimate of the larger singular value of the matrix with rows `a` and `b`.
fn pair_singular_bound(a: &[f64], b: &[f64]) -> f64 {
    let dot = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
    let aa = dot(a, a);
    let bb = dot(b, b);
    let ab = dot(a, b);
    let largest = (aa + bb) / 2.0 + (((aa - bb) / 2.0).powi(2) + ab * ab).sqrt();
    largest.sqrt() * (1.0 + 1e-9)
}

fn int16_row(matrix: &Matrix, channel: usize) -> Vec<i16> {
    let mut row = Vec::with_capacity(matrix.inputs);
    matrix.widen(channel..channel + 1, &mut row);
    row
}

/// Returns the Cauchy-Schwarz bound on the dot product of a row with a norm's output.
pub(crate) fn reader_bound(row: &[i16]) -> i64 {
    let square: u64 = wide!(
        row.iter()
            .map(|&w| u64::from(w.unsigned_abs()).pow(2))
            .sum()
    );
    let root = square.isqrt();
    (root + u64::from(root * root < square)) as i64 * NORM_L2
}

/// Returns the largest magnitude of each input of the down projection, given the bounds on the gate
/// and up projections.
pub(crate) fn down_input_bounds(layer: &Int16Layer, gate: &[i64], up: &[i64]) -> Vec<i64> {
    // The activation table covers all 16-bit inputs, so its middle entry is for the input zero.
    let middle = 1usize << 15;
    // Entry `d` is the largest activation magnitude over all inputs within distance `d` of zero.
    let mut max_activation = vec![0i64; middle + 1];
    for distance in 0..=middle {
        let at = |i: usize| layer.activation.get(i).map_or(0, |&v| i64::from(v).abs());
        let previous_max = if distance == 0 {
            0
        } else {
            max_activation[distance - 1]
        };
        max_activation[distance] = previous_max
            .max(at(middle - distance))
            .max(at(middle + distance));
    }
    let activation_bounds = gate
        .iter()
        .map(|&y| max_activation[(y as usize).min(middle)]);
    match layer.gated {
        None => activation_bounds.collect(),
        Some(shift) => activation_bounds
            .zip(up)
            .map(|(g, t)| ((g * t) >> shift) + 1)
            .collect(),
    }
}

/// Checks both accumulators of a projection into the residual stream, whose inputs have magnitudes
/// up to `reach`. Each input is split into a low limb of `projection.low` bits and a high limb,
/// with one accumulator for each. `block_reach` gives a second bound on the high one:
/// see [`blocks`].
fn check_residual_projection(
    descriptor: &Int16Model,
    at: &str,
    matrix: &Matrix,
    projection: &ResidualProjection,
    bias: &[i32],
    reach: &[i64],
    block_reach: Option<&[f64]>,
) -> CheckResult {
    let check = |channel: usize| {
        let bias = bias.get(channel).copied().unwrap_or(0);
        let row = int16_row(matrix, channel);
        let mut bounds = limb_sum_bounds(&row, projection.low, reach);
        if let Some(reach) = block_reach {
            bounds[1] = bounds[1].min(blocks::high_sum_bound(&row, projection.low, reach));
        }
        check_limb_sums(descriptor, at, channel, projection, bias, bounds)
    };
    (0..matrix.outputs).into_par_iter().try_for_each(check)
}

/// Checks the bounds on the two accumulators of one channel of the residual stream.
fn check_limb_sums(
    descriptor: &Int16Model,
    at: &str,
    channel: usize,
    projection: &ResidualProjection,
    bias: i32,
    [low, high]: [i64; 2],
) -> CheckResult {
    // The high accumulator also receives the rounded carry from the low one (with a margin of 2),
    // the bias, and the rounding constant of the final shift.
    let high =
        high + (low >> projection.low) + 2 + i64::from(bias).abs() + (1 << projection.shift >> 1);
    let low_limit = low_top(descriptor.has_one_witness(), projection.low);
    let high_limit = high_top(StreamBits(descriptor.stream_log), projection);
    check_bound(at, channel, low, low_limit)?;
    check_bound(at, channel, high, high_limit)
}

/// Returns the largest magnitudes of `sum w v_0` and `sum w v_1`, where `w` are the weights in
/// `row`, and `v_0` and `v_1` are the limbs of an input `v = v_0 + 2^low v_1` with `|v| <= reach`.
pub(crate) fn limb_sum_bounds(row: &[i16], low: u8, reach: &[i64]) -> [i64; 2] {
    let [sum, magnitudes, high] = wide!({
        let [mut sum, mut magnitudes, mut high] = [0i64; 3];
        for (&w, &reach) in row.iter().zip(reach) {
            let magnitude = i64::from(w.unsigned_abs());
            sum += i64::from(w);
            magnitudes += magnitude;
            high += magnitude * (reach >> low);
        }
        [sum, magnitudes, high]
    });
    // The low limb is never negative, so the worst input selects the weights of one sign.
    let one_sign = (magnitudes + sum.abs()) / 2;
    [one_sign * ((1 << low) - 1), high + magnitudes]
}

/// Returns a bound on the magnitude of any score: the largest product of a head's query norm bound
/// and key norm bound.
pub(crate) fn max_score_magnitude(
    descriptor: &Int16Model,
    q: &Matrix,
    q_bias: &[i32],
    k: &Matrix,
    k_bias: &[i32],
) -> f64 {
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let head_bounds = |m: &Matrix, bias: &[i32], heads: usize| -> Vec<f64> {
        (0..heads)
            .into_par_iter()
            .map(|head| head_norm_bound(descriptor, m, bias, heads, head))
            .collect()
    };
    let q = head_bounds(q, q_bias, heads);
    let k = head_bounds(k, k_bias, kv_heads);
    q.iter()
        .enumerate()
        .map(|(head, q)| q * k[head % kv_heads])
        .fold(0.0, f64::max)
}

/// Returns the largest L2 norm of a head's queries or keys, including rounding and rotation.
fn head_norm_bound(
    descriptor: &Int16Model,
    matrix: &Matrix,
    bias: &[i32],
    heads: usize,
    head: usize,
) -> f64 {
    let channels: Vec<usize> = (0..descriptor.head_dim as usize)
        .map(|c| {
            descriptor
                .order()
                .proof_index(descriptor.qk_part_log(), heads, head, c)
        })
        .collect();
    let rows: Vec<Vec<f64>> = channels
        .iter()
        .map(|&n| int16_row(matrix, n).into_iter().map(f64::from).collect())
        .collect();
    let bias = channels
        .iter()
        .map(|&n| f64::from(bias.get(n).copied().unwrap_or(0)).powi(2))
        .sum::<f64>()
        .sqrt();
    // Dividing by 32,768 drops the accumulator's low 15 bits, and rounding then moves each channel
    // by at most half a unit.
    let rounding = (f64::from(descriptor.head_dim)).sqrt() / 2.0;
    let y = (singular_value_bound(&rows) * NORM_L2 as f64 + bias) / 32_768.0 + rounding;
    // Rounded cosines and sines lengthen a pair by less than one part in 2^13.
    if descriptor.rotates() {
        y * (1.0 + 1.0 / 8192.0) + rounding
    } else {
        y
    }
}

/// Returns an upper bound on the largest singular value of the matrix `W` with these rows:
/// `tr(G^64)^(1/128)` with `G = W W^T`, which is at most 7 % too high for 64 rows. It uses only
/// fixed-order sums and square roots, so every machine computes the same number. A final margin
/// covers the rounding error.
pub(crate) fn singular_value_bound(rows: &[Vec<f64>]) -> f64 {
    let mut power = gram(rows);
    let mut traces = Vec::new();
    // Six squarings give `G^64`. Each power is divided by its trace to avoid overflow, and the fold
    // below multiplies the traces back in.
    for step in 0..=6 {
        let trace: f64 = power.iter().enumerate().map(|(i, row)| row[i]).sum();
        if trace <= 0.0 {
            return 0.0;
        }
        traces.push(trace);
        if step < 6 {
            power.iter_mut().flatten().for_each(|v| *v /= trace);
            power = gram(&power);
        }
    }
    let largest = traces
        .iter()
        .rev()
        .fold(1.0, |rest: f64, trace| trace * rest.sqrt());
    largest.sqrt() * (1.0 + 1e-6)
}

/// Returns the Gram matrix: the dot products of all pairs of rows. Each sum adds its terms in
/// order, and several sums are computed in parallel lanes.
fn gram(rows: &[Vec<f64>]) -> Vec<Vec<f64>> {
    const LANES: usize = 16;
    let mut out = vec![vec![0.0; rows.len()]; rows.len()];
    for (first, others) in (0..).step_by(LANES).zip(rows.chunks(LANES)) {
        let terms = others.iter().map(Vec::len).min().unwrap_or(0);
        let term = |k: usize| std::array::from_fn(|i| others.get(i).map_or(0.0, |other| other[k]));
        let others: Vec<[f64; LANES]> = (0..terms).map(term).collect();
        // The matrix is symmetric bit for bit, so the earlier rows have their sums already.
        for (i, row) in rows.iter().enumerate().skip(first) {
            let sums = wide!({
                let mut sums = [0.0; LANES];
                for (&a, b) in row.iter().zip(&others) {
                    sums.iter_mut().zip(b).for_each(|(sum, b)| *sum += a * b);
                }
                sums
            });
            for (j, &sum) in (first..rows.len()).zip(&sums) {
                out[i][j] = sum;
                out[j][i] = sum;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests;
