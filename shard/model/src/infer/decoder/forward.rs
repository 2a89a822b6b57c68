//! Implements the fast forward pass of int8 decoders. It is vectorised along the token axis and
//! equals the reference bit for bit. Each function returns a trace: the intermediate values that are
//! proven, which `trace` defines. In them, `u` is a norm's output, `t_hat` is an accumulator after
//! dropping `e` bits and clipping to 16 bits, and `rho` is the remainder that a right shift drops.
//! A row is one token, and a limb is one digit of a value that is split into several.
//!
//! In a model that passed the registration check, every value fits in i32. Arithmetic wraps on
//! overflow, so an unchecked model gives wrong numbers but never panics. Only the public functions
//! require the number of rows to be a power of two.

use super::super::forward::{
    AttentionOutput, NormScales, linear, linear_clipped, norm_scales, normalise_element,
};
use super::super::kernel::{accumulate, clip};
use super::super::{ClippedTrace, InferError, LinearTrace, padded_length};
use super::attention::{HeadLayout, attention};
use super::trace::{
    AccumulatedTrace, BranchNormTrace, BranchTrace, DecoderLayerTrace, HeadTrace, RmsTrace,
    RotatedTrace, TokenEmbedTrace,
};
use super::{positions_of, shape};
use crate::weights::{DecoderSlots, Matrix, SegmentWeights};
use obelysk_protocol::circuit::descriptor::{
    Accumulated, Branch, Decoder, DecoderLayer, NormSpec, Requant, Rotated,
};
use obelysk_protocol::circuit::input::TokenRow;
use obelysk_protocol::circuit::rotary;

/// Runs the embedding segment on `rows`, padded to `t_pad` rows.
///
/// # Errors
/// Fails if the rows, their padding or the weights do not fit the model.
pub fn embed(
    descriptor: &Decoder,
    weights: &SegmentWeights,
    rows: &[TokenRow],
    t_pad: usize,
) -> Result<TokenEmbedTrace, InferError> {
    shape::rows(descriptor, rows, t_pad)?;
    shape::check_embed(descriptor, weights)?;
    let ids: Vec<u32> = rows.iter().map(|row| row.id).collect();
    Ok(embed_tokens(descriptor, weights, &ids, t_pad))
}

/// Runs one layer on the residual stream `x` (`width * t_pad` values).
///
/// # Errors
/// Fails if the rows, their padding, `x` or the weights do not fit the model.
pub fn layer(
    descriptor: &Decoder,
    spec: &DecoderLayer,
    weights: &SegmentWeights,
    x: &[i32],
    rows: &[TokenRow],
    t_pad: usize,
) -> Result<DecoderLayerTrace, InferError> {
    shape::rows(descriptor, rows, t_pad)?;
    shape::check_layer(descriptor, spec, weights, x, t_pad)?;
    let AttentionInputs { attn_norm, q, k, v } =
        project_qkv(descriptor, spec, weights, x, &positions_of(rows, t_pad));
    let AttentionOutput {
        scores,
        lambda,
        mix_acc,
    } = attention(descriptor, spec, [&q.rot, &k.rot, &v.y], rows, t_pad);
    // Drop 14 of the attention weights' 18 fractional bits, with rounding.
    let mix: Vec<i16> = mix_acc
        .iter()
        .map(|acc| (acc.wrapping_add(1 << 13) >> 14) as i16)
        .collect();
    let PostAttention {
        o,
        attn,
        ffn_norm,
        gate,
        act,
        up,
        product,
        down,
        ffn,
    } = post_attention(descriptor, spec, weights, x, &mix, t_pad);
    Ok(DecoderLayerTrace {
        attn_norm,
        q,
        k,
        v,
        scores,
        lambda,
        mix_acc,
        mix,
        o,
        attn,
        ffn_norm,
        gate,
        act,
        up,
        product,
        down,
        ffn,
    })
}

/// Computes the logits and next tokens at the `checked` rows (those that predict completion tokens)
/// of the residual stream `x`, which has `width * t_pad` values.
///
/// # Errors
/// Fails if `checked` is empty or out of range, or if `x` or the weights do not fit the model.
pub fn head(
    descriptor: &Decoder,
    weights: &SegmentWeights,
    x: &[i32],
    checked: &[u32],
    t_pad: usize,
) -> Result<HeadTrace, InferError> {
    shape::check_head(descriptor, weights, x, checked, t_pad)?;
    let head_rows = padded_length(checked.len());
    let mut selected = vec![0i32; descriptor.width as usize * head_rows];
    for (out, x) in selected
        .chunks_exact_mut(head_rows)
        .zip(x.chunks_exact(t_pad))
    {
        for (out, &row) in out.iter_mut().zip(checked) {
            *out = x[row as usize];
        }
    }
    let norm = rms_norm(&descriptor.head.norm, &selected, head_rows);
    let linear = linear_clipped(
        &weights.matrices[0],
        descriptor.head.linear.e,
        &norm.u,
        head_rows,
    );
    let mut best = vec![(i32::MIN, 0u32); checked.len()];
    for ((j, &mult), t_hat) in (0..descriptor.vocab)
        .zip(&descriptor.head.mult)
        .zip(linear.t_hat.chunks_exact(head_rows))
    {
        for (best, &t_hat) in best.iter_mut().zip(t_hat) {
            let logit = mult.wrapping_mul(i32::from(t_hat));
            if logit > best.0 {
                *best = (logit, j);
            }
        }
    }
    let tokens = best.into_iter().map(|(_, j)| j).collect();
    Ok(HeadTrace {
        x: selected,
        norm,
        linear,
        tokens,
    })
}

/// Looks up the embeddings of `ids` and pads them with zero embeddings to `row_count` rows.
pub(super) fn embed_tokens(
    descriptor: &Decoder,
    weights: &SegmentWeights,
    ids: &[u32],
    row_count: usize,
) -> TokenEmbedTrace {
    let cells = descriptor.width as usize * row_count;
    let mut a = vec![vec![0i32; cells]; weights.matrices.len()];
    let mut sum = vec![0i32; cells];
    // The embedding is stored as base-255 int8 limbs, least significant first.
    let mut limb_factor = 1i32;
    for (a, matrix) in a.iter_mut().zip(&weights.matrices) {
        for (c, (a, sum)) in a
            .chunks_exact_mut(row_count)
            .zip(sum.chunks_exact_mut(row_count))
            .enumerate()
        {
            let row = matrix.row(c);
            for ((a, sum), &id) in a.iter_mut().zip(sum).zip(ids) {
                *a = i32::from(row[id as usize]);
                *sum = sum.wrapping_add(limb_factor.wrapping_mul(*a));
            }
        }
        limb_factor = limb_factor.wrapping_mul(255);
    }
    let (x, rho) = rescale(
        &descriptor.embed.scale,
        &sum,
        descriptor.embed.shift,
        row_count,
    );
    TokenEmbedTrace { a, rho, x }
}

/// Multiplies each channel `c` by `mult[c]` and drops `shift` bits. Returns the quotients `q` and
/// remainders `rho`, with `2^shift q + rho = mult[c] v + 2^(shift-1)`.
fn rescale<T: Copy + Into<i32>>(
    mult: &[i32],
    values: &[T],
    shift: u8,
    row_count: usize,
) -> (Vec<i32>, Vec<i32>) {
    let half = 1i32 << (shift - 1);
    let mask = (1i32 << shift) - 1;
    let mut quotient = Vec::with_capacity(values.len());
    let mut rho = Vec::with_capacity(values.len());
    for (row, &m) in values.chunks_exact(row_count).zip(mult) {
        for &v in row {
            let total = m.wrapping_mul(v.into()).wrapping_add(half);
            quotient.push(total >> shift);
            rho.push(total & mask);
        }
    }
    (quotient, rho)
}

/// The inputs of attention: queries, keys, values and the norm that they are computed from.
pub(super) struct AttentionInputs {
    pub attn_norm: RmsTrace,
    pub q: RotatedTrace,
    pub k: RotatedTrace,
    pub v: LinearTrace,
}

/// Computes the attention norm and the query, key and value projections of rows at the given
/// positions.
pub(super) fn project_qkv(
    descriptor: &Decoder,
    spec: &DecoderLayer,
    weights: &SegmentWeights,
    x: &[i32],
    positions: &[u32],
) -> AttentionInputs {
    let slots = DecoderSlots::new(descriptor);
    let row_count = positions.len();
    let attn_norm = rms_norm(&spec.attn_norm, x, row_count);
    let q = project_and_rotate(
        descriptor,
        &weights.matrices[slots.q],
        &spec.q,
        descriptor.heads as usize,
        &attn_norm.u,
        positions,
    );
    let k = project_and_rotate(
        descriptor,
        &weights.matrices[slots.k],
        &spec.k,
        descriptor.kv_heads as usize,
        &attn_norm.u,
        positions,
    );
    let v = project_parts(&weights.matrices[slots.v], &spec.v, &attn_norm.u, row_count);
    AttentionInputs { attn_norm, q, k, v }
}

/// Traces of the steps after attention: the output projection and the feed-forward block.
pub(super) struct PostAttention {
    pub o: AccumulatedTrace,
    pub attn: BranchTrace,
    pub ffn_norm: RmsTrace,
    pub gate: LinearTrace,
    pub act: Vec<i16>,
    pub up: ClippedTrace,
    pub product: ClippedTrace,
    pub down: AccumulatedTrace,
    pub ffn: BranchTrace,
}

/// Computes the next layer's residual stream from the attention output `mix`.
pub(super) fn post_attention(
    descriptor: &Decoder,
    spec: &DecoderLayer,
    weights: &SegmentWeights,
    x: &[i32],
    mix: &[i16],
    row_count: usize,
) -> PostAttention {
    let slots = DecoderSlots::new(descriptor);
    let matrices = &weights.matrices;
    let o = accumulate_limbs(&matrices[slots.o], spec.o, mix, row_count);
    let attn = add_branch(&spec.attn_branch, x, &o.t_hat, row_count);
    let ffn_norm = rms_norm(&spec.ffn_norm, &attn.x, row_count);
    let gate = linear(&matrices[slots.gate], &spec.gate, &ffn_norm.u, row_count);
    // The activation is a table with one entry for each 16-bit input, starting at -32,768.
    let act: Vec<i16> = gate
        .y
        .iter()
        .map(|&y| spec.activation[(y.clamp(-32_768, 32_767) + 32_768) as usize])
        .collect();
    let up = linear_clipped(&matrices[slots.up], spec.up.e, &ffn_norm.u, row_count);
    let acc: Vec<i32> = act
        .iter()
        .zip(&up.t_hat)
        .map(|(&activation, &up)| i32::from(activation) * i32::from(up))
        .collect();
    let t_hat = clip(&acc, spec.product.e)
        .map(|clipped| clipped as i16)
        .collect();
    let product = ClippedTrace { acc, t_hat };
    let down = accumulate_limbs(
        &matrices[slots.down..=slots.down],
        spec.down,
        &product.t_hat,
        row_count,
    );
    let ffn = add_branch(&spec.ffn_branch, &attn.x, &down.t_hat, row_count);
    PostAttention {
        o,
        attn,
        ffn_norm,
        gate,
        act,
        up,
        product,
        down,
        ffn,
    }
}

/// Computes RMSNorm over all channels.
fn rms_norm(spec: &NormSpec, x: &[i32], row_count: usize) -> RmsTrace {
    rms_norm_by_set(spec, x, 1, |_| 0, row_count)
}

/// Computes a separate RMSNorm over each set of channels. `set_of` maps a channel to its set, and
/// per-row results are indexed by `row_count * set + row`.
fn rms_norm_by_set(
    spec: &NormSpec,
    x: &[i32],
    sets: usize,
    set_of: impl Fn(usize) -> usize,
    row_count: usize,
) -> RmsTrace {
    let mut sums_of_squares = vec![spec.eps; sets * row_count];
    for (c, row) in x.chunks_exact(row_count).enumerate() {
        for (s, &x) in sums_of_squares[set_of(c) * row_count..].iter_mut().zip(row) {
            *s = s.wrapping_add(u64::from(x.unsigned_abs()).pow(2));
        }
    }
    let NormScales {
        sigma,
        index,
        recip,
    } = norm_scales(&sums_of_squares);
    let mut x_scaled = Vec::with_capacity(x.len());
    let mut u = Vec::with_capacity(x.len());
    for (c, row) in x.chunks_exact(row_count).enumerate() {
        let first = set_of(c) * row_count;
        for (&x, (&sigma, &recip)) in row.iter().zip(sigma[first..].iter().zip(&recip[first..])) {
            let (scaled, out) = normalise_element(i64::from(x), sigma, recip);
            x_scaled.push(scaled);
            u.push(out);
        }
    }
    RmsTrace {
        s: sums_of_squares,
        sigma,
        index,
        recip,
        x_scaled,
        u,
    }
}

/// Applies and requantises a projection whose matrix is split into parts along its outputs.
fn project_parts(parts: &[Matrix], requant: &Requant, x: &[i16], row_count: usize) -> LinearTrace {
    let acc: Vec<i32> = parts
        .iter()
        .flat_map(|m| accumulate(m, x, row_count))
        .collect();
    let mut y = Vec::with_capacity(acc.len());
    for (row, (&m, &b)) in acc
        .chunks_exact(row_count)
        .zip(requant.m.iter().zip(&requant.b))
    {
        y.extend(clip(row, requant.e).map(|v| v.wrapping_mul(m).wrapping_add(b) >> requant.k));
    }
    LinearTrace { acc, y }
}

/// Projects to queries or keys, then applies the optional per-head norm and the rotary embedding
/// (RoPE).
fn project_and_rotate(
    descriptor: &Decoder,
    parts: &[Matrix],
    spec: &Rotated,
    heads: usize,
    u: &[i16],
    positions: &[u32],
) -> RotatedTrace {
    let row_count = positions.len();
    let LinearTrace { acc, y } = project_parts(parts, &spec.linear, u, row_count);
    let layout = HeadLayout::new(descriptor, heads, descriptor.pair_log());
    let norm = spec
        .norm
        .as_ref()
        .map(|n| rms_norm_by_set(&n.norm, &y, heads, |c| layout.head_of(c), row_count));
    let mut rot = vec![0i32; y.len()];
    let shift = spec.rotary.shift;
    let half = 1i32 << (spec.rotary.shift - 1);
    let pairs = descriptor.head_dim as usize / 2;
    // Each half of a head has `delta` parts of `2^pair_log` channels. Channel `j` of the first
    // half, `x`, rotates with channel `j` of the second, `z`. The tables hold the cosine and sine
    // times the gain of the first (`a`) or second (`b`) channel.
    for part in 0..descriptor.delta() {
        let [cos_a, sin_b, sin_a, cos_b] =
            rotary::tables(descriptor, &spec.rotary.gain, positions, part);
        for c in 0..1usize << descriptor.pair_log() {
            let range = c * row_count..(c + 1) * row_count;
            let rotation = [
                &cos_a[range.clone()],
                &sin_b[range.clone()],
                &sin_a[range.clone()],
                &cos_b[range],
            ];
            for head in 0..heads {
                let j = (part << descriptor.pair_log()) + c;
                let first_start = layout.channel(head, j) * row_count;
                let second_start = layout.channel(head, j + pairs) * row_count;
                for i in 0..row_count {
                    let value =
                        |at: usize| norm.as_ref().map_or_else(|| y[at], |n| i32::from(n.u[at]));
                    let x = value(first_start + i);
                    let z = value(second_start + i);
                    let first = rotation[0][i]
                        .wrapping_mul(x)
                        .wrapping_sub(rotation[1][i].wrapping_mul(z));
                    let second = rotation[2][i]
                        .wrapping_mul(x)
                        .wrapping_add(rotation[3][i].wrapping_mul(z));
                    rot[first_start + i] = first.wrapping_add(half) >> shift;
                    rot[second_start + i] = second.wrapping_add(half) >> shift;
                }
            }
        }
    }
    RotatedTrace { acc, y, norm, rot }
}

/// Multiplies by a matrix that is split into parts along its inputs. If the inputs have two limbs,
/// both limbs become columns of a single product.
fn accumulate_limbs(
    parts: &[Matrix],
    spec: Accumulated,
    x: &[i16],
    row_count: usize,
) -> AccumulatedTrace {
    let limbs = usize::from(spec.limbs);
    let columns = limbs * row_count;
    let split;
    let x = if limbs == 1 {
        x
    } else {
        let split_limbs = |row: &[i16]| {
            row.iter()
                .map(|v| v & 255)
                .chain(row.iter().map(|v| v >> 8))
                .collect::<Vec<i16>>()
        };
        split = x
            .chunks_exact(row_count)
            .flat_map(split_limbs)
            .collect::<Vec<i16>>();
        &split
    };
    let mut total: Vec<i32> = Vec::new();
    let mut remaining_inputs = x;
    for m in parts {
        let (part, tail) = remaining_inputs.split_at(m.inputs * columns);
        remaining_inputs = tail;
        let acc = accumulate(m, part, columns);
        if total.is_empty() {
            total = acc;
        } else {
            total
                .iter_mut()
                .zip(acc)
                .for_each(|(total, acc)| *total = total.wrapping_add(acc));
        }
    }
    if limbs == 1 {
        let t_hat = clip(&total, spec.e).map(|v| v as i16).collect();
        return AccumulatedTrace {
            acc: vec![total],
            t_hat,
        };
    }
    let mut acc = [(); 2].map(|()| Vec::with_capacity(total.len() / 2));
    let mut t_hat = Vec::with_capacity(total.len() / 2);
    let half = 1i64 << (spec.e - 1);
    for row in total.chunks_exact(columns) {
        let (low, high) = row.split_at(row_count);
        acc[0].extend_from_slice(low);
        acc[1].extend_from_slice(high);
        let sum = low
            .iter()
            .zip(high)
            .map(|(&low, &high)| i64::from(low) + (i64::from(high) << 8));
        t_hat.extend(sum.map(|sum| ((sum + half) >> spec.e).clamp(-32_768, 32_767) as i16));
    }
    AccumulatedTrace {
        acc: acc.into(),
        t_hat,
    }
}

/// Adds a branch's output `t_hat` to the residual stream `x`, after the branch's optional norm.
fn add_branch(branch: &Branch, x: &[i32], t_hat: &[i16], row_count: usize) -> BranchTrace {
    let norm = branch.norm.as_ref().map(|n| {
        let (y, rho) = rescale(&n.mult, t_hat, n.shift, row_count);
        let norm = rms_norm(&n.norm, &y, row_count);
        BranchNormTrace { rho, y, norm }
    });
    let (mut out, rho) = rescale(
        &branch.mult,
        norm.as_ref().map_or(t_hat, |n| &n.norm.u),
        branch.shift,
        row_count,
    );
    out.iter_mut()
        .zip(x)
        .for_each(|(change, &x)| *change = change.wrapping_add(x));
    BranchTrace { norm, rho, x: out }
}
