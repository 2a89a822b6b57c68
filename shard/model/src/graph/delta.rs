//! Runs the gated delta rule in floating point, one token after another.
//!
//! Each value head has a state S. With unit vectors q and k, a decay a and a strength b, a token
//! makes the *update* `u = b (v - a S^T k)`, sets `S = a S + k u^T`, and outputs `S^T q`.

use super::decoder::FloatDelta;
use super::decoder_forward::activate_all;
use super::matmul::PackedMatrix;
use crate::import::HiddenAct;
use crate::import::hybrid::DeltaHeads;
use crate::tables::sigmoid;
use obelysk_parallel::prelude::*;

/// The largest magnitudes within one value head.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HeadRanges {
    pub value: f64,
    pub update: f64,
    /// Of an entry of the state, and of an output before it is scaled.
    pub state: f64,
}

/// The largest magnitudes within a delta slice.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeltaRanges {
    /// Of the convolution's outputs, for the queries, keys and values.
    pub convolved: [f64; 3],
    /// Of the inputs of the decays' softplus and the strengths' sigmoid.
    pub gates: f64,
    pub heads: Vec<HeadRanges>,
}

impl DeltaRanges {
    /// Widens the ranges to cover those of another text.
    pub(crate) fn include(&mut self, other: &Self) {
        for (own, other) in self.convolved.iter_mut().zip(other.convolved) {
            *own = own.max(other);
        }
        self.gates = self.gates.max(other.gates);
        self.heads.resize(other.heads.len(), HeadRanges::default());
        for (own, other) in self.heads.iter_mut().zip(&other.heads) {
            own.value = own.value.max(other.value);
            own.update = own.update.max(other.update);
            own.state = own.state.max(other.state);
        }
    }
}

/// The inputs of one value head. Vectors are `dim x tokens`, and gates have a value per token.
struct HeadInputs<'a> {
    q: &'a [f32],
    k: &'a [f32],
    v: &'a [f32],
    decays: &'a [f32],
    strengths: &'a [f32],
    rate: f64,
}

impl FloatDelta {
    /// Returns the heads' outputs for the layer's `normed` input, each normalised with `norm_eps`.
    pub(super) fn run(
        &self,
        normed: &PackedMatrix,
        norm_eps: f64,
        tokens: usize,
    ) -> (Vec<f32>, DeltaRanges) {
        let heads = self.heads;
        let key_len = heads.key_channels() * tokens;
        let mut qkv = normed.apply_weights(&self.qkv, None);
        convolve(&mut qkv, &self.taps, tokens);
        let parts = [0..key_len, key_len..2 * key_len, 2 * key_len..qkv.len()];
        let convolved = parts.clone().map(|part| largest(&qkv[part]));
        activate_all(HiddenAct::Silu, &mut qkv);
        let [q, k, v] = parts.map(|part| &qkv[part]);
        // The biases cover only the first half of the rows, which are the decays.
        let gates = normed.apply_weights(&self.gates, Some(&self.decay_bias));
        let head_len = heads.dim * tokens;
        let mut out = vec![0f32; v.len()];
        let run_head = |(h, out): (usize, &mut [f32])| {
            let key_start = h / heads.group() * head_len;
            let inputs = HeadInputs {
                q: &q[key_start..][..head_len],
                k: &k[key_start..][..head_len],
                v: &v[h * head_len..][..head_len],
                decays: &gates[h * tokens..][..tokens],
                strengths: &gates[(heads.value_heads + h) * tokens..][..tokens],
                rate: libm::exp(self.log_rates[h].into()),
            };
            inputs.recur(norm_eps, out)
        };
        let head_ranges = out.par_chunks_exact_mut(head_len).enumerate().map(run_head);
        let ranges = DeltaRanges {
            convolved,
            gates: largest(&gates),
            heads: head_ranges.collect(),
        };
        (out, ranges)
    }
}

/// Replaces each channel by its causal convolution. Values before the first token are zero.
fn convolve(x: &mut [f32], taps: &[f32], tokens: usize) {
    let channels = x.par_chunks_exact_mut(tokens);
    channels
        .zip(taps.par_chunks_exact(DeltaHeads::TAPS))
        .for_each(|(row, taps)| {
            // Going backwards, a token still finds the inputs of the earlier ones.
            for t in (0..tokens).rev() {
                let terms = row[..=t].iter().rev().zip(taps.iter().rev());
                row[t] = terms.map(|(x, tap)| x * tap).sum();
            }
        });
}

impl HeadInputs<'_> {
    /// Writes the normalised outputs, `dim x tokens`.
    fn recur(&self, norm_eps: f64, out: &mut [f32]) -> HeadRanges {
        let tokens = self.decays.len();
        let dim = self.v.len() / tokens;
        let column = |x: &[f32], t: usize| -> Vec<f64> {
            x[t..].iter().step_by(tokens).map(|&x| x.into()).collect()
        };
        // A row of the state belongs to one channel of the keys.
        let mut state = vec![0f64; dim * dim];
        let mut max_state = vec![0f64; dim];
        let mut max_update = 0f64;
        for t in 0..tokens {
            let [q, k] = [self.q, self.k].map(|x| to_unit_length(column(x, t)));
            let decay = libm::exp(-self.rate * softplus(self.decays[t].into()));
            let strength = sigmoid(self.strengths[t].into());
            let mut update = column(self.v, t);
            let mut output = vec![0f64; dim];
            crate::wide!({
                for (row, k) in state.chunks_exact_mut(dim).zip(&k) {
                    for (s, u) in row.iter_mut().zip(&mut update) {
                        *s *= decay;
                        *u -= k * *s;
                    }
                }
                update.iter_mut().for_each(|u| *u *= strength);
                for ((row, k), q) in state.chunks_exact_mut(dim).zip(&k).zip(&q) {
                    let columns = update.iter().zip(&mut output).zip(&mut max_state);
                    for (s, ((u, o), max)) in row.iter_mut().zip(columns) {
                        *s += k * u;
                        *o += q * *s;
                        *max = max.max(s.abs());
                    }
                }
            });
            max_update = max_update.max(largest(&update));
            max_state[0] = max_state[0].max(largest(&output));
            // The model divides the output by the root of `dim`, which only the epsilon notices.
            let mean_square = squared_length(&output) / dim as f64;
            let scale = 1.0 / (mean_square + norm_eps * dim as f64).sqrt();
            for (out, o) in out[t..].iter_mut().step_by(tokens).zip(output) {
                *out = (o * scale) as f32;
            }
        }
        HeadRanges {
            value: largest(self.v),
            update: max_update,
            state: largest(&max_state),
        }
    }
}

fn to_unit_length(mut x: Vec<f64>) -> Vec<f64> {
    let scale = 1.0 / (squared_length(&x) + DeltaHeads::LENGTH_EPS).sqrt();
    x.iter_mut().for_each(|x| *x *= scale);
    x
}

fn squared_length(x: &[f64]) -> f64 {
    x.iter().map(|x| x * x).sum()
}

fn largest<T: Copy + Into<f64>>(values: &[T]) -> f64 {
    values.iter().fold(0.0, |max, &x| x.into().abs().max(max))
}

/// Returns `ln(1 + exp(x))`, without overflowing.
fn softplus(x: f64) -> f64 {
    x.max(0.0) + libm::log1p(libm::exp(-x.abs()))
}
