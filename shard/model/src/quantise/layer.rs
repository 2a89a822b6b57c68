//! Quantises one encoder layer. It chooses the scales of the layer's six matrices, activation table
//! and residual additions, in the order in which inference uses them.
//!
//! An accumulator (the dot product of a weight row with the input) is shifted right by `e` bits and
//! clipped to 16 bits, giving `t^`. Requantisation then computes `(m t^ + b) >> k`, with a
//! multiplier `m`, a bias `b` per row and an output shift `k`. Attention scores drop `g` bits
//! before the exponential. Next to `q` and `v`, `k` means the key projection instead.

use super::linear::{FoldedLinear, QuantisedProjection, RowScales};
use super::pattern::{LayerView, LinearView, NormView};
use super::{QuantiseError, QuantiseOptions, TensorScale, norm_spec, norm_unit};
use crate::bounds;
use crate::calibrate::Calibration;
use crate::tables::gelu_table;
use crate::weights::{Matrix, SegmentWeights};
use obelysk_protocol::circuit::descriptor::{LayerSpec, Requant, Residual, Stop};
use std::ops::RangeInclusive;

/// Output shift k of queries, keys and values. With this shift, multipliers `m <= 255` fill a
/// 12-bit range.
const NARROW_SHIFT: u8 = 12;
/// Output shift k of 16-bit outputs.
const WIDE_SHIFT: u8 = 8;
/// Maximum number of score bits dropped before the exponential.
const SCORE_SHIFT_MAX: u8 = 7;
/// Maximum number of fractional bits of an activation.
const ACTIVATION_FRACTION_MAX: i32 = 14;
/// Extra fractional bits of the attention output relative to v: attention weights have 18, of which
/// 14 are dropped.
const MIX_EXTRA_BITS: i32 = 4;

/// The inputs needed to quantise one layer, and the list in which its scales are reported.
pub(super) struct LayerQuantiser<'a, 'g> {
    pub layer_index: usize,
    pub nodes: &'a LayerView<'g>,
    pub calibration: &'a Calibration,
    pub options: &'a QuantiseOptions,
    pub head_dim: u32,
    pub scales: &'a mut Vec<TensorScale>,
}

/// A quantised residual addition, with the matrix and accumulator shift of its branch: the
/// attention or feed-forward block whose output is added.
struct Branch {
    accumulator: Stop,
    residual: Residual,
    matrix: Matrix,
}

/// The quantised query and key projections, whose scales are chosen together.
struct QueryKey {
    q: (Requant, Matrix),
    k: (Requant, Matrix),
    score_shift: u8,
}

impl LayerQuantiser<'_, '_> {
    pub(crate) fn build(&mut self) -> Result<(LayerSpec, SegmentWeights), QuantiseError> {
        let nodes = self.nodes;
        let QueryKey {
            q: (q, q_matrix),
            k: (k, k_matrix),
            score_shift,
        } = self.quantise_query_key()?;
        // Values are clipped to 12 bits (`±2048`), and the outputs of `up` to 16 (`±32_768`).
        let QuantisedProjection {
            spec: v,
            matrix: v_matrix,
            fraction: v_fraction,
        } = self.quantise_linear("v", &nodes.v, &nodes.norm_in, NARROW_SHIFT, 2048)?;
        let o = FoldedLinear::after_scale(
            &nodes.o,
            2f64.powi(-(v_fraction + MIX_EXTRA_BITS)),
            self.calibration.moments(nodes.o.input),
        );
        let attn = self.quantise_residual(
            "o",
            &nodes.o,
            &o,
            &(-32_768..=32_767),
            [&nodes.norm_in, &nodes.attn_norm],
        )?;
        let QuantisedProjection {
            spec: up,
            matrix: up_matrix,
            fraction: up_fraction,
        } = self.quantise_linear("up", &nodes.up, &nodes.attn_norm, WIDE_SHIFT, 32_768)?;
        let (activation, act_fraction) = self.quantise_activation(up_fraction);
        let down = FoldedLinear::after_scale(
            &nodes.down,
            2f64.powi(-act_fraction),
            self.calibration.moments(nodes.down.input),
        );
        let (lo, hi) = bounds::activation_window(&activation);
        let ffn = self.quantise_residual(
            "down",
            &nodes.down,
            &down,
            &(lo..=hi),
            [&nodes.attn_norm, &nodes.ffn_norm],
        )?;
        let spec = LayerSpec {
            q,
            k,
            v,
            score_shift,
            o: attn.accumulator,
            attn_residual: attn.residual,
            up,
            activation,
            down: ffn.accumulator,
            ffn_residual: ffn.residual,
        };
        let matrices = vec![
            q_matrix,
            k_matrix,
            v_matrix,
            attn.matrix,
            up_matrix,
            ffn.matrix,
        ];
        Ok((spec, SegmentWeights { matrices }))
    }

    fn qualified_name(&self, tensor: &str) -> String {
        format!("layer.{}.{tensor}", self.layer_index)
    }

    fn push_scale(&mut self, tensor: &str, e: Option<u8>, k: Option<u8>, fraction: i32) {
        let name = self.qualified_name(tensor);
        self.scales.push(TensorScale {
            name,
            e,
            k,
            fraction,
        });
    }

    /// Folds `norm` into the linear layer that follows it, and chooses the accumulator shift `e`.
    fn fold_and_choose_e(
        &self,
        linear: &LinearView<'_>,
        norm: &NormView<'_>,
    ) -> (FoldedLinear, u8) {
        let folded = FoldedLinear::after_norm(
            linear,
            norm,
            norm_unit(norm.gain.len()),
            self.calibration.moments(norm.id),
        );
        let e = folded
            .choose_accumulator_shift(self.calibration.node(linear.id), self.options.headroom);
        (folded, e)
    }

    /// Quantises a projection with a single power-of-two output scale. It picks the most fractional
    /// bits for which no output can leave `[-half_range, half_range)`.
    fn quantise_linear(
        &mut self,
        tensor: &str,
        linear: &LinearView<'_>,
        norm: &NormView<'_>,
        k: u8,
        half_range: i32,
    ) -> Result<QuantisedProjection, QuantiseError> {
        let (folded, e) = self.fold_and_choose_e(linear, norm);
        let limit = (i64::from(half_range) << k) - 1;
        let fit_at = |f: i32| {
            folded
                .fit_row_scales(e, k, limit, |_| 2f64.powi(f))
                .map(|rows| (rows, f))
        };
        let (RowScales { m, mut b }, fraction) = (-20..=24)
            .rev()
            .find_map(fit_at)
            .ok_or_else(|| QuantiseError::Scale(self.qualified_name(tensor)))?;
        // `step(n)` is the real value of one accumulator unit in output row `n`.
        let unit = 2f64.powi(-(i32::from(e) + i32::from(k) + fraction));
        let step = |n: usize| f64::from(m[n]) * unit;
        let data = folded.round(step);
        let mean_error = folded.mean_rounding_error(&data, step);
        folded.correct_biases(&mut b, &m, limit, &mean_error, |_| {
            2f64.powi(fraction + i32::from(k))
        });
        self.push_scale(tensor, Some(e), Some(k), fraction);
        let matrix = Matrix {
            name: tensor.into(),
            inputs: folded.inputs,
            outputs: folded.outputs(),
            data,
            high: Vec::new(),
        };
        Ok(QuantisedProjection {
            spec: Requant {
                e,
                k,
                m,
                b,
                lo: -half_range,
                hi: half_range - 1,
            },
            matrix,
            fraction,
        })
    }

    /// Quantises queries and keys. Only the product of their scales matters, so each query channel
    /// and its key channel are balanced to equal ranges. The product has `12 + g` fractional bits,
    /// with `1 / sqrt(head_dim)` folded in.
    fn quantise_query_key(&mut self) -> Result<QueryKey, QuantiseError> {
        let (folded_q, q_shift) = self.fold_and_choose_e(&self.nodes.q, &self.nodes.norm_in);
        let (folded_k, k_shift) = self.fold_and_choose_e(&self.nodes.k, &self.nodes.norm_in);
        // The full range of each row in real units, which the integer range must cover.
        let magnitude = |f: &FoldedLinear, e: u8, n: usize| {
            (f.step[n] * 2f64.powi(15 + i32::from(e)) + f.bias[n].abs()).max(1e-9)
        };
        let balance: Vec<f64> = (0..folded_q.outputs())
            .map(|n| (magnitude(&folded_k, k_shift, n) / magnitude(&folded_q, q_shift, n)).sqrt())
            .collect();
        let k = NARROW_SHIFT;
        // Use the largest score shift `g` for which all multipliers and biases fit.
        for g in (1..=SCORE_SHIFT_MAX).rev() {
            let half_range = bounds::score_window(self.head_dim, g);
            let limit = i64::from(half_range) << k;
            let unit = (2f64.powi(12 + i32::from(g)) / f64::from(self.head_dim).sqrt()).sqrt();
            let scale_q = |n: usize| unit * balance[n];
            let scale_k = |n: usize| unit / balance[n];
            let (Some(q_rows), Some(k_rows)) = (
                folded_q.fit_row_scales(q_shift, k, limit, scale_q),
                folded_k.fit_row_scales(k_shift, k, limit, scale_k),
            ) else {
                continue;
            };
            let round_weights =
                |tensor: &str,
                 f: &FoldedLinear,
                 e: u8,
                 RowScales { m, mut b }: RowScales,
                 scale: &(dyn Fn(usize) -> f64 + Sync)| {
                    let unit = 2f64.powi(-i32::from(e) - i32::from(k));
                    let step = |n: usize| f64::from(m[n]) * unit / scale(n);
                    let data = f.round(step);
                    f.correct_biases(
                        &mut b,
                        &m,
                        limit,
                        &f.mean_rounding_error(&data, step),
                        |n| scale(n) * 2f64.powi(i32::from(k)),
                    );
                    let matrix = Matrix {
                        name: tensor.into(),
                        inputs: f.inputs,
                        outputs: f.outputs(),
                        data,
                        high: Vec::new(),
                    };
                    (
                        Requant {
                            e,
                            k,
                            m,
                            b,
                            lo: -half_range,
                            hi: half_range,
                        },
                        matrix,
                    )
                };
            let out = QueryKey {
                q: round_weights("q", &folded_q, q_shift, q_rows, &scale_q),
                k: round_weights("k", &folded_k, k_shift, k_rows, &scale_k),
                score_shift: g,
            };
            self.push_scale("q", Some(q_shift), Some(k), 12 + i32::from(g));
            self.push_scale("k", Some(k_shift), Some(k), 12 + i32::from(g));
            return Ok(out);
        }
        Err(QuantiseError::Scale(self.qualified_name("q and k")))
    }

    /// Returns the GELU table and the fractional bits of its outputs.
    fn quantise_activation(&mut self, input_fraction: i32) -> (Vec<i16>, i32) {
        let largest = self.calibration.node(self.nodes.act).max_abs() * self.options.headroom;
        let fits = |f: &i32| largest * 2f64.powi(*f) <= 32_767.0;
        let output_fraction = (-8..=ACTIVATION_FRACTION_MAX)
            .rev()
            .find(fits)
            .unwrap_or(-8);
        self.push_scale("act", None, None, output_fraction);
        (gelu_table(input_fraction, output_fraction), output_fraction)
    }

    /// Quantises a linear layer whose output is the clipped accumulator `t^`, and its residual
    /// addition. It picks the most fractional bits of the residual sum for which no input can
    /// overflow. `norm_in` produced the skip connection's values, and `norm_out` reads the sum.
    fn quantise_residual(
        &mut self,
        tensor: &str,
        linear: &LinearView<'_>,
        folded: &FoldedLinear,
        input_range: &RangeInclusive<i64>,
        [norm_in, norm_out]: [&NormView<'_>; 2],
    ) -> Result<Branch, QuantiseError> {
        let e = folded
            .choose_accumulator_shift(self.calibration.node(linear.id), self.options.headroom);
        let residual_shift = self.options.residual_shift;
        let unit_in = norm_unit(norm_in.gain.len());
        // Bound the sum for the largest 16-bit values of the skip connection and of `t^`.
        let fits = |gain: i32, mult: i32, bias: i32| {
            let magnitude =
                i64::from(gain).abs() * 32_767 + (i64::from(mult) << 15) + i64::from(bias).abs();
            bounds::residual_fits(magnitude, residual_shift)
        };
        for fraction in (0..=self.options.residual_fraction).rev() {
            // Before its final shift, the sum is `gain * skip + mult * t^ + bias`, with `unit`
            // integer steps per real unit.
            let unit = 2f64.powi(fraction + i32::from(residual_shift));
            let gain: Vec<i32> = norm_in
                .gain
                .iter()
                .map(|&g| (f64::from(g) * unit_in * unit).round() as i32)
                .collect();
            // Rounding is slow, and can only raise the multipliers.
            let finest = finest_multipliers(folded, unit * 2f64.powi(i32::from(e)));
            if !gain.iter().zip(finest).all(|(&g, m)| fits(g, m, 0)) {
                continue;
            }
            let (mult, data) =
                round_branch_rows(folded, e, unit * 2f64.powi(i32::from(e)), input_range);
            let mean_error = folded.mean_rounding_error(&data, |n| {
                f64::from(mult[n]) / (unit * 2f64.powi(i32::from(e)))
            });
            let biases = norm_in.bias.iter().zip(&folded.bias).zip(&mean_error);
            let bias: Vec<i32> = biases
                .map(|((&b, linear_bias), mean_error)| {
                    ((f64::from(b) + linear_bias + mean_error) * unit).round() as i32
                })
                .collect();
            let mut channels = gain.iter().zip(&mult).zip(&bias);
            if channels.all(|((&g, &m), &b)| fits(g, m, b)) {
                self.push_scale(tensor, Some(e), None, fraction);
                let residual = Residual {
                    shift: residual_shift,
                    gain,
                    bias,
                    mult,
                    norm: norm_spec(norm_out, fraction),
                };
                let matrix = Matrix {
                    name: tensor.into(),
                    inputs: folded.inputs,
                    outputs: folded.outputs(),
                    data,
                    high: Vec::new(),
                };
                return Ok(Branch {
                    accumulator: Stop { e },
                    residual,
                    matrix,
                });
            }
        }
        Err(QuantiseError::Scale(self.qualified_name(tensor)))
    }
}

/// Returns the smallest multiplier with which each row's weights fit int8.
pub(super) fn finest_multipliers(folded: &FoldedLinear, unit: f64) -> Vec<i32> {
    folded
        .step
        .iter()
        .map(|step| (step * unit).ceil().clamp(1.0, 1e9) as i32)
        .collect()
}

/// Returns the multipliers and the int8 weights of a layer whose output is `t^`. A row's multiplier
/// is the number of residual units per unit of `t^`. It is increased for any row that could exceed
/// the accumulator's range. `unit` is the number of residual units per real unit, times `2^e`.
pub(super) fn round_branch_rows(
    folded: &FoldedLinear,
    e: u8,
    unit: f64,
    input_range: &RangeInclusive<i64>,
) -> (Vec<i32>, Vec<i8>) {
    let lo = *input_range.start();
    let hi = *input_range.end();
    let limit = bounds::accumulator_limit(e);
    let mut mult = finest_multipliers(folded, unit);
    let mut data = vec![0; mult.len() * folded.inputs];
    let mut pending: Vec<usize> = (0..mult.len()).collect();
    while !pending.is_empty() {
        let rounded = folded.round_rows(&pending, |n| f64::from(mult[n]) / unit);
        for (row, n) in rounded
            .chunks_exact(folded.inputs)
            .zip(std::mem::take(&mut pending))
        {
            if bounds::window_bound(row, lo, hi) > limit {
                // Make this row's step about 2% coarser and round it again.
                mult[n] += mult[n] / 50 + 1;
                pending.push(n);
            } else {
                data[n * folded.inputs..][..folded.inputs].copy_from_slice(row);
            }
        }
    }
    (mult, data)
}
