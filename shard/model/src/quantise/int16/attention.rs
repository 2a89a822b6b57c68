//! Quantises the attention block of an int16 decoder: queries and keys, at scales that give a score
//! ten fractional bits, then values and the output projection into the residual stream.
//!
//! A scale is the factor by which real weights are multiplied before rounding, so a finer scale is
//! a larger number. A unit is the real value of the integer 1. A projection that follows a norm
//! sums its products in an accumulator, and drops 15 bits of it to get a 16-bit output, whose unit
//! is therefore `2^15 / scale`. `READER_TOP` is the largest accumulator magnitude that the circuit
//! of such a projection (a "reader" of the norm) accepts, and `NORM_L2` bounds the Euclidean length
//! of a norm's integer output.
//!
//! A branch is a projection whose output is added to the residual stream, here the output
//! projection `o`. A stream format is the residual stream's bit width and number of fractional
//! bits.

use super::super::{QuantiseError, norm_unit};
use super::folded::{FoldedMatrix, finest_scale, round_biases};
use super::normed_projection::{NormedProjection, centre};
use super::qk_norm::NORM_INPUT_UNIT;
use super::scores::{SCORE_FRACTION, ScoreFormat};
use super::stream::{Branch, InputBounds, InputEncoding, StreamFormat, StreamFormatSet};
use super::{LayerContext, integer_epsilon};
use crate::check::int16::latents::score_stretch;
use crate::check::int16::max_score_magnitude;
use crate::tables::NORM_L2;
use crate::weights::Matrix;
use obelysk_protocol::circuit::descriptor::{
    Int16Model, LayerFeatures, QkNorm, ResidualProjection,
};
use obelysk_protocol::circuit::int16::{READER_TOP, score_bound};

/// Maximum Euclidean length of a rotary pair (two channels that RoPE rotates together), in
/// accumulator units. It is `READER_TOP` less a margin of `2^18`, which is eight output units. The
/// margin covers the rounded cosines, which add one part in 8,000, and rounding, which adds two
/// units.
const MAX_PAIR_LENGTH: i64 = READER_TOP - (1 << 18);
/// Maximum number of bits by which values may be coarser than necessary, so that the output
/// projection's weights can be finer.
const MAX_VALUE_COARSENING: i32 = 6;

/// The attention output enters the output projection as two limbs, its low bits and its remaining
/// high bits, which are multiplied separately. This is the number of low bits.
const LOW_LIMB_BITS: u8 = 8;
/// The share of the values' rounding step that is assumed to remain in their weighted average.
const AVERAGED_VALUE_ERROR: f64 = 0.5;

/// The quantised query and key projections, with the format of their scores.
pub(super) struct QueryKey {
    /// The query matrix, then the key matrix.
    pub matrices: [Matrix; 2],
    /// Their biases in accumulator units, each empty if it is all zero.
    pub biases: [Vec<i32>; 2],
    pub scores: ScoreFormat,
    pub norm: Option<QkNorm>,
    /// The gain matrices of `norm`.
    pub gains: Vec<Matrix>,
}

/// The quantised value and output projections.
pub(super) struct ValueOutput {
    /// The value matrix, then the output projection's matrix.
    pub matrices: [Matrix; 2],
    /// The output projection's limb width, shift and bias.
    pub o: ResidualProjection,
    /// The values' biases, unless they are folded into those of `o`.
    pub v_bias: Vec<i32>,
    /// See [`LayerFeatures::mix_fraction`].
    pub mix_fraction: u8,
    /// See [`LayerFeatures::value_norm`].
    pub value_norm: Option<u64>,
}

/// Returns the checkpoint's channel index for every position in proof order, the layout that the
/// circuits use. That layout splits each of the `heads` heads into parts of `2^part_log` channels.
pub(super) fn proof_order(descriptor: &Int16Model, heads: u32, part_log: usize) -> Vec<usize> {
    let order = descriptor.order();
    let heads = heads as usize;
    let dim = descriptor.head_dim as usize;
    let kv_heads = order.kv_heads as usize;
    let group = heads / order.kv_heads as usize;
    let mut out = vec![0; heads * dim];
    for head in 0..heads {
        for c in 0..dim {
            // Proof order numbers a head as `index_in_group * kv_heads + kv_head`, where a group is
            // the heads that share a KV head. The checkpoint numbers it as
            // `kv_head * group + index_in_group`.
            out[order.proof_index(part_log, heads, head, c)] =
                (head % kv_heads * group + head / kv_heads) * dim + c;
        }
    }
    out
}

impl LayerContext<'_> {
    /// Quantises queries and keys at the finest scales for which scores provably stay within their
    /// range.
    pub(crate) fn quantise_query_key(&self) -> Result<QueryKey, QuantiseError> {
        let descriptor = self.descriptor;
        let float_layer = self.float_layer;

        let projection = |weight, bias: &Option<Vec<f32>>, heads| {
            self.head_projection(weight, bias.as_deref())
                .permuted(&proof_order(descriptor, heads, descriptor.qk_part_log()))
        };
        let q = projection(&float_layer.q, &float_layer.q_bias, descriptor.heads);
        let mut k = projection(&float_layer.k, &float_layer.k_bias, descriptor.kv_heads);
        if let (Some(q_gains), Some(k_gains)) = (&float_layer.q_norm, &float_layer.k_norm) {
            return self.quantise_normed_query_key([q, k], [q_gains, k_gains]);
        }
        if !descriptor.rotates() && self.config.score_cap.is_none() && !self.config.has_sinks() {
            // Without RoPE, the key bias adds the same amount to all scores of a query, which does
            // not change the softmax.
            k.bias.clear();
        }
        let [finest_q, finest_k] = [(&q, descriptor.heads), (&k, descriptor.kv_heads)]
            .map(|(m, heads)| self.finest_qk_scale(m, heads));
        // `finest_unit` is the real value of one score unit at the finest scales of q and k. Each
        // of the two has dropped 15 accumulator bits, hence `2^30`.
        let finest_unit = self.score_factor() * 2f64.powi(30) / (finest_q * finest_k);
        // Try the most precise scores first, coarsening q and k equally to reach their unit. The
        // first format whose worst-case score is within the circuit's limit is taken.
        for scores in ScoreFormat::candidates(self.config) {
            if finest_unit > scores.unit {
                continue;
            }
            let coarsening = (scores.unit / finest_unit).sqrt();
            let [scale_q, scale_k] = [finest_q / coarsening, finest_k / coarsening];

            let biases = [
                round_biases(&q.bias, scale_q),
                round_biases(&k.bias, scale_k),
            ];
            let fits = |[q, k]: &[Matrix; 2]| {
                max_score_magnitude(descriptor, q, &biases[0], k, &biases[1])
                    * score_stretch(self.config.extras.latents.is_some())
                    <= score_bound(scores.shift) as f64
            };
            let scaled = [("q", &q.matrix, scale_q), ("k", &k.matrix, scale_k)];
            let nearest = scaled.map(|(name, m, scale)| m.round(name, scale, m.outputs()));
            if fits(&nearest) {
                // The bound on scores leaves these weights few bits.
                let matrices = (self.observed.query_key_feedback.as_ref())
                    .map(|feedback| {
                        scaled.map(|(name, m, scale)| {
                            m.round_reader(name, scale, m.outputs(), feedback)
                        })
                    })
                    .filter(fits)
                    .unwrap_or(nearest);
                return Ok(QueryKey {
                    matrices,
                    biases,
                    scores,
                    norm: None,
                    gains: Vec::new(),
                });
            }
        }
        Err(self.scale_error("q and k"))
    }

    /// Returns the attention sinks in proof order. The list is empty if the model has none.
    pub(crate) fn quantise_sinks(&self) -> Result<Vec<i32>, QuantiseError> {
        let sinks = self.float_layer.sinks(self.config);
        let kv_heads = self.config.kv_heads;
        let group = self.config.heads / kv_heads;
        let round = |head: usize| {
            let sink = f64::from(sinks[head % kv_heads * group + head / kv_heads]);
            let rounded = (sink * 2f64.powi(SCORE_FRACTION)).round_ties_even();
            (rounded.abs() <= f64::from(LayerFeatures::MAX_SINK))
                .then_some(rounded as i32)
                .ok_or_else(|| self.scale_error("sinks"))
        };
        (0..sinks.len()).map(round).collect()
    }

    /// Returns the float model's constant factor on a score.
    pub(crate) fn score_factor(&self) -> f64 {
        self.config.rope_amplitude.powi(2) * self.config.attention_scale
    }

    /// Returns the finest scale at which queries or keys stay within 16 bits, both before and after
    /// rotation.
    fn finest_qk_scale(&self, projection: &NormedProjection<'_>, heads: u32) -> f64 {
        let descriptor = self.descriptor;
        let scale = finest_scale(&projection.matrix, &projection.bias, READER_TOP);
        if !descriptor.rotates() {
            return scale;
        }
        let heads = heads as usize;
        let half = descriptor.head_dim as usize / 2;
        let index = |head: usize, c: usize| {
            descriptor
                .order()
                .proof_index(descriptor.qk_part_log(), heads, head, c)
        };
        let pairs = (0..heads)
            .flat_map(|head| (0..half).map(move |c| [index(head, c), index(head, c + half)]));
        let max_pair_length = pairs.map(|[a, b]| {
            // `a` and `b` are the weight rows of the pair's two channels, and `aa`, `bb` and `ab`
            // are their dot products.
            let mut aa = 0f64;
            let mut bb = 0f64;
            let mut ab = 0f64;
            for (a, b) in projection.matrix.row(a).zip(projection.matrix.row(b)) {
                aa += a * a;
                bb += b * b;
                ab += a * b;
            }
            // The largest singular value of the two rows bounds the pair's length per unit of
            // input. It is the square root of the larger eigenvalue of `[[aa, ab], [ab, bb]]`.
            let singular_value =
                ((aa + bb) / 2.0 + (((aa - bb) / 2.0).powi(2) + ab * ab).sqrt()).sqrt();
            let bias = [a, b]
                .iter()
                .map(|&n| projection.bias.get(n).map_or(0.0, |b| b * b))
                .sum::<f64>()
                .sqrt();
            singular_value * NORM_L2 as f64 + bias
        });
        let max_pair_length = max_pair_length.fold(f64::MIN_POSITIVE, f64::max);
        // Leave room for rounding the weights. Half a unit on each of the `2 * width` weights adds
        // less than `sqrt(width)` to the singular value.
        let limit = MAX_PAIR_LENGTH as f64
            - ((projection.matrix.inputs() as f64).sqrt() + 1.0) * NORM_L2 as f64;
        scale.min(limit / max_pair_length)
    }

    /// Returns the value matrix, the output projection into the residual stream, and the candidate
    /// encodings of its input. An encoding is a unit and a limb width.
    fn prepare_value_output(&self) -> (NormedProjection<'_>, Branch<'_>, Vec<InputEncoding>) {
        let descriptor = self.descriptor;
        let float_layer = self.float_layer;
        let part_log = descriptor.order().part_log();
        let mut v = self.head_projection(&float_layer.v, float_layer.v_bias.as_deref());
        // With sinks, attention weights sum to less than one, so the values keep their biases.
        let folded = if self.config.has_sinks() {
            Vec::new()
        } else {
            std::mem::take(&mut v.bias)
        };
        let mut bias = self.output_bias(&folded);
        let v = v.permuted(&proof_order(descriptor, descriptor.kv_heads, part_log));
        let finest_v = finest_scale(&v.matrix, &v.bias, READER_TOP);
        let mut matrix = FoldedMatrix::new(
            &float_layer.o,
            vec![1.0; (descriptor.heads * descriptor.head_dim) as usize],
        )
        .with_columns(proof_order(descriptor, descriptor.heads, part_log));
        // LayerNorm is run as RMSNorm, so everything that is added to the residual stream must have
        // a mean of zero over the channels.
        if self.config.layer_norm {
            centre(&mut bias);
            matrix = matrix.centred();
        }
        // The registration check assumes that values use all 16 bits, whatever their scale.
        let branch = Branch {
            name: "o",
            matrix,
            bias,
            input_bounds: InputBounds::FullRange,
            output_gains: float_layer.post_attn_norm.as_deref(),
            feedback: &self.observed.o_feedback,
            has_one_witness: descriptor.has_one_witness(),
        };
        if self.config.extras.has_value_norm {
            return (
                v,
                branch,
                self.mix_encodings(norm_unit(self.config.head_dim)),
            );
        }
        // The unit of a 16-bit value is `2^15 / scale`.
        let encodings = (0..=MAX_VALUE_COARSENING)
            .flat_map(|bits| self.mix_encodings(32_768.0 / finest_v * 2f64.powi(bits)));
        (v, branch, encodings.collect())
    }

    /// Returns the possible encodings of attention's output, if the values have `value_unit`.
    fn mix_encodings(&self, value_unit: f64) -> Vec<InputEncoding> {
        if !self.is_extended {
            return vec![InputEncoding {
                unit: value_unit,
                earlier_unit: 0.0,
                low_limb_bits: (LOW_LIMB_BITS, LOW_LIMB_BITS),
                extra_bits: 0,
            }];
        }
        let encoding = |fraction: u8| InputEncoding {
            unit: value_unit / 2f64.powi(fraction.into()),
            earlier_unit: AVERAGED_VALUE_ERROR * value_unit,
            low_limb_bits: (
                LOW_LIMB_BITS,
                LOW_LIMB_BITS + LayerFeatures::MAX_MIX_FRACTION,
            ),
            extra_bits: fraction,
        };
        (1..=LayerFeatures::MAX_MIX_FRACTION)
            .map(encoding)
            .collect()
    }

    /// Returns the residual stream formats for which the output projection can be quantised.
    pub(crate) fn attention_formats(&self) -> StreamFormatSet {
        let (_, branch, encodings) = self.prepare_value_output();
        branch.stats().supported_formats(&encodings)
    }

    /// Quantises the value and output projections.
    pub(crate) fn quantise_value_output(
        &self,
        stream: StreamFormat,
    ) -> Result<ValueOutput, QuantiseError> {
        let (v, branch, encodings) = self.prepare_value_output();
        let params = branch
            .stats()
            .choose(stream, &encodings)
            .ok_or_else(|| self.scale_error("o"))?;
        let encoding = encodings[params.encoding_index];
        let unit = encoding.unit * 2f64.powi(encoding.extra_bits.into());
        // Convert the chosen unit back to a scale: `scale = 2^15 / unit`.
        let mut scale = 32_768.0 / unit;
        let mut value_norm = None;
        if self.config.extras.has_value_norm {
            // The norm sets the unit, and cancels the scale of its input.
            scale = self.publishable_scale(finest_scale(&v.matrix, &v.bias, READER_TOP));
            value_norm = Some(integer_epsilon(
                self.config.norm_eps,
                self.config.head_dim,
                scale / NORM_INPUT_UNIT,
            ));
        }
        let matrices = [
            v.matrix.round("v", scale, v.matrix.outputs()),
            branch.round(&params),
        ];
        Ok(ValueOutput {
            matrices,
            o: params.spec,
            v_bias: round_biases(&v.bias, scale),
            value_norm,
            mix_fraction: encoding.extra_bits,
        })
    }

    /// Returns the output projection's bias with the value bias, `bias`, folded in. Attention
    /// weights sum to one, so the value bias passes through attention unchanged.
    fn output_bias(&self, bias: &[f64]) -> Vec<f64> {
        let descriptor = self.descriptor;
        let float_layer = self.float_layer;
        let dim = descriptor.head_dim as usize;
        let group = descriptor.order().group();
        // Channel `c` of the attention output belongs to query head `c / dim`, which reads the
        // values of KV head `c / dim / group`.
        let value_bias = |c: usize| {
            bias.get(c / dim / group * dim + c % dim)
                .copied()
                .unwrap_or(0.0)
        };
        let value_bias: Vec<f64> = (0..(descriptor.heads * descriptor.head_dim) as usize)
            .map(value_bias)
            .collect();
        let o_bias = float_layer
            .o_bias
            .iter()
            .flatten()
            .copied()
            .chain(std::iter::repeat(0.0));
        let project = |row: &[f32]| {
            row.iter()
                .zip(&value_bias)
                .map(|(&w, v)| f64::from(w) * v)
                .sum::<f64>()
        };
        float_layer
            .o
            .chunks_exact(value_bias.len())
            .zip(o_bias)
            .map(|(row, o_bias)| project(row) + f64::from(o_bias))
            .collect()
    }
}
