//! Quantises one layer of an int8 decoder. It chooses the scales of the layer's matrices, lookup
//! tables and residual branches, in the order in which inference uses them.
//!
//! An accumulator is shifted right by `e` bits and clipped to 16 bits, giving `t^`. Requantisation
//! then computes `(m t^ + b) >> k`, with a multiplier `m` and bias `b` per row. Attention scores
//! drop `g` bits before the exponential.
//!
//! A row's step is the real value of one unit of its int8 weights. A branch is the output of
//! attention or of the feed-forward block, which is added to the residual stream. Proof order is
//! the circuits' channel layout. It splits a value head into `delta` parts of a power-of-two size,
//! where `delta` is the odd factor of `head_dim`, and a query or key head into `2 * delta` parts of
//! `2^pair_log` channels.

use super::super::linear::{FoldedLinear, QuantisedProjection, RowScales};
use super::super::{QuantiseError, QuantiseOptions, TensorScale, norm_unit};
use super::order;
use super::stats::LayerStats;
use crate::bounds;
use crate::calibrate::{Moments, Ranges};
use crate::graph::decoder::FloatLayer;
use crate::graph::decoder_forward::Stage;
use crate::import::{DecoderSpec, HiddenAct};
use crate::tables::{gate_table, gelu, gelu_tanh, score_cap_table, silu};
use crate::weights::{Matrix, SegmentWeights};
use obelysk_protocol::circuit::descriptor::{
    Accumulated, Branch, BranchNorm, Decoder, DecoderLayer, HeadNorm, NormSpec, Requant, Rotary,
    Rotated, ScoreCap, Stop,
};
use obelysk_protocol::circuit::{rotary, wide};
use std::ops::RangeInclusive;

/// Output shift k of queries, keys and values. With this shift, multipliers `m <= 255` fill a
/// 12-bit range.
const NARROW_SHIFT: u8 = 12;
/// Output shift k of 16-bit outputs.
const WIDE_SHIFT: u8 = 8;
/// Maximum number of score bits dropped before the exponential.
const SCORE_SHIFT_MAX: u8 = 7;
/// Fractional bits of a score, not counting the bits that are dropped before the exponential.
const SCORE_FRACTION: i32 = 12;
/// Gain and shift of the rotary embedding when there is no per-head norm.
const ROTARY_GAIN: i32 = 1 << 14;
const ROTARY_SHIFT: u8 = 14;
/// Maximum rotary gain after a per-head norm. Its products with 16-bit values, and the shifted
/// result, stay below the field modulus p.
const MAX_NORMED_ROTARY_GAIN: f64 = 16_383.0;
/// Maximum number of fractional bits of an activation.
const ACTIVATION_FRACTION_MAX: i32 = 14;
/// Maximum integer activation. Its product with a 16-bit value stays within the accumulator range
/// that can be proven, for every allowed shift e.
const ACTIVATION_MAX: f64 = 28_000.0;
/// Extra fractional bits of the attention output relative to v: attention weights have 18, of which
/// 14 are dropped.
const MIX_EXTRA_BITS: i32 = 4;
/// Bits given to the input of a branch's own norm. The norm cancels the input's scale, so only its
/// resolution matters.
const BRANCH_NORM_BITS: i32 = 22;

/// The inputs needed to quantise one layer, and the list in which its scales are reported.
pub(super) struct LayerQuantiser<'a> {
    pub layer_index: usize,
    pub config: &'a DecoderSpec,
    pub descriptor: &'a Decoder,
    pub float_layer: &'a FloatLayer,
    pub stats: &'a LayerStats,
    pub options: &'a QuantiseOptions,
    /// Fractional bits of the residual stream, plus the bits that are dropped when adding to it.
    pub stream_scale_log: i32,
    pub scales: &'a mut Vec<TensorScale>,
}

/// The quantised query and key projections, with the shift and soft cap of their scores.
struct QueryKey {
    q: (Rotated, Matrix),
    k: (Rotated, Matrix),
    shift: u8,
    cap: Option<ScoreCap>,
}

/// Scale factors for the output rows of the query and key projections.
struct Balance {
    q: Vec<f64>,
    k: Vec<f64>,
}

impl LayerQuantiser<'_> {
    pub(crate) fn build(&mut self) -> Result<(DecoderLayer, SegmentWeights), QuantiseError> {
        let descriptor = self.descriptor;
        let float_layer = self.float_layer;
        let width = descriptor.width as usize;
        let query_key = if self.config.qk_norm {
            self.query_key_with_norm()?
        } else {
            self.query_key_without_norm()?
        };
        let value_order = order::for_values(descriptor, 1);
        let v_rows = order::permute_rows(&float_layer.v, width, &value_order);
        let v_bias = float_layer
            .v_bias
            .as_ref()
            .map(|b| order::permute_rows(b, 1, &value_order));
        let folded = self.fold_norm(
            &v_rows,
            v_bias.as_deref(),
            &float_layer.attn_norm,
            &self.stats.attn,
        );
        let ranges = self.stats.permuted_ranges(Stage::V, &value_order);
        let QuantisedProjection {
            spec: v,
            matrix: v_matrix,
            fraction: v_fraction,
        } = self.quantise_projection("v", &folded, &ranges, NARROW_SHIFT, 2048)?;
        let mix_order = order::for_values(descriptor, descriptor.group());
        let o_weight = order::permute_columns(&float_layer.o, &mix_order);
        let mix_unit = 2f64.powi(-(v_fraction + MIX_EXTRA_BITS));
        let o = FoldedLinear::with_input_units(
            &o_weight,
            mix_order.len(),
            None,
            |_| mix_unit,
            |_| mix_unit,
            Some(&self.stats.mix),
        );
        let (o, attn_branch, o_matrix) = self.quantise_branch(
            "o",
            &o,
            Stage::AttnOut,
            float_layer.post_attn_norm.as_deref(),
        )?;
        let gate_in = self.fold_norm(
            &float_layer.gate,
            None,
            &float_layer.ffn_norm,
            &self.stats.ffn,
        );
        let QuantisedProjection {
            spec: gate,
            matrix: gate_matrix,
            fraction: gate_fraction,
        } = self.quantise_projection(
            "gate",
            &gate_in,
            &self.stats.ranges(Stage::GatePre),
            WIDE_SHIFT,
            32_768,
        )?;
        let up_in = self.fold_norm(
            &float_layer.up,
            None,
            &float_layer.ffn_norm,
            &self.stats.ffn,
        );
        let gated = self.quantise_gated_product(gate_fraction, &up_in)?;
        let down = FoldedLinear::with_input_units(
            &float_layer.down,
            descriptor.ffn as usize,
            None,
            |k| gated.units[k],
            |k| gated.units[k],
            Some(&self.stats.product),
        );
        let (down, ffn_branch, down_matrix) = self.quantise_branch(
            "down",
            &down,
            Stage::Down,
            float_layer.post_ffn_norm.as_deref(),
        )?;
        let placeholder_norm = NormSpec { eps: 0 };
        let spec = DecoderLayer {
            attn_norm: placeholder_norm.clone(),
            q: query_key.q.0,
            k: query_key.k.0,
            v,
            score_shift: query_key.shift,
            score_cap: query_key.cap,
            window: self
                .config
                .windows
                .get(self.layer_index)
                .copied()
                .flatten()
                .map_or(0, |w| w.min(1 << 30) as u32),
            o,
            attn_branch,
            ffn_norm: placeholder_norm,
            gate,
            activation: gated.activation,
            up: gated.up,
            product: gated.product,
            down,
            ffn_branch,
        };
        let mut matrices = Vec::new();
        for (m, parts, by_input) in [
            (query_key.q.1, 2 * descriptor.delta(), false),
            (query_key.k.1, 2 * descriptor.delta(), false),
            (v_matrix, descriptor.delta(), false),
            (o_matrix, descriptor.delta(), true),
        ] {
            matrices.extend(split_matrix(&m, parts, by_input));
        }
        matrices.extend([gate_matrix, gated.matrix, down_matrix]);
        Ok((spec, SegmentWeights { matrices }))
    }

    fn tensor_name(&self, tensor: &str) -> String {
        format!("layer.{}.{tensor}", self.layer_index)
    }

    fn record_scale(&mut self, tensor: &str, e: Option<u8>, k: Option<u8>, fraction: i32) {
        let name = self.tensor_name(tensor);
        self.scales.push(TensorScale {
            name,
            e,
            k,
            fraction,
        });
    }

    /// Prepares a matrix that follows a norm, by folding the norm's gain into its weights.
    fn fold_norm(
        &self,
        weight: &[f32],
        bias: Option<&[f32]>,
        gain: &[f32],
        moments: &Moments,
    ) -> FoldedLinear {
        let unit = norm_unit(gain.len());
        FoldedLinear::with_input_units(
            weight,
            gain.len(),
            bias,
            |k| f64::from(gain[k]) * unit,
            |_| unit,
            Some(moments),
        )
    }

    /// Quantises a projection with a single power-of-two output scale. It picks the most fractional
    /// bits for which no output can leave `[-half_range, half_range)`.
    fn quantise_projection(
        &mut self,
        tensor: &str,
        folded: &FoldedLinear,
        ranges: &Ranges,
        k: u8,
        half_range: i32,
    ) -> Result<QuantisedProjection, QuantiseError> {
        let e = folded.choose_accumulator_shift(ranges, self.options.headroom);
        let limit = (i64::from(half_range) << k) - 1;
        let fit_at = |f: i32| {
            folded
                .fit_row_scales(e, k, limit, |_| 2f64.powi(f))
                .map(|rows| (rows, f))
        };
        let (rows, fraction) = (-20..=24)
            .rev()
            .find_map(fit_at)
            .ok_or_else(|| QuantiseError::Scale(self.tensor_name(tensor)))?;
        self.record_scale(tensor, Some(e), Some(k), fraction);
        let (spec, matrix) =
            round_weights(tensor, folded, e, k, limit, rows, &|_| 2f64.powi(fraction));
        Ok(QuantisedProjection {
            spec: Requant {
                lo: -half_range,
                hi: half_range - 1,
                ..spec
            },
            matrix,
            fraction,
        })
    }

    /// Returns the query and key projections, with rows in proof order, and the accumulator shift e
    /// of each.
    fn qk_projections(&self) -> [(FoldedLinear, u8); 2] {
        let descriptor = self.descriptor;
        let float_layer = self.float_layer;
        let prepare = |weight: &[f32], bias: Option<&Vec<f32>>, stage: Stage, group: usize| {
            let order = order::for_queries_and_keys(descriptor, group);
            let rows = order::permute_rows(weight, descriptor.width as usize, &order);
            let bias = bias.map(|b| order::permute_rows(b, 1, &order));
            let folded = self.fold_norm(
                &rows,
                bias.as_deref(),
                &float_layer.attn_norm,
                &self.stats.attn,
            );
            let e = folded.choose_accumulator_shift(
                &self.stats.permuted_ranges(stage, &order),
                self.options.headroom,
            );
            (folded, e)
        };
        [
            prepare(
                &float_layer.q,
                float_layer.q_bias.as_ref(),
                Stage::QPre,
                descriptor.group(),
            ),
            prepare(&float_layer.k, float_layer.k_bias.as_ref(), Stage::KPre, 1),
        ]
    }

    /// Returns the integer units per real unit of a score: `12 + g` fractional bits, with the
    /// attention scale and the rotary amplitude folded in.
    fn score_unit(&self, g: u8) -> f64 {
        2f64.powi(SCORE_FRACTION + i32::from(g))
            * self.config.attention_scale
            * self.config.rope_amplitude.powi(2)
    }

    /// Quantises queries and keys for architectures without per-head norms. Only the product of
    /// their scales matters, so each rotary pair of a KV head is balanced against the same pair in
    /// its query heads.
    fn query_key_without_norm(&mut self) -> Result<QueryKey, QuantiseError> {
        let [(folded_q, q_shift), (folded_k, k_shift)] = self.qk_projections();
        let balance = self.balance_factors(&folded_q, q_shift, &folded_k, k_shift);
        let k = NARROW_SHIFT;
        for g in (1..=SCORE_SHIFT_MAX).rev() {
            // A soft-capped score is rounded and clipped like an accumulator instead of shifted,
            // which allows it the same range.
            let unrotated_range = bounds::score_window(self.descriptor.head_dim, g);
            // A rotation can grow a channel by a factor of `sqrt(2)`. The 2 is a margin for
            // rounding.
            let half_range =
                (f64::from(unrotated_range) / std::f64::consts::SQRT_2).floor() as i32 - 2;
            let limit = i64::from(half_range) << k;
            let unit = self.score_unit(g).sqrt();
            let scale_q = |n: usize| unit * balance.q[n];
            let scale_k = |n: usize| unit * balance.k[n];
            let (Some(q_rows), Some(k_rows)) = (
                folded_q.fit_row_scales(q_shift, k, limit, scale_q),
                folded_k.fit_row_scales(k_shift, k, limit, scale_k),
            ) else {
                continue;
            };
            let rotated = |(linear, matrix): (Requant, Matrix)| {
                let linear = Requant {
                    lo: -half_range,
                    hi: half_range,
                    ..linear
                };
                let rotary = Rotary {
                    gain: vec![ROTARY_GAIN; self.descriptor.head_dim as usize],
                    shift: ROTARY_SHIFT,
                };
                (
                    with_limit(Rotated {
                        linear,
                        norm: None,
                        rotary,
                        limit: 0,
                    }),
                    matrix,
                )
            };
            let q = rotated(round_weights(
                "q", &folded_q, q_shift, k, limit, q_rows, &scale_q,
            ));
            let key = rotated(round_weights(
                "k", &folded_k, k_shift, k, limit, k_rows, &scale_k,
            ));
            self.record_scale("q", Some(q_shift), Some(k), SCORE_FRACTION + i32::from(g));
            self.record_scale("k", Some(k_shift), Some(k), SCORE_FRACTION + i32::from(g));
            let (shift, cap) = self.score_shift_and_cap(g);
            return Ok(QueryKey {
                q,
                k: key,
                shift,
                cap,
            });
        }
        Err(QuantiseError::Scale(self.tensor_name("q and k")))
    }

    /// Returns a scale factor for each output row of q and of k. The factors of a query channel and
    /// its key channel multiply to one.
    fn balance_factors(
        &self,
        folded_q: &FoldedLinear,
        q_shift: u8,
        folded_k: &FoldedLinear,
        k_shift: u8,
    ) -> Balance {
        let descriptor = self.descriptor;
        // This is the largest real output of row `n`: a full 16-bit `t^` plus the bias.
        let magnitude = |f: &FoldedLinear, e: u8, n: usize| {
            (f.step[n] * 2f64.powi(15 + i32::from(e)) + f.bias[n].abs()).max(1e-9)
        };
        let mut out = Balance {
            q: vec![1.0; folded_q.outputs()],
            k: vec![1.0; folded_k.outputs()],
        };
        let pair_log = descriptor.pair_log();
        let group = descriptor.group();
        let kv_heads = descriptor.kv_heads as usize;
        let q_size = (group * kv_heads) << pair_log;
        let k_size = kv_heads << pair_log;
        for part in 0..descriptor.delta() {
            for head in 0..kv_heads {
                for c in 0..1usize << pair_log {
                    // The two channels of a rotary pair mix with each other, so they share a
                    // factor.
                    let parts = [part, part + descriptor.delta()];
                    let keys = parts.map(|p| p * k_size + descriptor.channel(pair_log, 0, head, c));
                    let queries = parts.into_iter().flat_map(|p| {
                        (0..group)
                            .map(move |r| p * q_size + descriptor.channel(pair_log, r, head, c))
                    });
                    let queries: Vec<usize> = queries.collect();
                    let max_k = keys
                        .iter()
                        .map(|&n| magnitude(folded_k, k_shift, n))
                        .fold(0.0, f64::max);
                    let max_q = queries
                        .iter()
                        .map(|&n| magnitude(folded_q, q_shift, n))
                        .fold(0.0, f64::max);
                    let factor = (max_k / max_q).sqrt();
                    queries.iter().for_each(|&n| out.q[n] = factor);
                    keys.iter().for_each(|&n| out.k[n] = 1.0 / factor);
                }
            }
        }
        out
    }

    /// Quantises queries and keys for architectures with per-head norms. The projections keep 16
    /// bits, and the norms' gains and the score scale are folded into the rotation.
    fn query_key_with_norm(&mut self) -> Result<QueryKey, QuantiseError> {
        let dim = f64::from(self.descriptor.head_dim);
        let projections = self.qk_projections();
        let gains = [&self.float_layer.q_norm, &self.float_layer.k_norm]
            .map(|g| g.clone().unwrap_or_default());
        let peak = gains
            .each_ref()
            .map(|g| g.iter().fold(1e-6f64, |a, v| a.max(f64::from(v.abs()))));
        let max_score = (bounds::P - 1) as f64 / 4.0;
        // The rotated query and key, `q'` and `k'`, satisfy
        // `|q'| |k'| <= 1.01 gain_q gain_k unit dim` in score units, where `peak` holds the two
        // largest gains. The test allows 1.1, and mirrors the registration check
        // `4 score + 3 * 2^(16+g) < p`, for the field modulus `p`.
        let fits = |g: &u8| {
            1.1 * peak[0] * peak[1] * self.score_unit(*g) * dim
                + 3.0 * 2f64.powi(16 + i32::from(*g)) / 4.0
                < max_score
        };
        let g = (1..=SCORE_SHIFT_MAX)
            .rev()
            .find(fits)
            .ok_or_else(|| QuantiseError::Scale(self.tensor_name("q and k")))?;
        // The product of the query and key rotations' scale factors, per unit of the norms'
        // outputs.
        let factor = self.score_unit(g) * (norm_unit(self.descriptor.head_dim as usize)).powi(2);
        let mut quantised = Vec::new();
        for (i, ((folded, e), tensor)) in projections.into_iter().zip(["q", "k"]).enumerate() {
            let limit = (32_768i64 << WIDE_SHIFT) - 1;
            let fit_at = |f: i32| {
                folded
                    .fit_row_scales(e, WIDE_SHIFT, limit, |_| 2f64.powi(f))
                    .map(|rows| (rows, f))
            };
            let (rows, fraction) = (-20..=24)
                .rev()
                .find_map(fit_at)
                .ok_or_else(|| QuantiseError::Scale(self.tensor_name(tensor)))?;
            self.record_scale(tensor, Some(e), Some(WIDE_SHIFT), fraction);
            let (linear, matrix) =
                round_weights(tensor, &folded, e, WIDE_SHIFT, limit, rows, &|_| {
                    2f64.powi(fraction)
                });
            let linear = Requant {
                lo: -32_768,
                hi: 32_767,
                ..linear
            };
            // Share `factor` between queries and keys so that their largest gains are equal, and
            // then take the largest shift at which the gains fit.
            let scale = (factor * peak[1 - i] / peak[i]).sqrt();
            let shift = (1..=14)
                .rev()
                .find(|&s| peak[i] * scale * 2f64.powi(s) <= MAX_NORMED_ROTARY_GAIN)
                .unwrap_or(1);
            let gain = gains[i]
                .iter()
                .map(|&v| (f64::from(v) * scale * 2f64.powi(shift)).round() as i32)
                .collect();
            let eps = (self.config.norm_eps * dim * 2f64.powi(2 * fraction)).round() as u64;
            let norm = HeadNorm {
                norm: NormSpec {
                    eps: eps.clamp(bounds::NORM_EPS_MIN, bounds::NORM_EPS_MAX),
                },
            };
            let rotary = Rotary {
                gain,
                shift: shift as u8,
            };
            quantised.push((
                with_limit(Rotated {
                    linear,
                    norm: Some(norm),
                    rotary,
                    limit: 0,
                }),
                matrix,
            ));
        }
        let (shift, cap) = self.score_shift_and_cap(g);
        let (Some(k), Some(q)) = (quantised.pop(), quantised.pop()) else {
            return Err(QuantiseError::Scale(self.tensor_name("q and k")));
        };
        Ok(QueryKey { q, k, shift, cap })
    }

    /// Returns the score shift and the optional soft cap. With a cap, the shift is 0, and the cap's
    /// table is indexed by the score (`12 + g` fractional bits) rounded to 16 bits.
    fn score_shift_and_cap(&self, g: u8) -> (u8, Option<ScoreCap>) {
        let Some(cap) = self.config.score_cap else {
            return (g, None);
        };
        // Beyond twice the cap, tanh has reached 0.964 and is nearly flat, so finer steps below
        // that point are worth more than extra range.
        let fraction = libm::log2(32_767.0 / (2.0 * cap)).floor() as i32;
        let e = (SCORE_FRACTION + i32::from(g) - fraction).clamp(1, 13) as u8;
        let fraction = SCORE_FRACTION + i32::from(g) - i32::from(e);
        (
            0,
            Some(ScoreCap {
                e,
                table: score_cap_table(cap, 2f64.powi(-fraction)),
            }),
        )
    }

    /// Quantises the activation, the up projection and their product.
    fn quantise_gated_product(
        &mut self,
        gate_fraction: i32,
        up: &FoldedLinear,
    ) -> Result<GatedProduct, QuantiseError> {
        let headroom = self.options.headroom;
        let max_activation = self.stats.ranges(Stage::Gate).max_abs() * headroom;
        let e_up = up.choose_accumulator_shift(&self.stats.ranges(Stage::Up), headroom);
        let products = self.stats.ranges(Stage::Product);
        let peak: Vec<f64> = products
            .lo
            .iter()
            .zip(&products.hi)
            .map(|(l, h)| f64::from(l.abs().max(h.abs())))
            .collect();
        let up_unit = |n: usize| up.step[n] * 2f64.powi(i32::from(e_up));
        let fits = |f: &i32| max_activation * 2f64.powi(*f) <= ACTIVATION_MAX;
        let mut fraction = (-8..=ACTIVATION_FRACTION_MAX)
            .rev()
            .find(fits)
            .unwrap_or(-8);
        // Find the smallest shift `e` at which the largest calibrated product, with headroom, fits
        // in 16 bits. If there is none, give the activation one fractional bit fewer and retry.
        loop {
            let magnitude = peak
                .iter()
                .enumerate()
                .map(|(n, t)| t * 2f64.powi(fraction) / up_unit(n).max(1e-12))
                .fold(0.0, f64::max);
            let e = bounds::E_RANGE
                .clone()
                .find(|&e| magnitude * headroom <= 32_767.0 * 2f64.powi(i32::from(e)));
            let Some(e) = e else {
                fraction -= 1;
                if fraction < -16 {
                    return Err(QuantiseError::Scale(self.tensor_name("product")));
                }
                continue;
            };
            self.record_scale("act", None, None, fraction);
            self.record_scale("product", Some(e), None, fraction - i32::from(e));
            let function: fn(f64) -> f64 = match self.config.activation {
                HiddenAct::Gelu => gelu,
                HiddenAct::GeluTanh => gelu_tanh,
                HiddenAct::Silu => silu,
            };
            let limit = ACTIVATION_MAX as i16;
            let activation = gate_table(function, gate_fraction, fraction)
                .into_iter()
                .map(|v| v.clamp(-limit, limit))
                .collect();
            let units = (0..up.outputs())
                .map(|n| up_unit(n) * 2f64.powi(i32::from(e) - fraction))
                .collect();
            let data = up.round(|n| up.step[n]);
            let matrix = Matrix {
                name: "up".into(),
                inputs: up.inputs,
                outputs: up.outputs(),
                data,
                high: Vec::new(),
            };
            return Ok(GatedProduct {
                activation,
                up: Stop { e: e_up },
                product: Stop { e },
                units,
                matrix,
            });
        }
    }

    /// Chooses the shift e and the number of limbs (pieces that are multiplied separately) into
    /// which each 16-bit input is split: one if every row at its finest step stays within a single
    /// accumulator's limit, otherwise two.
    fn choose_accumulator(&self, folded: &FoldedLinear, ranges: &Ranges) -> Accumulated {
        let e = folded.choose_accumulator_shift(ranges, self.options.headroom);
        let limit = bounds::accumulator_limit(e);
        // At a row's finest step, its largest weight maps to 127.
        let rows = folded.weight.chunks_exact(folded.inputs).zip(&folded.step);
        let sum = |(row, step): (&[f64], &f64)| {
            row.iter().map(|w| w.abs()).sum::<f64>() / step.max(1e-300)
        };
        if rows.map(sum).all(|l1| l1 * 32_768.0 * 1.01 <= limit as f64) {
            return Accumulated { e, limbs: 1 };
        }
        Accumulated {
            e: folded.choose_accumulator_shift_in(wide::E_RANGE, ranges, self.options.headroom),
            limbs: 2,
        }
    }

    /// Quantises `o` or `down`, whose output is the clipped accumulator `t^`, and the addition of
    /// that output to the residual stream.
    fn quantise_branch(
        &mut self,
        tensor: &str,
        folded: &FoldedLinear,
        stage: Stage,
        norm: Option<&[f32]>,
    ) -> Result<(Accumulated, Branch, Matrix), QuantiseError> {
        let spec = self.choose_accumulator(folded, &self.stats.ranges(stage));
        let e = spec.e;
        let quantise_rows = |unit: f64| {
            let unit = unit * 2f64.powi(i32::from(e));
            if spec.limbs == 1 {
                return super::super::layer::round_branch_rows(
                    folded,
                    e,
                    unit,
                    &BRANCH_INPUT_RANGE,
                );
            }
            let mult = super::super::layer::finest_multipliers(folded, unit);
            let data = folded.round(|n| f64::from(mult[n]) / unit);
            (mult, data)
        };
        let stream = 2f64.powi(self.stream_scale_log);
        let (branch, data) = match norm {
            None => {
                let (mult, data) = quantise_rows(stream);
                (
                    Branch {
                        norm: None,
                        shift: 1,
                        mult,
                    },
                    data,
                )
            }
            Some(gain) => {
                // The norm cancels the scale of its input, so give 22 bits to the full range of the
                // largest channel.
                let shift = BRANCH_NORM_SHIFT;
                let peak = folded.step.iter().copied().fold(1e-12, f64::max)
                    * 2f64.powi(15 + i32::from(e));
                let fraction = BRANCH_NORM_BITS - libm::log2(peak).ceil() as i32;
                let (mult, data) = quantise_rows(2f64.powi(fraction + i32::from(shift)));
                let eps = (self.config.norm_eps * gain.len() as f64 * 2f64.powi(2 * fraction))
                    .round() as u64;
                let spec = NormSpec {
                    eps: eps.clamp(bounds::NORM_EPS_MIN, bounds::NORM_EPS_MAX),
                };
                let unit = norm_unit(gain.len()) * stream;
                let gain = gain
                    .iter()
                    .map(|&g| (f64::from(g) * unit).round().clamp(-32_000.0, 32_000.0) as i32)
                    .collect();
                (
                    Branch {
                        norm: Some(BranchNorm {
                            shift,
                            mult,
                            norm: spec,
                        }),
                        shift: 1,
                        mult: gain,
                    },
                    data,
                )
            }
        };
        self.record_scale(tensor, Some(e), None, self.stream_scale_log);
        let matrix = Matrix {
            name: tensor.into(),
            inputs: folded.inputs,
            outputs: folded.outputs(),
            data,
            high: Vec::new(),
        };
        Ok((spec, branch, matrix))
    }
}

/// Range of the inputs of `o` and `down`.
const BRANCH_INPUT_RANGE: RangeInclusive<i64> = -32_768..=32_767;

/// Bits dropped when rescaling the input of a branch's own norm.
const BRANCH_NORM_SHIFT: u8 = 4;

/// The quantised feed-forward block, up to the input of `down`.
struct GatedProduct {
    activation: Vec<i16>,
    up: Stop,
    product: Stop,
    /// Real value of one unit of the gated product, per channel.
    units: Vec<f64>,
    matrix: Matrix,
}

/// Rounds the weights at the chosen scales, and corrects the biases for the mean rounding error.
fn round_weights(
    tensor: &str,
    folded: &FoldedLinear,
    e: u8,
    k: u8,
    limit: i64,
    RowScales { m, mut b }: RowScales,
    scale: &(dyn Fn(usize) -> f64 + Sync),
) -> (Requant, Matrix) {
    let unit = 2f64.powi(-i32::from(e) - i32::from(k));
    let step = |n: usize| f64::from(m[n]) * unit / scale(n);
    let data = folded.round(step);
    folded.correct_biases(
        &mut b,
        &m,
        limit,
        &folded.mean_rounding_error(&data, step),
        |n| scale(n) * 2f64.powi(i32::from(k)),
    );
    let matrix = Matrix {
        name: tensor.into(),
        inputs: folded.inputs,
        outputs: folded.outputs(),
        data,
        high: Vec::new(),
    };
    (
        Requant {
            e,
            k,
            m,
            b,
            lo: 0,
            hi: 0,
        },
        matrix,
    )
}

/// Sets the rotation's `limit` to the tightest bound that holds for its outputs.
fn with_limit(mut rotated: Rotated) -> Rotated {
    let limit = rotary::rotation_bounds(&rotated)
        .pairs
        .into_iter()
        .max()
        .unwrap_or(0);
    rotated.limit = i32::try_from(limit).unwrap_or(i32::MAX);
    rotated
}

/// Splits a matrix into `parts` equal matrices: along its inputs if `by_input` is set, otherwise
/// along its outputs.
fn split_matrix(matrix: &Matrix, parts: usize, by_input: bool) -> Vec<Matrix> {
    (0..parts)
        .map(|p| {
            let name = format!("{}.{p}", matrix.name);
            if by_input {
                let inputs = matrix.inputs / parts;
                let data = (0..matrix.outputs)
                    .flat_map(|n| &matrix.row(n)[p * inputs..(p + 1) * inputs])
                    .copied()
                    .collect();
                Matrix {
                    name,
                    inputs,
                    outputs: matrix.outputs,
                    data,
                    high: Vec::new(),
                }
            } else {
                let outputs = matrix.outputs / parts;
                let data = matrix.data
                    [p * outputs * matrix.inputs..(p + 1) * outputs * matrix.inputs]
                    .to_vec();
                Matrix {
                    name,
                    inputs: matrix.inputs,
                    outputs,
                    data,
                    high: Vec::new(),
                }
            }
        })
        .collect()
}
