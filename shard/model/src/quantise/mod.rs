//! Quantises a float model to an integer model, using calibration data. This module handles
//! encoders; its submodules handle int8 and int16 decoders.
//!
//! The gains and biases of norms are folded into the weights that follow them and into the
//! residual's constants. For every tensor, the accumulator shift `e` (the bits dropped from each
//! dot product) is chosen from calibration, then the output scale, then the per-row multipliers `m`
//! that convert to that scale. Weights are rounded last, so that the rounding of scales does not
//! add to their error. The result has passed the registration check.

pub(crate) mod decoder;
mod feedback;
pub(crate) mod int16;
mod layer;
mod linear;
mod pattern;

use crate::bounds;
use crate::calibrate::Calibration;
use crate::check::{CheckError, check};
use crate::graph::Graph;
use crate::tables::NORM_UNIT;
use crate::weights::{EmbedAxis, IntegerModel, Matrix, SegmentWeights, Weights};
use linear::round_row;
use obelysk_protocol::circuit::descriptor::{Descriptor, EmbedSpec, Encoder, NormSpec, OutputSpec};
use pattern::{NormView, PostNormEncoder};
use serde::Serialize;
use thiserror::Error;

pub use decoder::{Progress, quantise_int8};
pub use int16::{FloatReference, quantise_int16, quantise_with_text};

/// Maximum number of fractional bits of the embedding's output.
const EMBED_FRACTION_MAX: i32 = 20;

/// Quantisation settings. The defaults are those used to register the presets.
#[derive(Clone, Debug, PartialEq)]
pub struct QuantiseOptions {
    /// Name written into the descriptor.
    pub name: String,
    /// log2 of the size of a weight tile (a rectangular block of a matrix in the commitment) along
    /// the input axis. Defaults to the power of two that divides all axes.
    pub tile_k_log: Option<u8>,
    /// log2 of a weight tile's size along the output axis. Defaults to the power of two that
    /// divides all axes.
    pub tile_n_log: Option<u8>,
    /// log2 of the row length of every committed oracle. It is raised if needed, so that a row
    /// holds a whole tile.
    pub row_log: u8,
    /// log2 of the inverse code rate.
    pub blowup_log: u8,
    /// Safety factor applied to the calibrated maxima.
    pub headroom: f64,
    /// Number of bits, w, dropped in residual additions.
    pub residual_shift: u8,
    /// Number of int8 limbs (matrices) in an int8 decoder's embedding: 1 or 2.
    pub embed_limbs: u8,
    /// Initial number of fractional bits, F, of residual sums. It is lowered until no input can
    /// overflow.
    pub residual_fraction: i32,
    /// Whether an int16 decoder's weights must stay secret. If so, the public registration reveals
    /// only sizes.
    pub hidden_weights: bool,
}

impl Default for QuantiseOptions {
    fn default() -> Self {
        Self {
            name: "model".into(),
            tile_k_log: None,
            tile_n_log: None,
            row_log: 16,
            blowup_log: 2,
            headroom: 1.3,
            residual_shift: 5,
            embed_limbs: 2,
            residual_fraction: 15,
            hidden_weights: false,
        }
    }
}

/// An error from quantising a model.
#[derive(Clone, Debug, PartialEq, Error)]
pub enum QuantiseError {
    /// The graph has a structure that the descriptor cannot express.
    #[error(
        "node `{0}` does not fit the post-norm encoder pattern; this version proves BERT-type \
         encoders only"
    )]
    Pattern(String),
    /// No scale satisfies the bounds.
    #[error("no valid quantisation scale for `{0}`; lower the headroom or calibrate on more text")]
    Scale(String),
    /// An option is out of range.
    #[error("option `{option}` = {value} is outside {range}")]
    Option {
        /// Option name.
        option: &'static str,
        /// Value given.
        value: String,
        /// Allowed range.
        range: &'static str,
    },
    /// The model has an operation that int16 decoders do not support.
    #[error("{architecture} has {step}, which int16 decoders do not support")]
    Step {
        /// Architecture as published.
        architecture: String,
        /// The unsupported operation.
        step: &'static str,
    },
    /// The float model cannot be run or read.
    #[error("calibration: {0}")]
    Float(String),
    /// The quantised model fails the registration check.
    #[error("the quantised model fails the registration check: {0}")]
    Check(#[from] CheckError),
}

impl From<crate::graph::FloatError> for QuantiseError {
    fn from(e: crate::graph::FloatError) -> Self {
        Self::Float(e.to_string())
    }
}

impl From<crate::import::ImportError> for QuantiseError {
    fn from(e: crate::import::ImportError) -> Self {
        Self::Float(e.to_string())
    }
}

/// Scales chosen for a tensor, for reports.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TensorScale {
    /// Name of the tensor.
    pub name: String,
    /// Number of bits dropped from the accumulator, if the tensor has one.
    pub e: Option<u8>,
    /// Number of bits dropped after the per-row multiplier and bias, if the tensor has them.
    pub k: Option<u8>,
    /// Fractional bits of the value. For queries and keys, they are those of their product.
    pub fraction: i32,
}

/// A quantised model and the scales it was given.
#[derive(Clone, Debug, PartialEq)]
pub struct Quantised {
    /// The descriptor and weights, which have passed the registration check.
    pub model: IntegerModel,
    /// One entry per tensor with a scale.
    pub scales: Vec<TensorScale>,
}

/// Quantises a post-norm encoder.
///
/// # Errors
/// Fails if an option is out of range, the graph is not a post-norm encoder, no scale satisfies the
/// bounds, or the result fails the registration check.
pub fn quantise(
    graph: &Graph,
    calibration: &Calibration,
    options: &QuantiseOptions,
) -> Result<Quantised, QuantiseError> {
    validate_options(options)?;
    let pattern = PostNormEncoder::from_graph(graph)?;
    let mut scales = Vec::new();
    let mut descriptor = initial_descriptor(&pattern, options);
    let (embed, matrix) = quantise_embedding(&pattern, &descriptor, options, &mut scales)?;
    descriptor.embed = embed;
    let mut segments = vec![SegmentWeights {
        matrices: vec![matrix],
    }];
    for (l, nodes) in pattern.layers.iter().enumerate() {
        let mut builder = layer::LayerQuantiser {
            layer_index: l,
            nodes,
            calibration,
            options,
            head_dim: descriptor.head_dim,
            scales: &mut scales,
        };
        let (spec, weights) = builder.build()?;
        descriptor.layers.push(spec);
        segments.push(weights);
    }
    segments.push(SegmentWeights::default());
    let final_norm = pattern
        .layers
        .last()
        .map_or(pattern.embed_norm, |l| l.ffn_norm);
    if !graph.is_classifier() {
        descriptor.output = OutputSpec {
            gain_bits: final_norm.gain.iter().map(|v| v.to_bits()).collect(),
            bias_bits: final_norm.bias.iter().map(|v| v.to_bits()).collect(),
        };
    }
    let weights = Weights { segments };
    let descriptor = Descriptor::Encoder(descriptor);
    check(&descriptor, &weights)?;
    Ok(Quantised {
        model: IntegerModel {
            descriptor,
            weights,
        },
        scales,
    })
}

/// Checks that every option is within its allowed range.
pub(crate) fn validate_options(options: &QuantiseOptions) -> Result<(), QuantiseError> {
    let out_of_range = |option, value: String, range| {
        Err(QuantiseError::Option {
            option,
            value,
            range,
        })
    };
    if !(1.0..=16.0).contains(&options.headroom) {
        return out_of_range("headroom", options.headroom.to_string(), "1 to 16");
    }
    if !(1..=bounds::RESIDUAL_SHIFT_MAX).contains(&options.residual_shift) {
        return out_of_range(
            "residual_shift",
            options.residual_shift.to_string(),
            "1 to 7",
        );
    }
    if !(1..=20).contains(&options.residual_fraction) {
        return out_of_range(
            "residual_fraction",
            options.residual_fraction.to_string(),
            "1 to 20",
        );
    }
    if !(1..=2).contains(&options.embed_limbs) {
        return out_of_range("embed_limbs", options.embed_limbs.to_string(), "1 to 2");
    }
    for (option, log) in [
        ("tile_k_log", options.tile_k_log),
        ("tile_n_log", options.tile_n_log),
    ] {
        if let Some(log) = log.filter(|&l| l > 12) {
            return out_of_range(option, log.to_string(), "0 to 12");
        }
    }
    Ok(())
}

/// Returns a descriptor with the encoder's dimensions and commitment layout, but no scales or
/// layers.
fn initial_descriptor(encoder: &PostNormEncoder<'_>, options: &QuantiseOptions) -> Encoder {
    // Tiles are as large as the axes allow, but each side uses at most half of `row_log`.
    let default_tile_log = (encoder
        .width
        .trailing_zeros()
        .min(encoder.ffn.trailing_zeros()) as u8)
        .min(options.row_log / 2);
    let tile_k_log = options.tile_k_log.unwrap_or(default_tile_log);
    let tile_n_log = options.tile_n_log.unwrap_or(default_tile_log);
    Encoder {
        name: options.name.clone(),
        vocab: encoder.word.shape[0] as u32,
        positions: encoder.position.shape[0] as u32,
        types: encoder.token_type.shape[0] as u32,
        width: encoder.width as u32,
        heads: encoder.heads as u32,
        head_dim: (encoder.width / encoder.heads) as u32,
        ffn: encoder.ffn as u32,
        tile_k_log,
        tile_n_log,
        row_log: options.row_log.max(tile_k_log + tile_n_log),
        blowup_log: options.blowup_log,
        embed: EmbedSpec {
            scale: Vec::new(),
            shift: options.residual_shift,
            norm: NormSpec { eps: 0 },
        },
        layers: Vec::new(),
        output: OutputSpec {
            gain_bits: Vec::new(),
            bias_bits: Vec::new(),
        },
    }
}

/// Returns the norm for an input with `fraction` fractional bits. Its integer epsilon is at least
/// `2^14`, so that the norm of a zero row is defined.
fn norm_spec(norm: &NormView<'_>, fraction: i32) -> NormSpec {
    let eps = (norm.eps * norm.gain.len() as f64 * 2f64.powi(2 * fraction)).round() as u64;
    NormSpec {
        eps: eps.clamp(bounds::NORM_EPS_MIN, bounds::NORM_EPS_MAX),
    }
}

/// Returns the real value of one unit of a norm's output, before the gain is applied.
fn norm_unit(width: usize) -> f64 {
    (width as f64).sqrt() / NORM_UNIT
}

/// Quantises the word, position and token type tables into one int8 matrix, with one scale per
/// channel.
fn quantise_embedding(
    encoder: &PostNormEncoder<'_>,
    descriptor: &Encoder,
    options: &QuantiseOptions,
    scales: &mut Vec<TensorScale>,
) -> Result<(EmbedSpec, Matrix), QuantiseError> {
    let residual_shift = options.residual_shift;
    let width = encoder.width;
    let tables = [encoder.word, encoder.position, encoder.token_type];
    let column = |c: usize| tables.map(|t| t.data.iter().skip(c).step_by(width));
    // Each channel's finest real step is its largest magnitude in all three tables, divided by 127.
    let steps: Vec<f64> = (0..width)
        .map(|c| {
            column(c)
                .into_iter()
                .flatten()
                .map(|v| f64::from(v.abs()))
                .fold(0.0, f64::max)
                / 127.0
        })
        .collect();
    // Choose the most fractional bits for which the scaled sum of the three tables cannot overflow.
    let unit = |fraction: i32| 2f64.powi(fraction + i32::from(residual_shift));
    let scale_at = |fraction: i32| {
        steps
            .iter()
            .map(move |s| (s * unit(fraction)).ceil().max(1.0))
    };
    let fits = |fraction: &i32| {
        scale_at(*fraction).all(|s| {
            s < 1e9 && bounds::residual_fits(s as i64 * bounds::EMBED_SUM_MAX, residual_shift)
        })
    };
    let fraction = (0..=EMBED_FRACTION_MAX)
        .rev()
        .find(fits)
        .ok_or_else(|| QuantiseError::Scale("embedding".into()))?;
    let scale: Vec<i32> = scale_at(fraction).map(|s| s as i32).collect();
    let axis = EmbedAxis::new(descriptor);
    let mut data = vec![0i8; axis.rows * width];
    for (c, row) in data.chunks_exact_mut(axis.rows).enumerate() {
        let step = f64::from(scale[c]) / unit(fraction);
        for (start, values) in [0, axis.positions, axis.types].into_iter().zip(column(c)) {
            round_row(values.map(|&v| f64::from(v)), step, &mut row[start..]);
        }
    }
    scales.push(TensorScale {
        name: "embed".into(),
        e: None,
        k: None,
        fraction,
    });
    let spec = EmbedSpec {
        scale,
        shift: residual_shift,
        norm: norm_spec(&encoder.embed_norm, fraction),
    };
    Ok((
        spec,
        Matrix {
            name: "embed".into(),
            inputs: axis.rows,
            outputs: width,
            data,
            high: Vec::new(),
        },
    ))
}
