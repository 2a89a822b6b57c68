//! Compares the ways to quantise a feed-forward block by their expected errors.

use super::super::stream::{BranchParams, InputEncoding, StreamFormat};
use super::{FloatBlock, HALF_TABLE, LayerContext};
use crate::quantise::QuantiseError;
use obelysk_protocol::circuit::int16::StreamBits;

/// Factor by which a clamped table must lower the expected squared error to be chosen.
const MIN_CLAMP_GAIN: f64 = 4.0;
/// [`MIN_CLAMP_GAIN`] with refined rounding.
const MIN_REFINED_CLAMP_GAIN: f64 = 1.5;
/// Number of units of the up projection per octave that extended precision tries. They let the down
/// projection's scale approach its bound.
const UP_UNITS_PER_OCTAVE: u8 = 8;

impl LayerContext<'_> {
    /// Returns the finest format of `bits` bits in which the block can give outputs up to
    /// `max_output`. Only a norm may read it, because it can be coarser than any stream.
    pub(crate) fn finest_output_format(
        &self,
        bits: StreamBits,
        max_output: f64,
    ) -> Result<StreamFormat, QuantiseError> {
        let block = self.prepare_feed_forward(1.0);
        StreamFormat::before_a_norm(bits, max_output)
            .find(|&format| self.choose_candidate(&block, format).is_some())
            .ok_or_else(|| self.scale_error("down"))
    }

    /// Returns the index of the better candidate, with its parameters.
    pub(super) fn choose_candidate(
        &self,
        block: &FloatBlock<'_>,
        stream: StreamFormat,
    ) -> Option<(usize, BranchParams)> {
        let min_gain = if self.is_refined {
            MIN_REFINED_CLAMP_GAIN
        } else {
            MIN_CLAMP_GAIN
        };
        match block
            .candidates
            .each_ref()
            .map(|candidate| candidate.stats.choose(stream, &candidate.encodings))
        {
            [Some(full), Some(clamped)] if full.error > min_gain * clamped.error => {
                Some((1, clamped))
            }
            [Some(full), _] => Some((0, full)),
            [None, clamped] => Some((1, clamped?)),
        }
    }

    /// Returns the block with a coarser up projection, if that lets the down projection's weights
    /// gain more than it loses. The search reuses the bounds of `block`, which barely change.
    pub(super) fn with_coarser_up(
        &self,
        block: &FloatBlock<'_>,
        stream: StreamFormat,
    ) -> Option<FloatBlock<'_>> {
        let up = block.up.as_ref()?;
        let gate_unit = f64::from(HALF_TABLE) / block.gate_scale;
        let (index, finest) = self.choose_candidate(block, stream)?;
        let candidate = &block.candidates[index];
        let with_error = |step: u8| {
            let factor = libm::exp2(f64::from(step) / f64::from(UP_UNITS_PER_OCTAVE));
            let encode = |&table| self.encoding(table, gate_unit, Some(up), factor);
            let encodings: Vec<InputEncoding> = candidate.tables.iter().map(encode).collect();
            Some((factor, candidate.stats.choose(stream, &encodings)?.error))
        };
        let (factor, _) = (1..UP_UNITS_PER_OCTAVE)
            .filter_map(with_error)
            .filter(|&(_, error)| error < finest.error)
            .min_by(|a, b| a.1.total_cmp(&b.1))?;
        let coarser = self.prepare_feed_forward(factor);
        (self.choose_candidate(&coarser, stream)?.1.error < finest.error).then_some(coarser)
    }
}
