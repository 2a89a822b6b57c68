//! Defines the forward pass of int8 decoders. Every step is computed in i64, element by element, in
//! the order given in `docs/specification/quantisation.md`.
//!
//! Shapes, errors and axis order are described in `obelysk_model::infer::decoder`. The code is deliberately
//! simple and slow.
//!
//! A row is one token, and `t_pad` is the number of rows including padding. `u` is a norm's output,
//! `t_hat` is an accumulator after dropping `e` bits and clipping to 16 bits, and `rho` is the
//! remainder that a right shift drops. A limb is one digit of a split value: in base 255 for
//! embeddings, and in base 256 for a projection's inputs. A softmax input `z` has the weight
//! `exp_at(lambda - z)`, where `lambda` is the normaliser.

use super::encoder::{
    accumulate, clip_accumulator, linear, linear_clipped, norm_row, rounding_term,
    smallest_normaliser,
};
use obelysk_model::infer::decoder::{
    AccumulatedTrace, BranchNormTrace, BranchTrace, DecoderLayerTrace, DecoderTrace, Executor,
    HeadTrace, RmsTrace, RotatedTrace, TokenEmbedTrace, positions_of, run_with, shape,
    softmax_input, visible,
};
use obelysk_model::infer::{ClippedTrace, InferError, LinearTrace, padded_length};
use obelysk_model::tables;
use obelysk_model::weights::{DecoderSlots, IntegerModel, Matrix, SegmentWeights};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::{
    Accumulated, Branch, Decoder, DecoderLayer, NormSpec, Requant, Rotated,
};
use obelysk_protocol::circuit::input::TokenRow;
use obelysk_protocol::circuit::rotary::{coefficients, cos_sin};

/// Runs all segments and returns their traces.
///
/// # Errors
/// Fails if the model is not an int8 decoder, or if the input or the weights do not fit it.
pub fn run_reference(
    model: &IntegerModel,
    input: &PublicInput,
) -> Result<DecoderTrace, InferError> {
    run_with(&Executor { embed, layer, head }, model, input)
}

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
    let cells = descriptor.width as usize * t_pad;
    let mut out = TokenEmbedTrace {
        a: vec![vec![0; cells]; weights.matrices.len()],
        rho: vec![0; cells],
        x: vec![0; cells],
    };
    for c in 0..descriptor.width as usize {
        for t in 0..t_pad {
            let mut a = 0i64;
            for (i, matrix) in weights.matrices.iter().enumerate() {
                let limb = rows
                    .get(t)
                    .map_or(0, |row| i64::from(matrix.row(c)[row.id as usize]));
                out.a[i][c * t_pad + t] = limb as i32;
                a += 255i64.pow(i as u32) * limb;
            }
            (out.x[c * t_pad + t], out.rho[c * t_pad + t]) =
                rescale(descriptor.embed.scale[c], a, descriptor.embed.shift);
        }
    }
    Ok(out)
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
    let slots = DecoderSlots::new(descriptor);
    let matrices = &weights.matrices;
    let positions = positions_of(rows, t_pad);
    let attn_norm = rms(&spec.attn_norm, x, t_pad);
    let q = project_and_rotate(
        descriptor,
        &matrices[slots.q],
        &spec.q,
        descriptor.heads as usize,
        &attn_norm.u,
        &positions,
    );
    let k = project_and_rotate(
        descriptor,
        &matrices[slots.k],
        &spec.k,
        descriptor.kv_heads as usize,
        &attn_norm.u,
        &positions,
    );
    let v = project_parts(&matrices[slots.v], &spec.v, &attn_norm.u, t_pad);
    let scores = scores(descriptor, &q.rot, &k.rot, t_pad);
    let lambda = normalisers(descriptor, spec, &scores, rows, t_pad);
    let mix_acc = mix(descriptor, spec, &scores, &lambda, &v.y, rows, t_pad);
    // Drop 14 of the attention weights' 18 fractional bits, with rounding.
    let mix: Vec<i16> = mix_acc
        .iter()
        .map(|&acc| ((i64::from(acc) + (1 << 13)) >> 14) as i16)
        .collect();
    let o = accumulate_limbs(&matrices[slots.o], spec.o, &mix, t_pad);
    let attn = add_branch(&spec.attn_branch, x, &o.t_hat, t_pad);
    let ffn_norm = rms(&spec.ffn_norm, &attn.x, t_pad);
    let gate = linear(&matrices[slots.gate], &spec.gate, &ffn_norm.u, t_pad);
    // The activation is a table with one entry for each 16-bit input, starting at -32,768.
    let act: Vec<i16> = gate
        .y
        .iter()
        .map(|&y| spec.activation[(i64::from(y).clamp(-32_768, 32_767) + 32_768) as usize])
        .collect();
    let up = linear_clipped(&matrices[slots.up], spec.up.e, &ffn_norm.u, t_pad);
    let product = gated_product(spec.product.e, &act, &up.t_hat);
    let down = accumulate_limbs(
        &matrices[slots.down..=slots.down],
        spec.down,
        &product.t_hat,
        t_pad,
    );
    let ffn = add_branch(&spec.ffn_branch, &attn.x, &down.t_hat, t_pad);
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
    let width = descriptor.width as usize;
    let head_rows = padded_length(checked.len());
    let mut selected = vec![0i32; width * head_rows];
    for c in 0..width {
        for (k, &row) in checked.iter().enumerate() {
            selected[c * head_rows + k] = x[c * t_pad + row as usize];
        }
    }
    let norm = rms(&descriptor.head.norm, &selected, head_rows);
    let linear = linear_clipped(
        &weights.matrices[0],
        descriptor.head.linear.e,
        &norm.u,
        head_rows,
    );
    let logit = |k: usize, j: usize| {
        i64::from(descriptor.head.mult[j]) * i64::from(linear.t_hat[j * head_rows + k])
    };
    let tokens = (0..checked.len())
        .map(|k| {
            let mut best = 0;
            for j in 1..descriptor.vocab as usize {
                if logit(k, j) > logit(k, best) {
                    best = j;
                }
            }
            best as u32
        })
        .collect();
    Ok(HeadTrace {
        x: selected,
        norm,
        linear,
        tokens,
    })
}

/// Returns the quotient `q` and remainder `rho`, with `2^shift q + rho = m v + 2^(shift-1)` and
/// `rho` in `[0, 2^shift)`.
fn rescale(m: i32, v: i64, shift: u8) -> (i32, i32) {
    let total = i64::from(m) * v + rounding_term(shift);
    let quotient = total >> shift;
    (quotient as i32, (total - (quotient << shift)) as i32)
}

/// Computes RMSNorm over all channels, one token at a time.
fn rms(spec: &NormSpec, x: &[i32], t_pad: usize) -> RmsTrace {
    let channels: Vec<usize> = (0..x.len() / t_pad).collect();
    rms_rows(spec, x, &[channels], t_pad)
}

/// Computes a separate RMSNorm over each of `sets`, which partition the channels. Per-row results
/// are indexed by `t + t_pad * set`.
fn rms_rows(spec: &NormSpec, x: &[i32], sets: &[Vec<usize>], t_pad: usize) -> RmsTrace {
    let mut out = RmsTrace {
        x_scaled: vec![0; x.len()],
        u: vec![0; x.len()],
        ..RmsTrace::default()
    };
    for set in sets {
        for t in 0..t_pad {
            let z: Vec<i64> = set.iter().map(|c| i64::from(x[c * t_pad + t])).collect();
            let row = norm_row(&z, spec.eps);
            for (c, (&scaled, &u)) in set.iter().zip(row.x_scaled.iter().zip(&row.u)) {
                out.x_scaled[c * t_pad + t] = scaled;
                out.u[c * t_pad + t] = u;
            }
            out.s.push(row.s);
            out.sigma.push(row.sigma);
            out.index.push(row.index);
            out.recip.push(row.recip);
        }
    }
    out
}

/// Applies and requantises a projection whose matrix is split into parts along its outputs.
fn project_parts(parts: &[Matrix], requant: &Requant, x: &[i16], t_pad: usize) -> LinearTrace {
    let acc: Vec<i32> = parts.iter().flat_map(|m| accumulate(m, x, t_pad)).collect();
    let y = |(i, &a): (usize, &i32)| {
        let n = i / t_pad;
        ((i64::from(clip_accumulator(a, requant.e)) * i64::from(requant.m[n])
            + i64::from(requant.b[n]))
            >> requant.k) as i32
    };
    let y = acc.iter().enumerate().map(y).collect();
    LinearTrace { acc, y }
}

/// Returns the index of channel `c` of `head` in proof order (the circuits' channel layout), for
/// parts of `2^part_log` channels. `c` is in the model's original order.
fn channel_index(
    descriptor: &Decoder,
    heads: usize,
    part_log: usize,
    head: usize,
    c: usize,
) -> usize {
    let kv_heads = descriptor.kv_heads as usize;
    let part = 1usize << part_log;
    (c / part) * heads * part
        + descriptor.channel(part_log, head / kv_heads, head % kv_heads, c % part)
}

/// Returns [`channel_index`] for queries or keys with `heads` heads.
fn qk_index(descriptor: &Decoder, heads: usize, head: usize, c: usize) -> usize {
    channel_index(descriptor, heads, descriptor.pair_log(), head, c)
}

/// Returns [`channel_index`] for values or the attention output.
fn value_index(descriptor: &Decoder, heads: usize, head: usize, c: usize) -> usize {
    channel_index(descriptor, heads, descriptor.part_log(), head, c)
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
    let t_pad = positions.len();
    let dim = descriptor.head_dim as usize;
    let LinearTrace { acc, y } = project_parts(parts, &spec.linear, u, t_pad);
    let norm = spec.norm.as_ref().map(|n| {
        let sets: Vec<Vec<usize>> = (0..heads)
            .map(|head| {
                (0..dim)
                    .map(|c| qk_index(descriptor, heads, head, c))
                    .collect()
            })
            .collect();
        rms_rows(&n.norm, &y, &sets, t_pad)
    });
    let value = |i: usize| {
        norm.as_ref()
            .map_or_else(|| i64::from(y[i]), |n| i64::from(n.u[i]))
    };
    let mut rot = vec![0i32; y.len()];
    for head in 0..heads {
        for j in 0..dim / 2 {
            for (t, &position) in positions.iter().enumerate() {
                let (cos, sin) =
                    cos_sin(u64::from(position).wrapping_mul(descriptor.frequencies[j]));
                let first_gain = spec.rotary.gain[j];
                let second_gain = spec.rotary.gain[j + dim / 2];
                let at = [j, j + dim / 2].map(|c| qk_index(descriptor, heads, head, c) * t_pad + t);
                let a = value(at[0]);
                let b = value(at[1]);
                let times = |gain: i32, trig: i64, v: i64| i64::from(coefficients(gain, trig)) * v;
                let round = |total: i64| {
                    ((total + rounding_term(spec.rotary.shift)) >> spec.rotary.shift) as i32
                };
                rot[at[0]] = round(times(first_gain, cos, a) - times(second_gain, sin, b));
                rot[at[1]] = round(times(first_gain, sin, a) + times(second_gain, cos, b));
            }
        }
    }
    RotatedTrace { acc, y, norm, rot }
}

/// Returns the dot product of every query with every key, masked or not.
fn scores(descriptor: &Decoder, q: &[i32], k: &[i32], t_pad: usize) -> Vec<i32> {
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let dim = descriptor.head_dim as usize;
    let mut out = vec![0i32; heads * t_pad * t_pad];
    for head in 0..heads {
        for j in 0..t_pad {
            for i in 0..t_pad {
                let product = |c: usize| {
                    let q = q[qk_index(descriptor, heads, head, c) * t_pad + i];
                    i64::from(q)
                        * i64::from(
                            k[qk_index(descriptor, kv_heads, head % kv_heads, c) * t_pad + j],
                        )
                };
                out[(head * t_pad + j) * t_pad + i] = (0..dim).map(product).sum::<i64>() as i32;
            }
        }
    }
    out
}

/// Returns the softmax normaliser of every head and query.
fn normalisers(
    descriptor: &Decoder,
    spec: &DecoderLayer,
    scores: &[i32],
    rows: &[TokenRow],
    t_pad: usize,
) -> Vec<i32> {
    let mut out = Vec::new();
    for head in 0..descriptor.heads as usize {
        for i in 0..t_pad {
            let visible_rows = (0..t_pad).filter(|&j| visible(rows, spec.window, i, j));
            let logits: Vec<i64> = visible_rows
                .map(|j| i64::from(softmax_input(spec, scores[(head * t_pad + j) * t_pad + i])))
                .collect();
            out.push(smallest_normaliser(&logits) as i32);
        }
    }
    out
}

/// Returns the attention-weighted sums of values, before rounding.
fn mix(
    descriptor: &Decoder,
    spec: &DecoderLayer,
    scores: &[i32],
    lambda: &[i32],
    v: &[i32],
    rows: &[TokenRow],
    t_pad: usize,
) -> Vec<i32> {
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let dim = descriptor.head_dim as usize;
    let mut out = vec![0i32; heads * dim * t_pad];
    for head in 0..heads {
        for c in 0..dim {
            for i in 0..t_pad {
                let weighted = |j: usize| {
                    let logit =
                        i64::from(softmax_input(spec, scores[(head * t_pad + j) * t_pad + i]));
                    let p = tables::exp_at(i64::from(lambda[head * t_pad + i]) - logit);
                    p * i64::from(
                        v[value_index(descriptor, kv_heads, head % kv_heads, c) * t_pad + j],
                    )
                };
                let sum: i64 = (0..t_pad)
                    .filter(|&j| visible(rows, spec.window, i, j))
                    .map(weighted)
                    .sum();
                out[value_index(descriptor, heads, head, c) * t_pad + i] = sum as i32;
            }
        }
    }
    out
}

/// Multiplies by a matrix that is split into parts along its inputs, with one accumulator per input
/// limb.
fn accumulate_limbs(
    parts: &[Matrix],
    spec: Accumulated,
    x: &[i16],
    t_pad: usize,
) -> AccumulatedTrace {
    let limb = |i: u8, v: i16| match (spec.limbs, i) {
        (1, _) => v,
        (_, 0) => v & 255,
        _ => v >> 8,
    };
    let acc: Vec<Vec<i32>> = (0..spec.limbs)
        .map(|i| {
            let limbs: Vec<i16> = x.iter().map(|&v| limb(i, v)).collect();
            sum_parts(parts, &limbs, t_pad)
        })
        .collect();
    let total = |at: usize| {
        acc.iter()
            .rev()
            .fold(0i64, |sum, acc| (sum << 8) + i64::from(acc[at]))
    };
    let clip =
        |total: i64| ((total + rounding_term(spec.e)) >> spec.e).clamp(-32_768, 32_767) as i16;
    let t_hat = (0..acc[0].len()).map(|at| clip(total(at))).collect();
    AccumulatedTrace { acc, t_hat }
}

/// Sums the products of all parts of a matrix that is split along its inputs.
fn sum_parts(parts: &[Matrix], x: &[i16], t_pad: usize) -> Vec<i32> {
    let mut total: Vec<i64> = Vec::new();
    let mut remaining_inputs = x;
    for m in parts {
        let (part, tail) = remaining_inputs.split_at(m.inputs * t_pad);
        remaining_inputs = tail;
        total.resize(m.outputs * t_pad, 0);
        for (total, acc) in total.iter_mut().zip(accumulate(m, part, t_pad)) {
            *total += i64::from(acc);
        }
    }
    total.iter().map(|&v| v as i32).collect()
}

/// Multiplies the gate's activation by the up projection, drops `shift` bits and clips to 16 bits.
fn gated_product(shift: u8, act: &[i16], up: &[i16]) -> ClippedTrace {
    let acc: Vec<i32> = act
        .iter()
        .zip(up)
        .map(|(&g, &t)| i32::from(g) * i32::from(t))
        .collect();
    let t_hat = acc.iter().map(|&a| clip_accumulator(a, shift)).collect();
    ClippedTrace { acc, t_hat }
}

/// Adds a branch's output `t_hat` to the residual stream `x`, after the branch's optional norm.
fn add_branch(branch: &Branch, x: &[i32], t_hat: &[i16], t_pad: usize) -> BranchTrace {
    let norm = branch.norm.as_ref().map(|n| {
        let scaled = t_hat
            .iter()
            .enumerate()
            .map(|(i, &t)| rescale(n.mult[i / t_pad], i64::from(t), n.shift));
        let (y, rho): (Vec<i32>, Vec<i32>) = scaled.unzip();
        let norm = rms(&n.norm, &y, t_pad);
        BranchNormTrace { rho, y, norm }
    });
    let values = norm.as_ref().map_or(t_hat, |n| &n.norm.u);
    let change = values
        .iter()
        .enumerate()
        .map(|(i, &v)| rescale(branch.mult[i / t_pad], i64::from(v), branch.shift));
    let (change, rho): (Vec<i32>, Vec<i32>) = change.unzip();
    let x = x
        .iter()
        .zip(change)
        .map(|(&x, change)| (i64::from(x) + i64::from(change)) as i32)
        .collect();
    BranchTrace { norm, rho, x }
}
