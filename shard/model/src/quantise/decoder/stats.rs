//! Collects calibration statistics for one layer of an int8 decoder: the ranges of the tensors that
//! get a scale, and the moments of the matrices' inputs.

use super::order;
use crate::calibrate::{Moments, Ranges};
use crate::graph::decoder::FloatLayer;
use crate::graph::decoder_forward::{Stage, layer};
use crate::import::DecoderSpec;
use std::collections::BTreeMap;

/// Value ranges by stage of the layer, and the moments of its four distinct matrix inputs.
#[derive(Default)]
pub(super) struct LayerStats {
    ranges: BTreeMap<Stage, Ranges>,
    /// Input of q, k, v: normalised, before the gain.
    pub attn: Moments,
    /// Input of the output projection, in proof order (the circuits' channel layout).
    pub mix: Moments,
    /// Input of gate and up: normalised, before the gain.
    pub ffn: Moments,
    /// Input of down.
    pub product: Moments,
}

/// Stages whose ranges determine scales.
const RANGE_STAGES: [Stage; 9] = [
    Stage::QPre,
    Stage::KPre,
    Stage::V,
    Stage::AttnOut,
    Stage::GatePre,
    Stage::Gate,
    Stage::Up,
    Stage::Product,
    Stage::Down,
];

impl LayerStats {
    /// Runs one float layer on every sequence's residual stream (`width x tokens`), updating it in
    /// place, and returns the statistics.
    pub(crate) fn collect(
        config: &DecoderSpec,
        layer_index: usize,
        weights: &FloatLayer,
        mix_order: &[usize],
        streams: &mut [(Vec<f32>, usize)],
    ) -> Self {
        let mut out = Self::default();
        for (x, tokens) in streams {
            let next = layer(
                config,
                layer_index,
                weights,
                x,
                *tokens,
                &mut |_, stage, values, tokens| {
                    out.observe(weights, mix_order, stage, values, tokens);
                },
            );
            *x = next;
        }
        out
    }

    fn observe(
        &mut self,
        weights: &FloatLayer,
        mix_order: &[usize],
        stage: Stage,
        values: &[f32],
        tokens: usize,
    ) {
        if RANGE_STAGES.contains(&stage) {
            self.ranges.entry(stage).or_default().extend(values, tokens);
        }
        match stage {
            Stage::AttnNorm => self
                .attn
                .extend(&before_gain(values, &weights.attn_norm, tokens), tokens),
            Stage::FfnNorm => self
                .ffn
                .extend(&before_gain(values, &weights.ffn_norm, tokens), tokens),
            Stage::Mix => self
                .mix
                .extend(&order::permute_rows(values, tokens, mix_order), tokens),
            Stage::Product => self.product.extend(values, tokens),
            _ => {}
        }
    }

    /// Returns the per-channel ranges of a stage.
    pub(crate) fn ranges(&self, stage: Stage) -> Ranges {
        self.ranges.get(&stage).cloned().unwrap_or_default()
    }

    /// Returns the per-channel ranges of a stage, permuted by `order`.
    pub(crate) fn permuted_ranges(&self, stage: Stage, order: &[usize]) -> Ranges {
        let ranges = self.ranges(stage);
        let permute = |v: &[f32]| {
            order
                .iter()
                .map(|&c| v.get(c).copied().unwrap_or(0.0))
                .collect()
        };
        Ranges {
            lo: permute(&ranges.lo),
            hi: permute(&ranges.hi),
        }
    }
}

/// Divides a norm's output by its gain. Where the gain is nearly zero, the original value cannot be
/// recovered, so zero (the mean over channels) is used.
pub(super) fn before_gain(values: &[f32], gain: &[f32], tokens: usize) -> Vec<f32> {
    let undo_gain = |v: f32, g: f32| if g.abs() < 1e-6 { 0.0 } else { v / g };
    values
        .chunks_exact(tokens)
        .zip(gain)
        .flat_map(|(row, &g)| row.iter().map(move |&v| undo_gain(v, g)))
        .collect()
}
