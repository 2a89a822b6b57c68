//! Quantises the feed-forward block of an int16 decoder: the gate and up projections, the
//! activation table, and the down projection into the residual stream.
//!
//! A scale is the factor by which real weights are multiplied before rounding, and a unit is the
//! real value of the integer 1. `READER_TOP` is the accumulator limit of a projection that follows
//! a norm. The down projection is a branch, which means that it adds to the residual stream. Its
//! inputs are split into a low and a high limb, and an encoding gives their unit and the allowed
//! widths of the low limb. A stream format is the residual stream's bit width and number of
//! fractional bits.

mod search;

use super::super::QuantiseError;
use super::LayerContext;
use super::activation::{ActivationCurve, HALF_TABLE};
use super::block_feedback::BlockFeedback;
use super::folded::{FoldedMatrix, finest_scale, output_bounds, round_biases};
use super::normed_projection::{NormedProjection, centre};
use super::stream::{
    Branch, BranchStats, InputBounds, InputEncoding, StreamFormat, StreamFormatSet,
};
use crate::check::int16::blocks::block_lengths;
use crate::weights::{MAX_INT16_WEIGHT, Matrix};
use obelysk_protocol::circuit::descriptor::ResidualProjection;
use obelysk_protocol::circuit::int16::READER_TOP;

/// Maximum number of bits by which an ungated activation table is finer than its input. Entries
/// have 21 bits, and differences between neighbours have 8.
const MAX_EXTRA_TABLE_BITS: i32 = 5;
/// Allowed numbers of bits dropped from the gated product.
pub(super) const PRODUCT_SHIFTS: std::ops::RangeInclusive<u8> = 1..=14;
/// Minimum number of the gated product's bits covered by its shift and its low limb together,
/// because the high limb has 16 bits.
pub(super) const MIN_PRODUCT_LOW_BITS: u8 = 15;
/// Minimum ratio of a clamped table's limit to the largest activation observed in calibration.
const CLAMP_HEADROOM: f64 = 4.0;
/// Number of table units per octave that refined rounding tries. They let the down projection's
/// scale approach its bound.
pub(super) const UNITS_PER_OCTAVE: u8 = 4;
/// Accumulator limit of experts with biases, which are rounded to `2^15` and stored as weights.
const BIASED_EXPERT_TOP: i64 = (MAX_INT16_WEIGHT as i64) << 15;

/// The choices that a block must respect, because another block uses the same activation table.
#[derive(Clone, Copy)]
pub(super) struct SharedTable {
    /// The finest scale of the gate that suits the other block.
    pub max_gate_scale: f64,
    /// The table's limit, if the other block has chosen it.
    pub clamp: Option<f64>,
    /// The real value of one unit of an entry, likewise.
    pub unit: Option<f64>,
}

impl SharedTable {
    /// Leaves every choice to the block.
    pub(crate) const NONE: Self = Self {
        max_gate_scale: f64::INFINITY,
        clamp: None,
        unit: None,
    };
}

/// The quantised feed-forward block.
pub(super) struct FeedForward {
    pub gate_bias: Vec<i32>,
    pub activation: Vec<i32>,
    /// Number of bits dropped from the gated product, or `None` if the block is not gated.
    pub product_shift: Option<u8>,
    pub down: ResidualProjection,
    /// The gate matrix, the up matrix if the block is gated, and the down matrix.
    pub matrices: Vec<Matrix>,
    /// The experts' gate and up biases, in the units of the projections' outputs.
    pub expert_biases: Option<[Vec<i16>; 2]>,
    /// The limits of the up projection's output.
    pub up_clamp: Option<[i16; 2]>,
    /// The choices with which another block gets the same `activation`.
    pub table: SharedTable,
}

/// One way to quantise the block: an activation curve with the matching down projection.
struct Candidate<'a> {
    curve: ActivationCurve,
    /// The limit of the curve's magnitude.
    clamp: f64,
    /// The down projection, or that of each expert.
    branches: Vec<Branch<'a>>,
    stats: BranchStats,
    encodings: Vec<InputEncoding>,
    /// For each encoding, the table that produces it.
    tables: Vec<TableFormat>,
}

/// The format of the activation table.
#[derive(Clone, Copy)]
struct TableFormat {
    /// Real value of one unit of an entry.
    unit: f64,
    /// Number of bits dropped from an entry's product with the up projection, if there is one.
    product_shift: Option<u8>,
}

/// The up projection of a gated block, before rounding.
struct UpProjection<'a> {
    projection: NormedProjection<'a>,
    scale: f64,
    /// Real value of one unit of an output.
    unit: f64,
    /// Ratio of `unit` to the finest possible one.
    coarsening: f64,
    /// A bound on each output, or on the length of its block, in these units.
    bounds: Vec<f64>,
    clamp: Option<[i16; 2]>,
}

/// A feed-forward block with its scales, before rounding.
struct FloatBlock<'a> {
    gate: NormedProjection<'a>,
    /// Scale of the gate's weights, in accumulator units per real unit.
    gate_scale: f64,
    /// The up projection, if the block is gated.
    up: Option<UpProjection<'a>>,
    /// One candidate with the full activation, and one with the activation clamped well above the
    /// observed maximum.
    candidates: [Candidate<'a>; 2],
}

impl LayerContext<'_> {
    /// Chooses the scales of the gate and up projections, and builds both candidates. The up
    /// projection is `up_coarsening` times coarser than it could be.
    fn prepare_feed_forward(&self, up_coarsening: f64) -> FloatBlock<'_> {
        let float_layer = self.float_layer;
        let norm = (
            &self.float_layer.ffn_norm[..],
            self.float_layer.ffn_norm_bias.as_deref(),
        );
        // The rows of all experts share one scale. The router's rows follow them.
        let gate_rows = self.config.ffn * self.config.experts().map_or(1, |experts| experts.count);
        let biases = float_layer.expert_biases(self.config);
        let limit = if biases.is_some() {
            BIASED_EXPERT_TOP
        } else {
            READER_TOP
        };
        let dense_bias = float_layer
            .gate_bias
            .as_deref()
            .filter(|_| self.config.experts().is_none());
        let gate = NormedProjection::new(
            &float_layer.gate[..gate_rows * self.config.width],
            biases.map(|biases| biases.gate).or(dense_bias),
            norm,
        );
        let up = self.config.gated.then(|| {
            let bias = biases.map(|biases| biases.up);
            self.prepare_up(
                NormedProjection::new(&float_layer.up, bias, norm),
                limit,
                up_coarsening,
            )
        });
        let finest = finest_scale(&gate.matrix, &gate.bias, limit);
        // The activation table is public and reveals this scale.
        let gate_scale = self.publishable_scale(finest.min(self.shared_table.max_gate_scale));
        // The gate's output is its accumulator divided by `2^15`, which equals `HALF_TABLE`.
        let unit = f64::from(HALF_TABLE) / gate_scale;
        let gate_bounds = output_bounds(&gate.matrix, &gate.bias, gate_scale);
        let build = |clamp: f64| self.build_candidate(unit, &gate_bounds, up.as_ref(), clamp);
        // If worst cases that no real text approaches cost too much precision, the table is clamped
        // well above the observed maximum.
        let least = CLAMP_HEADROOM * self.max_activation.max(unit);
        let clamp = if self.config.clamped_swiglu().is_some() {
            // The model has its own clamp, from which inference could not tell a lower one.
            f64::INFINITY
        } else if self.is_refined {
            1.0 / self.publishable_scale(1.0 / least)
        } else {
            2f64.powi(libm::ilogb(least) + 1)
        };
        FloatBlock {
            candidates: [build(f64::INFINITY), build(clamp)],
            gate,
            gate_scale,
            up,
        }
    }

    /// Chooses a scale that is `coarsening` times below the finest one at which the up projection's
    /// accumulators are at most `limit`.
    fn prepare_up<'a>(
        &self,
        projection: NormedProjection<'a>,
        limit: i64,
        coarsening: f64,
    ) -> UpProjection<'a> {
        let matrix = &projection.matrix;
        let scale = finest_scale(matrix, &projection.bias, limit) / coarsening;
        let unit = f64::from(HALF_TABLE) / scale;
        let mut bounds = if self.bounds_by_block {
            let lengths = block_lengths(&matrix.round("up", scale, matrix.outputs()));
            lengths.into_iter().map(|length| length as f64).collect()
        } else {
            output_bounds(matrix, &projection.bias, scale)
        };
        // The conversion saturates at limits that no output can reach.
        let to_units = |limit: f64| (limit / unit).round_ties_even() as i16;
        let clamp = self
            .config
            .clamped_swiglu()
            .map(|swiglu| swiglu.up_range().map(to_units));
        if let Some([min, max]) = clamp.map(|limits| limits.map(f64::from)) {
            for bound in &mut bounds {
                *bound = bound.max(min).max(-max).min(max.max(-min));
            }
        }
        UpProjection {
            projection,
            scale,
            unit,
            coarsening,
            bounds,
            clamp,
        }
    }

    /// Returns the residual stream formats for which the down projection can be quantised.
    pub(crate) fn feed_forward_formats(&self) -> StreamFormatSet {
        let [full, clamped] = self
            .prepare_feed_forward(1.0)
            .candidates
            .map(|candidate| candidate.stats.supported_formats(&candidate.encodings));
        StreamFormatSet(full.0 | clamped.0)
    }

    /// Quantises the block for the given residual stream format, with the better of the two
    /// candidates.
    pub(crate) fn quantise_feed_forward(
        &self,
        stream: StreamFormat,
    ) -> Result<FeedForward, QuantiseError> {
        let mut block = self.prepare_feed_forward(1.0);
        if self.is_extended {
            block = self.with_coarser_up(&block, stream).unwrap_or(block);
        }
        let (index, params) = self
            .choose_candidate(&block, stream)
            .ok_or_else(|| self.scale_error("down"))?;
        let FloatBlock {
            gate,
            gate_scale,
            up,
            candidates,
        } = block;
        let candidate = &candidates[index];
        let table = candidate.tables[params.encoding_index];
        let up = up.as_ref();
        let round = |name: &str, matrix: &FoldedMatrix<'_>, scale: f64| {
            let rounded = matrix.round(name, scale, matrix.outputs());
            self.stack_experts(vec![rounded], self.config.ffn)
        };
        let mut matrices = vec![round("gate", &gate.matrix, gate_scale)];
        matrices.extend(up.map(|up| round("up", &up.projection.matrix, up.scale)));
        let down = candidate
            .branches
            .iter()
            .map(|branch| branch.round(&params));
        matrices.push(self.stack_experts(down.collect(), self.config.width));
        let in_output_units = |bias: &[f64], scale: f64| {
            let factor = scale / f64::from(HALF_TABLE);
            bias.iter()
                .map(|b| (b * factor).round_ties_even() as i16)
                .collect()
        };
        let expert_biases = up.filter(|up| !up.projection.bias.is_empty()).map(|up| {
            [
                in_output_units(&gate.bias, gate_scale),
                in_output_units(&up.projection.bias, up.scale),
            ]
        });
        Ok(FeedForward {
            gate_bias: if expert_biases.is_some() {
                Vec::new()
            } else {
                round_biases(&gate.bias, gate_scale)
            },
            expert_biases,
            up_clamp: up.and_then(|up| up.clamp),
            activation: candidate.curve.table(table.unit),
            table: SharedTable {
                max_gate_scale: gate_scale,
                clamp: Some(candidate.clamp),
                unit: Some(table.unit),
            },
            product_shift: table.product_shift,
            down: params.spec,
            matrices,
        })
    }

    /// Builds the candidate whose activation is limited to `clamp`. `unit` is the real value of one
    /// step of the gate.
    fn build_candidate(
        &self,
        unit: f64,
        gate_bounds: &[f64],
        up: Option<&UpProjection<'_>>,
        clamp: f64,
    ) -> Candidate<'_> {
        let clamp = self.shared_table.clamp.unwrap_or(clamp);
        let curve = ActivationCurve::new(self.config, unit, clamp);
        let mut bounds: Vec<f64> = gate_bounds.iter().map(|&y| curve.max_within(y)).collect();
        if let Some(up) = up {
            for (bound, up_bound) in bounds.iter_mut().zip(&up.bounds) {
                *bound = (*bound + unit) * up_bound * up.unit;
            }
        }
        let tables = self.table_formats(&curve, unit);
        let encodings = tables
            .iter()
            .map(|&table| self.encoding(table, unit, up, 1.0))
            .collect();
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
            clamp,
            branches,
            stats,
            encodings,
            tables,
        }
    }

    /// Lists the possible formats of the table, for a gate whose output has `gate_unit`.
    fn table_formats(&self, curve: &ActivationCurve, gate_unit: f64) -> Vec<TableFormat> {
        if !self.config.gated {
            let format = |bits: i32| TableFormat {
                unit: gate_unit * 2f64.powi(-bits),
                product_shift: None,
            };
            return (0..=MAX_EXTRA_TABLE_BITS).map(format).collect();
        }
        let with_shifts = |unit: f64| {
            PRODUCT_SHIFTS.map(move |shift| TableFormat {
                unit,
                product_shift: Some(shift),
            })
        };
        if let Some(unit) = self.shared_table.unit {
            return with_shifts(unit).collect();
        }
        if !self.is_refined {
            return with_shifts(gate_unit).collect();
        }
        let finest = curve.finest_gated_unit(gate_unit);
        (0..UNITS_PER_OCTAVE)
            .map(|step| finest * libm::exp2(f64::from(step) / f64::from(UNITS_PER_OCTAVE)))
            .flat_map(with_shifts)
            .collect()
    }

    /// Returns the encoding of the down projection's inputs that a table gives, if the unit of
    /// `up` is multiplied by `up_factor`.
    fn encoding(
        &self,
        table: TableFormat,
        gate_unit: f64,
        up: Option<&UpProjection<'_>>,
        up_factor: f64,
    ) -> InputEncoding {
        let Some((up, shift)) = up.zip(table.product_shift) else {
            return InputEncoding {
                unit: table.unit,
                earlier_unit: 0.0,
                low_limb_bits: (5, 12),
                extra_bits: 0,
            };
        };
        // An entry's rounding error is multiplied by the up projection, which is typically
        // `sqrt(width)` times below its bound, and by the expert's weight.
        let slots = self.config.experts().map_or(1, |experts| experts.active);
        let up_bound = f64::from(HALF_TABLE) * up.unit / up.coarsening;
        let typical_up = up_bound / (self.config.width as f64).sqrt() / slots as f64;
        InputEncoding {
            unit: table.unit * up.unit * up_factor * 2f64.powi(shift.into()),
            earlier_unit: if self.is_extended {
                // The up projection is rounded twice, in its weights and its output, and multiplied
                // by an activation of about half the gate.
                let up_step = gate_unit * up.coarsening * up_factor;
                (table.unit.powi(2) + up_step.powi(2) / 2.0).sqrt() * typical_up
            } else if self.is_refined {
                table.unit * typical_up
            } else {
                0.0
            },
            low_limb_bits: (MIN_PRODUCT_LOW_BITS.saturating_sub(shift).max(5), 12),
            extra_bits: 0,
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
            vec![1.0; self.config.ffn],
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
            output_gains: float_layer.post_ffn_norm.as_deref(),
            feedback: self
                .observed
                .down_feedback
                .get(expert)
                .unwrap_or(const { &BlockFeedback::none() }),
            has_one_witness: self.descriptor.has_one_witness(),
        }
    }
}
