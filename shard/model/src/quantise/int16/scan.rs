//! Calibrates an int16 decoder by running the float model on a few texts. This scan measures what
//! worst-case bounds cannot: the range of the residual stream, and the correlations between the
//! inputs of each branch (attention or feed-forward). A residual stream format is the stream's bit
//! width and number of fractional bits.

use super::super::QuantiseError;
use super::basis::FloatModel;
use super::calibration::Observations;
use super::feed_forward::SharedTable;
use super::post_norm::BranchOutput;
use super::stream::{StreamFormat, StreamFormatSet};
use super::stream_scales::StreamScales;
use super::{LayerContext, embedding_and_head};
use crate::graph::FloatError;
use crate::graph::decoder_forward::{Stage, embed, layer};
use crate::import::DecoderSpec;
use obelysk_protocol::circuit::descriptor::Int16Model;

/// The residual stream of each sequence, `width x tokens`, followed by any norm that slices share.
pub(crate) type ResidualStreams = Vec<Vec<f32>>;

/// Calibration results for the embedding.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct EmbeddingScan {
    /// Largest magnitude in the residual stream, after subtracting the mean if the model uses
    /// LayerNorm.
    pub max_stream_value: f64,
    /// Largest magnitude in the embedding tables.
    pub max_entry: f64,
}

/// Calibration results for a layer, and the residual stream formats that it supports.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LayerScan {
    /// Largest magnitude in the residual stream, after subtracting the mean if the model uses
    /// LayerNorm.
    pub max_stream_value: f64,
    /// Largest activation.
    pub max_activation: f64,
    /// Squared length of every token's residual stream, after attention and after the feed-forward
    /// block. Each is indexed by sequence and token.
    pub squared_lengths: [Vec<Vec<f64>>; 2],
    /// The residual stream formats that the output projection supports, and those that the down
    /// projection supports.
    pub supported_formats: [StreamFormatSet; 2],
    /// Number of times that the stream is halved after the layer. Each adds a fractional bit.
    pub halvings: i8,
}

/// The calibration data used to round a layer, available once all layers have been scanned.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LayerCalibration {
    /// Largest activation.
    pub max_activation: f64,
    /// Weight of each token's error, for attention and for the feed-forward block. Each is indexed
    /// by sequence and token, and sums to one.
    ///
    /// An error persists in the residual stream, and every norm divides by the stream's length. A
    /// token is therefore weighted by the inverse of its smallest squared length from this point
    /// on. In trained models, some tokens grow a thousand times longer than others in the middle
    /// layers and then shrink again.
    pub token_weights: [Vec<Vec<f64>>; 2],
}

/// Embeds the calibration sequences. Returns the residual streams that enter the first layer, and
/// the embedding's calibration results.
pub(crate) fn scan_embedding(
    float: FloatModel<'_>,
    sequences: &[Vec<u32>],
) -> Result<(ResidualStreams, EmbeddingScan), QuantiseError> {
    if sequences.is_empty() {
        return Err(FloatError::Empty.into());
    }
    let graph = float.graph;
    let mut streams: ResidualStreams = sequences
        .iter()
        .map(|ids| embed(graph, ids))
        .collect::<Result<_, _>>()?;
    if let Some(rotation) = float.rotation {
        streams.iter_mut().for_each(|x| rotation.rotate_columns(x));
    }
    let largest =
        |x: &Vec<f32>| stream_stats(x, x.len() / graph.config.width, graph.config.layer_norm).0;
    let scan = EmbeddingScan {
        max_stream_value: streams.iter().map(largest).fold(0.0, f64::max),
        max_entry: embedding_and_head::largest_entry(float)?,
    };
    Ok((streams, scan))
}

/// Runs the residual streams through one layer in place and returns its calibration results.
/// `descriptor` provides the model's dimensions.
pub(crate) fn scan_layer(
    float: FloatModel<'_>,
    descriptor: &Int16Model,
    layer_index: usize,
    streams: &mut ResidualStreams,
) -> Result<LayerScan, QuantiseError> {
    let config = &float.graph.config.layer_config(layer_index);
    let float_layer = float.layer(layer_index)?;
    let mut scan = LayerScan {
        halvings: float_layer.stream.halvings,
        ..LayerScan::default()
    };
    let mut observed = Observations::default();
    for x in streams.iter_mut() {
        *x = layer(
            config,
            layer_index,
            &float_layer,
            x,
            x.len() / config.state_width(layer_index),
            &mut |_, stage, values, tokens| match stage {
                Stage::Gate => {
                    scan.max_activation = values
                        .iter()
                        .fold(scan.max_activation, |max, v| max.max(f64::from(v.abs())))
                }
                Stage::Mid | Stage::Out => {
                    let (largest, lengths) = stream_stats(values, tokens, config.layer_norm);
                    scan.max_stream_value = scan.max_stream_value.max(largest);
                    scan.squared_lengths[usize::from(stage == Stage::Out)].push(lengths);
                }
                _ => BranchOutput::observe(&mut observed.branch_outputs, config, stage, values),
            },
        );
    }
    if !scan.max_activation.is_finite()
        || scan
            .squared_lengths
            .iter()
            .flatten()
            .flatten()
            .any(|length| !length.is_finite())
    {
        return Err(QuantiseError::Float(format!(
            "the float model overflows in layer {layer_index}; the checkpoint is damaged"
        )));
    }
    let context = LayerContext {
        layer_index,
        config,
        descriptor,
        float_layer: &float_layer,
        max_activation: scan.max_activation,
        observed: &observed,
        bounds_by_block: float.bounds_by_block(config),
        is_refined: float.is_refined(),
        is_extended: float.is_extended,
        shared_table: SharedTable::NONE,
    };
    scan.supported_formats = match context.post_norms() {
        Some(norms) => norms.map(|norm| norm.supported_formats()),
        None if context.has_output_gate() => [
            context.gated_output_formats(),
            StreamFormatSet::from_predicate(|_| true),
        ],
        None => [
            config
                .has_attention(layer_index)
                .then(|| context.attention_formats()),
            config
                .has_feed_forward(layer_index)
                .then(|| context.feed_forward_formats()),
        ]
        .map(|formats| formats.unwrap_or_else(|| StreamFormatSet::from_predicate(|_| true))),
    };
    Ok(scan)
}

/// Returns each segment's scales of the residual stream, and each layer's calibration data. Scales
/// differ only with `per_segment`, which needs layer features.
pub(crate) fn choose_stream_scales(
    config: &DecoderSpec,
    embedding: &EmbeddingScan,
    scans: Vec<LayerScan>,
    per_segment: bool,
) -> Result<(Vec<StreamScales>, Vec<LayerCalibration>), QuantiseError> {
    let width = config.width;
    let max_stream_value = scans
        .iter()
        .map(|scan| scan.max_stream_value)
        .fold(embedding.max_stream_value, f64::max);
    // Finds the first matrix that supports none of the given formats.
    let first_unsupported = |formats: &[StreamFormat]| {
        scans.iter().enumerate().find_map(|(layer_index, scan)| {
            let supports_none = |(_, supported): &(&str, StreamFormatSet)| {
                !formats.iter().any(|&stream| supported.contains(stream))
            };
            ["o", "down"]
                .into_iter()
                .zip(scan.supported_formats)
                .find(supports_none)
                .map(|(name, _)| format!("layer.{layer_index}.{name}"))
        })
    };
    let candidates: Vec<StreamFormat> =
        StreamFormat::candidates(width, max_stream_value, embedding.max_entry).collect();
    let Some(stream) = candidates
        .iter()
        .copied()
        .find(|&stream| first_unsupported(&[stream]).is_none())
    else {
        let tensor = candidates.last().and_then(|&coarsest| {
            first_unsupported(&candidates).or_else(|| first_unsupported(&[coarsest]))
        });
        return Err(QuantiseError::Scale(
            tensor.unwrap_or_else(|| "residual stream".into()),
        ));
    };
    let scales = if per_segment {
        StreamScales::per_segment(width, stream, embedding, &scans)
    } else {
        vec![StreamScales::uniform(stream); scans.len() + 2]
    };
    let mut layers: Vec<LayerCalibration> = scans
        .into_iter()
        .map(|scan| LayerCalibration {
            max_activation: scan.max_activation,
            token_weights: scan.squared_lengths,
        })
        .collect();
    lengths_to_weights(&mut layers);
    Ok((scales, layers))
}

/// Replaces the squared length of every token's residual stream with the weight of an error at that
/// token.
fn lengths_to_weights(layers: &mut [LayerCalibration]) {
    let mut min_length: Vec<Vec<f64>> = Vec::new();
    for lengths in layers
        .iter_mut()
        .flat_map(|layer| &mut layer.token_weights)
        .rev()
    {
        if min_length.is_empty() {
            min_length.clone_from(lengths);
        }
        for (min_length, length) in min_length
            .iter_mut()
            .flatten()
            .zip(lengths.iter().flatten())
        {
            *min_length = min_length.min(*length);
        }
        let inverse = |min_length: &f64| {
            if *min_length > 0.0 {
                1.0 / min_length
            } else {
                0.0
            }
        };
        let total: f64 = min_length.iter().flatten().map(inverse).sum();
        *lengths = min_length
            .iter()
            .map(|sequence| {
                sequence
                    .iter()
                    .map(|min_length| inverse(min_length) / total.max(f64::MIN_POSITIVE))
                    .collect()
            })
            .collect();
    }
}

/// Returns the largest magnitude in the residual stream, and the squared length of every token.
pub(super) fn stream_stats(x: &[f32], tokens: usize, subtract_mean: bool) -> (f64, Vec<f64>) {
    let mut means = vec![0f64; tokens];
    if subtract_mean {
        let channels = (x.len() / tokens) as f64;
        for row in x.chunks_exact(tokens) {
            means
                .iter_mut()
                .zip(row)
                .for_each(|(mean, &v)| *mean += f64::from(v) / channels);
        }
    }
    let mut largest = 0f64;
    let mut lengths = vec![0f64; tokens];
    for row in x.chunks_exact(tokens) {
        for ((length, mean), &v) in lengths.iter_mut().zip(&means).zip(row) {
            let v = f64::from(v) - mean;
            *length += v * v;
            largest = largest.max(v.abs());
        }
    }
    (largest, lengths)
}
