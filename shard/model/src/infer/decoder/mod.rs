//! Implements integer inference for int8 decoders: input checks, full forward passes with their
//! traces (the intermediate values that are proven), and greedy generation.
//!
//! The reference executor in `tests/models` defines the semantics. The fast functions here equal it bit
//! for bit, and so does [`decode`], which uses a KV cache.
//!
//! A row is one token, and `t_pad` is the number of rows padded to a power of two. The value of
//! channel `c` at row `t` is at index `c * t_pad + t`. Attention channels are in proof order, the
//! layout that the circuits use (see [`Decoder`]). With `group` query heads per KV head, the `r`-th
//! query head of KV head `kv` is head `kv * group + r` in the original model, and head
//! `h = r * kv_heads + kv` in proof order.
//!
//! The score of query `i` and key `j` is at index `(h * t_pad + j) * t_pad + i`. Padding rows have
//! a zero embedding and position 0, and attend only to themselves.
//!
//! All functions expect a model that passed [`crate::check::check`]. They reject wrong shapes
//! themselves, but only that check rules out overflow.

mod attention;
pub mod decode;
mod forward;
pub mod shape;
mod trace;

use super::{InferError, padded_length};
use crate::weights::{IntegerModel, SegmentWeights};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::{Decoder, DecoderLayer};
use obelysk_protocol::circuit::input::TokenRow;

pub use decode::{Session, Source, generate, generate_batch};
pub use forward::{embed, head, layer};
pub use trace::{
    AccumulatedTrace, BranchNormTrace, BranchTrace, DecoderLayerTrace, DecoderTrace, HeadTrace,
    RmsTrace, RotatedTrace, TokenEmbedTrace,
};

/// Returns whether row `i` attends to row `j` under a sliding window of `window` tokens (0 means no
/// limit).
#[must_use]
pub fn visible(rows: &[TokenRow], window: u32, i: usize, j: usize) -> bool {
    visible_rows(rows, window, i).contains(&j)
}

/// Returns the rows that row `i` attends to: the rows of its sequence up to and including `i`,
/// limited to the last `window`. A padding row attends only to itself.
#[must_use]
pub(crate) fn visible_rows(
    rows: &[TokenRow],
    window: u32,
    i: usize,
) -> std::ops::RangeInclusive<usize> {
    let start = rows.get(i).map_or(i, |row| row.start as usize);
    let oldest = if window == 0 {
        0
    } else {
        (i + 1).saturating_sub(window as usize)
    };
    start.max(oldest)..=i
}

/// Returns the position of every row of the token axis, including padding rows.
#[must_use]
pub fn positions_of(rows: &[TokenRow], t_pad: usize) -> Vec<u32> {
    (0..t_pad)
        .map(|t| rows.get(t).map_or(0, |row| row.position))
        .collect()
}

/// Converts an attention score to its softmax input: applies the layer's soft cap, if any, and
/// drops the low bits.
#[must_use]
pub fn softmax_input(spec: &DecoderLayer, score: i32) -> i32 {
    match &spec.score_cap {
        None => score >> spec.score_shift.min(31),
        Some(cap) => {
            let rounded_score =
                (i64::from(score) + (1 << (cap.e.clamp(1, 16) - 1))) >> cap.e.clamp(1, 16);
            cap.table
                .get((rounded_score.clamp(-32_768, 32_767) + 32_768) as usize)
                .copied()
                .unwrap_or(0)
        }
    }
}

/// Checks that a decoder accepts these rows, padded to `t_pad`. Every executor starts with this
/// check.
///
/// # Errors
/// Fails if there are no rows or too many, if `t_pad` is not a power of two that covers them, or if
/// a row's token id, position or sequence start is out of range.
pub fn check_rows(descriptor: &Decoder, rows: &[TokenRow], t_pad: usize) -> Result<(), InferError> {
    shape::rows(descriptor, rows, t_pad)
}

type EmbedFn =
    fn(&Decoder, &SegmentWeights, &[TokenRow], usize) -> Result<TokenEmbedTrace, InferError>;
type LayerFn = fn(
    &Decoder,
    &DecoderLayer,
    &SegmentWeights,
    &[i32],
    &[TokenRow],
    usize,
) -> Result<DecoderLayerTrace, InferError>;
type HeadFn = fn(&Decoder, &SegmentWeights, &[i32], &[u32], usize) -> Result<HeadTrace, InferError>;

/// An implementation of the forward pass, with one function for each kind of segment.
pub struct Executor {
    /// Runs the embedding.
    pub embed: EmbedFn,
    /// Runs one layer.
    pub layer: LayerFn,
    /// Runs the head.
    pub head: HeadFn,
}

const FAST: Executor = Executor {
    embed: forward::embed,
    layer: forward::layer,
    head: forward::head,
};

/// Runs all segments with the fast executor and returns their traces.
///
/// # Errors
/// Fails if the model is not an int8 decoder, or if the input or the weights do not fit it.
pub fn run(model: &IntegerModel, input: &PublicInput) -> Result<DecoderTrace, InferError> {
    run_with(&FAST, model, input)
}

/// Like [`run`], with the given executor.
///
/// # Errors
/// Same as [`run`].
pub fn run_with(
    executor: &Executor,
    model: &IntegerModel,
    input: &PublicInput,
) -> Result<DecoderTrace, InferError> {
    let descriptor = model
        .descriptor
        .decoder()
        .ok_or_else(|| InferError::Kind(model.descriptor.name().to_owned(), "an int8 decoder"))?;
    shape::check_input(descriptor, input)?;
    let rows = input.rows();
    let t_pad = padded_length(input.tokens());
    let segment = |i: usize| model.weights.segments.get(i).ok_or(InferError::Segment(i));
    let embed = (executor.embed)(descriptor, segment(0)?, &rows, t_pad)?;
    let mut layers: Vec<DecoderLayerTrace> = Vec::with_capacity(descriptor.layers.len());
    for (l, spec) in descriptor.layers.iter().enumerate() {
        let x = layers.last().map_or(&embed.x, |t| &t.ffn.x);
        layers.push((executor.layer)(
            descriptor,
            spec,
            segment(l + 1)?,
            x,
            &rows,
            t_pad,
        )?);
    }
    let x = layers.last().map_or(&embed.x, |t| &t.ffn.x);
    let checked_rows: Vec<u32> = input.checked().iter().map(|c| c.row).collect();
    let head = (executor.head)(
        descriptor,
        segment(descriptor.layers.len() + 1)?,
        x,
        &checked_rows,
        t_pad,
    )?;
    Ok(DecoderTrace {
        t_pad,
        embed,
        layers,
        head,
    })
}

#[cfg(test)]
mod tests;
