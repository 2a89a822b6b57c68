//! Chooses the fixed-point format of an int16 decoder's residual stream, and the parameters of each
//! branch that is added to it: the attention output projection `o` or the feed-forward `down`. A
//! branch's input is split into a low limb of `a` bits and a high limb, and its sum is shifted
//! right by `t` bits. The input unit, `a` and `t` are chosen together.
//!
//! Three rounding errors add up: those of the inputs, the weights and the sum. Coarser inputs allow
//! finer weights. The best choice minimises the total expected error among the choices that pass
//! the registration check.

use super::block_feedback::BlockFeedback;
use super::folded::{FoldedMatrix, round_biases};
use crate::check::int16::blocks::product_bound;
use crate::weights::{MAX_INT16_WEIGHT, Matrix};
use obelysk_protocol::circuit::descriptor::ResidualProjection;
use obelysk_protocol::circuit::int16::{StreamBits, high_top, low_top};

/// Maximum sum of the residual stream's bit width and the shift `t`.
const MAX_BITS_PLUS_SHIFT: u8 = 28;
/// Allowed numbers of fractional bits of the residual stream.
const FRACTIONS: std::ops::RangeInclusive<i32> = 4..=24;
/// Allowed bit widths of the residual stream.
const BITS: std::ops::RangeInclusive<u8> = 24..=28;
/// Headroom of the residual stream above the largest value observed in calibration. The largest
/// values occur at the first token of a text, whichever token that is. Of 6,000 tokens from
/// SmolLM2's vocabulary, each run alone, none exceeded 1.1 times the observed maximum.
const HEADROOM: f64 = 2.0;
/// For an input of magnitude v, the high limb's magnitude is at most `v / 2^a` plus this.
const LIMB_SLACK: f64 = 2.0;
/// [`LIMB_SLACK`] for experts, whose inputs are also rounded when they are weighted.
const ROUTED_LIMB_SLACK: f64 = 2.25;
/// Magnitude of an input that uses all 16 bits.
const FULL_RANGE: f64 = 32_768.0;

/// Fixed-point format of the residual stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamFormat {
    /// Number of fractional bits F. One unit has the real value `2^-F`.
    pub fraction: i32,
    /// Total bit width R.
    pub bits: StreamBits,
}

/// A set of residual stream formats, with one bit per format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamFormatSet(pub u128);

impl StreamFormatSet {
    /// Returns the set of formats for which `predicate` is true.
    pub(crate) fn from_predicate(predicate: impl Fn(StreamFormat) -> bool) -> Self {
        Self(
            StreamFormat::all()
                .enumerate()
                .filter(|&(_, stream)| predicate(stream))
                .map(|(bit, _)| 1 << bit)
                .sum(),
        )
    }

    pub(crate) fn contains(self, stream: StreamFormat) -> bool {
        StreamFormat::all()
            .position(|other| other == stream)
            .is_some_and(|bit| self.0 >> bit & 1 == 1)
    }
}

impl StreamFormat {
    /// Returns all 105 formats, ordered by decreasing fractional bits and then by increasing width.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        FRACTIONS.rev().flat_map(|fraction| {
            BITS.map(move |bits| Self {
                fraction,
                bits: StreamBits(bits),
            })
        })
    }

    /// Returns the formats that can represent `max_stream_value` with headroom, and embedding
    /// entries up to `max_entry` in 16 bits, in the order of [`Self::all`]. A wider format allows
    /// larger branch outputs, but leaves fewer extra bits for the shift `t`.
    pub(crate) fn candidates(
        width: usize,
        max_stream_value: f64,
        max_entry: f64,
    ) -> impl Iterator<Item = Self> {
        let is_large_enough = move |&Self { fraction, bits }: &Self| {
            let unit = 2f64.powi(fraction);
            bits.fits(width)
                && max_stream_value * HEADROOM * unit < 2f64.powi(i32::from(bits.0) - 1)
                && max_entry * unit < f64::from(MAX_INT16_WEIGHT)
        };
        Self::all().filter(is_large_enough)
    }

    /// Like [`Self::candidates`], for values of `bits` bits that only a norm reads. It cancels their
    /// unit, so they may be as coarse as they must be.
    pub(crate) fn before_a_norm(bits: StreamBits, max_value: f64) -> impl Iterator<Item = Self> {
        let limit = (bits.modulus() / 2) as f64;
        (-FRACTIONS.end()..=*FRACTIONS.end())
            .rev()
            .filter(move |&fraction| max_value * HEADROOM * 2f64.powi(fraction) < limit)
            .map(move |fraction| Self { fraction, bits })
    }
}

/// Bounds on the magnitudes of a branch's inputs, as the registration check derives them.
pub(super) enum InputBounds {
    /// Every input may use all 16 bits, whatever its unit.
    FullRange,
    /// A real-valued bound for each input.
    PerInput(Vec<f64>),
    /// The real-valued reach of each input, as [`product_bound`] takes it.
    PerBlock(Vec<f64>),
}

/// A projection into the residual stream (`o` or `down`), before rounding.
pub(super) struct Branch<'a> {
    pub name: &'static str,
    pub matrix: FoldedMatrix<'a>,
    /// One bias per channel of the residual stream.
    pub bias: Vec<f64>,
    pub input_bounds: InputBounds,
    /// The gains of the norm that follows, if one does. They magnify each row's errors.
    pub output_gains: Option<&'a [f32]>,
    pub feedback: &'a BlockFeedback,
    /// Whether the model's circuits admit only one witness per input (format 3). They bound the low
    /// limb's accumulator more tightly.
    pub has_one_witness: bool,
}

/// A candidate fixed-point encoding of a branch's inputs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct InputEncoding {
    /// Real value of one unit.
    pub unit: f64,
    /// The step of an earlier rounding that depends on the encoding, as it shows in the inputs.
    pub earlier_unit: f64,
    /// Smallest and largest low limb width `a` allowed with this unit.
    pub low_limb_bits: (u8, u8),
    /// With [`InputBounds::FullRange`], the number of bits that inputs have beyond 16.
    pub extra_bits: u8,
}

/// A choice of quantisation parameters for a branch.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct BranchParams {
    /// Index of the chosen input encoding.
    pub encoding_index: usize,
    pub spec: ResidualProjection,
    /// Expected squared error per channel, in units of the residual stream.
    pub error: f64,
    /// Factor by which the weights are multiplied before rounding.
    scale: f64,
}

/// Statistics of one row of weights.
struct RowStats {
    /// The larger of the sum of the positive weights and the magnitude of the sum of the negative
    /// weights.
    max_one_sided_sum: f64,
    l1_norm: f64,
    /// Sum of each weight's magnitude times the real bound of its input.
    output_bound: f64,
    max_weight: f64,
    squared_norm: f64,
    bias: f64,
}

/// Statistics of a branch's weights and inputs, which do not depend on the residual stream's
/// format.
pub(super) struct BranchStats {
    rows: Vec<RowStats>,
    /// Mean of the rows' squared lengths, weighted by the squares of any gains.
    mean_squared_norm: f64,
    /// Sum of the inputs' real bounds.
    total_input_bound: f64,
    /// Whether every input may use all 16 bits, so that it has no real bound.
    is_full_range: bool,
    /// Number of inputs that add up in an accumulator.
    inputs: usize,
    /// The most by which roundings raise the magnitude of an input's high limb.
    limb_slack: f64,
    /// See [`BlockFeedback::residual_energy`].
    residual_energy: f64,
    has_one_witness: bool,
}

/// Enumerates every combination of input encoding, shift and low limb width for a residual stream
/// format. `error` is left at zero.
fn candidate_params(
    stream: StreamFormat,
    encodings: &[InputEncoding],
) -> impl Iterator<Item = BranchParams> {
    encodings
        .iter()
        .enumerate()
        .flat_map(move |(index, encoding)| {
            (0..=MAX_BITS_PLUS_SHIFT.saturating_sub(stream.bits.0)).flat_map(move |shift| {
                (encoding.low_limb_bits.0..=encoding.low_limb_bits.1).map(move |low| {
                    // The weights' scale makes one unit of the high limb's accumulator, after the
                    // shift, equal to one unit of the residual stream.
                    let scale = encoding.unit
                        * 2f64.powi(stream.fraction + i32::from(low) + i32::from(shift));
                    BranchParams {
                        encoding_index: index,
                        error: 0.0,
                        spec: ResidualProjection {
                            low,
                            shift,
                            bias: Vec::new(),
                        },
                        scale,
                    }
                })
            })
        })
}

impl Branch<'_> {
    /// Rounds the weights with error feedback. No row may exceed the bounds that rounding to
    /// nearest guarantees, because [`BranchStats::passes_check`] assumes them.
    pub(crate) fn round(&self, params: &BranchParams) -> Matrix {
        let stats = self.stats();
        let rounding_slack = self.matrix.inputs() as f64 / 2.0;
        let bounds = match &self.input_bounds {
            InputBounds::FullRange => vec![FULL_RANGE; self.matrix.inputs()],
            InputBounds::PerInput(bounds) | InputBounds::PerBlock(bounds) => bounds.clone(),
        };
        let total_bound = self.total_bound(&bounds);
        self.matrix.round_with_feedback(
            self.name,
            params.scale,
            stats.rows.len(),
            self.feedback,
            |n, weights| {
                let row = &stats.rows[n];
                let scale = params.scale;
                // Sum the positive and the negative rounded weights separately, and bound the row's
                // output. Each result may exceed its scaled float value by half a unit per weight.
                let mut sums = [0f64; 2];
                let mut output_bound = 0f64;
                for (&w, bounds) in weights.iter().zip(&bounds) {
                    sums[usize::from(w < 0)] += f64::from(w).abs();
                    output_bound += f64::from(w).abs() * bounds;
                }
                if let InputBounds::PerBlock(reach) = &self.input_bounds {
                    output_bound = product_bound(weights, reach);
                }
                let float_bound = if let InputBounds::FullRange = self.input_bounds {
                    row.l1_norm * FULL_RANGE
                } else {
                    row.output_bound
                };
                sums[0].max(sums[1]) <= row.max_one_sided_sum * scale + rounding_slack
                    && sums[0] + sums[1] <= row.l1_norm * scale + rounding_slack
                    && output_bound <= float_bound * scale + total_bound / 2.0
            },
        )
    }

    /// Bounds the output of a row whose weights are all 1.
    fn total_bound(&self, bounds: &[f64]) -> f64 {
        match self.input_bounds {
            InputBounds::PerBlock(_) => product_bound(&vec![1.0; bounds.len()], bounds),
            _ => bounds.iter().sum(),
        }
    }

    pub(crate) fn stats(&self) -> BranchStats {
        let bounds = match &self.input_bounds {
            InputBounds::FullRange => &[][..],
            InputBounds::PerInput(bounds) | InputBounds::PerBlock(bounds) => bounds,
        };
        let sums = self.matrix.map_rows(|row| {
            let mut positive_sum = 0f64;
            let mut negative_sum = 0f64;
            let mut out = RowStats {
                max_one_sided_sum: 0.0,
                l1_norm: 0.0,
                output_bound: 0.0,
                max_weight: 0.0,
                squared_norm: 0.0,
                bias: 0.0,
            };
            for (&w, bounds) in row.iter().zip(bounds.iter().chain(std::iter::repeat(&0.0))) {
                positive_sum += w.max(0.0);
                negative_sum -= w.min(0.0);
                out.output_bound += w.abs() * bounds;
                out.max_weight = out.max_weight.max(w.abs());
                out.squared_norm += w * w;
            }
            if let InputBounds::PerBlock(reach) = &self.input_bounds {
                out.output_bound = product_bound(row, reach);
            }
            RowStats {
                max_one_sided_sum: positive_sum.max(negative_sum),
                l1_norm: positive_sum + negative_sum,
                ..out
            }
        });
        let rows: Vec<RowStats> = sums
            .into_iter()
            .zip(&self.bias)
            .map(|(row, &bias)| RowStats { bias, ..row })
            .collect();
        let weights = (0..rows.len()).map(|n| {
            self.output_gains
                .map_or(1.0, |gains| f64::from(gains[n]).powi(2))
        });
        let total_weight = weights.clone().sum::<f64>().max(f64::MIN_POSITIVE);
        let weighted = rows
            .iter()
            .zip(weights)
            .map(|(row, weight)| row.squared_norm * weight);
        let mean_squared_norm = weighted.sum::<f64>() / total_weight;
        BranchStats {
            rows,
            mean_squared_norm,
            total_input_bound: self.total_bound(bounds),
            is_full_range: matches!(self.input_bounds, InputBounds::FullRange),
            inputs: self.matrix.inputs(),
            limb_slack: LIMB_SLACK,
            residual_energy: self.feedback.residual_energy,
            has_one_witness: self.has_one_witness,
        }
    }
}

impl BranchStats {
    /// Combines the statistics of experts, of which a token uses `active`. The experts' weights sum
    /// to at most 1, so the worst expert bounds an output, but low limbs and roundings add up.
    pub(crate) fn of_mixture(experts: &[Self], active: usize) -> Self {
        let row = |n: usize| {
            let worst = |count: usize, statistic: fn(&RowStats) -> f64| {
                let mut values: Vec<f64> = experts
                    .iter()
                    .map(|expert| statistic(&expert.rows[n]))
                    .collect();
                values.sort_by(|a, b| b.total_cmp(a));
                values.iter().take(count).sum()
            };
            RowStats {
                max_one_sided_sum: worst(active, |row| row.max_one_sided_sum),
                l1_norm: worst(active, |row| row.l1_norm),
                output_bound: worst(1, |row| row.output_bound),
                max_weight: worst(1, |row| row.max_weight),
                squared_norm: worst(active, |row| row.squared_norm),
                bias: 0.0,
            }
        };
        let each = |statistic: fn(&Self) -> f64| experts.iter().map(statistic);
        let share = active as f64 / experts.len() as f64;
        Self {
            rows: (0..experts[0].rows.len()).map(row).collect(),
            mean_squared_norm: share * each(|expert| expert.mean_squared_norm).sum::<f64>(),
            total_input_bound: each(|expert| expert.total_input_bound).fold(0.0, f64::max),
            inputs: active * experts[0].inputs,
            limb_slack: ROUTED_LIMB_SLACK,
            residual_energy: each(|expert| expert.residual_energy).sum(),
            ..experts[0]
        }
    }

    /// Returns the residual stream formats for which [`Self::choose`] succeeds.
    pub(crate) fn supported_formats(&self, encodings: &[InputEncoding]) -> StreamFormatSet {
        StreamFormatSet::from_predicate(|stream| {
            candidate_params(stream, encodings)
                .any(|params| self.passes_check(stream, encodings[params.encoding_index], &params))
        })
    }

    /// Returns the parameters with the smallest expected error, or `None` if no choice would pass
    /// the registration check.
    pub(crate) fn choose(
        &self,
        stream: StreamFormat,
        encodings: &[InputEncoding],
    ) -> Option<BranchParams> {
        let mut best: Option<BranchParams> = None;
        for mut params in candidate_params(stream, encodings) {
            let encoding = encodings[params.encoding_index];
            params.error = self.expected_error(stream, encoding, &params.spec);
            if best.as_ref().is_none_or(|best| params.error < best.error)
                && self.passes_check(stream, encoding, &params)
            {
                best = Some(params);
            }
        }
        best.map(|mut params| {
            params.spec.bias = round_biases(
                &self.rows.iter().map(|row| row.bias).collect::<Vec<_>>(),
                2f64.powi(stream.fraction + i32::from(params.spec.shift)),
            );
            params
        })
    }

    /// Returns whether every row would pass the registration check. It allows for rounding, which
    /// may add half a unit to each weight and one unit to each input.
    fn passes_check(
        &self,
        stream: StreamFormat,
        encoding: InputEncoding,
        params: &BranchParams,
    ) -> bool {
        let unit = encoding.unit;
        let full_range = FULL_RANGE * 2f64.powi(encoding.extra_bits.into());
        let limb_base = 2f64.powi(i32::from(params.spec.low));
        let inputs = self.inputs as f64;
        let shift_factor = 2f64.powi(i32::from(params.spec.shift));
        let total_input_bound = if self.is_full_range {
            inputs * full_range
        } else {
            self.total_input_bound / unit
        };
        self.rows.iter().all(|row| {
            let output_bound = if self.is_full_range {
                row.l1_norm * full_range
            } else {
                row.output_bound / unit
            };
            // The low limb is in `[0, 2^a)`, so the worst case is its maximum on all weights of one
            // sign.
            let low_acc_bound =
                (row.max_one_sided_sum * params.scale + inputs / 2.0) * (limb_base - 1.0);
            let high_acc_bound = params.scale
                * (output_bound / limb_base + self.limb_slack * row.l1_norm)
                + total_input_bound / limb_base / 2.0
                + self.limb_slack / 2.0 * inputs;
            // The high accumulator also receives the carry from the low one, the bias and the
            // shift's rounding term. The 4 is a margin for rounding. `low_top` and `high_top` are
            // the circuit's limits on the two sums.
            let carry_and_bias_bound = low_acc_bound / limb_base
                + row.bias.abs() * 2f64.powi(stream.fraction) * shift_factor
                + shift_factor
                + 4.0;
            row.max_weight * params.scale < f64::from(MAX_INT16_WEIGHT)
                && low_acc_bound < low_top(self.has_one_witness, params.spec.low) as f64
                && high_acc_bound + carry_and_bias_bound
                    < high_top(stream.bits, &params.spec) as f64
        })
    }

    /// Returns the expected squared error per channel. Each rounding error is taken to be uniform
    /// over one unit, so its variance is 1/12.
    fn expected_error(
        &self,
        stream: StreamFormat,
        encoding: InputEncoding,
        spec: &ResidualProjection,
    ) -> f64 {
        let unit = encoding.unit;
        let square = |unit: f64| (unit * 2f64.powi(stream.fraction)).powi(2);
        let input_error = self.mean_squared_norm * (square(unit) + square(encoding.earlier_unit));
        let weight_error = self.residual_energy
            / (unit * 2f64.powi(i32::from(spec.low) + i32::from(spec.shift))).powi(2);
        // The bits below the sum's unit are rounded once, and the bits that the shift `t` drops are
        // rounded again.
        let sum_error =
            2f64.powi(-2 * i32::from(spec.shift)) + if spec.shift == 0 { 0.0 } else { 1.0 };
        (input_error + weight_error + sum_error) / 12.0
    }
}
