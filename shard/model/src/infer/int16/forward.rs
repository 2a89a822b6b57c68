//! Implements the fast forward pass of int16 decoders. It is vectorised along the token axis and
//! equals the reference bit for bit. The returned traces (intermediate values) are defined in
//! `trace`. A hidden bias is one that is stored with the secret weights instead of in the public
//! descriptor. A row is one token, and `u` is a norm's output. A branch (attention or feed-forward)
//! splits each input of its last projection into two limbs: the low `spec.low` bits and the rest.
//!
//! In a model that passed the registration check, every value fits in i32. Arithmetic wraps on
//! overflow, so an unchecked model gives wrong numbers but never panics.

use super::super::InferError;
use super::super::kernel::accumulate;
use super::super::products::{ProductCache, ProofProducts};
use super::decode::min_rows_per_task;
use super::trace::{Int16EmbedTrace, Int16HeadTrace, NormTrace};
use super::{LogitCap, padded_rows, shape};
use crate::biases::Biases;
use crate::weights::{Matrix, SegmentWeights};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::{
    Bias, Int16Layer, Int16Model, NormSpec, ResidualProjection,
};
use obelysk_protocol::circuit::input::CheckedRow;
use obelysk_protocol::circuit::int16::{EXACT, INDEX, SIGMA, best_offset, reciprocals};
use obelysk_protocol::circuit::sampling::Noise;
use obelysk_protocol::circuit::{PublicInput, TokenBlocks};

/// Runs the embedding segment.
///
/// # Errors
/// Fails if the input or the weights do not fit the model.
pub fn embed(
    descriptor: &Int16Model,
    weights: &SegmentWeights,
    input: &PublicInput,
) -> Result<Int16EmbedTrace, InferError> {
    embed_text(descriptor, weights, input.into())
}

/// Like [`embed`], also for a link of a continued proof.
///
/// # Errors
/// Same as [`embed`].
pub fn embed_text(
    descriptor: &Int16Model,
    weights: &SegmentWeights,
    text: Text<'_>,
) -> Result<Int16EmbedTrace, InferError> {
    let input = text.input;
    shape::check_positions(descriptor, text)?;
    shape::check_input(descriptor, input)?;
    shape::check_matrices(descriptor, weights, 0)?;
    let rows: Vec<(u32, u32)> = text
        .rows()
        .iter()
        .map(|row| (row.id, row.position))
        .collect();
    let x = embed_tokens(descriptor, weights, &rows, padded_rows(input));
    let norm = norm(descriptor.norm_before(0), &x, padded_rows(input));
    Ok(Int16EmbedTrace { x, norm })
}

/// Computes the logits and next tokens at the checked rows of the residual stream `x`. These are
/// the rows that predict completion tokens.
///
/// # Errors
/// Fails if the input, `x` or the weights do not fit the model, or with [`InferError::Drawn`] if
/// sampling noise pushes the logits outside the provable range.
pub fn head(
    descriptor: &Int16Model,
    weights: &SegmentWeights,
    x: &[i32],
    input: &PublicInput,
) -> Result<Int16HeadTrace, InferError> {
    head_cached(descriptor, weights, x, input, None)
}

/// Like [`head`], but takes products from `cache`, and adds those that it lacks.
///
/// # Errors
/// Same as [`head`].
pub(crate) fn head_cached(
    descriptor: &Int16Model,
    weights: &SegmentWeights,
    x: &[i32],
    input: &PublicInput,
    cache: Option<&ProductCache>,
) -> Result<Int16HeadTrace, InferError> {
    head_of_text(descriptor, weights, x, input.into(), cache)
}

/// Like `head_cached`, also for a link of a continued proof.
///
/// # Errors
/// Same as [`head`].
pub fn head_of_text(
    descriptor: &Int16Model,
    weights: &SegmentWeights,
    x: &[i32],
    text: Text<'_>,
    cache: Option<&ProductCache>,
) -> Result<Int16HeadTrace, InferError> {
    let input = text.input;
    shape::check_input(descriptor, input)?;
    let rows = padded_rows(input);
    shape::check_head(descriptor, weights, x, rows)?;
    let (checked, noise): (Vec<u32>, Vec<_>) = text
        .checked()
        .iter()
        .map(|c| (c.row, sampling_noise(descriptor, c)))
        .unzip();
    let u = select_rows(
        &norm(&descriptor.head.norm, x, rows).u,
        rows,
        &checked,
        TokenBlocks::of_head(text.head_size()).rows(),
    );
    let products = ProofProducts::new(cache, input, descriptor.layers.len() + 1, &weights.matrices);
    let (acc, tokens) = logits_and_tokens(descriptor, weights, &u, &noise, &products)?;
    Ok(Int16HeadTrace { u, acc, tokens })
}

/// Normalises the residual stream `x` with the norm that precedes layer `index`, or with the final
/// norm if `index` is past the last layer.
#[must_use]
pub fn normalised_stream(
    descriptor: &Int16Model,
    index: usize,
    x: &[i32],
    rows: usize,
) -> Vec<i16> {
    norm(descriptor.norm_before(index), x, rows).u
}

/// Gathers the `checked` rows of `u` and pads them with zeros to `head_rows` rows.
pub(super) fn select_rows(u: &[i16], rows: usize, checked: &[u32], head_rows: usize) -> Vec<i16> {
    let mut out = vec![0i16; u.len() / rows * head_rows];
    for (out, u) in out.chunks_exact_mut(head_rows).zip(u.chunks_exact(rows)) {
        out.iter_mut()
            .zip(checked)
            .for_each(|(out, &row)| *out = u[row as usize]);
    }
    out
}

/// Returns the sampling noise for a checked row's logits, or `None` if the row is greedy.
pub fn sampling_noise(descriptor: &Int16Model, checked_row: &CheckedRow) -> Option<Noise> {
    checked_row
        .draws?
        .noise(descriptor.head.fraction?, checked_row.position)
}

/// Block size of the argmax: the number of rows whose logits share a cache line, and the number of
/// tokens scanned together.
const ARGMAX_BLOCK: (usize, usize) = (16, 64);

/// Returns the head's accumulators and, for each row, the argmax of its logits plus noise. Ties go
/// to the smallest token id.
fn logits_and_tokens(
    descriptor: &Int16Model,
    weights: &SegmentWeights,
    u: &[i16],
    noise: &[Option<Noise>],
    products: &ProofProducts<'_>,
) -> Result<(Vec<i32>, Vec<u32>), InferError> {
    let head_rows = u.len() / descriptor.width as usize;
    let mut acc = products.accumulate(&weights.matrices[0], u, head_rows);
    add_biases(
        &mut acc,
        Biases::from_weights(weights).hidden(Bias::Head),
        head_rows,
        noise.len(),
    );
    let cap = LogitCap::new(descriptor);
    let offsets = descriptor.logit_offsets(&descriptor.head.bias);
    let select_tokens = |(block_index, noise): (usize, &[Option<Noise>])| {
        let mut best = vec![ArgMax::default(); noise.len()];
        let mut logits = [0i32; ARGMAX_BLOCK.1];
        for first_id in (0..descriptor.vocab as usize).step_by(ARGMAX_BLOCK.1) {
            let logits = &mut logits[..ARGMAX_BLOCK.1.min(descriptor.vocab as usize - first_id)];
            for (row, (best, noise)) in best.iter_mut().zip(noise).enumerate() {
                for (logit, j) in logits.iter_mut().zip(first_id..) {
                    let bias = offsets.get(j).copied().unwrap_or(0);
                    *logit = cap
                        .apply(acc[j * head_rows + block_index * ARGMAX_BLOCK.0 + row])
                        .wrapping_add(bias);
                }
                noise
                    .iter()
                    .for_each(|noise| noise.add_to(first_id as u32, logits));
                best.update(first_id as u32, logits);
            }
        }
        let token = |(best, noise): (&ArgMax, &Option<Noise>)| best.token(noise.is_some());
        best.iter()
            .zip(noise)
            .map(token)
            .collect::<Result<Vec<u32>, _>>()
    };
    let tokens: Vec<Vec<u32>> = noise
        .par_chunks(ARGMAX_BLOCK.0)
        .enumerate()
        .map(select_tokens)
        .collect::<Result<_, _>>()?;
    Ok((acc, tokens.concat()))
}

/// Running argmax over logits, which also tracks the smallest logit.
#[derive(Clone, Copy)]
struct ArgMax {
    logit: i32,
    token: u32,
    min_logit: i32,
}

impl Default for ArgMax {
    fn default() -> Self {
        Self {
            logit: i32::MIN,
            token: 0,
            min_logit: i32::MAX,
        }
    }
}

impl ArgMax {
    /// Updates the argmax with the logits of consecutive tokens, starting at token id `first`.
    fn update(&mut self, first: u32, logits: &[i32]) {
        for (&logit, token) in logits.iter().zip(first..) {
            self.min_logit = self.min_logit.min(logit);
            if logit > self.logit {
                self.logit = logit;
                self.token = token;
            }
        }
    }

    /// Returns the selected token. Greedy logits are guaranteed to be in the range that the head's
    /// circuit can prove. Sampling noise can, very rarely, push them outside it; no proof exists
    /// then, and this returns an error.
    fn token(&self, is_sampled: bool) -> Result<u32, InferError> {
        let largest = i64::from(self.logit);
        let min_logit = i64::from(self.min_logit);
        // The circuit needs the largest logit in a window below `2^29`, and every other logit less
        // than `2^30` below it.
        let provable = (best_offset(true) - (1 << 29)..1 << 29).contains(&largest)
            && largest - min_logit < 1 << 30;
        if !is_sampled || provable {
            Ok(self.token)
        } else {
            Err(InferError::Drawn)
        }
    }
}

/// Looks up the embeddings of `(id, position)` pairs and pads them with zeros to `row_count` rows.
pub(super) fn embed_tokens(
    descriptor: &Int16Model,
    weights: &SegmentWeights,
    rows: &[(u32, u32)],
    row_count: usize,
) -> Vec<i32> {
    let mut x = vec![0i32; descriptor.width as usize * row_count];
    x.par_chunks_exact_mut(row_count)
        .enumerate()
        .for_each(|(c, x)| {
            for (x, &(id, position)) in x.iter_mut().zip(rows) {
                let weight = |m: &Matrix, k: u32| {
                    let at = c * m.inputs + k as usize;
                    i32::from(m.data[at]) + 256 * i32::from(m.high[at])
                };
                let position = if descriptor.learned_positions {
                    weight(&weights.matrices[1], position)
                } else {
                    0
                };
                *x = wrap_stream(descriptor, weight(&weights.matrices[0], id) + position);
            }
        });
    x
}

/// Wraps a residual stream value to a signed integer modulo `N = 2^stream_log`.
#[inline(always)]
pub(super) fn wrap_stream(descriptor: &Int16Model, value: i32) -> i32 {
    let unused_bits = 32 - u32::from(descriptor.stream_log);
    value << unused_bits >> unused_bits
}

/// Computes the RMSNorm of every row.
pub(super) fn norm(spec: &NormSpec, x: &[i32], rows: usize) -> NormTrace {
    norm_with_eps(vec![spec.eps; rows], x)
}

/// Like [`norm`], with one epsilon for each row.
pub(super) fn norm_with_eps(mut s: Vec<u64>, x: &[i32]) -> NormTrace {
    let rows = s.len();
    crate::wide!(for row in x.chunks_exact(rows) {
        for (s, &x) in s.iter_mut().zip(row) {
            *s = s.wrapping_add(u64::from(x.unsigned_abs()).pow(2));
        }
    });
    let mut out = NormTrace {
        u: vec![0; x.len()],
        ..NormTrace::default()
    };
    for &s in &s {
        let NormScale {
            sigma,
            recip,
            mantissa,
        } = norm_scale(s);
        out.sigma.push(sigma as u8);
        out.recip.push(recip);
        out.mantissa.push(mantissa);
    }
    crate::wide!(
        for (u, row) in out.u.chunks_exact_mut(rows).zip(x.chunks_exact(rows)) {
            for ((u, &x), &mantissa) in u.iter_mut().zip(row).zip(&out.mantissa) {
                *u = normalise_element(x, mantissa);
            }
        }
    );
    out.s = s;
    out
}

/// The scale by which a norm multiplies one row.
pub(super) struct NormScale {
    /// Scaling exponent that brings the sum of squares into the table's range.
    sigma: usize,
    /// The reciprocal square root, from the table.
    recip: i32,
    /// The factor itself: `recip` shifted to undo the scaling by `sigma`.
    pub mantissa: u32,
}

/// Returns the scale of a row whose sum of squares is `s`. The table holds `32000 * 2^7 / sqrt(i)`
/// for `i` in the range `INDEX`, and is read at `i = s / 4^sigma`. The mantissa is that entry times
/// `2^(EXACT - sigma)`, where `EXACT` is 15.
pub(super) fn norm_scale(s: u64) -> NormScale {
    let sigma = SIGMA
        .clone()
        .find(|sigma| s >> (2 * sigma) < INDEX.1 as u64)
        .unwrap_or(*SIGMA.end());
    let index = (s >> (2 * sigma)).wrapping_sub(INDEX.0 as u64) as usize;
    let recip = reciprocals().1.get(index).copied().unwrap_or(0);
    NormScale {
        sigma,
        recip,
        mantissa: if sigma <= EXACT {
            recip << (EXACT - sigma)
        } else {
            recip >> (sigma - EXACT)
        } as u32,
    }
}

/// Returns the norm's output for one element, which is about `x * mantissa / 2^22`. The mantissa's
/// low 8 bits are multiplied separately, by `x >> 8`.
#[inline(always)]
pub(super) fn normalise_element(x: i32, mantissa: u32) -> i16 {
    (scale_element(x, mantissa) >> 14) as i16
}

/// Returns [`normalise_element`] with its 14-bit remainder.
#[inline(always)]
pub(super) fn scale_element(x: i32, mantissa: u32) -> i64 {
    let x = i64::from(x);
    let integer_part = i64::from(mantissa >> 8);
    let fraction = i64::from(mantissa & 255);
    x * integer_part + (x >> 8) * fraction + (1 << 13)
}

/// Adds the bias to the accumulator of a projection that follows a norm, and rounds the sum to 16
/// bits.
#[inline(always)]
pub(super) fn round_accumulator(acc: i32, bias: i32) -> i16 {
    (acc.wrapping_add(bias.wrapping_add(1 << 14)) >> 15) as i16
}

/// Rotates a pair of channels by the angle with the given cosine and sine (RoPE), which have 14
/// fractional bits.
#[inline(always)]
pub(super) fn rotate_pair([a, b]: [i16; 2], [cos, sin]: [i32; 2]) -> [i16; 2] {
    let [a, b] = [a, b].map(i32::from);
    let rounded = |v: i32| (v.wrapping_add(1 << 13) >> 14) as i16;
    let first = cos.wrapping_mul(a).wrapping_sub(sin.wrapping_mul(b));
    [
        rounded(first),
        rounded(sin.wrapping_mul(a).wrapping_add(cos.wrapping_mul(b))),
    ]
}

/// Adds a branch's output to channel `n` of the residual stream. `low` and `high` are the
/// accumulators of the two input limbs. The sum must still be wrapped.
#[inline(always)]
pub(super) fn add_to_stream(
    spec: &ResidualProjection,
    n: usize,
    x: i32,
    [low, high]: [i32; 2],
) -> i32 {
    // Round the low accumulator to the unit of the high one. The sum then drops `spec.shift` bits,
    // whose rounding term is added to the bias.
    let carry = low.wrapping_add(1 << (spec.low - 1)) >> spec.low;
    let bias = spec
        .bias
        .get(n)
        .copied()
        .unwrap_or(0)
        .wrapping_add((1i32 << spec.shift) >> 1);
    x.wrapping_add(high.wrapping_add(carry).wrapping_add(bias) >> spec.shift)
}

/// Splits a branch's input into its low and high limbs.
#[inline(always)]
pub(super) fn limbs(spec: &ResidualProjection, v: i32) -> [i16; 2] {
    [
        (v & ((1i32 << spec.low) - 1)) as i16,
        (v >> spec.low) as i16,
    ]
}

/// Looks up the activation. Its table has one entry for each 16-bit input, starting at `-2^15`.
#[inline(always)]
pub(super) fn activate(spec: &Int16Layer, y: i16) -> i32 {
    spec.activation[(i32::from(y) + (1 << 15)) as usize]
}

/// Multiplies the gate's activation by the up projection and drops `shift` bits with rounding.
#[inline(always)]
pub(super) fn gated_product(activation: i32, up: i16, shift: u8) -> i32 {
    activation
        .wrapping_mul(up.into())
        .wrapping_add(1i32 << (shift - 1))
        >> shift
}

/// Multiplies the output of attention or of the delta rule by the activation of its gate.
#[inline(always)]
pub(super) fn gated_output(spec: &Int16Layer, activation: i32, value: i32) -> i32 {
    super::features::coarsen(activation.wrapping_mul(value), spec.gated.unwrap_or(0))
}

/// Returns the accumulators of [`head`], without selecting tokens.
pub(crate) fn head_accumulators(
    descriptor: &Int16Model,
    weights: &SegmentWeights,
    x: &[i32],
    input: &PublicInput,
) -> Result<Vec<i32>, InferError> {
    shape::check_input(descriptor, input)?;
    let rows = padded_rows(input);
    shape::check_head(descriptor, weights, x, rows)?;
    let checked: Vec<u32> = input.checked().iter().map(|c| c.row).collect();
    let head_rows = TokenBlocks::of_head(Text::from(input).head_size()).rows();
    let u = select_rows(
        &norm(&descriptor.head.norm, x, rows).u,
        rows,
        &checked,
        head_rows,
    );
    let mut acc = accumulate(&weights.matrices[0], &u, head_rows);
    let biases = Biases::from_weights(weights);
    add_biases(
        &mut acc,
        biases.hidden(Bias::Head),
        head_rows,
        checked.len(),
    );
    Ok(acc)
}

/// Adds each output's bias to the first `real_rows` of its `rows` accumulators.
pub(super) fn add_biases(acc: &mut [i32], biases: &[i32], rows: usize, real_rows: usize) {
    for (acc, &bias) in acc.chunks_exact_mut(rows).zip(biases) {
        acc.iter_mut()
            .take(real_rows)
            .for_each(|acc| *acc = acc.wrapping_add(bias));
    }
}

/// Splits a branch's input `v` into limbs, indexed by `[channel][limb][row]`.
pub(super) fn split_limbs(spec: &ResidualProjection, v: &[i32], rows: usize) -> Vec<i16> {
    let mut split = vec![0i16; 2 * v.len()];
    split
        .par_chunks_exact_mut(2 * rows)
        .zip(v.par_chunks_exact(rows))
        .with_min_len(min_rows_per_task(rows))
        .for_each(|(out, v)| {
            let (low, high) = out.split_at_mut(rows);
            crate::wide!(for ((low, high), &v) in low.iter_mut().zip(high).zip(v) {
                [*low, *high] = limbs(spec, v);
            });
        });
    split
}
