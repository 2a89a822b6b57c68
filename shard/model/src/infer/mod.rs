//! Implements the integer inference that is proven. This module covers encoders: input checks,
//! traces of intermediate values, and the conversion of the result to an embedding. Decoders are in
//! the submodules.
//!
//! The reference executor in `tests/models` defines the semantics in simple, slow code. `forward` equals
//! it bit for bit. The token index varies fastest in every array, and `t_pad` is the number
//! of tokens padded to a power of two. The value of channel `c` at token `t` is at index
//! `c * t_pad + t`, and the score of query `i` and key `j` in head `h` is at index
//! `(h * t_pad + j) * t_pad + i`. In formulas, `q` are int8 weights, `E` is the exponential table,
//! and `e`, `g` and `w` are right shifts of accumulators, scores and residual sums. `n` and `k`
//! index a matrix's outputs and inputs, `clip16` clamps to the range of `i16`, `p` is an attention
//! weight, and `L` is the number of layers. In a score, `q` and `k` are instead the query and the
//! key.
//!
//! Both executors expect a model that passed [`crate::check::check`]. They reject wrong shapes
//! themselves, but only that check rules out overflow.

mod batching;
pub mod decoder;
mod forward;
mod generate;
pub mod int16;
mod kernel;
mod offloaded;
mod prefix_cache;
pub mod products;
mod sequences;
mod source;

pub use batching::{BatchGenerator, NextToken};
pub use generate::{generate_batch, sample_batch, sample_batch_with};
pub use prefix_cache::{CacheScope, MIN_CACHED_TOKENS, kv_bytes_per_token};

use crate::tables;
use crate::weights::{EmbedAxis, IntegerModel, Matrix, SegmentWeights, layer_shapes};
use obelysk_protocol::circuit::descriptor::{Encoder, LayerSpec, MAX_INT8_TOKENS, OutputSpec};
use thiserror::Error;

pub use forward::{embed, layer, pool};

/// An error from running an input through the model.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InferError {
    /// The input has no tokens.
    #[error("the input has no tokens: pass at least one token id")]
    Empty,
    /// More tokens than the model or a proof can hold.
    #[error("{tokens} tokens, but at most {max} fit this model: shorten the text")]
    TooLong {
        /// Number of tokens in the input.
        tokens: usize,
        /// Maximum number of tokens.
        max: usize,
    },
    /// The padded length is not a power of two or too short.
    #[error(
        "padded length {t_pad} must be a power of two of at least {tokens}: use `padded_length`"
    )]
    Padding {
        /// The requested padded length.
        t_pad: usize,
        /// Number of tokens in the input.
        tokens: usize,
    },
    /// A token id is outside the vocabulary.
    #[error(
        "token id {id} at position {position} is outside the vocabulary of {vocab}: use the \
         model's own tokenizer"
    )]
    Vocabulary {
        /// The token id.
        id: u32,
        /// Index of the token in the input.
        position: usize,
        /// Vocabulary size.
        vocab: u32,
    },
    /// An array, matrix or parameter vector has an unexpected size.
    #[error(
        "`{what}` has {found} entries where {expected} are needed: the weights and the descriptor \
         belong to different models"
    )]
    Shape {
        /// Name of the item with the wrong size.
        what: &'static str,
        /// Actual number of entries.
        found: usize,
        /// Expected number of entries.
        expected: usize,
    },
    /// A shift is outside the range that the arithmetic supports.
    #[error(
        "shift `{what}` is {value}, outside 1..=16: the model has not passed the registration \
         check"
    )]
    Shift {
        /// Name of the shift.
        what: &'static str,
        /// Value of the shift.
        value: u8,
    },
    /// The model is of the wrong kind. The fields are the model's name and the expected kind.
    #[error("`{0}` is not {1}: use a command that supports this kind of model")]
    Kind(String, &'static str),
    /// A row's sequence starts after that row.
    #[error(
        "row {row} belongs to a sequence that starts at row {start}: derive rows from the \
         sequences of the input"
    )]
    Start {
        /// Index of the row.
        row: usize,
        /// Index of the row at which its sequence starts.
        start: u32,
    },
    /// The sequence does not exist in the session.
    #[error("sequence {0} does not exist: open the session with as many sequences as are fed")]
    Sequence(usize),
    /// A segment's weights could not be loaded.
    #[error("weights of a segment cannot be read: {0}")]
    Weights(String),
    /// Sampling was requested, but the model supports only greedy decoding, or not this
    /// temperature.
    #[error(
        "this model does not support sampling, or not at that temperature: remove the \
         temperature, or register the model again with --weights int16"
    )]
    Sampling,
    /// Sampling noise pushed the logits outside the range that the circuit can prove.
    #[error(
        "the logits of this sampled completion are too far apart to be proved at its temperature: \
         use another seed or a lower temperature"
    )]
    Drawn,
    /// The model has no segment with this index.
    #[error(
        "the model has no segment {0}: the weights and the descriptor belong to different models"
    )]
    Segment(usize),
}

/// Trace of a linear layer: accumulators and requantised outputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinearTrace {
    /// `sum_k q[n][k] x(t, k)`.
    pub acc: Vec<i32>,
    /// Output after requantisation.
    pub y: Vec<i32>,
}

/// Trace of a linear layer whose output is the clipped accumulator `t^`, without requantisation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClippedTrace {
    /// `sum_k q[n][k] x(t, k)`.
    pub acc: Vec<i32>,
    /// `clip16(floor((acc + 2^(e-1)) / 2^e))`.
    pub t_hat: Vec<i16>,
}

/// Trace of a LayerNorm. Per-token vectors have `t_pad` entries, and the others have
/// `width * t_pad`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NormTrace {
    /// Input.
    pub x: Vec<i32>,
    /// Integer mean over the `d` channels: `0 <= sum(x - mu) + floor(d/2) < d`.
    pub mu: Vec<i32>,
    /// `S = sum (x - mu)^2 + eps`.
    pub s: Vec<u64>,
    /// Scaling exponent: the smallest sigma with `S >> 2 sigma < 65280`.
    pub sigma: Vec<u8>,
    /// Index into the reciprocal square root table: `S >> 2 sigma`.
    pub index: Vec<u32>,
    /// Reciprocal square root: `R = floor(32000 * 2^7 / sqrt(index))`.
    pub recip: Vec<i32>,
    /// `x' = floor(((x - mu) 2^7 + half) / 2^sigma)`, where `half` is `2^(sigma-1)` if `sigma > 7`,
    /// and otherwise 0.
    pub x_scaled: Vec<i32>,
    /// The norm's output: `floor((x' R + 2^13) / 2^14)`.
    pub u: Vec<i16>,
}

/// Trace of a residual addition, whose sum is split as `2^w x + rho`, and of the norm of x.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResidualTrace {
    /// Remainder dropped by rescaling, in `[0, 2^w)`.
    pub rho: Vec<i32>,
    /// Norm of x.
    pub norm: NormTrace,
}

/// Trace of the embedding segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmbedTrace {
    /// `word + position + type`, in `[-381, 381]`; zero for padding tokens.
    pub a: Vec<i32>,
    /// Remainder dropped by rescaling.
    pub rho: Vec<i32>,
    /// Norm of x.
    pub norm: NormTrace,
}

/// Trace of one transformer layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayerTrace {
    /// Query projection.
    pub q: LinearTrace,
    /// Key projection.
    pub k: LinearTrace,
    /// Value projection.
    pub v: LinearTrace,
    /// Attention scores `sum_d q k` of every pair, masked or not. Indexed by `[h][j][i]`, with `i`
    /// fastest.
    pub scores: Vec<i32>,
    /// Softmax normaliser, indexed by `[h][i]`: the smallest Lambda with
    /// `sum_j E(Lambda - floor(s / 2^g)) <= 2^18`.
    pub lambda: Vec<i32>,
    /// Attention-weighted sum of values, `sum_j p v`.
    pub mix_acc: Vec<i32>,
    /// Attention output: `floor((mix_acc + 2^13) / 2^14)`.
    pub mix: Vec<i16>,
    /// Attention output projection.
    pub o: ClippedTrace,
    /// Residual and norm after attention.
    pub attn: ResidualTrace,
    /// First feed-forward projection.
    pub up: LinearTrace,
    /// Activation of `up`.
    pub act: Vec<i16>,
    /// Second feed-forward projection.
    pub down: ClippedTrace,
    /// Residual and norm after the feed-forward block; its `u` enters the next layer.
    pub ffn: ResidualTrace,
}

/// Traces of an encoder's full forward pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelTrace {
    /// Number of tokens, without padding.
    pub tokens: usize,
    /// Number of tokens, including padding.
    pub t_pad: usize,
    /// The embedding (segment 0).
    pub embed: EmbedTrace,
    /// The layers (segments 1..=L).
    pub layers: Vec<LayerTrace>,
    /// Proven output: `sum_{t < tokens} u(t, c)`, or `u(0, c)` for a classifier.
    pub pooled: Vec<i64>,
}

/// Returns the smallest power of two that is at least `tokens`, and at least 1.
#[must_use]
pub fn padded_length(tokens: usize) -> usize {
    tokens.max(1).next_power_of_two()
}

/// Returns whether key `j` is visible to query `i`. A padding row attends only to itself, so that
/// every row has at least one key.
#[must_use]
pub fn visible(i: usize, j: usize, tokens: usize) -> bool {
    if i < tokens { j < tokens } else { i == j }
}

/// Returns the softmax weight of a visible pair: `E(lambda - floor(score / 2^score_shift))`, which
/// is at most `2^18`.
#[must_use]
pub fn softmax_weight(lambda: i32, score: i32, score_shift: u8) -> i32 {
    tables::exp_at(i64::from(lambda) - i64::from(score >> score_shift.min(31))) as i32
}

/// Runs all segments of an encoder and returns their traces.
///
/// # Errors
/// Fails if the model is not an encoder, if `ids` is empty, too long or outside the vocabulary, or
/// if the weights do not match the descriptor.
pub fn run(model: &IntegerModel, ids: &[u32]) -> Result<ModelTrace, InferError> {
    let tokens = ids.len();
    let t_pad = padded_length(ids.len());
    let descriptor = model
        .descriptor
        .encoder()
        .ok_or_else(|| InferError::Kind(model.descriptor.name().to_owned(), "an encoder"))?;
    let segment = |i: usize| model.weights.segments.get(i).ok_or(InferError::Segment(i));
    let embed = embed(descriptor, segment(0)?, ids, t_pad)?;
    let mut layers: Vec<LayerTrace> = Vec::with_capacity(descriptor.layers.len());
    for (l, spec) in descriptor.layers.iter().enumerate() {
        let u = layers.last().map_or(&embed.norm.u, |t| &t.ffn.norm.u);
        layers.push(layer(descriptor, spec, segment(l + 1)?, u, tokens, t_pad)?);
    }
    let u = layers.last().map_or(&embed.norm.u, |t| &t.ffn.norm.u);
    let pooled = pool(u, descriptor.pooled_tokens(tokens), t_pad);
    Ok(ModelTrace {
        tokens,
        t_pad,
        embed,
        layers,
        pooled,
    })
}

/// Converts the proven pooled sum to an embedding with the public formula `normalise((o_c / T *
/// sqrt(d) / 32000) * gain_c +
/// bias_c)`. Here `o_c` is the sum in channel `c`, `T` is the number of tokens, `d` is the width,
/// and 32000 is the length of a norm's integer output. This step is outside the proof. It is
/// computed in f64, in channel order, and rounded to f32 at the end.
#[must_use]
pub fn embedding(output: &OutputSpec, pooled: &[i64], tokens: usize) -> Vec<f32> {
    let unit = (pooled.len() as f64).sqrt() / tables::NORM_UNIT / tokens.max(1) as f64;
    let affine = output.gain_bits.iter().zip(&output.bias_bits);
    let raw: Vec<f64> = pooled
        .iter()
        .zip(affine)
        .map(|(&o, (&g, &b))| {
            o as f64 * unit * f64::from(f32::from_bits(g)) + f64::from(f32::from_bits(b))
        })
        .collect();
    let norm = raw.iter().map(|v| v * v).sum::<f64>().sqrt().max(1e-12);
    raw.iter().map(|v| (v / norm) as f32).collect()
}

fn check_size(name: &'static str, found: usize, expected: usize) -> Result<(), InferError> {
    if found == expected {
        Ok(())
    } else {
        Err(InferError::Shape {
            what: name,
            found,
            expected,
        })
    }
}

fn check_vocabulary(vocab: u32, ids: impl Iterator<Item = u32>) -> Result<(), InferError> {
    match ids.enumerate().find(|&(_, id)| id >= vocab) {
        Some((position, id)) => Err(InferError::Vocabulary {
            id,
            position,
            vocab,
        }),
        None => Ok(()),
    }
}

/// Checks that the head is asked for at least one row, and only for rows below `row_count`.
fn check_head_rows(rows: &[u32], row_count: usize) -> Result<(), InferError> {
    if rows.is_empty() {
        return Err(InferError::Empty);
    }
    match rows.iter().find(|&&row| row as usize >= row_count) {
        Some(&row) => Err(InferError::TooLong {
            tokens: row as usize + 1,
            max: row_count,
        }),
        None => Ok(()),
    }
}

fn check_shift(name: &'static str, value: u8) -> Result<(), InferError> {
    if (1..=16).contains(&value) {
        Ok(())
    } else {
        Err(InferError::Shift { what: name, value })
    }
}

fn check_matrix(
    matrix: &Matrix,
    name: &'static str,
    inputs: usize,
    outputs: usize,
) -> Result<(), InferError> {
    check_size(name, matrix.inputs, inputs)?;
    check_size(name, matrix.outputs, outputs)?;
    check_size(name, matrix.data.len(), inputs.saturating_mul(outputs))
}

fn check_tokens(descriptor: &Encoder, tokens: usize, t_pad: usize) -> Result<(), InferError> {
    let max = MAX_INT8_TOKENS.min(descriptor.positions as usize);
    match tokens {
        0 => Err(InferError::Empty),
        _ if tokens > max => Err(InferError::TooLong { tokens, max }),
        _ if !t_pad.is_power_of_two() || t_pad < tokens || t_pad > MAX_INT8_TOKENS => {
            Err(InferError::Padding { t_pad, tokens })
        }
        _ => Ok(()),
    }
}

/// Checks the inputs of the embedding segment. Returns its matrix, and the offsets of the position
/// and token type tables within it.
pub fn check_embed<'w>(
    descriptor: &Encoder,
    weights: &'w SegmentWeights,
    ids: &[u32],
    t_pad: usize,
) -> Result<(&'w Matrix, EmbedAxis), InferError> {
    check_tokens(descriptor, ids.len(), t_pad)?;
    if let Some((position, &id)) = ids
        .iter()
        .enumerate()
        .find(|&(_, &id)| !descriptor.accepts_id(id))
    {
        return Err(InferError::Vocabulary {
            id,
            position,
            vocab: descriptor.vocab,
        });
    }
    check_size("embedding matrices", weights.matrices.len(), 1)?;
    check_size(
        "embedding scale",
        descriptor.embed.scale.len(),
        descriptor.width as usize,
    )?;
    check_shift("embed.shift", descriptor.embed.shift)?;
    let axis = EmbedAxis::new(descriptor);
    check_matrix(
        &weights.matrices[0],
        "embedding matrix",
        axis.rows,
        descriptor.width as usize,
    )?;
    Ok((&weights.matrices[0], axis))
}

/// Checks the sizes and shifts of a layer, and of the state `u` that enters it.
pub fn check_layer(
    descriptor: &Encoder,
    spec: &LayerSpec,
    weights: &SegmentWeights,
    u: &[i16],
    tokens: usize,
    t_pad: usize,
) -> Result<(), InferError> {
    check_tokens(descriptor, tokens, t_pad)?;
    let width = descriptor.width as usize;
    let ffn = descriptor.ffn as usize;
    check_size(
        "heads * head_dim",
        (descriptor.heads as usize).saturating_mul(descriptor.head_dim as usize),
        width,
    )?;
    check_size("layer input", u.len(), width.saturating_mul(t_pad))?;
    check_size("layer matrices", weights.matrices.len(), 6)?;
    for (matrix, (matrix_name, inputs, outputs)) in
        weights.matrices.iter().zip(layer_shapes(descriptor))
    {
        check_matrix(matrix, matrix_name, inputs, outputs)?;
    }
    for (name, requant, outputs) in [
        ("q", &spec.q, width),
        ("k", &spec.k, width),
        ("v", &spec.v, width),
        ("up", &spec.up, ffn),
    ] {
        check_size(name, requant.m.len(), outputs)?;
        check_size(name, requant.b.len(), outputs)?;
        check_shift(name, requant.e)?;
        check_shift(name, requant.k)?;
    }
    for (name, residual) in [
        ("attn_residual", &spec.attn_residual),
        ("ffn_residual", &spec.ffn_residual),
    ] {
        check_size(name, residual.gain.len(), width)?;
        check_size(name, residual.bias.len(), width)?;
        check_size(name, residual.mult.len(), width)?;
        check_shift(name, residual.shift)?;
    }
    check_shift("o.e", spec.o.e)?;
    check_shift("down.e", spec.down.e)?;
    check_shift("score_shift", spec.score_shift)?;
    check_size("activation", spec.activation.len(), 1 << 16)
}

#[cfg(test)]
mod tests;
