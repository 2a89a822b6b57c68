//! Quantises the first and last segments of an int16 decoder: the token and position embeddings,
//! and the output head.

use super::super::QuantiseError;
use super::basis::FloatModel;
use super::calibration::norm_feedback;
use super::folded::{finest_scale, round_biases, zero_matrix};
use super::logit_cap::{LogitFormat, proved_logit_cap};
use super::normed_projection::{NormedProjection, centre};
use super::scan::ResidualStreams;
use crate::graph::decoder::FloatDecoder;
use crate::weights::{Matrix, SegmentWeights, split_into_digits};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{Int16Head, Int16Model, NormSpec, SoftCap};
use obelysk_protocol::circuit::int16::logit_bound;

/// Number of table rows that are in memory at once.
const ROWS_PER_CHUNK: usize = 256;
/// Number of channels that one task transposes, which is one cache line of every row.
const CHANNELS_PER_TASK: usize = 8;

/// An embedding table whose rows form the initial residual stream.
#[derive(Clone, Copy)]
enum Table {
    Embedding,
    Positions,
}

impl Table {
    /// Returns the token embedding, followed by the position embedding if the model has learned
    /// positions.
    fn all(graph: &FloatDecoder) -> impl Iterator<Item = Self> + use<> {
        std::iter::once(Self::Embedding).chain(graph.positions.is_some().then_some(Self::Positions))
    }

    /// Reads the table in chunks. `visit` receives the index of a chunk's first row and its real
    /// values, shaped `[rows, width]`.
    fn read(
        self,
        FloatModel {
            graph, rotation, ..
        }: FloatModel<'_>,
        mut visit: impl FnMut(usize, &[f64]),
    ) -> Result<(), QuantiseError> {
        let config = &graph.config;
        let (rows, scale) = match self {
            Self::Embedding => (config.vocab, config.embed_scale),
            Self::Positions => (config.positions, 1.0),
        };
        for first_row in (0..rows).step_by(ROWS_PER_CHUNK) {
            let row_range = first_row..rows.min(first_row + ROWS_PER_CHUNK);
            let mut entries = match self {
                Self::Embedding => graph.embedding_rows(row_range)?,
                Self::Positions => graph.position_rows(row_range)?.unwrap_or_default(),
            };
            if let Some(rotation) = rotation {
                rotation.rotate_rows(&mut entries);
            }
            let mut values: Vec<f64> = entries.iter().map(|&v| f64::from(v) * scale).collect();
            if config.layer_norm {
                values.chunks_exact_mut(config.width).for_each(centre);
            }
            visit(first_row, &values);
        }
        Ok(())
    }
}

/// Returns the largest absolute value in the embedding tables.
pub(super) fn largest_entry(float: FloatModel<'_>) -> Result<f64, QuantiseError> {
    let mut largest = 0f64;
    for table in Table::all(float.graph) {
        table.read(float, |_, values| {
            largest = values.iter().fold(largest, |max, v| v.abs().max(max))
        })?;
    }
    Ok(largest)
}

/// Quantises the embedding tables for a residual stream with `fraction` fractional bits.
pub(crate) fn quantise_embedding(
    float: FloatModel<'_>,
    descriptor: &Int16Model,
    fraction: i32,
) -> Result<SegmentWeights, QuantiseError> {
    let unit = 2f64.powi(fraction);
    let width = float.graph.config.width;
    let mut matrices = Vec::new();
    for table in Table::all(float.graph) {
        let (name, inputs) = match table {
            Table::Embedding => ("embed", descriptor.embed_inputs()),
            Table::Positions => ("positions", descriptor.position_inputs()),
        };
        let mut matrix = zero_matrix(name, inputs, width);
        table.read(float, |first, values| {
            // The table has one row per id, but the matrix has one row per channel, so this
            // transposes. Each 16-bit weight is stored as a low and a high byte.
            let weights_per_task = CHANNELS_PER_TASK * inputs;
            matrix
                .data
                .par_chunks_mut(weights_per_task)
                .zip(matrix.high.par_chunks_mut(weights_per_task))
                .enumerate()
                .for_each(|(index, (low, high))| {
                    let channels = low
                        .chunks_exact_mut(inputs)
                        .zip(high.chunks_exact_mut(inputs))
                        .zip(index * CHANNELS_PER_TASK..);
                    crate::wide!(for ((low, high), channel) in channels {
                        for (row, id) in values.chunks_exact(width).zip(first..) {
                            [low[id], high[id]] =
                                split_into_digits((row[channel] * unit).round_ties_even() as i16);
                        }
                    });
                });
        })?;
        matrices.push(matrix);
    }
    Ok(SegmentWeights { matrices })
}

/// Maximum number of fractional bits of a logit. With more, there would be no headroom for sampling
/// noise at temperature 2.
pub(super) const MAX_LOGIT_FRACTION: i32 = 23;

/// The quantised head.
pub(crate) struct QuantisedHead {
    pub spec: Int16Head,
    pub matrix: Matrix,
    /// Fractional bits of a logit.
    pub fraction: i32,
    /// The cap that turns accumulators into logits, if there is one.
    pub cap: Option<SoftCap>,
}

/// Quantises the head. Only refined rounding reads `input`, the calibration streams that enter it.
pub(crate) fn quantise_head(
    float: FloatModel<'_>,
    descriptor: &Int16Model,
    norm: &NormSpec,
    input: &ResidualStreams,
) -> Result<QuantisedHead, QuantiseError> {
    let graph = float.graph;
    let mut gain = graph.final_norm()?;
    let bias = graph.final_norm_bias()?;
    let mut weight = graph.head()?;
    if float.rotation.is_some() {
        float.rotate_readers(&mut gain, [&mut weight]);
    }
    let mut head = NormedProjection::new(&weight, None, (&gain, bias.as_deref()));
    if graph.config.logit_cap.is_none() {
        // An offset common to all logits changes no probability but costs bits, so it is removed.
        // With a soft cap the offset does change probabilities, so it must stay.
        head.matrix = head.matrix.centred();
        centre(&mut head.bias);
    }
    let LogitFormat {
        scale,
        fraction,
        cap,
    } = match proved_logit_cap(&graph.config) {
        Some(cap) => LogitFormat::capped(descriptor, &head.matrix, cap),
        None => {
            // Take the largest power of two at which no logit can exceed the circuit's bound.
            let limit = logit_bound(descriptor.has_one_witness());
            let fraction =
                libm::ilogb(finest_scale(&head.matrix, &head.bias, limit)).min(MAX_LOGIT_FRACTION);
            LogitFormat {
                scale: 2f64.powi(fraction),
                fraction,
                cap: None,
            }
        }
    };
    let outputs = descriptor.head_outputs();
    let matrix = if float.is_refined() {
        head.matrix
            .round_reader("head", scale, outputs, &norm_feedback(float, input))
    } else {
        head.matrix.round("head", scale, outputs)
    };
    // A soft cap preserves the order of logits but changes every probability. If the integer model
    // omits it, the scale is not registered, which disables sampling.
    let sampling_fraction = u8::try_from(fraction)
        .ok()
        .filter(|_| graph.config.logit_cap.is_none() || cap.is_some());
    Ok(QuantisedHead {
        spec: Int16Head {
            norm: norm.clone(),
            bias: round_biases(&head.bias, scale),
            fraction: sampling_fraction,
        },
        matrix,
        fraction,
        cap,
    })
}
