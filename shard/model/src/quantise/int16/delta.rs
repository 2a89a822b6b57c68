//! Quantises the gated delta rule, up to its output gate (`docs/specification/delta-rule.md`).
//!
//! The convolution, the gates and the state have no useful worst case, so their units come from
//! calibration, with headroom. A value beyond it wraps around, which inference reports.

use super::super::QuantiseError;
use super::activation::HALF_TABLE;
use super::folded::finest_scale;
use super::{LayerContext, integer_epsilon};
use crate::bounds::NORM_EPS_MIN;
use crate::check::int16::delta::MAX_TAP_SUM;
use crate::graph::decoder::FloatDelta;
use crate::graph::delta::HeadRanges;
use crate::import::hybrid::DeltaHeads;
use crate::tables::NORM_UNIT;
use crate::weights::{Matrix, delta_gates_matrix, delta_taps_matrix};
use obelysk_protocol::circuit::descriptor::{
    DeltaHead, DeltaRule, FeatureMatrix, Int16Model, WrappedScale,
};
use obelysk_protocol::circuit::int16::READER_TOP;
use obelysk_protocol::circuit::int16::delta::{
    GATE_FRACTIONS, MAX_GATE_ACCUMULATOR, SHIFTS, SILU_EXTRA_BITS, SILU_FRACTIONS, STATE_BITS,
    UPDATE_BITS,
};
use std::ops::RangeInclusive;

/// Room above the largest result of a convolution, and above the largest update, in calibration.
const HEADROOM: f64 = 4.0;
/// Room above the gates. They need few bits, and a wrapped one would turn a head on or off.
const GATE_HEADROOM: f64 = 8.0;
/// Room above the state. Calibration sees 256 tokens, and a head that forgets nothing can grow with
/// the root of the text's length, which is 11 times as much at 32,768 tokens.
const STATE_HEADROOM: f64 = 16.0;
/// The least range of a head's updates, in multiples of its largest value. A head that hardly writes
/// in calibration may do so at a rare token. And in a long text its state approaches the values,
/// however little each token writes.
const MIN_UPDATE_RANGE: f64 = 2.0;
/// The gain at which a head's updates have the unit of its values.
const UNIT_GAIN: f64 = 64.0;
/// The factor on a decay's softplus if its offset is 0.
const MAX_RATE: f64 = 8192.0;
/// The steps of an offset in one nat.
const OFFSET_STEPS: f64 = 1024.0;

/// The quantised delta rule.
pub(super) struct QuantisedDelta {
    pub rule: DeltaRule,
    /// `delta.qkv`, `delta.gates` and `delta.taps`.
    pub matrices: [Matrix; 3],
}

/// Returns a rule with these heads. Its scales are valid, but mean nothing.
pub(crate) fn placeholder_rule(heads: DeltaHeads) -> DeltaRule {
    let scale = WrappedScale::new(12, 10);
    let head = DeltaHead::new(0, 12_000, UNIT_GAIN as u32, NORM_EPS_MIN);
    DeltaRule::new(
        heads.key_heads as u32,
        heads.dim as u32,
        [scale; 3],
        scale,
        [NORM_EPS_MIN; 2],
        vec![head; heads.value_heads],
    )
}

/// Returns the number of integer weights in a delta slice, with the padding of gates and taps.
pub(super) fn stored_weights(model: &Int16Model, heads: DeltaHeads) -> usize {
    let rule = placeholder_rule(heads);
    let gates = rule.gate_blocks(model);
    let rows = heads.projected_channels() + 2 * heads.value_channels() + (gates.count << gates.log);
    rows * model.width as usize + delta_taps_matrix(model, &rule, &[]).data.len()
}

/// Returns the checkpoint's index of a value head. It stores the heads that share a key head
/// together, whereas head `h` of the circuits reads key head `h % key_heads`.
const fn stored_head(heads: DeltaHeads, head: usize) -> usize {
    head % heads.key_heads * heads.group() + head / heads.key_heads
}

/// Returns the checkpoint's channel at each position of the values.
pub(super) fn value_order(heads: DeltaHeads) -> Vec<usize> {
    let rule = placeholder_rule(heads);
    let mut order = vec![0; heads.value_channels()];
    for head in 0..heads.value_heads {
        for c in 0..heads.dim {
            order[rule.channel(head, c)] = stored_head(heads, head) * heads.dim + c;
        }
    }
    order
}

/// Returns the checkpoint's channel at each position of the queries, keys and values.
fn projected_order(heads: DeltaHeads) -> Vec<usize> {
    let keys = value_order(DeltaHeads {
        value_heads: heads.key_heads,
        ..heads
    });
    let parts = [keys.clone(), keys, value_order(heads)]
        .into_iter()
        .enumerate();
    let shifted = |(part, order): (usize, Vec<usize>)| {
        order
            .into_iter()
            .map(move |c| part * heads.key_channels() + c)
    };
    parts.flat_map(shifted).collect()
}

/// Returns the finest 16-bit results that cover `range`, with the largest shift for which one real
/// unit is at most `max_scale` units of the accumulator.
fn choose_scale(fractions: RangeInclusive<u8>, range: f64, max_scale: f64) -> Option<WrappedScale> {
    let covers = |&fraction: &u8| range * 2f64.powi(fraction.into()) < f64::from(HALF_TABLE);
    fractions.rev().filter(covers).find_map(|fraction| {
        let mut scales = SHIFTS.rev().map(|shift| WrappedScale::new(shift, fraction));
        scales.find(|&scale| accumulator_scale(scale) <= max_scale)
    })
}

/// Returns the number of accumulator units in one real unit.
fn accumulator_scale(scale: WrappedScale) -> f64 {
    2f64.powi((scale.shift + scale.fraction).into())
}

/// Returns the number of units of a SiLU's output in one real unit.
fn silu_scale(convolution: WrappedScale) -> f64 {
    2f64.powi(i32::from(convolution.fraction) + SILU_EXTRA_BITS as i32)
}

/// Returns the largest gain that leaves a head its headroom, for values with `value_scale`.
fn choose_gain(ranges: HeadRanges, value_scale: f64) -> u32 {
    let [max_update, max_state] = [UPDATE_BITS, STATE_BITS].map(|bits| 2f64.powi(bits as i32 - 1));
    let update_range = (HEADROOM * ranges.update).max(MIN_UPDATE_RANGE * ranges.value);
    // Outputs have four bits more than the state, and a unit that is as much finer.
    let scale = (max_update / update_range).min(max_state / (STATE_HEADROOM * ranges.state));
    ((UNIT_GAIN * scale / value_scale) as u32).clamp(1, DeltaHead::MAX_GAIN)
}

impl LayerContext<'_> {
    /// Quantises the projections, the convolution and the constants of each head.
    pub(crate) fn quantise_delta(
        &self,
        delta: &FloatDelta,
    ) -> Result<QuantisedDelta, QuantiseError> {
        let mut rule = placeholder_rule(delta.heads);
        let order = projected_order(delta.heads);
        let qkv = self.reader(&delta.qkv, &order);
        let qkv_scale = finest_scale(&qkv, &[], READER_TOP);
        let taps = self.quantise_taps(delta, &order, qkv_scale, &mut rule)?;
        let gates = self.quantise_gates(delta, &mut rule)?;
        // These norms read 256 times the SiLU, and their epsilon is added to a sum, not a mean.
        rule.eps = [0, 1].map(|part| {
            let scale = 256.0 * silu_scale(rule.convolutions[part]);
            integer_epsilon(DeltaHeads::LENGTH_EPS, 1, scale)
        });
        let heads = (0..delta.heads.value_heads)
            .map(|head| self.quantise_delta_head(delta, stored_head(delta.heads, head), &rule));
        rule.heads = heads.collect::<Result<_, _>>()?;
        let qkv = qkv.round(FeatureMatrix::DeltaQkv.name(), qkv_scale, qkv.outputs());
        Ok(QuantisedDelta {
            rule,
            matrices: [qkv, gates, taps],
        })
    }

    /// Sets the scales of the convolutions, and rounds their taps. `order` and `qkv_scale` are those
    /// of the projection before them.
    fn quantise_taps(
        &self,
        delta: &FloatDelta,
        order: &[usize],
        qkv_scale: f64,
        rule: &mut DeltaRule,
    ) -> Result<Matrix, QuantiseError> {
        let input_unit = f64::from(HALF_TABLE) / qkv_scale;
        // The circuits begin with the tap of the token itself, which the checkpoint stores last.
        let taps = |&channel: &usize| -> [f64; DeltaRule::TAPS] {
            let end = (channel + 1) * DeltaHeads::TAPS;
            std::array::from_fn(|back| f64::from(delta.taps[end - 1 - back]) * input_unit)
        };
        let block_log = rule.projected_blocks().log;
        let mut rounded = Vec::new();
        for (part, blocks) in rule.projected_ranges().into_iter().enumerate() {
            let channels = order[blocks.start << block_log..blocks.end << block_log].iter();
            let part_taps = channels.map(taps);
            let sums = part_taps
                .clone()
                .map(|taps| taps.map(f64::abs).iter().sum());
            // Rounding adds at most half a unit to each of the four.
            let max_scale = (MAX_TAP_SUM - 2) as f64 / sums.fold(0.0, f64::max);
            let range = HEADROOM * self.observed.delta.convolved[part];
            let scale = choose_scale(SILU_FRACTIONS, range, max_scale)
                .ok_or_else(|| self.scale_error(FeatureMatrix::DeltaTaps.name()))?;
            rule.convolutions[part] = scale;
            let round = |tap: f64| (tap * accumulator_scale(scale)).round_ties_even() as i16;
            rounded.extend(part_taps.map(|taps| taps.map(round)));
        }
        Ok(delta_taps_matrix(self.descriptor, rule, &rounded))
    }

    /// Sets the scale of the gates, and rounds their projection.
    fn quantise_gates(
        &self,
        delta: &FloatDelta,
        rule: &mut DeltaRule,
    ) -> Result<Matrix, QuantiseError> {
        let name = FeatureMatrix::DeltaGates.name();
        let count = delta.heads.value_heads;
        let heads = (0..count).map(|head| stored_head(delta.heads, head));
        // The decays come first, and only they have biases.
        let biases = heads.clone().map(|head| f64::from(delta.decay_bias[head]));
        let order: Vec<usize> = heads
            .clone()
            .chain(heads.clone().map(|head| count + head))
            .collect();
        let gates = self.reader(&delta.gates, &order);
        let max_scale = finest_scale(&gates, &biases.collect::<Vec<_>>(), MAX_GATE_ACCUMULATOR);
        let range = GATE_HEADROOM * self.observed.delta.gates;
        rule.gates =
            choose_scale(GATE_FRACTIONS, range, max_scale).ok_or_else(|| self.scale_error(name))?;
        let mut weights = Vec::new();
        let rounded = gates.round(name, accumulator_scale(rule.gates), order.len());
        rounded.widen(0..order.len(), &mut weights);
        Ok(delta_gates_matrix(self.descriptor, rule, &weights))
    }

    /// Returns the constants of the checkpoint's value head `head`, for a `rule` that has its scales.
    fn quantise_delta_head(
        &self,
        delta: &FloatDelta,
        head: usize,
        rule: &DeltaRule,
    ) -> Result<DeltaHead, QuantiseError> {
        let bias = f64::from(delta.decay_bias[head]) * accumulator_scale(rule.gates);
        // The table of slowness rounds up, by half a step on average.
        let nats = libm::log(MAX_RATE) - f64::from(delta.log_rates[head]);
        let offset = (OFFSET_STEPS * nats - 0.5).round_ties_even();
        if offset < 0.0 {
            return Err(self.scale_error("A_log"));
        }
        let value_scale = silu_scale(rule.convolutions[2]);
        let gain = choose_gain(self.observed.delta.heads[head], value_scale);
        // An output is 16 times finer than the updates, and has the lengths of a query and a key as
        // factors. The float model also divides it by the root of the head's channels.
        let dim = delta.heads.dim;
        let length = NORM_UNIT / f64::from(HALF_TABLE);
        let update_scale = value_scale * f64::from(gain) / UNIT_GAIN;
        let output_scale = update_scale * 16.0 * length * length * (dim as f64).sqrt();
        Ok(DeltaHead::new(
            bias.round_ties_even() as i32,
            // At the largest offset, a head already forgets nothing.
            (offset as u32).min(DeltaHead::MAX_OFFSET),
            gain,
            integer_epsilon(self.config.norm_eps, dim, output_scale),
        ))
    }
}
