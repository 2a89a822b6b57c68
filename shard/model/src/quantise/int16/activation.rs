//! Tabulates a feed-forward block's activation function.

use crate::import::{DecoderSpec, HiddenAct};
use crate::tables::{gelu, gelu_tanh, silu};

/// Number of activation table entries on each side of zero.
pub(super) const HALF_TABLE: i32 = 1 << 15;
/// Largest entry of a gated block's table, whose product with a 16-bit value must fit 31 bits.
pub(super) const MAX_GATED_ENTRY: f64 = 32_700.0;
/// Largest ratio of the input's unit to the table's. Differences of neighbours must fit 8 bits.
pub(super) const MAX_REFINEMENT: f64 = 64.0;

/// The real-valued activation at every table entry, with bounds on its magnitude.
pub(super) struct ActivationCurve {
    values: Vec<f64>,
    /// For each distance from zero, the largest magnitude of the activation within that distance.
    max_magnitudes: Vec<f64>,
}

impl ActivationCurve {
    /// Evaluates the activation at input steps of `unit`, limiting its magnitude to `clamp`.
    pub(crate) fn new(config: &DecoderSpec, unit: f64, clamp: f64) -> Self {
        let plain = match config.activation {
            HiddenAct::Gelu => gelu,
            HiddenAct::GeluTanh => gelu_tanh,
            HiddenAct::Silu => silu,
        };
        let swiglu = config.clamped_swiglu();
        let activation = |x: f64| swiglu.map_or_else(|| plain(x), |swiglu| swiglu.gate(x));
        Self::of_function(|x| activation(x).clamp(-clamp, clamp), unit)
    }

    /// Evaluates any function at input steps of `unit`.
    pub(crate) fn of_function(function: impl Fn(f64) -> f64, unit: f64) -> Self {
        let values: Vec<f64> = (-HALF_TABLE..HALF_TABLE)
            .map(|y| function(f64::from(y) * unit))
            .collect();
        let middle = HALF_TABLE as usize;
        let mut max_magnitudes = vec![0f64; middle + 1];
        for distance in 1..=middle {
            let up = values.get(middle + distance).map_or(0.0, |v| v.abs());
            max_magnitudes[distance] = max_magnitudes[distance - 1]
                .max(values[middle - distance].abs())
                .max(up);
        }
        Self {
            values,
            max_magnitudes,
        }
    }

    /// Returns the largest magnitude of the activation within `distance` table entries of zero.
    pub(crate) fn max_within(&self, distance: f64) -> f64 {
        self.max_magnitudes[(distance.ceil() as usize).min(HALF_TABLE as usize)]
    }

    /// Returns the finest unit of a gated block's table, if its input has `input_unit`.
    pub(crate) fn finest_gated_unit(&self, input_unit: f64) -> f64 {
        (self.max_within(f64::INFINITY) / MAX_GATED_ENTRY)
            .max(input_unit / MAX_REFINEMENT)
            .min(input_unit)
    }

    /// Rounds the curve to an integer table in which one step has the real value `unit`.
    pub(crate) fn table(&self, unit: f64) -> Vec<i32> {
        self.values
            .iter()
            .map(|v| (v / unit).round_ties_even() as i32)
            .collect()
    }
}
