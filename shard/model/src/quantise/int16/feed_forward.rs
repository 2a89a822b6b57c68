//! Quantises the feed-forward block of an int16 decoder: the gate and up projections, the
//! activation table, and the down projection into the residual stream.
//!
//! A scale is the factor by which real weights are multiplied before rounding, and a unit is the
//! real value of the integer 1. `READER_TOP` is the accumulator limit of a projection that follows
//! a norm. The down projection is a branch, which means that it adds to the residual stream. Its
//! inputs are split into a low and a high limb, and an encoding gives their unit and the allowed
//! widths of the low limb. A stream format is the residual stream's bit width and number of
//! fractional bits.

use super::super::QuantiseError;
use super::LayerContext;
use super::block_feedback::BlockFeedback;
use super::folded::{FoldedMatrix, finest_scale, output_bounds, round_biases};
use super::normed_projection::{NormedProjection, centre};
use super::stream::{
    Branch, BranchParams, BranchStats, InputBounds, InputEncoding, StreamFormat, StreamFormatSet,
};
use crate::check::int16::blocks::block_lengths;
use crate::import::HiddenAct;
use crate::tables::{gelu, gelu_tanh, silu};
use crate::weights::Matrix;
use obelysk_protocol::circuit::descriptor::ResidualProjection;
use obelysk_protocol::circuit::int16::READER_TOP;

/// Number of activation table entries on each side of zero.
const HALF_TABLE: i32 = 1 << 15;
/// Maximum number of bits by which an ungated activation table is finer than its input. Entries
/// have 21 bits, and differences between neighbours have 8.
const MAX_EXTRA_TABLE_BITS: i32 = 5;
/// Allowed numbers of bits dropped from the gated product.
const PRODUCT_SHIFTS: std::ops::RangeInclusive<u8> = 1..=14;
/// Minimum number of the gated product's bits covered by its shift and its low limb together,
/// because the high limb has 16 bits.
const MIN_PRODUCT_LOW_BITS: u8 = 15;
/// Minimum ratio of a clamped table's limit to the largest activation observed in calibration.
const CLAMP_HEADROOM: f64 = 4.0;
/// Factor by which a clamped table must lower the expected squared error to be chosen.
const MIN_CLAMP_GAIN: f64 = 4.0;

/// The quantised feed-forward block.
pub(super) struct FeedForward {
    pub gate_bias: Vec<i32>,
    pub activation: Vec<i32>,
    /// Number of bits dropped from the gated product, or `None` if the block is not gated.
    pub product_shift: Option<u8>,
    pub down: ResidualProjection,
    /// The gate matrix, the up matrix if the block is gated, and the down matrix.
    pub matrices: Vec<Matrix>,
}

/// The real-valued activation at every table entry, with bounds on its magnitude.
struct ActivationCurve {
    values: Vec<f64>,
    /// For each distance from zero, the largest magnitude of the activation within that distance.
    max_magnitudes: Vec<f64>,
}

impl ActivationCurve {
    /// Evaluates the activation at input steps of `unit`, limiting its magnitude to `clamp`.
    fn new(kind: HiddenAct, unit: f64, clamp: f64) -> Self {
        let activation = match kind {
            HiddenAct::Gelu => gelu,
            HiddenAct::GeluTanh => gelu_tanh,
            HiddenAct::Silu => silu,
        };
        let values: Vec<f64> = (-HALF_TABLE..HALF_TABLE)
            .map(|y| activation(f64::from(y) * unit).clamp(-clamp, clamp))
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
    fn max_within(&self, distance: f64) -> f64 {
        self.max_magnitudes[(distance.ceil() as usize).min(HALF_TABLE as usize)]
    }

    /// Rounds the curve to an integer table in which one step has the real value `unit`.
    fn table(&self, unit: f64) -> Vec<i32> {
        self.values
            .iter()
            .map(|v| (v / unit).round_ties_even() as i32)
            .collect()
    }
}

/// One way to quantise the block: an activation curve with the matching down projection.
struct Candidate<'a> {
    curve: ActivationCurve,
    /// The down projection, or that of each expert.
    branches: Vec<Branch<'a>>,
    stats: BranchStats,
    encodings: Vec<InputEncoding>,
}

/// A feed-forward block with its scales, before rounding.
struct FloatBlock<'a> {
    gate: NormedProjection<'a>,
    /// Scale of the gate's weights, in accumulator units per real unit.
    gate_scale: f64,
    /// The up projection and its scale, if the block is gated.
    up: Option<(FoldedMatrix<'a>, f64)>,
    /// One candidate with the full activation, and one with the activation clamped well above the
    /// observed maximum.
    candidates: [Candidate<'a>; 2],
}

impl LayerContext<'_> {
    /// Chooses the scales of the gate and up projections, and builds both candidates.
    fn prepare_feed_forward(&self) -> FloatBlock<'_> {
        let float_layer = self.float_layer;
        let norm = (
            &self.float_layer.ffn_norm[..],
            self.float_layer.ffn_norm_bias.as_deref(),
        );
        // The rows of all experts share one scale. The router's rows follow them.
        let gate_rows = self.config.ffn * self.config.experts().map_or(1, |experts| experts.count);
        let gate = NormedProjection::new(
            self.config,
            &float_layer.gate[..gate_rows * self.config.width],
            float_layer.gate_bias.as_deref(),
            norm,
        );
        let up = self
            .config
            .gated
            .then(|| NormedProjection::new(self.config, &float_layer.up, None, norm).matrix);
        // The activation table is public and reveals this scale.
        let gate_scale = self.publishable_scale(finest_scale(&gate.matrix, &gate.bias, READER_TOP));
        // The gate's output is its accumulator divided by `2^15`, which equals `HALF_TABLE`.
        let unit = f64::from(HALF_TABLE) / gate_scale;
        let gate_bounds = output_bounds(&gate.matrix, &gate.bias, gate_scale);
        let up = up.map(|m| {
            let up_scale = finest_scale(&m, &[], READER_TOP);
            (m, up_scale)
        });
        let bounds = up.as_ref().map(|(m, up_scale)| {
            let bounds = if self.bounds_by_block {
                let lengths = block_lengths(&m.round("up", *up_scale, m.outputs()));
                lengths.into_iter().map(|length| length as f64).collect()
            } else {
                output_bounds(m, &[], *up_scale)
            };
            (bounds, f64::from(HALF_TABLE) / up_scale)
        });
        let build = |clamp: f64| {
            self.build_candidate(
                unit,
                &gate_bounds,
                bounds.as_ref().map(|(bounds, unit)| (&bounds[..], *unit)),
                clamp,
            )
        };
        // If worst cases that no real text approaches cost too much precision, the table is clamped
        // well above the observed maximum.
        let clamp = 2f64.powi(libm::ilogb(CLAMP_HEADROOM * self.max_activation.max(unit)) + 1);
        FloatBlock {
            candidates: [build(f64::INFINITY), build(clamp)],
            gate,
            gate_scale,
            up,
        }
    }

    /// Returns the residual stream formats for which the down projection can be quantised.
    pub fn feed_forward_formats(&self) -> StreamFormatSet {
        let [full, clamped] = self
            .prepare_feed_forward()
            .candidates
            .map(|candidate| candidate.stats.supported_formats(&candidate.encodings));
        StreamFormatSet(full.0 | clamped.0)
    }

    /// Quantises the block for the given residual stream format, with the better of the two
    /// candidates.
    pub fn quantise_feed_forward(
        &self,
        stream: StreamFormat,
    ) -> Result<FeedForward, QuantiseError> {
        let FloatBlock {
            gate,
            gate_scale,
            up,
            candidates,
        } = self.prepare_feed_forward();
        let best: Option<(BranchParams, Candidate<'_>)> = match candidates.map(|candidate| {
            Some((
                candidate.stats.choose(stream, &candidate.encodings)?,
                candidate,
            ))
        }) {
            [Some(full), Some(clamped)] => {
                Some(if full.0.error > MIN_CLAMP_GAIN * clamped.0.error {
                    clamped
                } else {
                    full
                })
            }
            [full, clamped] => full.or(clamped),
        };
        let (params, candidate) = best.ok_or_else(|| self.scale_error("down"))?;
        let (table_unit, product_shift) = match &up {
            None => (candidate.encodings[params.encoding_index].unit, None),
            Some(_) => (
                f64::from(HALF_TABLE) / gate_scale,
                Some(*PRODUCT_SHIFTS.start() + params.encoding_index as u8),
            ),
        };
        let round = |name: &str, matrix: &FoldedMatrix<'_>, scale: f64| {
            let rounded = matrix.round(name, scale, matrix.outputs());
            self.stack_experts(vec![rounded], self.config.ffn)
        };
        let mut matrices = vec![round("gate", &gate.matrix, gate_scale)];
        matrices.extend(up.map(|(matrix, up_scale)| round("up", &matrix, up_scale)));
        let down = candidate
            .branches
            .iter()
            .map(|branch| branch.round(&params));
        matrices.push(self.stack_experts(down.collect(), self.config.width));
        Ok(FeedForward {
            gate_bias: round_biases(&gate.bias, gate_scale),
            activation: candidate.curve.table(table_unit),
            product_shift,
            down: params.spec,
            matrices,
        })
    }

    /// Builds the candidate whose activation is limited to `clamp`. `unit` is the real value of one
    /// step of the gate, and `up` holds the up projection's output bounds and unit.
    fn build_candidate(
        &self,
        unit: f64,
        gate_bounds: &[f64],
        up: Option<(&[f64], f64)>,
        clamp: f64,
    ) -> Candidate<'_> {
        let curve = ActivationCurve::new(self.config.activation, unit, clamp);
        let (bounds, encodings): (Vec<f64>, Vec<InputEncoding>) = match up {
            None => {
                let ungated_encoding = |bits: i32| InputEncoding {
                    unit: unit * 2f64.powi(-bits),
                    // The low limb may have 5 to 12 bits.
                    low_limb_bits: (5, 12),
                };
                (
                    gate_bounds.iter().map(|&y| curve.max_within(y)).collect(),
                    (0..=MAX_EXTRA_TABLE_BITS).map(ungated_encoding).collect(),
                )
            }
            Some((up_bounds, up_unit)) => {
                // `y` and `t` bound one channel's gate and up outputs, in their integer units.
                let product_bound =
                    |(&y, &t): (&f64, &f64)| (curve.max_within(y) + unit) * t * up_unit;
                let gated_encoding = |shift: u8| InputEncoding {
                    unit: unit * up_unit * 2f64.powi(shift.into()),
                    low_limb_bits: (MIN_PRODUCT_LOW_BITS.saturating_sub(shift).max(5), 12),
                };
                (
                    gate_bounds
                        .iter()
                        .zip(up_bounds)
                        .map(product_bound)
                        .collect(),
                    PRODUCT_SHIFTS.map(gated_encoding).collect(),
                )
            }
        };
        let branches: Vec<Branch<'_>> = bounds
            .chunks_exact(self.config.ffn)
            .enumerate()
            .map(|(expert, bounds)| self.down_branch(expert, bounds))
            .collect();
        let mut stats: Vec<BranchStats> = branches.iter().map(Branch::stats).collect();
        let stats = match self.config.experts() {
            Some(experts) => BranchStats::of_mixture(&stats, experts.active),
            None => stats.swap_remove(0),
        };
        Candidate {
            curve,
            branches,
            stats,
            encodings,
        }
    }

    /// Returns an expert's down projection, given the bounds on its inputs. A dense block is expert
    /// 0.
    fn down_branch(&self, expert: usize, bounds: &[f64]) -> Branch<'_> {
        let float_layer = self.float_layer;
        let size = self.config.width * self.config.ffn;
        let mut bias: Vec<f64> = float_layer
            .down_bias
            .iter()
            .flatten()
            .map(|&b| f64::from(b))
            .collect();
        bias.resize(self.descriptor.width as usize, 0.0);
        let mut matrix = FoldedMatrix::new(
            &float_layer.down[expert * size..][..size],
            vec![1.0; self.descriptor.ffn as usize],
        );
        if self.config.layer_norm {
            centre(&mut bias);
            matrix = matrix.centred();
        }
        Branch {
            name: "down",
            matrix,
            bias,
            input_bounds: if self.bounds_by_block {
                InputBounds::PerBlock(bounds.to_vec())
            } else {
                InputBounds::PerInput(bounds.to_vec())
            },
            feedback: self
                .down_feedback
                .get(expert)
                .unwrap_or(const { &BlockFeedback::none() }),
            has_one_witness: self.descriptor.has_one_witness(),
        }
    }
}
