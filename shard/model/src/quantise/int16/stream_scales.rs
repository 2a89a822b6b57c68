//! Gives each segment its own scale of the residual stream. The stream of a trained model grows by
//! orders of magnitude, so a scale that suits the last layers is too coarse for the first.

use super::scan::{EmbeddingScan, LayerScan};
use super::stream::StreamFormat;
use obelysk_protocol::circuit::descriptor::LayerFeatures;

/// The scales of the residual stream that one segment needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamScales {
    /// The format within and after the segment.
    pub format: StreamFormat,
    /// Number of fractional bits that the segment rounds off the incoming stream.
    pub shift: u8,
    /// Fractional bits at the head. Every segment's description repeats the head's norm.
    pub head_fraction: i32,
}

impl StreamScales {
    /// Returns the scales of any segment, if the whole model uses one format.
    pub(crate) fn uniform(format: StreamFormat) -> Self {
        Self {
            format,
            shift: 0,
            head_fraction: format.fraction,
        }
    }

    /// Returns the finest scales for the embedding, each layer and the head. `common` is the finest
    /// format that suits them all. Its bit width is kept, and a layer can only drop bits.
    pub(super) fn per_segment(
        width: usize,
        common: StreamFormat,
        embedding: &EmbeddingScan,
        layers: &[LayerScan],
    ) -> Vec<Self> {
        // The integers stay as they are where the real stream is halved, and so gain fractional bits.
        let gained = |segment: usize| {
            segment
                .checked_sub(2)
                .map_or(0, |l| i32::from(layers[l].halvings))
        };
        let finest = |max_value: f64, max_entry: f64, layer: Option<&LayerScan>| {
            let is_supported = |format: &StreamFormat| {
                let mut sets = layer.iter().flat_map(|layer| layer.supported_formats);
                format.bits == common.bits && sets.all(|set| set.contains(*format))
            };
            StreamFormat::candidates(width, max_value, max_entry)
                .find(is_supported)
                .unwrap_or(common)
                .fraction
        };
        let mut max_entry = embedding.max_entry;
        let mut fraction = finest(embedding.max_stream_value, max_entry, None);
        let mut fractions = vec![fraction];
        for (layer, segment) in layers.iter().zip(1..) {
            max_entry *= 0.5f64.powi(gained(segment));
            let own = finest(layer.max_stream_value, max_entry, Some(layer));
            fraction = own.min(fraction + gained(segment));
            fractions.push(fraction);
        }
        fractions.push(fraction);
        for segment in (0..layers.len()).rev() {
            let limit = fractions[segment + 1] + i32::from(LayerFeatures::MAX_STREAM_SHIFT);
            fractions[segment] = fractions[segment].min(limit - gained(segment + 1));
        }
        let scales = |segment: usize| Self {
            format: StreamFormat {
                fraction: fractions[segment],
                ..common
            },
            shift: (fractions[segment.saturating_sub(1)] + gained(segment) - fractions[segment])
                as u8,
            head_fraction: fraction,
        };
        (0..fractions.len()).map(scales).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::stream::StreamFormatSet;
    use super::*;

    #[test]
    fn scales_only_coarsen_and_by_at_most_eight_bits_a_layer() {
        let embedding = EmbeddingScan {
            max_stream_value: 0.1,
            max_entry: 0.1,
        };
        let layers = [1.0, 1e6, 1.0].map(|max_stream_value| LayerScan {
            max_stream_value,
            supported_formats: [StreamFormatSet(u128::MAX); 2],
            ..LayerScan::default()
        });
        let common = StreamFormat::candidates(64, 1e6, 0.1).next().unwrap();
        let scales = StreamScales::per_segment(64, common, &embedding, &layers);
        let found: Vec<_> = scales
            .iter()
            .map(|s| (s.format.fraction, s.shift))
            .collect();
        assert_eq!(found, [(18, 0), (14, 4), (6, 8), (6, 0), (6, 0)]);
    }
}
