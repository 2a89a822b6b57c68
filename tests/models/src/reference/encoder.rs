//! Defines the forward pass of encoders. Every step is computed in i64, element by element, in the
//! order given in `docs/specification/quantisation.md`.
//!
//! Shapes, errors and axis order are described in `obelysk_model::infer`. The code is deliberately
//! simple and slow.
//!
//! `t_pad` is the number of tokens including padding, `u` is a norm's output, and `rho` is the
//! remainder that a right shift drops. An accumulator is a matrix product's sum, and `t_hat` is
//! that sum after dropping `e` bits and clipping to 16 bits (`clip16`). A softmax input `z` has the
//! weight `E(lambda - z)`, where `E` is a table of decaying exponentials in which `2^18` stands
//! for 1.

use obelysk_model::infer::{
    ClippedTrace, EmbedTrace, InferError, LayerTrace, LinearTrace, NormTrace, ResidualTrace,
    check_embed, check_layer, visible,
};
use obelysk_model::tables;
use obelysk_model::weights::{Matrix, SegmentWeights, slot};
use obelysk_protocol::circuit::descriptor::{
    Encoder, LayerSpec, NormSpec, Requant, Residual, TypedToken,
};

/// Runs the embedding segment on `ids`, padded to `t_pad` tokens.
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
    let mut rho = vec![0i32; width * t_pad];
    let mut x = vec![0i32; width * t_pad];
    for c in 0..width {
        let row = matrix.row(c);
        for t in 0..t_pad {
            let sum = ids.get(t).map_or(0, |&id| {
                let id = TypedToken::of(id);
                i64::from(row[id.token as usize])
                    + i64::from(row[axis.positions + t])
                    + i64::from(row[axis.types + id.token_type as usize])
            });
            let total =
                i64::from(descriptor.embed.scale[c]) * sum + rounding_term(descriptor.embed.shift);
            a[c * t_pad + t] = sum as i32;
            x[c * t_pad + t] = (total >> descriptor.embed.shift) as i32;
            rho[c * t_pad + t] =
                (total - ((total >> descriptor.embed.shift) << descriptor.embed.shift)) as i32;
        }
    }
    Ok(EmbedTrace {
        a,
        rho,
        norm: norm(&descriptor.embed.norm, x, width, t_pad),
    })
}

/// Runs one layer on its input `u` (`width * t_pad` values).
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
    let scores = scores(descriptor, &q.y, &k.y, t_pad);
    let lambda = normalisers(descriptor, &scores, spec.score_shift, tokens, t_pad);
    let mix_acc = mix(
        descriptor,
        spec.score_shift,
        &scores,
        &lambda,
        &v.y,
        tokens,
        t_pad,
    );
    // Drop 14 of the attention weights' 18 fractional bits, with rounding.
    let mix: Vec<i16> = mix_acc
        .iter()
        .map(|&acc| ((i64::from(acc) + (1 << 13)) >> 14) as i16)
        .collect();
    let o = linear_clipped(matrix_at(slot::O), spec.o.e, &mix, t_pad);
    let attn = residual(&spec.attn_residual, u, &o.t_hat, t_pad);
    let up = linear(matrix_at(slot::UP), &spec.up, &attn.norm.u, t_pad);
    // The activation is a table with one entry for each 16-bit input, starting at `-2^15`.
    let act: Vec<i16> =
        up.y.iter()
            .map(|&y| spec.activation[(i64::from(y) + (1 << 15)).clamp(0, 65_535) as usize])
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

/// Returns `sum_{t < tokens} u(t, c)` for each channel.
#[must_use]
pub fn pool(u: &[i16], tokens: usize, t_pad: usize) -> Vec<i64> {
    u.chunks_exact(t_pad.max(1))
        .map(|row| row.iter().take(tokens).map(|&v| i64::from(v)).sum())
        .collect()
}

/// Returns the term to add before a right shift so that it rounds to nearest.
pub(super) fn rounding_term(shift: u8) -> i64 {
    1i64 << (shift - 1)
}

/// Computes the matrix product `out[n][t] = sum_k matrix[n][k] x[k][t]`.
pub(super) fn accumulate(matrix: &Matrix, x: &[i16], t_pad: usize) -> Vec<i32> {
    let mut out = vec![0i32; matrix.outputs * t_pad];
    for n in 0..matrix.outputs {
        for t in 0..t_pad {
            let sum: i64 = matrix
                .row(n)
                .iter()
                .enumerate()
                .map(|(k, &q)| i64::from(q) * i64::from(x[k * t_pad + t]))
                .sum();
            out[n * t_pad + t] = sum as i32;
        }
    }
    out
}

/// Returns the clipped accumulator `clip16(floor((acc + 2^(e-1)) / 2^e))`.
pub(super) fn clip_accumulator(acc: i32, e: u8) -> i16 {
    ((i64::from(acc) + rounding_term(e)) >> e).clamp(-32_768, 32_767) as i16
}

/// Applies a linear layer and requantises its accumulators.
pub(super) fn linear(matrix: &Matrix, requant: &Requant, x: &[i16], t_pad: usize) -> LinearTrace {
    let acc = accumulate(matrix, x, t_pad);
    let y = acc
        .iter()
        .enumerate()
        .map(|(i, &a)| {
            let n = i / t_pad;
            ((i64::from(clip_accumulator(a, requant.e)) * i64::from(requant.m[n])
                + i64::from(requant.b[n]))
                >> requant.k) as i32
        })
        .collect();
    LinearTrace { acc, y }
}

/// Applies a linear layer up to the clipped accumulator, without requantisation.
pub(super) fn linear_clipped(matrix: &Matrix, e: u8, x: &[i16], t_pad: usize) -> ClippedTrace {
    let acc = accumulate(matrix, x, t_pad);
    let t_hat = acc.iter().map(|&a| clip_accumulator(a, e)).collect();
    ClippedTrace { acc, t_hat }
}

/// Returns the dot product of every query with every key, masked or not.
fn scores(descriptor: &Encoder, q: &[i32], k: &[i32], t_pad: usize) -> Vec<i32> {
    let heads = descriptor.heads as usize;
    let dim = descriptor.head_dim as usize;
    let mut out = vec![0i32; heads * t_pad * t_pad];
    for h in 0..heads {
        for j in 0..t_pad {
            for i in 0..t_pad {
                let at = |x: &[i32], c: usize, t: usize| i64::from(x[(h * dim + c) * t_pad + t]);
                let s: i64 = (0..dim).map(|c| at(q, c, i) * at(k, c, j)).sum();
                out[(h * t_pad + j) * t_pad + i] = s as i32;
            }
        }
    }
    out
}

/// Returns the softmax normaliser of every head and query.
fn normalisers(
    descriptor: &Encoder,
    scores: &[i32],
    score_shift: u8,
    tokens: usize,
    t_pad: usize,
) -> Vec<i32> {
    let heads = descriptor.heads as usize;
    let mut out = vec![0i32; heads * t_pad];
    for h in 0..heads {
        for i in 0..t_pad {
            let logits: Vec<i64> = (0..t_pad)
                .filter(|&j| visible(i, j, tokens))
                .map(|j| i64::from(scores[(h * t_pad + j) * t_pad + i] >> score_shift))
                .collect();
            out[h * t_pad + i] = smallest_normaliser(&logits) as i32;
        }
    }
    out
}

/// Returns the softmax normaliser: the smallest Lambda whose weights sum to at most `2^18`. At one
/// below the largest logit, a single weight already exceeds that bound; at 65,536 above it, all
/// weights are zero. The sum decreases in between, so bisection finds Lambda.
pub(crate) fn smallest_normaliser(logits: &[i64]) -> i64 {
    let max = logits.iter().copied().max().unwrap_or(0);
    let mut lo = max;
    let mut hi = max + 65_536;
    while lo < hi {
        let mid = lo + (hi - lo) / 2;
        let sum: i64 = logits.iter().map(|&s| tables::exp_at(mid - s)).sum();
        if sum <= i64::from(tables::EXP_ONE) {
            hi = mid;
        } else {
            lo = mid + 1;
        }
    }
    lo
}

/// Returns the attention-weighted sums of values, before rounding.
fn mix(
    descriptor: &Encoder,
    score_shift: u8,
    scores: &[i32],
    lambda: &[i32],
    v: &[i32],
    tokens: usize,
    t_pad: usize,
) -> Vec<i32> {
    let heads = descriptor.heads as usize;
    let dim = descriptor.head_dim as usize;
    let mut out = vec![0i32; heads * dim * t_pad];
    for h in 0..heads {
        for c in h * dim..(h + 1) * dim {
            for i in 0..t_pad {
                let sum: i64 = (0..t_pad)
                    .filter(|&j| visible(i, j, tokens))
                    .map(|j| {
                        let logit = i64::from(scores[(h * t_pad + j) * t_pad + i] >> score_shift);
                        tables::exp_at(i64::from(lambda[h * t_pad + i]) - logit)
                            * i64::from(v[c * t_pad + j])
                    })
                    .sum();
                out[c * t_pad + i] = sum as i32;
            }
        }
    }
    out
}

/// Adds a branch's output `t_hat` to its skip connection `u`, and normalises the sum.
fn residual(spec: &Residual, u: &[i16], t_hat: &[i16], t_pad: usize) -> ResidualTrace {
    let mut rho = vec![0i32; u.len()];
    let mut x = vec![0i32; u.len()];
    for i in 0..u.len() {
        let c = i / t_pad;
        let total = i64::from(spec.gain[c]) * i64::from(u[i])
            + i64::from(spec.bias[c])
            + i64::from(spec.mult[c]) * i64::from(t_hat[i])
            + rounding_term(spec.shift);
        x[i] = (total >> spec.shift) as i32;
        rho[i] = (total - ((total >> spec.shift) << spec.shift)) as i32;
    }
    ResidualTrace {
        rho,
        norm: norm(&spec.norm, x, spec.gain.len(), t_pad),
    }
}

/// Computes LayerNorm without gain and bias, one token at a time.
pub(crate) fn norm(spec: &NormSpec, x: Vec<i32>, width: usize, t_pad: usize) -> NormTrace {
    let mut out = NormTrace {
        mu: vec![0; t_pad],
        s: vec![0; t_pad],
        sigma: vec![0; t_pad],
        index: vec![0; t_pad],
        recip: vec![0; t_pad],
        x_scaled: vec![0; x.len()],
        u: vec![0; x.len()],
        x,
    };
    for t in 0..t_pad {
        let sum: i64 = (0..width).map(|c| i64::from(out.x[c * t_pad + t])).sum();
        let mu = (sum + width as i64 / 2).div_euclid(width as i64);
        let z: Vec<i64> = (0..width)
            .map(|c| i64::from(out.x[c * t_pad + t]) - mu)
            .collect();
        let row = norm_row(&z, spec.eps);
        for (c, (&scaled, &u)) in row.x_scaled.iter().zip(&row.u).enumerate() {
            out.x_scaled[c * t_pad + t] = scaled;
            out.u[c * t_pad + t] = u;
        }
        out.mu[t] = mu as i32;
        out.s[t] = row.s;
        out.sigma[t] = row.sigma;
        out.index[t] = row.index;
        out.recip[t] = row.recip;
    }
    out
}

/// The norm of one row: its scalars, and vectors with one entry per element. The fields are defined
/// on [`NormTrace`].
pub(super) struct NormRow {
    pub s: u64,
    pub sigma: u8,
    pub index: u32,
    pub recip: i32,
    pub x_scaled: Vec<i32>,
    pub u: Vec<i16>,
}

/// Normalises one row. For LayerNorm, the caller must already have subtracted the mean.
pub(super) fn norm_row(z: &[i64], eps: u64) -> NormRow {
    let s = z
        .iter()
        .map(|z| z.unsigned_abs() * z.unsigned_abs())
        .sum::<u64>()
        + eps;
    // Dividing the sum of squares by `4^sigma` brings it into the range of the table of
    // `32000 * 2^7 / sqrt(index)`. Scaling each element by `2^(7 - sigma)` and dropping 14 bits of
    // the product then gives about `32000 z / sqrt(s)`.
    let sigma = (0..32u8)
        .find(|&sigma| s >> (2 * sigma) < u64::from(tables::RSQRT_HI))
        .unwrap_or(31);
    let index = (s >> (2 * sigma)) as u32;
    let recip = tables::rsqrt_ref()
        .get(index.wrapping_sub(tables::RSQRT_LO) as usize)
        .copied()
        .unwrap_or(0);
    let scale = |z: &i64| {
        if sigma <= 7 {
            z << (7 - sigma)
        } else {
            (z + (1 << (sigma - 8))) >> (sigma - 7)
        }
    };
    let x_scaled: Vec<i32> = z.iter().map(|z| scale(z) as i32).collect();
    let u = x_scaled
        .iter()
        .map(|&x| ((i64::from(x) * i64::from(recip) + (1 << 13)) >> 14) as i16)
        .collect();
    NormRow {
        s,
        sigma,
        index,
        recip,
        x_scaled,
        u,
    }
}
