//! Rescales a layer's inner channels without changing its function. A matrix that reads a norm has
//! one scale, which its longest row sets, so one outlying row would cost all others their
//! precision. The norms' gains must already be folded into the matrices.

use crate::graph::decoder::{FloatDelta, FloatLayer};
use crate::import::DecoderSpec;
use obelysk_parallel::prelude::*;

/// Largest factor by which a row grows or shrinks. It keeps almost empty rows finite.
const MAX_FACTOR: f64 = 4096.0;
/// Largest factor by which a short column of the down projection grows at the expense of `up`.
const MAX_COLUMN_BOOST: f64 = 8.0;

/// Balances queries against keys, and values against the output projection.
pub(super) fn balance_attention(config: &DecoderSpec, layer: &mut FloatLayer) {
    let width = config.attention_inputs();
    if !config.qk_norm && !config.position_table {
        let [q, k] = query_key_factors(
            config,
            &row_lengths(&layer.q, layer.q_bias.as_deref(), width),
            &row_lengths(&layer.k, layer.k_bias.as_deref(), width),
        );
        scale_outputs(&mut layer.q, layer.q_bias.as_deref_mut(), &q);
        scale_outputs(&mut layer.k, layer.k_bias.as_deref_mut(), &k);
    }
    // A norm of the values ties all of a head's rows to one unit.
    if config.extras.has_value_norm {
        return;
    }
    // Only with sinks does the values' bias share their accumulator.
    let bias = layer.v_bias.as_deref().filter(|_| config.has_sinks());
    let factors = equalising_factors(&layer.v, bias, width);
    scale_outputs(&mut layer.v, layer.v_bias.as_deref_mut(), &factors);
    let inverses: Vec<f32> = (0..config.heads * config.head_dim)
        .map(|channel| 1.0 / factors[key_channel(config, channel)])
        .collect();
    scale_inputs(&mut layer.o, &inverses);
}

/// Gives all rows of the delta rule's projection one length, which each channel's taps undo.
pub(super) fn balance_convolution(config: &DecoderSpec, delta: &mut FloatDelta) {
    let factors = equalising_factors(&delta.qkv, None, config.width);
    scale_outputs(&mut delta.qkv, None, &factors);
    let inverses: Vec<f32> = factors.iter().map(|factor| 1.0 / factor).collect();
    scale_outputs(&mut delta.taps, None, &inverses);
}

/// Balances the up projection against the down projection. A clamp ties all rows to one unit.
pub(super) fn balance_feed_forward(config: &DecoderSpec, layer: &mut FloatLayer) {
    if !config.gated || config.clamped_swiglu().is_some() || layer.expert_biases(config).is_some() {
        return;
    }
    let factors = equalising_factors(&layer.up, None, config.width);
    scale_inner_channels(config, layer, &factors);
    if config.post_norms && config.experts().is_none() {
        let factors = short_column_factors(&layer.down, config.ffn);
        scale_inner_channels(config, layer, &factors);
    }
}

/// Multiplies the rows of the up projection by `factors`, and divides the columns of `down`.
fn scale_inner_channels(config: &DecoderSpec, layer: &mut FloatLayer, factors: &[f32]) {
    scale_outputs(&mut layer.up, None, factors);
    let inverses: Vec<f32> = factors.iter().map(|factor| 1.0 / factor).collect();
    // Each expert has its own down matrix.
    let matrices = layer.down.chunks_exact_mut(config.width * config.ffn);
    for (down, inverses) in matrices.zip(inverses.chunks_exact(config.ffn)) {
        scale_inputs(down, inverses);
    }
}

/// Returns factors that split the lost precision of a short column evenly between it and its
/// input. Before a post-norm such a column can matter most, because a large gain may follow.
fn short_column_factors(matrix: &[f32], inputs: usize) -> Vec<f32> {
    let mut squares = vec![f64::MIN_POSITIVE; inputs];
    for row in matrix.chunks_exact(inputs) {
        for (square, &w) in squares.iter_mut().zip(row) {
            *square += f64::from(w) * f64::from(w);
        }
    }
    let lengths = squares.iter().map(|square| square.sqrt());
    let mean = lengths.clone().sum::<f64>() / inputs as f64;
    lengths
        .map(|length| (length / mean).sqrt().clamp(1.0 / MAX_COLUMN_BOOST, 1.0) as f32)
        .collect()
}

/// Returns a factor for each query channel and for each key channel, given their magnitudes. The
/// factors preserve all scores, and give the queries and the keys of each rotary pair the same
/// largest magnitude.
pub(super) fn query_key_factors(config: &DecoderSpec, q: &[f64], k: &[f64]) -> [Vec<f32>; 2] {
    let half = config.head_dim.div_ceil(2);
    let key_pair = |channel: usize| channel / config.head_dim * half + channel % half;
    let query_pair = |channel: usize| key_pair(key_channel(config, channel));
    let largest_by_pair = |magnitudes: &[f64], pair: &dyn Fn(usize) -> usize| {
        let mut largest = vec![f64::MIN_POSITIVE; config.kv_heads * half];
        for (channel, magnitude) in magnitudes.iter().enumerate() {
            largest[pair(channel)] = magnitude.abs().max(largest[pair(channel)]);
        }
        largest
    };
    let largest_q = largest_by_pair(q, &query_pair);
    let largest_k = largest_by_pair(k, &key_pair);
    let factor = |pair: usize| limited((largest_k[pair] / largest_q[pair]).sqrt());
    [
        (0..q.len()).map(|c| factor(query_pair(c))).collect(),
        (0..k.len()).map(|c| 1.0 / factor(key_pair(c))).collect(),
    ]
}

/// Returns the channel of the keys and values that belongs to a channel of the queries.
fn key_channel(config: &DecoderSpec, channel: usize) -> usize {
    let dim = config.head_dim;
    channel / dim / (config.heads / config.kv_heads) * dim + channel % dim
}

/// Returns the factors that give every row the mean length.
fn equalising_factors(matrix: &[f32], bias: Option<&[f32]>, width: usize) -> Vec<f32> {
    let lengths = row_lengths(matrix, bias, width);
    let mean = lengths.iter().sum::<f64>() / lengths.len() as f64;
    let factor = |length: &f64| limited(mean / length.max(f64::MIN_POSITIVE));
    lengths.iter().map(factor).collect()
}

fn limited(factor: f64) -> f32 {
    factor.clamp(1.0 / MAX_FACTOR, MAX_FACTOR) as f32
}

/// Returns each row's length. A bias counts like the length that can give an output as large.
fn row_lengths(matrix: &[f32], bias: Option<&[f32]>, width: usize) -> Vec<f64> {
    let length = |(n, row): (usize, &[f32])| {
        let square: f64 = row.iter().map(|&w| f64::from(w) * f64::from(w)).sum();
        square.sqrt() + bias.map_or(0.0, |bias| f64::from(bias[n].abs())) / (width as f64).sqrt()
    };
    matrix
        .par_chunks_exact(width)
        .enumerate()
        .map(length)
        .collect()
}

/// Multiplies each row of a matrix, or each of equal groups of rows, by its factor.
pub(super) fn scale_outputs(matrix: &mut [f32], bias: Option<&mut [f32]>, factors: &[f32]) {
    let rows = matrix.par_chunks_exact_mut(matrix.len() / factors.len());
    rows.zip(factors)
        .for_each(|(row, factor)| row.iter_mut().for_each(|w| *w *= factor));
    scale_inputs(bias.unwrap_or_default(), factors);
}

/// Multiplies each column of a matrix by its factor.
pub(super) fn scale_inputs(matrix: &mut [f32], factors: &[f32]) {
    matrix.par_chunks_exact_mut(factors.len()).for_each(|row| {
        row.iter_mut()
            .zip(factors)
            .for_each(|(w, factor)| *w *= factor);
    });
}
