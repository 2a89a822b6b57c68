//! Folds a norm's gain and bias into the projection that follows it.

use super::super::norm_unit;
use super::folded::FoldedMatrix;

/// A projection of a norm's output with the norm's gain and bias folded in, before rounding.
pub(super) struct NormedProjection<'a> {
    pub matrix: FoldedMatrix<'a>,
    /// One bias per output, or empty if there are none.
    pub bias: Vec<f64>,
}

impl<'a> NormedProjection<'a> {
    /// Folds `norm`, a (gain, bias) pair, into a checkpoint matrix of shape `[outputs, width]` and
    /// its optional `bias`.
    pub(crate) fn new(
        weight: &'a [f32],
        bias: Option<&[f32]>,
        norm: (&[f32], Option<&[f32]>),
    ) -> Self {
        let unit = norm_unit(norm.0.len());
        let matrix = FoldedMatrix::new(
            weight,
            norm.0.iter().map(|&gain| f64::from(gain) * unit).collect(),
        );
        let mut folded_bias = vec![
            0f64;
            if bias.is_some() || norm.1.is_some() {
                matrix.outputs()
            } else {
                0
            }
        ];
        for (folded_bias, row) in folded_bias
            .iter_mut()
            .zip(weight.chunks_exact(norm.0.len()))
        {
            *folded_bias = row
                .iter()
                .zip(norm.1.unwrap_or_default())
                .map(|(&w, &b)| f64::from(w) * f64::from(b))
                .sum::<f64>();
        }
        folded_bias
            .iter_mut()
            .zip(bias.unwrap_or_default())
            .for_each(|(folded_bias, &b)| *folded_bias += f64::from(b));
        Self {
            matrix,
            bias: folded_bias,
        }
    }

    /// Permutes the outputs, so that output `i` is checkpoint row `order[i]`.
    pub(crate) fn permuted(self, order: &[usize]) -> Self {
        let bias = order
            .iter()
            .filter_map(|&n| self.bias.get(n).copied())
            .collect();
        Self {
            matrix: self.matrix.with_rows(order.to_vec()),
            bias,
        }
    }
}

/// Subtracts the mean from every value.
pub(super) fn centre(values: &mut [f64]) {
    let mean = values.iter().sum::<f64>() / values.len().max(1) as f64;
    values.iter_mut().for_each(|v| *v -= mean);
}
