//! Provides a view of a float matrix with everything folded in that precedes rounding to int16:
//! channels are permuted to proof order (the circuits' layout), the preceding norm's gain is
//! multiplied in, and the mean that a following LayerNorm would subtract is removed.
//!
//! Values are computed on demand, row by row and with a fixed summation order, so every machine
//! rounds to the same integers.

use super::block_feedback::BlockFeedback;
use crate::tables::NORM_L2;
use crate::weights::{MAX_INT16_WEIGHT, Matrix, split_into_digits};
use obelysk_parallel::prelude::*;

/// Number of rows that one task rounds, enough to reuse the feedback coefficients from the CPU
/// cache.
const ROWS_PER_TASK: usize = 32;

/// A float matrix with its permutation, gain and centring, before rounding.
pub(super) struct FoldedMatrix<'a> {
    /// The checkpoint's weights, shaped `[outputs, inputs]`.
    weight: &'a [f32],
    /// Checkpoint row of each output.
    rows: Vec<usize>,
    /// Checkpoint column of each input.
    columns: Vec<usize>,
    /// Factor applied to each checkpoint column.
    gain: Vec<f64>,
    /// Offset of each checkpoint column, subtracted from every row after the gain is applied.
    column_offsets: Vec<f64>,
}

impl<'a> FoldedMatrix<'a> {
    /// Wraps a checkpoint matrix whose inputs are multiplied by `gain`.
    pub(crate) fn new(weight: &'a [f32], gain: Vec<f64>) -> Self {
        let inputs = gain.len();
        let rows = (0..weight.len() / inputs.max(1)).collect();
        Self {
            weight,
            rows,
            columns: (0..inputs).collect(),
            gain,
            column_offsets: vec![0.0; inputs],
        }
    }

    /// Permutes the rows, so that output `i` is checkpoint row `rows[i]`.
    pub(crate) fn with_rows(self, rows: Vec<usize>) -> Self {
        Self { rows, ..self }
    }

    /// Permutes the columns, so that input `i` is checkpoint column `columns[i]`.
    pub(crate) fn with_columns(self, columns: Vec<usize>) -> Self {
        Self { columns, ..self }
    }

    /// Subtracts the mean of all rows from each row, so that the outputs have zero mean.
    pub(crate) fn centred(self) -> Self {
        let inputs = self.gain.len();
        let mut sums = vec![0f64; inputs];
        for row in self.weight.chunks_exact(inputs) {
            sums.iter_mut()
                .zip(row)
                .for_each(|(sum, &w)| *sum += f64::from(w));
        }
        let outputs = (self.weight.len() / inputs.max(1)).max(1) as f64;
        let column_offsets = sums
            .iter()
            .zip(&self.gain)
            .map(|(sum, gain)| sum / outputs * gain)
            .collect();
        Self {
            column_offsets,
            ..self
        }
    }

    pub(crate) fn outputs(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn inputs(&self) -> usize {
        self.columns.len()
    }

    /// Returns the weights of output `n`.
    pub(crate) fn row(&self, n: usize) -> impl Iterator<Item = f64> + '_ {
        let checkpoint_row = &self.weight[self.rows[n] * self.gain.len()..][..self.gain.len()];
        self.columns
            .iter()
            .map(|&k| f64::from(checkpoint_row[k]) * self.gain[k] - self.column_offsets[k])
    }

    /// Applies `map` to every row in parallel and returns the results.
    pub(crate) fn map_rows<T: Send>(&self, map: impl Fn(&[f64]) -> T + Sync) -> Vec<T> {
        let map_row = |row: &mut Vec<f64>, n: usize| {
            row.clear();
            row.extend(self.row(n));
            map(row)
        };
        (0..self.outputs())
            .into_par_iter()
            .map_init(Vec::new, map_row)
            .collect()
    }

    /// Multiplies the matrix by `scale`, rounds it to nearest, and pads it with zeros to `outputs`
    /// rows.
    pub(crate) fn round(&self, name: &str, scale: f64, outputs: usize) -> Matrix {
        self.build_matrix(name, outputs, |first, rows| {
            rows.chunks_exact_mut(self.inputs())
                .zip(first..)
                .for_each(|(out, n)| self.round_row(n, scale, out));
        })
    }

    fn round_row(&self, n: usize, scale: f64, out: &mut [i16]) {
        crate::wide!(for (out, w) in out.iter_mut().zip(self.row(n)) {
            *out = (w * scale).round_ties_even() as i16;
        });
    }

    /// Builds an integer matrix of `outputs` rows in parallel. `fill` receives the index of a
    /// task's first row and writes that task's rows. Padding rows stay zero.
    fn build_matrix(
        &self,
        name: &str,
        outputs: usize,
        fill: impl Fn(usize, &mut [i16]) + Sync,
    ) -> Matrix {
        let inputs = self.inputs();
        let mut matrix = zero_matrix(name, inputs, outputs);
        let unpadded_len = self.outputs().min(outputs) * inputs;
        let weights_per_task = ROWS_PER_TASK * inputs.max(1);
        let tasks = matrix.data[..unpadded_len]
            .par_chunks_mut(weights_per_task)
            .zip(matrix.high[..unpadded_len].par_chunks_mut(weights_per_task));
        tasks
            .enumerate()
            .for_each_init(Vec::new, |weights, (index, (low, high))| {
                weights.resize(low.len(), 0i16);
                fill(index * ROWS_PER_TASK, weights);
                for ((low, high), &weight) in low.iter_mut().zip(high).zip(weights.iter()) {
                    [*low, *high] = split_into_digits(weight);
                }
            });
        matrix
    }
}

/// Returns an all-zero matrix of 16-bit weights.
pub(super) fn zero_matrix(name: &str, inputs: usize, outputs: usize) -> Matrix {
    Matrix {
        name: name.to_owned(),
        inputs,
        outputs,
        data: vec![0; inputs * outputs],
        high: vec![0; inputs * outputs],
    }
}

impl FoldedMatrix<'_> {
    /// Rounds a matrix that reads a norm with error feedback. No row moves further than rounding to
    /// nearest can move it, which is what [`finest_scale`] allows for.
    pub(crate) fn round_reader(
        &self,
        name: &str,
        scale: f64,
        outputs: usize,
        feedback: &BlockFeedback,
    ) -> Matrix {
        self.round_with_feedback(name, scale, outputs, feedback, |n, rounded| {
            let errors = self
                .row(n)
                .zip(rounded)
                .map(|(w, &r)| w * scale - f64::from(r));
            errors.map(|error| error * error).sum::<f64>() <= self.inputs() as f64 / 4.0
        })
    }

    /// Like [`Self::round`], but with error feedback. Rows that `accept` rejects are rounded to
    /// nearest instead.
    pub(crate) fn round_with_feedback(
        &self,
        name: &str,
        scale: f64,
        outputs: usize,
        feedback: &BlockFeedback,
        accept: impl Fn(usize, &[i16]) -> bool + Sync,
    ) -> Matrix {
        let inputs = self.inputs();
        let max_weight = f64::from(MAX_INT16_WEIGHT) - 1.0;
        self.build_matrix(name, outputs, |first, rows| {
            let weight = |row: usize, k: usize| {
                (f64::from(self.weight[self.rows[first + row] * inputs + k]) * self.gain[k]
                    - self.column_offsets[k])
                    * scale
            };
            let rounded = feedback.round(rows.len() / inputs, inputs, max_weight, weight);
            for ((out, rounded), n) in rows
                .chunks_exact_mut(inputs)
                .zip(rounded.chunks_exact(inputs))
                .zip(first..)
            {
                out.iter_mut()
                    .zip(&self.columns)
                    .for_each(|(out, &k)| *out = rounded[k]);
                if !accept(n, out) {
                    self.round_row(n, scale, out);
                }
            }
        })
    }
}

/// Returns the largest scale (the factor applied to weights before rounding) for a matrix that
/// follows a norm, such that no accumulator, including its bias, exceeds `limit` for any output of
/// the norm. By Cauchy-Schwarz, an accumulator is at most its row's Euclidean length times
/// `NORM_L2`, the bound on the length of the norm's output.
pub(super) fn finest_scale(matrix: &FoldedMatrix<'_>, bias: &[f64], limit: i64) -> f64 {
    let norms = matrix.map_rows(|row| {
        let (square, largest) = row.iter().fold((0f64, 0f64), |(square, largest), w| {
            (square + w * w, largest.max(w.abs()))
        });
        (square.sqrt(), largest)
    });
    // Rounding adds at most half a unit per weight to a row's length, and the registration check
    // computes its bound in integers.
    let budget =
        limit as f64 - ((matrix.inputs() as f64).sqrt() / 2.0 + 1.0) * NORM_L2 as f64 - 1.0;
    let row_scale = |((norm, largest), bias): ((f64, f64), f64)| {
        let weight_limited_scale =
            (f64::from(MAX_INT16_WEIGHT) - 0.5) / largest.max(f64::MIN_POSITIVE);
        weight_limited_scale
            .min(budget / (norm * NORM_L2 as f64 + bias.abs()).max(f64::MIN_POSITIVE))
    };
    let bias = bias.iter().copied().chain(std::iter::repeat(0.0));
    norms
        .into_iter()
        .zip(bias)
        .map(row_scale)
        .fold(SCALE_MAX, f64::min)
}

/// Upper limit on a scale, reached by an all-zero matrix.
const SCALE_MAX: f64 = (1u64 << 40) as f64;

/// Rounds biases to accumulator units. Returns an empty vector if all are zero.
pub(super) fn round_biases(bias: &[f64], scale: f64) -> Vec<i32> {
    let rounded: Vec<i32> = bias
        .iter()
        .map(|b| (b * scale).round_ties_even() as i32)
        .collect();
    if rounded.iter().all(|&b| b == 0) {
        Vec::new()
    } else {
        rounded
    }
}

/// Returns an upper bound on the magnitude of each output of a rounded matrix that follows a norm,
/// in the output's integer units.
pub(super) fn output_bounds(matrix: &FoldedMatrix<'_>, bias: &[f64], scale: f64) -> Vec<f64> {
    let norms = matrix.map_rows(|row| row.iter().fold(0f64, |square, w| square + w * w).sqrt());
    let rounding = (matrix.inputs() as f64).sqrt() / 2.0 + 1.0;
    let bias = bias.iter().copied().chain(std::iter::repeat(0.0));
    norms
        .into_iter()
        .zip(bias)
        .map(|(norm, b)| {
            // Bound the accumulator as in `finest_scale`, and divide by `2^15` to get output units.
            // The 2 is a margin for rounding.
            ((norm * scale + rounding) * NORM_L2 as f64 + b.abs() * scale) / 32_768.0 + 2.0
        })
        .collect()
}
