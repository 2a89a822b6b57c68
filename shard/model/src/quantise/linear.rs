//! Quantises a linear layer to int8: folds in the preceding norm, chooses the requantisation
//! parameters, and rounds the weights.
//!
//! Inference shifts an accumulator right by `e` bits and clips it to 16 bits. It then multiplies by
//! the row's multiplier `m`, adds its bias `b`, and shifts right by `k` bits.

use super::feedback::{Feedback, LANES};
use super::pattern::{LinearView, NormView};
use crate::bounds::{E_RANGE, M_RANGE};
use crate::calibrate::{Moments, Ranges};
use crate::weights::Matrix;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::Requant;
use std::ops::RangeInclusive;

/// Maximum number of inputs for rounding with error feedback. Decomposing their covariance takes
/// cubic time.
const MAX_FEEDBACK_INPUTS: usize = 8192;

/// A linear layer on integer inputs `x` with real outputs `y`:
/// `y_n = sum_k weight[n][k] x_k + bias_n`. As an index, `k` runs over the K inputs and `n` over
/// the N outputs; next to `e`, `k` is the output shift.
pub(super) struct FoldedLinear {
    /// Number of inputs, K.
    pub inputs: usize,
    /// Weights shaped `[N][K]`, as real output per integer unit of input.
    pub weight: Vec<f64>,
    /// Real bias, including the contribution of the preceding norm's bias.
    pub bias: Vec<f64>,
    /// Mean of each input over calibration, in input units.
    pub mean: Vec<f64>,
    /// Error feedback, by which later weights in a row compensate for the rounding errors of
    /// earlier weights.
    pub feedback: Feedback,
    /// Each row's largest weight magnitude divided by 127, which is the finest step that its int8
    /// weights can have.
    pub step: Vec<f64>,
}

/// The requantisation parameters of a linear layer's output rows.
pub(super) struct RowScales {
    /// Multiplier of each row.
    pub m: Vec<i32>,
    /// Bias of each row.
    pub b: Vec<i32>,
}

/// A quantised projection whose outputs share one power-of-two scale.
pub(super) struct QuantisedProjection {
    pub spec: Requant,
    pub matrix: Matrix,
    /// Fractional bits of the outputs.
    pub fraction: i32,
}

impl FoldedLinear {
    /// Creates a layer that follows a norm, and folds in the norm's gain and bias. `unit` is the
    /// real value of one step of the norm's output before its gain, and `moments` holds the mean
    /// and covariance of the inputs over the calibration text.
    pub(crate) fn after_norm(
        linear: &LinearView<'_>,
        norm: &NormView<'_>,
        unit: f64,
        moments: &Moments,
    ) -> Self {
        let inputs = norm.gain.len();
        let bias = linear
            .weight
            .data
            .chunks_exact(inputs)
            .zip(linear.bias)
            .map(|(row, &b)| {
                f64::from(b)
                    + row
                        .iter()
                        .zip(norm.bias)
                        .map(|(&w, &n)| f64::from(w) * f64::from(n))
                        .sum::<f64>()
            });
        let bias = bias.collect();
        Self::new(linear, bias, moments, unit, |k| {
            f64::from(norm.gain[k]) * unit
        })
    }

    /// Creates a layer whose inputs share one scale. `unit` is the real value of one input step.
    pub(crate) fn after_scale(linear: &LinearView<'_>, unit: f64, moments: &Moments) -> Self {
        let bias = linear.bias.iter().map(|&b| f64::from(b)).collect();
        Self::new(linear, bias, moments, unit, |_| unit)
    }

    /// Creates a layer with a separate scale per input. `unit(k)` is the real value of one step of
    /// input `k` as the weights see it, and `moment_unit(k)` is that step in the units of
    /// `moments`. Without moments, weights are rounded without error feedback.
    pub(crate) fn with_input_units(
        weight: &[f32],
        inputs: usize,
        bias: Option<&[f32]>,
        unit: impl Fn(usize) -> f64,
        moment_unit: impl Fn(usize) -> f64,
        moments: Option<&Moments>,
    ) -> Self {
        let weight: Vec<f64> = weight
            .iter()
            .enumerate()
            .map(|(i, &w)| f64::from(w) * unit(i % inputs))
            .collect();
        let step: Vec<f64> = weight
            .chunks_exact(inputs)
            .map(|r| r.iter().fold(0.0f64, |a, w| a.max(w.abs())) / 127.0)
            .collect();
        let bias = bias.map_or_else(
            || vec![0.0; step.len()],
            |b| b.iter().map(|&b| f64::from(b)).collect(),
        );
        let mean = moments.map_or_else(
            || vec![0.0; inputs],
            |m| {
                m.mean()
                    .iter()
                    .enumerate()
                    .map(|(k, m)| m / moment_unit(k).max(1e-300))
                    .collect()
            },
        );
        let feedback = moments
            .filter(|_| inputs <= MAX_FEEDBACK_INPUTS)
            .map_or_else(
                || Feedback::none(inputs),
                |m| {
                    // Convert the covariance to units of the inputs' steps.
                    let covariance = m.covariance();
                    let scaled = covariance.iter().enumerate().map(|(i, v)| {
                        v / (moment_unit(i / inputs) * moment_unit(i % inputs)).max(1e-300)
                    });
                    Feedback::new(&scaled.collect::<Vec<f64>>(), inputs)
                },
            );
        Self {
            inputs,
            weight,
            bias,
            mean,
            feedback,
            step,
        }
    }

    fn new(
        linear: &LinearView<'_>,
        bias: Vec<f64>,
        moments: &Moments,
        input_unit: f64,
        unit: impl Fn(usize) -> f64,
    ) -> Self {
        let inputs = linear.weight.shape[1];
        let weight: Vec<f64> = linear
            .weight
            .data
            .iter()
            .enumerate()
            .map(|(i, &w)| f64::from(w) * unit(i % inputs))
            .collect();
        let step = weight
            .chunks_exact(inputs)
            .map(|r| r.iter().fold(0.0f64, |a, w| a.max(w.abs())) / 127.0)
            .collect();
        let mean = moments.mean().iter().map(|m| m / input_unit).collect();
        Self {
            inputs,
            weight,
            bias,
            mean,
            feedback: Feedback::new(&moments.covariance(), inputs),
            step,
        }
    }

    /// Returns the number of outputs, N.
    pub(crate) fn outputs(&self) -> usize {
        self.bias.len()
    }

    /// Returns the smallest shift e for which the calibrated accumulators, times `headroom`, fit in
    /// 16 bits.
    pub(crate) fn choose_accumulator_shift(&self, ranges: &Ranges, headroom: f64) -> u8 {
        self.choose_accumulator_shift_in(E_RANGE, ranges, headroom)
    }

    /// Like [`Self::choose_accumulator_shift`], but chooses among the `allowed` shifts.
    pub(crate) fn choose_accumulator_shift_in(
        &self,
        mut allowed: RangeInclusive<u8>,
        ranges: &Ranges,
        headroom: f64,
    ) -> u8 {
        let max_shift = *allowed.end();
        let rows = self
            .bias
            .iter()
            .zip(&self.step)
            .zip(ranges.lo.iter().zip(&ranges.hi));
        let max_accumulator = rows
            .filter(|((_, step), _)| **step > 0.0)
            .map(|((b, step), (&lo, &hi))| {
                (f64::from(lo) - b).abs().max((f64::from(hi) - b).abs()) / step
            })
            .fold(0.0, f64::max);
        allowed
            .find(|&e| max_accumulator * headroom <= 32_767.0 * 2f64.powi(i32::from(e)))
            .unwrap_or(max_shift)
    }

    /// Returns the multipliers and biases for output scale `scale(n)` (steps per real unit), or
    /// `None` unless all satisfy `m 2^15 + |b| <= limit`.
    pub(crate) fn fit_row_scales(
        &self,
        e: u8,
        k: u8,
        limit: i64,
        scale: impl Fn(usize) -> f64,
    ) -> Option<RowScales> {
        let unit = 2f64.powi(i32::from(e) + i32::from(k));
        let bias_scale = 2f64.powi(i32::from(k));
        let mut out = RowScales {
            m: Vec::with_capacity(self.outputs()),
            b: Vec::with_capacity(self.outputs()),
        };
        for (n, (step, bias)) in self.step.iter().zip(&self.bias).enumerate() {
            let m = (step * scale(n) * unit).ceil().max(1.0);
            // The added half step makes the right shift by `k` round to nearest.
            let b = (bias * scale(n) * bias_scale).round() + bias_scale / 2.0;
            if m > f64::from(*M_RANGE.end()) || m * 32_768.0 + b.abs() > limit as f64 {
                return None;
            }
            out.m.push(m as i32);
            out.b.push(b as i32);
        }
        Some(out)
    }

    /// Returns the real amount by which weight rounding lowered each row's mean output. Adding it
    /// to the biases removes a systematic error that would survive averaging over tokens (bias
    /// correction, Nagel et al. 2019).
    pub(crate) fn mean_rounding_error(&self, data: &[i8], step: impl Fn(usize) -> f64) -> Vec<f64> {
        let rows = data
            .chunks_exact(self.inputs)
            .zip(self.weight.chunks_exact(self.inputs))
            .enumerate();
        let row_error = |(n, (q, w)): (usize, (&[i8], &[f64]))| -> f64 {
            let step = step(n);
            q.iter()
                .zip(w)
                .zip(&self.mean)
                .map(|((&q, w), mean)| (w - f64::from(q) * step) * mean)
                .sum()
        };
        rows.map(row_error).collect()
    }

    /// Adds `mean_error` to the integer biases `b`, which have `bias_scale(n)` units per real unit.
    /// The result is clamped so that `m 2^15 + |b| <= limit`.
    pub(crate) fn correct_biases(
        &self,
        b: &mut [i32],
        m: &[i32],
        limit: i64,
        mean_error: &[f64],
        bias_scale: impl Fn(usize) -> f64,
    ) {
        for (n, ((b, &m), mean_error)) in b.iter_mut().zip(m).zip(mean_error).enumerate() {
            let max_bias = limit - (i64::from(m) << 15);
            *b = (i64::from(*b) + (mean_error * bias_scale(n)).round() as i64)
                .clamp(-max_bias, max_bias) as i32;
        }
    }

    /// Rounds the weights to int8. In row `n`, one accumulator unit has the real value `step(n)`.
    pub(crate) fn round(&self, step: impl Fn(usize) -> f64 + Sync) -> Vec<i8> {
        self.round_rows(&Vec::from_iter(0..self.step.len()), step)
    }

    /// Like [`Self::round`], for only the rows with these indices.
    pub(crate) fn round_rows(
        &self,
        indices: &[usize],
        step: impl Fn(usize) -> f64 + Sync,
    ) -> Vec<i8> {
        let mut data = vec![0i8; indices.len() * self.inputs];
        let batches = data
            .par_chunks_mut(LANES * self.inputs)
            .zip(indices.par_chunks(LANES));
        batches.for_each(|(out, indices)| {
            let row = |&n: &usize| &self.weight[n * self.inputs..][..self.inputs];
            let rows: Vec<&[f64]> = indices.iter().map(row).collect();
            let steps: Vec<f64> = indices.iter().map(|&n| step(n)).collect();
            self.feedback.round_int8(&rows, &steps, out);
        });
        data
    }
}

/// Rounds `values / step` to int8.
pub(super) fn round_row(values: impl Iterator<Item = f64>, step: f64, out: &mut [i8]) {
    for (out, v) in out.iter_mut().zip(values) {
        *out = (v / step).round_ties_even().clamp(-127.0, 127.0) as i8;
    }
}
