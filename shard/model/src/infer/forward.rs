//! Implements the fast forward pass of encoders. It is vectorised along the token axis and equals
//! the reference bit for bit.
//!
//! The token index varies fastest in every array, and `t_pad` is the number of tokens including
//! padding. The parent module defines the shapes and the traces (intermediate values) that these
//! functions return.
//!
//! `u` is a norm's output, and `rho` is the remainder that a right shift drops. `t_hat`, or `t^`,
//! is a matrix product's sum after a right shift and clipping to 16 bits. A softmax input `z` has
//! the weight `exp[lambda - z]`, from a table of decaying exponentials in which `2^18` stands
//! for 1.

use super::kernel::{accumulate, add_scaled, clip};
use super::{
    ClippedTrace, EmbedTrace, InferError, LayerTrace, LinearTrace, NormTrace, ResidualTrace,
    check_embed, check_layer,
};
use crate::tables;
use crate::weights::{Matrix, SegmentWeights, slot};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{
    Encoder, LayerSpec, NormSpec, Requant, Residual, TypedToken,
};

/// Runs the embedding segment on `ids`, padded to `t_pad` tokens with zero embeddings.
///
/// # Errors
/// Fails if `ids` is empty, too long or outside the vocabulary, or if `t_pad` or the weights do not
/// fit.
pub fn embed(
    descriptor: &Encoder,
    weights: &SegmentWeights,
    ids: &[u32],
    t_pad: usize,
) -> Result<EmbedTrace, InferError> {
    let (matrix, axis) = check_embed(descriptor, weights, ids, t_pad)?;
    let width = descriptor.width as usize;
    let mut a = vec![0i32; width * t_pad];
    for (c, out) in a.chunks_exact_mut(t_pad).enumerate() {
        let row = matrix.row(c);
        for ((t, &id), out) in ids.iter().enumerate().zip(out) {
            let id = TypedToken::of(id);
            *out = i32::from(row[id.token as usize])
                + i32::from(row[axis.positions + t])
                + i32::from(row[axis.types + id.token_type as usize]);
        }
    }
    let shift = descriptor.embed.shift;
    let half = 1i32 << (descriptor.embed.shift - 1);
    let mask = (1i32 << descriptor.embed.shift) - 1;
    let mut x = Vec::with_capacity(a.len());
    let mut rho = Vec::with_capacity(a.len());
    for (row, &scale) in a.chunks_exact(t_pad).zip(&descriptor.embed.scale) {
        for &a in row {
            let total = scale.wrapping_mul(a).wrapping_add(half);
            x.push(total >> shift);
            rho.push(total & mask);
        }
    }
    Ok(EmbedTrace {
        a,
        rho,
        norm: norm(&descriptor.embed.norm, x, width, t_pad),
    })
}

/// Runs one layer on its input `u` (`width * t_pad` values). The first `tokens` columns are real
/// tokens and the rest are padding.
///
/// # Errors
/// Fails if `tokens`, `t_pad`, `u` or the weights do not fit the model.
pub fn layer(
    descriptor: &Encoder,
    spec: &LayerSpec,
    weights: &SegmentWeights,
    u: &[i16],
    tokens: usize,
    t_pad: usize,
) -> Result<LayerTrace, InferError> {
    check_layer(descriptor, spec, weights, u, tokens, t_pad)?;
    let matrix_at = |s: usize| &weights.matrices[s];
    let q = linear(matrix_at(slot::Q), &spec.q, u, t_pad);
    let k = linear(matrix_at(slot::K), &spec.k, u, t_pad);
    let v = linear(matrix_at(slot::V), &spec.v, u, t_pad);
    let AttentionOutput {
        scores,
        lambda,
        mix_acc,
    } = attention(
        descriptor,
        spec.score_shift,
        [&q.y, &k.y, &v.y],
        tokens,
        t_pad,
    );
    // Drop 14 of the attention weights' 18 fractional bits, with rounding.
    let mix: Vec<i16> = mix_acc
        .iter()
        .map(|acc| (acc.wrapping_add(1 << 13) >> 14) as i16)
        .collect();
    let o = linear_clipped(matrix_at(slot::O), spec.o.e, &mix, t_pad);
    let attn = residual(&spec.attn_residual, u, &o.t_hat, t_pad);
    let up = linear(matrix_at(slot::UP), &spec.up, &attn.norm.u, t_pad);
    // The activation is a table with one entry for each 16-bit input, starting at -32,768.
    let act: Vec<i16> =
        up.y.iter()
            .map(|&y| spec.activation[(y.clamp(-32_768, 32_767) + 32_768) as usize])
            .collect();
    let down = linear_clipped(matrix_at(slot::DOWN), spec.down.e, &act, t_pad);
    let ffn = residual(&spec.ffn_residual, &attn.norm.u, &down.t_hat, t_pad);
    Ok(LayerTrace {
        q,
        k,
        v,
        scores,
        lambda,
        mix_acc,
        mix,
        o,
        attn,
        up,
        act,
        down,
        ffn,
    })
}

/// Returns `sum_{t < tokens} u(t, c)` for each channel. This pooled sum is the output that is
/// proven.
#[must_use]
pub fn pool(u: &[i16], tokens: usize, t_pad: usize) -> Vec<i64> {
    u.chunks_exact(t_pad.max(1))
        .map(|row| row.iter().take(tokens).map(|&v| i64::from(v)).sum())
        .collect()
}

/// Applies a linear layer and requantises its accumulators.
pub(super) fn linear(matrix: &Matrix, requant: &Requant, x: &[i16], t_pad: usize) -> LinearTrace {
    let acc = accumulate(matrix, x, t_pad);
    let mut y = Vec::with_capacity(acc.len());
    for (row, (&scale, &b)) in acc
        .chunks_exact(t_pad)
        .zip(requant.m.iter().zip(&requant.b))
    {
        y.extend(clip(row, requant.e).map(|t| t.wrapping_mul(scale).wrapping_add(b) >> requant.k));
    }
    LinearTrace { acc, y }
}

/// Applies a linear layer up to the clipped accumulator `t^`, without requantisation.
pub(super) fn linear_clipped(matrix: &Matrix, shift: u8, x: &[i16], t_pad: usize) -> ClippedTrace {
    let acc = accumulate(matrix, x, t_pad);
    let t_hat = clip(&acc, shift).map(|t| t as i16).collect();
    ClippedTrace { acc, t_hat }
}

/// The values that attention computes, named and laid out as in a layer's trace.
pub(super) struct AttentionOutput {
    pub scores: Vec<i32>,
    pub lambda: Vec<i32>,
    pub mix_acc: Vec<i32>,
}

/// Computes attention, with the heads in parallel.
fn attention(
    descriptor: &Encoder,
    score_shift: u8,
    qkv: [&[i32]; 3],
    tokens: usize,
    t_pad: usize,
) -> AttentionOutput {
    let heads = descriptor.heads as usize;
    let dim = descriptor.head_dim as usize;
    let mut scores = vec![0i32; heads * t_pad * t_pad];
    let mut lambda = vec![0i32; heads * t_pad];
    let mut mix = vec![0i32; heads * dim * t_pad];
    let per_head = qkv.map(|x| x.par_chunks_exact(dim * t_pad));
    let [q, k, v] = per_head;
    scores
        .par_chunks_exact_mut(t_pad * t_pad)
        .zip(lambda.par_chunks_exact_mut(t_pad))
        .zip(mix.par_chunks_exact_mut(dim * t_pad))
        .zip(q.zip(k).zip(v))
        .for_each(|(((scores, lambda), mix), ((q, k), v))| {
            head_scores(q, k, scores, t_pad);
            let weights = head_softmax(scores, lambda, score_shift, tokens, t_pad);
            for (row, v) in mix.chunks_exact_mut(t_pad).zip(v.chunks_exact(t_pad)) {
                for (weights, &v) in weights.chunks_exact(t_pad).zip(v) {
                    add_scaled(row, v, weights);
                }
            }
        });
    AttentionOutput {
        scores,
        lambda,
        mix_acc: mix,
    }
}

/// Adds the dot product of every query and key of one head to `scores`.
fn head_scores(q: &[i32], k: &[i32], scores: &mut [i32], t_pad: usize) {
    for (q, k) in q.chunks_exact(t_pad).zip(k.chunks_exact(t_pad)) {
        for (row, &k) in scores.chunks_exact_mut(t_pad).zip(k) {
            add_scaled(row, k, q);
        }
    }
}

/// Writes each row's softmax normaliser to `lambda` and returns the attention weights `p[j][i]`,
/// which are zero where masked.
fn head_softmax(
    scores: &[i32],
    lambda: &mut [i32],
    score_shift: u8,
    tokens: usize,
    t_pad: usize,
) -> Vec<i32> {
    let exp = &tables::exp_ref().0;
    let mut weights = vec![0i32; t_pad * t_pad];
    let mut logits = vec![0i32; tokens];
    for (i, lambda) in lambda.iter_mut().enumerate() {
        if i >= tokens {
            // A padding token attends only to itself.
            *lambda = scores[i * t_pad + i] >> score_shift;
            weights[i * t_pad + i] = tables::EXP_ONE;
            continue;
        }
        for (j, logit) in logits.iter_mut().enumerate() {
            *logit = scores[j * t_pad + i] >> score_shift;
        }
        *lambda = normaliser(&logits, exp);
        for (j, &logit) in logits.iter().enumerate() {
            weights[j * t_pad + i] = exp_weight(exp, i64::from(*lambda) - i64::from(logit));
        }
    }
    weights
}

/// Looks up an attention weight in the exponential table. It is zero beyond the table's end.
pub(super) fn exp_weight(exp: &[i32], index: i64) -> i32 {
    exp.get(index as usize).copied().unwrap_or(0)
}

/// Returns the softmax normaliser: the smallest Lambda whose weights sum to at most `2^18`. A
/// floating-point guess is corrected with exact sums, so the guess affects only the running time,
/// never the result.
pub(super) fn normaliser(logits: &[i32], exp: &[i32]) -> i32 {
    let max = i64::from(logits.iter().copied().max().unwrap_or(0));
    let sum = |lambda: i64| -> i64 {
        if lambda < max {
            return i64::MAX;
        }
        logits
            .iter()
            .map(|&s| i64::from(exp_weight(exp, lambda - i64::from(s))))
            .sum()
    };
    let one = i64::from(tables::EXP_ONE);
    // Logits have 12 fractional bits, hence the factor 4096.
    let mut lambda = max + ((sum(max) as f64 / one as f64).ln() * 4096.0) as i64;
    while sum(lambda) > one {
        lambda += 1;
    }
    while sum(lambda - 1) <= one {
        lambda -= 1;
    }
    lambda as i32
}

/// Adds a branch's output `t_hat` to its skip connection `u`, and normalises the sum.
fn residual(spec: &Residual, u: &[i16], t_hat: &[i16], t_pad: usize) -> ResidualTrace {
    let half = 1i32 << (spec.shift - 1);
    let mask = (1i32 << spec.shift) - 1;
    let mut rho = Vec::with_capacity(u.len());
    let mut x = Vec::with_capacity(u.len());
    let rows = u.chunks_exact(t_pad).zip(t_hat.chunks_exact(t_pad));
    for ((u, t_hat), ((&gain, &mult), &bias)) in
        rows.zip(spec.gain.iter().zip(&spec.mult).zip(&spec.bias))
    {
        let constant = bias.wrapping_add(half);
        for (&u, &t_hat) in u.iter().zip(t_hat) {
            let total = gain
                .wrapping_mul(i32::from(u))
                .wrapping_add(mult.wrapping_mul(i32::from(t_hat)))
                .wrapping_add(constant);
            x.push(total >> spec.shift);
            rho.push(total & mask);
        }
    }
    ResidualTrace {
        rho,
        norm: norm(&spec.norm, x, spec.gain.len(), t_pad),
    }
}

/// Computes LayerNorm without gain and bias: first the per-token sums, then one pass per channel.
pub(super) fn norm(spec: &NormSpec, x: Vec<i32>, width: usize, t_pad: usize) -> NormTrace {
    let mut sums = vec![0i64; t_pad];
    let mut s = vec![spec.eps; t_pad];
    for row in x.chunks_exact(t_pad) {
        for (sum, &x) in sums.iter_mut().zip(row) {
            *sum += i64::from(x);
        }
    }
    let mu: Vec<i32> = sums
        .iter()
        .map(|sum| (sum + width as i64 / 2).div_euclid(width.max(1) as i64) as i32)
        .collect();
    for row in x.chunks_exact(t_pad) {
        for ((s, &mu), &x) in s.iter_mut().zip(&mu).zip(row) {
            let z = i64::from(x) - i64::from(mu);
            *s = s.wrapping_add((z * z) as u64);
        }
    }
    let NormScales {
        sigma,
        index,
        recip,
    } = norm_scales(&s);
    let mut x_scaled = Vec::with_capacity(x.len());
    let mut u = Vec::with_capacity(x.len());
    for row in x.chunks_exact(t_pad) {
        for ((&x, &mu), (&sigma, &recip)) in row.iter().zip(&mu).zip(sigma.iter().zip(&recip)) {
            let (scaled, out) = normalise_element(i64::from(x) - i64::from(mu), sigma, recip);
            x_scaled.push(scaled);
            u.push(out);
        }
    }
    NormTrace {
        x,
        mu,
        s,
        sigma,
        index,
        recip,
        x_scaled,
        u,
    }
}

/// Normalisation factors derived from the rows' sums of squares, with one entry per row.
pub(super) struct NormScales {
    /// Scaling exponent that brings the sum of squares into the table's range.
    pub sigma: Vec<u8>,
    /// The scaled sum of squares, which indexes the table.
    pub index: Vec<u32>,
    /// The reciprocal square root, from the table.
    pub recip: Vec<i32>,
}

pub(super) fn norm_scales(sums_of_squares: &[u64]) -> NormScales {
    let sigma: Vec<u8> = sums_of_squares
        .iter()
        .map(|&s| scaling_exponent(s))
        .collect();
    let index: Vec<u32> = sums_of_squares
        .iter()
        .zip(&sigma)
        .map(|(&s, &sigma)| (s >> (2 * sigma)) as u32)
        .collect();
    let table = tables::rsqrt_ref();
    let recip = index
        .iter()
        .map(|&i| {
            table
                .get(i.wrapping_sub(tables::RSQRT_LO) as usize)
                .copied()
                .unwrap_or(0)
        })
        .collect();
    NormScales {
        sigma,
        index,
        recip,
    }
}

/// Normalises one element `z`. Returns the element scaled by `2^(7 - sigma)`, and the norm's
/// output, which is that value times `recip` with 14 bits dropped.
pub(super) fn normalise_element(z: i64, sigma: u8, recip: i32) -> (i32, i16) {
    // One formula covers both signs of sigma - 7: the rounding term is added only if bits are
    // dropped.
    let half = (1i64 << sigma) >> 1;
    let scaled = ((z * 128 + if sigma > 7 { half } else { 0 }) >> sigma) as i32;
    (
        scaled,
        (scaled.wrapping_mul(recip).wrapping_add(1 << 13) >> 14) as i16,
    )
}

/// Returns the smallest sigma with `s >> 2 sigma < 65280`, the end of the reciprocal square root
/// table.
fn scaling_exponent(s: u64) -> u8 {
    // Each step of sigma removes two bits, so the bit length gives an estimate. One more step is
    // needed if the leading bits are 65280 or above.
    let bits = 64 - s.leading_zeros() as u8;
    let guess = bits.saturating_sub(16).div_ceil(2);
    if s >> (2 * guess) < u64::from(tables::RSQRT_HI) {
        guess
    } else {
        guess + 1
    }
}
