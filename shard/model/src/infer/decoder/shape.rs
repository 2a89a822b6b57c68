//! Validates the sizes of an int8 decoder and its inputs before anything is indexed. A row is one
//! token, and `t_pad` is the number of rows including padding. Fields named `e`, `k` or `shift` are
//! right shifts, in bits. Lookup tables have `2^16` entries, one for each 16-bit input.

use super::super::{
    InferError, check_head_rows, check_matrix, check_shift, check_size, check_vocabulary,
};
use crate::weights::{SegmentWeights, decoder_segment_shapes};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::{
    Branch, Decoder, DecoderLayer, MAX_INT8_TOKENS, Requant, Rotated,
};
use obelysk_protocol::circuit::input::TokenRow;

type ShapeResult = Result<(), InferError>;

/// Checks that the input's sequences cover exactly its token ids, that each has a prompt and a
/// completion, and that the input fits in one proof.
pub(super) fn check_input(descriptor: &Decoder, input: &PublicInput) -> ShapeResult {
    let sequences = &input.sequences;
    if sequences.is_empty() || sequences.iter().any(|s| s.prompt == 0 || s.completion == 0) {
        return Err(InferError::Empty);
    }
    let lengths = sequences
        .iter()
        .map(|s| s.prompt as usize + s.completion as usize);
    check_size("ids of all sequences", input.ids.len(), lengths.sum())?;
    if input.tokens() > MAX_INT8_TOKENS {
        return Err(InferError::TooLong {
            tokens: input.tokens(),
            max: MAX_INT8_TOKENS,
        });
    }
    check_vocabulary(descriptor.vocab, input.ids.iter().copied())
}

/// Checks that there is at least one row, that no row's sequence starts after the row, and that all
/// positions and token ids are in range.
pub fn rows(descriptor: &Decoder, rows: &[TokenRow], t_pad: usize) -> ShapeResult {
    if rows.is_empty() {
        return Err(InferError::Empty);
    }
    if !t_pad.is_power_of_two() || t_pad < rows.len() {
        return Err(InferError::Padding {
            t_pad,
            tokens: rows.len(),
        });
    }
    if t_pad > MAX_INT8_TOKENS {
        return Err(InferError::TooLong {
            tokens: rows.len(),
            max: MAX_INT8_TOKENS,
        });
    }
    for (i, row) in rows.iter().enumerate() {
        check_position(descriptor, row.position)?;
        if row.start as usize > i {
            return Err(InferError::Start {
                row: i,
                start: row.start,
            });
        }
    }
    check_vocabulary(descriptor.vocab, rows.iter().map(|row| row.id))
}

/// Checks that a position is within the context length, for which the rotary angles were
/// registered.
pub(super) fn check_position(descriptor: &Decoder, position: u32) -> ShapeResult {
    if position < descriptor.positions {
        Ok(())
    } else {
        Err(InferError::TooLong {
            tokens: position as usize + 1,
            max: descriptor.positions as usize,
        })
    }
}

/// Checks the sizes of the embedding segment.
pub fn check_embed(descriptor: &Decoder, weights: &SegmentWeights) -> ShapeResult {
    check_size(
        "embedding limbs",
        usize::from(descriptor.embed.limbs.clamp(1, 2)),
        usize::from(descriptor.embed.limbs),
    )?;
    check_size(
        "embedding scale",
        descriptor.embed.scale.len(),
        descriptor.width as usize,
    )?;
    check_shift("embed.shift", descriptor.embed.shift)?;
    check_matrices(descriptor, weights, 0)
}

/// Checks the sizes of a layer. `x` must have `t_pad` values per channel.
pub fn check_layer(
    descriptor: &Decoder,
    spec: &DecoderLayer,
    weights: &SegmentWeights,
    x: &[i32],
    t_pad: usize,
) -> ShapeResult {
    let [width, ffn, dim] =
        [descriptor.width, descriptor.ffn, descriptor.head_dim].map(|n| n as usize);
    let [queries, keys] =
        [descriptor.heads, descriptor.kv_heads].map(|n| (n as usize).saturating_mul(dim));
    check_size("layer input", x.len(), width.saturating_mul(t_pad))?;
    check_size(
        "group * kv_heads",
        descriptor
            .group()
            .saturating_mul(descriptor.kv_heads as usize),
        descriptor.heads as usize,
    )?;
    check_size(
        "2 * frequencies",
        descriptor.frequencies.len().saturating_mul(2),
        dim,
    )?;
    check_matrices(descriptor, weights, 1)?;
    for (name, projection, outputs) in [("q", &spec.q, queries), ("k", &spec.k, keys)] {
        check_rotated(name, projection, outputs, dim)?;
    }
    check_requant("v", &spec.v, keys)?;
    check_requant("gate", &spec.gate, ffn)?;
    let shifts = [
        ("o.e", spec.o.e),
        ("up.e", spec.up.e),
        ("product.e", spec.product.e),
        ("down.e", spec.down.e),
    ];
    for (name, value) in shifts {
        check_shift(name, value)?;
    }
    for (name, projection) in [("limbs of o", &spec.o), ("limbs of down", &spec.down)] {
        check_size(
            name,
            usize::from(projection.limbs),
            usize::from(projection.limbs.clamp(1, 2)),
        )?;
    }
    if let Some(cap) = &spec.score_cap {
        check_shift("score_cap.e", cap.e)?;
        check_size("score_cap.table", cap.table.len(), 1 << 16)?;
    }
    check_shift("score_shift + 1", spec.score_shift.saturating_add(1))?;
    check_branch("attn_branch", &spec.attn_branch, width)?;
    check_branch("ffn_branch", &spec.ffn_branch, width)?;
    check_size("activation", spec.activation.len(), 1 << 16)
}

/// Checks the sizes of the head, and that every row in `checked` exists in `x`.
pub fn check_head(
    descriptor: &Decoder,
    weights: &SegmentWeights,
    x: &[i32],
    checked: &[u32],
    t_pad: usize,
) -> ShapeResult {
    check_size(
        "head input",
        x.len(),
        (descriptor.width as usize).saturating_mul(t_pad),
    )?;
    check_size(
        "head.mult",
        descriptor.head.mult.len(),
        descriptor.vocab as usize,
    )?;
    check_shift("head.e", descriptor.head.linear.e)?;
    check_head_rows(checked, t_pad)?;
    check_matrices(descriptor, weights, descriptor.layers.len() + 1)
}

/// Checks the number and sizes of the matrices of segment `index`.
fn check_matrices(descriptor: &Decoder, weights: &SegmentWeights, index: usize) -> ShapeResult {
    let shapes = decoder_segment_shapes(descriptor, index);
    check_size("segment matrices", weights.matrices.len(), shapes.len())?;
    for (matrix, (_, inputs, outputs)) in weights.matrices.iter().zip(shapes) {
        check_matrix(matrix, "matrix of a decoder segment", inputs, outputs)?;
    }
    Ok(())
}

/// Checks the parameters of a query or key projection and of its rotary embedding.
fn check_rotated(name: &'static str, spec: &Rotated, outputs: usize, dim: usize) -> ShapeResult {
    check_requant(name, &spec.linear, outputs)?;
    check_size("rotary.gain", spec.rotary.gain.len(), dim)?;
    if (1..=16).contains(&spec.rotary.shift) {
        Ok(())
    } else {
        Err(InferError::Shift {
            what: name,
            value: spec.rotary.shift,
        })
    }
}

/// Checks that a requantisation has one multiplier and bias per output, and valid shifts.
fn check_requant(name: &'static str, spec: &Requant, outputs: usize) -> ShapeResult {
    check_size(name, spec.m.len(), outputs)?;
    check_size(name, spec.b.len(), outputs)?;
    check_shift(name, spec.e)?;
    check_shift(name, spec.k)
}

/// Checks the multipliers and shifts with which a branch is added to the residual stream.
fn check_branch(name: &'static str, spec: &Branch, width: usize) -> ShapeResult {
    check_size(name, spec.mult.len(), width)?;
    check_shift(name, spec.shift)?;
    let Some(norm) = &spec.norm else {
        return Ok(());
    };
    check_size(name, norm.mult.len(), width)?;
    check_shift(name, norm.shift)
}
