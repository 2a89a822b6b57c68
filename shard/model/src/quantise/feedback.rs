//! Rounds weights with error feedback. Before a weight is rounded, the rounding errors of the
//! earlier weights in its row are added to it, in proportion to how well its input can compensate
//! for theirs. This is LDLQ (Chee et al., QuIP, 2023, Algorithm 3), which gives the same result as
//! GPTQ.
//!
//! The covariance of inputs is split as `H = (U + I) D (U + I)^T`, with `U` strictly upper
//! triangular, `D` diagonal and `I` the identity. Column `k` of `U` holds the feedback into input
//! `k`.

/// Fraction of the mean variance that is added to the diagonal, because calibration has fewer
/// tokens than the input has dimensions.
pub(super) const DAMPING: f64 = 0.03;

/// Number of rows that [`Feedback::round_rows`] rounds together, one per SIMD lane.
pub(super) const LANES: usize = 8;

/// Feedback coefficients of one layer's inputs.
pub(super) struct Feedback {
    inputs: usize,
    /// Row k holds column k of U: coefficients from inputs `0..k`.
    columns: Vec<f64>,
}

impl Feedback {
    /// Disables feedback, so that each weight is rounded independently.
    pub(crate) fn none(inputs: usize) -> Self {
        Self {
            inputs,
            columns: Vec::new(),
        }
    }

    /// Decomposes a row-major covariance matrix. Only the lower triangle, including the diagonal,
    /// is read.
    pub(crate) fn new(covariance: &[f64], inputs: usize) -> Self {
        Self::with_damping(covariance, inputs, DAMPING)
    }

    /// Like [`Self::new`], with another value in place of [`DAMPING`].
    pub(crate) fn with_damping(covariance: &[f64], inputs: usize, damping: f64) -> Self {
        let mut h = covariance.to_vec();
        let trace: f64 = (0..inputs).map(|k| h[k * inputs + k]).sum();
        let damping = (trace / inputs.max(1) as f64 * damping).max(1e-12);
        for k in 0..inputs {
            h[k * inputs + k] += damping;
        }
        // Elimination from the last input to the first; after step k, row k holds column k of U
        // left of the diagonal.
        for k in (0..inputs).rev() {
            let (earlier_rows, row) = h.split_at_mut(k * inputs);
            let row = &mut row[..inputs];
            let pivot = row[k].max(1e-12);
            for v in &mut row[..k] {
                *v /= pivot;
            }
            crate::wide!(
                for (i, target) in earlier_rows.chunks_exact_mut(inputs).enumerate() {
                    let factor = row[i] * pivot;
                    for (t, u) in target[..=i].iter_mut().zip(&row[..=i]) {
                        *t -= factor * u;
                    }
                }
            );
        }
        Self { inputs, columns: h }
    }

    /// Returns the trace of D: the total input variance that feedback cannot compensate for. It
    /// determines how much rounding errors affect the outputs.
    pub(crate) fn residual_variance(&self) -> f64 {
        self.columns.iter().step_by(self.inputs + 1).sum()
    }

    /// Rounds up to [`LANES`] rows to int8, each in units of its step, and writes them to `out` one
    /// after another.
    pub(crate) fn round_int8(&self, rows: &[&[f64]], steps: &[f64], out: &mut [i8]) {
        if self.columns.is_empty() {
            let outputs = out.chunks_exact_mut(self.inputs);
            for ((row, &step), out) in rows.iter().zip(steps).zip(outputs) {
                super::linear::round_row(row.iter().copied(), step, out);
            }
            return;
        }
        let mut weights: Vec<[f64; LANES]> = (0..self.inputs)
            .map(|k| std::array::from_fn(|lane| rows.get(lane).map_or(0.0, |row| row[k])))
            .collect();
        self.propagate_errors(&mut weights, |k, lane, target| {
            let Some(step) = steps.get(lane) else {
                return 0.0;
            };
            let rounded = (target / step).round_ties_even().clamp(-127.0, 127.0) as i8;
            out[lane * self.inputs + k] = rounded;
            f64::from(rounded) * step
        });
    }

    /// Rounds several rows in place to integers of magnitude at most `max_weight`. `rows[k][lane]`
    /// is weight `k` of row `lane`.
    pub(crate) fn round_rows(&self, rows: &mut [[f64; LANES]], max_weight: f64) {
        self.propagate_errors(rows, |_, _, target| {
            target.round_ties_even().clamp(-max_weight, max_weight)
        });
    }

    /// Rounds rows from their first weight to their last. `round` receives each weight's index, lane
    /// and error-adjusted target, and returns the rounded value. The error is fed into the later
    /// weights of its row. The rows are independent, but the coefficients are read once for all.
    fn propagate_errors(
        &self,
        rows: &mut [[f64; LANES]],
        mut round: impl FnMut(usize, usize, f64) -> f64,
    ) {
        let mut errors = vec![[0f64; LANES]; rows.len()];
        crate::wide!(for (k, (weights, column)) in rows
            .iter_mut()
            .zip(self.columns.chunks_exact(self.inputs.max(1)))
            .enumerate()
        {
            let correction = crate::vector::lane_dots(&errors[..k], &column[..k]);
            for lane in 0..LANES {
                let rounded = round(k, lane, weights[lane] + correction[lane]);
                errors[k][lane] = weights[lane] - rounded;
                weights[lane] = rounded;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::toy::Prng;

    /// Returns `e^T H e`, where `e` is the rounding error of a row.
    fn loss(h: &[f64], row: &[f64], q: &[i8], step: f64) -> f64 {
        let e: Vec<f64> = row
            .iter()
            .zip(q)
            .map(|(w, &q)| w - f64::from(q) * step)
            .collect();
        let n = e.len();
        (0..n * n).map(|i| e[i / n] * h[i] * e[i % n]).sum()
    }

    #[test]
    fn rounding_rows_together_equals_rounding_them_separately() {
        let n = 43;
        let mut rng = Prng::new(2);
        let mut random_real = || f64::from(rng.range(-100_000, 100_000)) / 1000.0;
        let samples: Vec<Vec<f64>> = (0..20)
            .map(|_| (0..n).map(|_| random_real()).collect())
            .collect();
        let h: Vec<f64> = (0..n * n)
            .map(|i| samples.iter().map(|s| s[i / n] * s[i % n]).sum())
            .collect();
        let feedback = Feedback::new(&h, n);
        let rows: Vec<[f64; LANES]> = (0..n)
            .map(|_| std::array::from_fn(|_| random_real()))
            .collect();
        let mut rounded_together = rows.clone();
        feedback.round_rows(&mut rounded_together, 127.0);
        for lane in 0..LANES {
            let mut rounded_alone = vec![0i8; n];
            feedback.round_int8(
                &[&rows.iter().map(|weights| weights[lane]).collect::<Vec<_>>()],
                &[1.0],
                &mut rounded_alone,
            );
            assert!(
                rounded_together
                    .iter()
                    .map(|weights| weights[lane] as i8)
                    .eq(rounded_alone),
                "lane {lane}"
            );
        }
    }

    #[test]
    fn feedback_lowers_the_output_error_of_correlated_inputs() {
        let n = 24;
        let mut rng = Prng::new(1);
        let mut random_real = || f64::from(rng.range(-1000, 1000)) / 1000.0;
        let samples: Vec<Vec<f64>> = (0..100)
            .map(|_| {
                let common = 3.0 * random_real();
                (0..n).map(|_| common + random_real()).collect()
            })
            .collect();
        let h: Vec<f64> = (0..n * n)
            .map(|i| samples.iter().map(|s| s[i / n] * s[i % n]).sum::<f64>() / 100.0)
            .collect();
        let feedback = Feedback::new(&h, n);
        let mut nearest_loss = 0.0;
        let mut feedback_loss = 0.0;
        for _ in 0..50 {
            let row: Vec<f64> = (0..n).map(|_| random_real()).collect();
            let mut q = vec![0i8; n];
            feedback.round_int8(&[&row], &[0.02], &mut q);
            feedback_loss += loss(&h, &row, &q, 0.02);
            let nearest: Vec<i8> = row.iter().map(|w| (w / 0.02).round() as i8).collect();
            nearest_loss += loss(&h, &row, &nearest, 0.02);
        }
        assert!(
            feedback_loss < 0.5 * nearest_loss,
            "{feedback_loss} against {nearest_loss}"
        );
    }
}
