//! Verifies every property of a model that registration relies on. It uses only the descriptor and
//! the weights, and does not trust the quantiser.
//!
//! A model that passes has the shapes it claims, zero padding and weights in `[-127, 127]` (int16
//! weights: within `MAX_INT16_WEIGHT`). No input of any length can make an intermediate value leave
//! its window (its allowed range) or wrap modulo the field's prime `p = 2^31 - 1`.
//!
//! Requantisation rounds away `e` bits of an accumulator and clips it to 16 bits, which gives `t^`.
//! Its output is `floor((m t^ + b) / 2^k)`, with a multiplier `m` and a bias `b` per channel.

mod decoder;
pub(crate) mod int16;

use crate::bounds::{self, E_RANGE, EMBED_SUM_MAX, M_RANGE, RESIDUAL_SHIFT_MAX};
use crate::weights::{
    EmbedAxis, MAX_INT16_WEIGHT, Matrix, SegmentWeights, Weights, layer_shapes, segment_shapes,
    slot,
};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{
    Descriptor, Encoder, LayerSpec, NormSpec, Requant, Residual,
};
use obelysk_protocol::circuit::encode::{ACTIVATION_ROWS, MAX_CHANNELS, MAX_LAYERS, MAX_NAME};
use thiserror::Error;

/// The reason a model cannot be registered. `at` names the tensor, for example `layer 3 down`.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CheckError {
    /// The dimensions are inconsistent or exceed a limit.
    #[error("invalid dimensions: {0}; quantise the model again")]
    Dimensions(String),
    /// A vector or matrix has the wrong size.
    #[error(
        "{at}: {found} entries where the dimensions require {expected}; quantise the model again"
    )]
    Length {
        /// Name of the tensor.
        at: String,
        /// Actual number of entries.
        found: usize,
        /// Required number of entries.
        expected: usize,
    },
    /// A matrix has an unexpected name, so the matrices are in the wrong order.
    #[error(
        "{at}: found matrix `{found}`; the order of matrices is fixed, quantise the model again"
    )]
    Order {
        /// Name of the expected tensor.
        at: String,
        /// Name of the matrix found in its position.
        found: String,
    },
    /// A parameter is outside its allowed range.
    #[error("{at}: {what} = {value} is outside its allowed range; quantise the model again")]
    Parameter {
        /// Name of the tensor.
        at: String,
        /// Name of the parameter.
        what: &'static str,
        /// Value of the parameter.
        value: i64,
    },
    /// A weight is below the symmetric range (for example -128 in int8), so its negation is not
    /// representable.
    #[error("{at}: weight {index} is below the allowed symmetric range; quantise the model again")]
    Weight {
        /// Name of the tensor.
        at: String,
        /// Flat index of the weight.
        index: usize,
    },
    /// A padding entry is not zero.
    #[error("{at}: padding row {row} of channel {channel} is not zero; quantise the model again")]
    Padding {
        /// Name of the tensor.
        at: String,
        /// Index along the input (K) axis.
        row: usize,
        /// Index along the output (N) axis.
        channel: usize,
    },
    /// Some input can take a channel's value out of its window.
    #[error(
        "{at}: channel {channel} can reach {bound}, the limit is {limit}; use a larger scale for \
         it"
    )]
    Bound {
        /// Name of the tensor.
        at: String,
        /// Output channel.
        channel: usize,
        /// Largest reachable magnitude.
        bound: i64,
        /// Largest allowed magnitude.
        limit: i64,
    },
}

type CheckResult = Result<(), CheckError>;

/// Verifies every fact that the proof system assumes about a registered model.
///
/// # Errors
/// Returns the first violation found; see [`CheckError`].
pub fn check(descriptor: &Descriptor, weights: &Weights) -> CheckResult {
    let mut checker = Checker::new(descriptor)?;
    check_length(
        "segments",
        weights.segments.len(),
        descriptor.layer_count() + 2,
    )?;
    weights
        .segments
        .iter()
        .try_for_each(|segment_weights| checker.segment(segment_weights))
}

/// Checks the properties of one segment that do not depend on other segments: the names, shapes and
/// range of its weights. This is sufficient if the caller also verifies that the weights match a
/// registration's root, because the whole model was checked before it was registered.
///
/// # Errors
/// See [`CheckError`].
pub fn check_segment_weights(
    descriptor: &Descriptor,
    index: usize,
    weights: &SegmentWeights,
) -> CheckResult {
    let at = format!("segment {index}");
    let shapes = segment_shapes(descriptor, index);
    check_length(
        &format!("{at} matrices"),
        weights.matrices.len(),
        shapes.len(),
    )?;
    weights
        .matrices
        .iter()
        .zip(shapes)
        .try_for_each(|(matrix, (name, inputs, outputs))| {
            let at = format!("{at} {name}");
            if descriptor.int16().is_some() {
                check_int16_matrix(&at, matrix, &name, inputs, outputs)
            } else {
                check_int8_matrix(&at, matrix, &name, inputs, outputs)
            }
        })
}

/// A streaming form of [`check`] that takes the segments in order, so that only one needs to be in
/// memory.
#[derive(Debug)]
pub struct Checker<'a> {
    descriptor: &'a Descriptor,
    next_segment: usize,
    /// Per-channel bound on the magnitude of an int8 decoder's residual stream after the segments
    /// checked so far.
    residual_bounds: Vec<i64>,
}

impl<'a> Checker<'a> {
    /// Creates a checker and runs the checks that need no weights.
    ///
    /// # Errors
    /// See [`CheckError`].
    pub fn new(descriptor: &'a Descriptor) -> Result<Self, CheckError> {
        match descriptor {
            Descriptor::Encoder(descriptor) => check_encoder(descriptor)?,
            Descriptor::Int8(descriptor) => decoder::check_descriptor(descriptor)?,
            Descriptor::Int16(descriptor) => int16::check_descriptor(descriptor)?,
        }
        Ok(Self {
            descriptor,
            next_segment: 0,
            residual_bounds: Vec::new(),
        })
    }

    /// Checks the next segment. The model is valid once all `layers + 2` segments (the embedding,
    /// the layers and the head) have passed.
    ///
    /// # Errors
    /// See [`CheckError`]. Also fails if the model has no further segment.
    pub fn segment(&mut self, weights: &SegmentWeights) -> CheckResult {
        let index = self.next_segment;
        self.next_segment += 1;
        let segment_count = self.descriptor.layer_count() + 2;
        if index >= segment_count {
            return check_length("segments", self.next_segment, segment_count);
        }
        match self.descriptor {
            Descriptor::Encoder(descriptor) if index == 0 => check_embedding(descriptor, weights),
            Descriptor::Encoder(descriptor) => match descriptor.layers.get(index - 1) {
                Some(spec) => check_layer(descriptor, spec, &weights.matrices, index - 1),
                None => check_length("head matrices", weights.matrices.len(), 0),
            },
            Descriptor::Int8(descriptor) => {
                decoder::check_segment(descriptor, index, weights, &mut self.residual_bounds)
            }
            Descriptor::Int16(descriptor) => int16::check_segment(descriptor, index, weights),
        }
    }
}

/// Checks one segment of an int16 decoder, which does not depend on the others.
pub(crate) fn check_int16_segment(
    descriptor: &Descriptor,
    index: usize,
    weights: &SegmentWeights,
) -> CheckResult {
    descriptor.int16().map_or(Ok(()), |descriptor| {
        int16::check_segment(descriptor, index, weights)
    })
}

fn check_encoder(descriptor: &Encoder) -> CheckResult {
    check_dimensions(descriptor)?;
    if descriptor.is_classifier() {
        return Ok(());
    }
    for (at, bits) in [
        ("output gain", &descriptor.output.gain_bits),
        ("output bias", &descriptor.output.bias_bits),
    ] {
        check_length(at, bits.len(), descriptor.width as usize)?;
        if let Some(&bad) = bits.iter().find(|&&b| !f32::from_bits(b).is_finite()) {
            return Err(parameter_error(at, "float bits", i64::from(bad)));
        }
    }
    Ok(())
}

fn check_dimensions(descriptor: &Encoder) -> CheckResult {
    let reject = |text: String| Err(CheckError::Dimensions(text));
    let dims = [
        descriptor.vocab,
        descriptor.positions,
        descriptor.types,
        descriptor.width,
        descriptor.heads,
        descriptor.head_dim,
        descriptor.ffn,
    ];
    if descriptor.name.len() > MAX_NAME {
        return reject(format!("the name is longer than {MAX_NAME} bytes"));
    }
    if dims.contains(&0)
        || descriptor.ffn as usize > MAX_CHANNELS
        || descriptor.width > bounds::ENCODER_WIDTH_MAX
    {
        return reject(format!(
            "all dimensions must be positive and the width at most {}: {dims:?}",
            bounds::ENCODER_WIDTH_MAX
        ));
    }
    // Token ids, positions and types share one axis of int8 rows. Limiting it to at most a quarter
    // of p keeps its length from wrapping in the field.
    if u64::from(descriptor.vocab) + u64::from(descriptor.positions) + u64::from(descriptor.types)
        > 1 << 28
    {
        return reject("vocabulary, positions and types exceed 2^28 rows".into());
    }
    if u64::from(descriptor.heads) * u64::from(descriptor.head_dim) != u64::from(descriptor.width) {
        return reject(format!(
            "{} heads of dimension {} do not add up to the width {}",
            descriptor.heads, descriptor.head_dim, descriptor.width
        ));
    }
    if descriptor.layers.len() > MAX_LAYERS {
        return reject(format!(
            "{} layers, at most {MAX_LAYERS}",
            descriptor.layers.len()
        ));
    }
    if descriptor.row_log > 24
        || u16::from(descriptor.tile_k_log) + u16::from(descriptor.tile_n_log)
            > u16::from(descriptor.row_log)
        || !(1..=4).contains(&descriptor.blowup_log)
    {
        return reject(format!(
            "a tile of 2^{} x 2^{} must fit in a row, a row (here 2^{}) may have at most 2^24 \
             entries, and the code rate must be 1/2 to 1/16",
            descriptor.tile_k_log, descriptor.tile_n_log, descriptor.row_log
        ));
    }
    for n in [descriptor.width, descriptor.ffn] {
        if !n.is_multiple_of(1 << descriptor.tile_k_log)
            || !n.is_multiple_of(1 << descriptor.tile_n_log)
        {
            return reject(format!(
                "{n} channels do not divide into whole tiles of 2^{} x 2^{}",
                descriptor.tile_k_log, descriptor.tile_n_log
            ));
        }
    }
    Ok(())
}

fn check_embedding(descriptor: &Encoder, weights: &SegmentWeights) -> CheckResult {
    let at = "embedding";
    check_length(at, weights.matrices.len(), 1)?;
    let matrix = &weights.matrices[0];
    let axis = EmbedAxis::new(descriptor);
    check_int8_matrix(at, matrix, "embed", axis.rows, descriptor.width as usize)?;
    let vocab = descriptor.vocab as usize;
    let positions = axis.positions + descriptor.positions as usize;
    let padding = [
        vocab..axis.positions,
        positions..axis.types,
        axis.types + descriptor.types as usize..axis.rows,
    ];
    for channel in 0..matrix.outputs {
        let row = matrix.row(channel);
        if let Some(k) = padding.iter().flat_map(Clone::clone).find(|&k| row[k] != 0) {
            return Err(CheckError::Padding {
                at: at.into(),
                row: k,
                channel,
            });
        }
    }
    let shift = descriptor.embed.shift;
    if !(1..=RESIDUAL_SHIFT_MAX).contains(&shift) {
        return Err(parameter_error(at, "shift", i64::from(shift)));
    }
    check_length(
        "embedding scale",
        descriptor.embed.scale.len(),
        descriptor.width as usize,
    )?;
    for (channel, &scale) in descriptor.embed.scale.iter().enumerate() {
        if scale <= 0 {
            return Err(parameter_error(at, "scale", i64::from(scale)));
        }
        check_residual_bound(at, channel, i64::from(scale) * EMBED_SUM_MAX, shift)?;
    }
    check_norm(at, &descriptor.embed.norm)
}

/// Checks one encoder layer: its matrices, requantisation windows, accumulators and residual sums.
fn check_layer(
    descriptor: &Encoder,
    spec: &LayerSpec,
    matrices: &[Matrix],
    layer_index: usize,
) -> CheckResult {
    let at = |name: &str| format!("layer {layer_index} {name}");
    // The six matrices are the query, key, value, output, up and down projections.
    check_length(&at("matrices"), matrices.len(), 6)?;
    for (matrix, (name, inputs, outputs)) in matrices.iter().zip(layer_shapes(descriptor)) {
        check_int8_matrix(&at(name), matrix, name, inputs, outputs)?;
    }
    if !(1..=7).contains(&spec.score_shift) {
        return Err(parameter_error(
            &at("scores"),
            "shift",
            i64::from(spec.score_shift),
        ));
    }
    let score_limit = bounds::score_window(descriptor.head_dim, spec.score_shift);
    for (slot_index, requant, lo, hi, ends_at_power_of_two) in [
        (slot::Q, &spec.q, -score_limit, score_limit, false),
        (slot::K, &spec.k, -score_limit, score_limit, false),
        (slot::V, &spec.v, -2048, 2047, true),
        (slot::UP, &spec.up, -32_768, 32_767, true),
    ] {
        let at = at(slot::NAMES[slot_index]);
        check_requant(&at, requant, matrices[slot_index].outputs)?;
        if requant.lo != lo || requant.hi != hi {
            return Err(parameter_error(&at, "window", i64::from(requant.hi)));
        }
        // Query and key windows are symmetric around zero. The other windows are half-open: they
        // exclude the upper power of two.
        check_window(
            &at,
            requant,
            if ends_at_power_of_two {
                ((i64::from(hi) + 1) << requant.k) - 1
            } else {
                i64::from(hi) << requant.k
            },
        )?;
        check_row_bounds(
            &at,
            &matrices[slot_index],
            requant.e,
            bounds::norm_reader_bound,
        )?;
    }
    check_length(&at("activation"), spec.activation.len(), ACTIVATION_ROWS)?;
    let (lo, hi) = bounds::activation_window(&spec.activation);
    check_exponent(&at("o"), spec.o.e)?;
    check_row_bounds(&at("o"), &matrices[slot::O], spec.o.e, |row| {
        bounds::window_bound(row, -32_768, 32_767)
    })?;
    check_exponent(&at("down"), spec.down.e)?;
    check_row_bounds(&at("down"), &matrices[slot::DOWN], spec.down.e, |row| {
        bounds::window_bound(row, lo, hi)
    })?;
    check_residual(
        &at("attention residual"),
        &spec.attn_residual,
        descriptor.width as usize,
    )?;
    check_residual(
        &at("feed-forward residual"),
        &spec.ffn_residual,
        descriptor.width as usize,
    )
}

fn check_shape(
    at: &str,
    matrix: &Matrix,
    name: &str,
    inputs: usize,
    outputs: usize,
) -> CheckResult {
    if matrix.name != name {
        return Err(CheckError::Order {
            at: at.into(),
            found: matrix.name.clone(),
        });
    }
    check_length(at, matrix.inputs, inputs)?;
    check_length(at, matrix.outputs, outputs)?;
    check_length(at, matrix.data.len(), inputs * outputs)
}

fn check_int8_matrix(
    at: &str,
    matrix: &Matrix,
    name: &str,
    inputs: usize,
    outputs: usize,
) -> CheckResult {
    check_shape(at, matrix, name, inputs, outputs)?;
    check_length(&format!("{at} high digits"), matrix.high.len(), 0)?;
    match matrix.data.iter().position(|&q| q == i8::MIN) {
        Some(index) => Err(CheckError::Weight {
            at: at.into(),
            index,
        }),
        None => Ok(()),
    }
}

/// Checks an int16 matrix, which stores two 8-bit digits per weight. No weight may be one of the
/// few values below `-MAX_INT16_WEIGHT`.
fn check_int16_matrix(
    at: &str,
    matrix: &Matrix,
    name: &str,
    inputs: usize,
    outputs: usize,
) -> CheckResult {
    check_shape(at, matrix, name, inputs, outputs)?;
    check_length(
        &format!("{at} high digits"),
        matrix.high.len(),
        matrix.data.len(),
    )?;
    let is_too_small =
        |(&low, &high): (&i8, &i8)| i32::from(low) + 256 * i32::from(high) < -MAX_INT16_WEIGHT;
    // A loop without an early exit vectorises. The position of an invalid weight is only searched
    // for if there is one.
    let has_invalid_weight = |(low, high): (&[i8], &[i8])| {
        crate::wide!(
            low.iter()
                .zip(high)
                .fold(false, |any, weight| any | is_too_small(weight))
        )
    };
    if !matrix
        .data
        .par_chunks(1 << 16)
        .zip(matrix.high.par_chunks(1 << 16))
        .map(has_invalid_weight)
        .reduce(|| false, |a, b| a | b)
    {
        return Ok(());
    }
    let index = matrix
        .data
        .iter()
        .zip(&matrix.high)
        .position(is_too_small)
        .unwrap_or(0);
    Err(CheckError::Weight {
        at: at.into(),
        index,
    })
}

fn check_exponent(at: &str, e: u8) -> CheckResult {
    if E_RANGE.contains(&e) {
        Ok(())
    } else {
        Err(parameter_error(at, "e", i64::from(e)))
    }
}

fn check_requant(at: &str, requant: &Requant, outputs: usize) -> CheckResult {
    check_exponent(at, requant.e)?;
    if !(1..=15).contains(&requant.k) {
        return Err(parameter_error(at, "k", i64::from(requant.k)));
    }
    check_length(&format!("{at} m"), requant.m.len(), outputs)?;
    check_length(&format!("{at} b"), requant.b.len(), outputs)?;
    match requant.m.iter().find(|m| !M_RANGE.contains(m)) {
        Some(&m) => Err(parameter_error(at, "m", i64::from(m))),
        None => Ok(()),
    }
}

/// Checks that `m 2^15 + |b| <= limit`, so that no `t^` (the shifted accumulator, clipped to 16
/// bits) can push the output out of its window or bring the products near p.
fn check_window(at: &str, requant: &Requant, limit: i64) -> CheckResult {
    let limit = limit.min((bounds::P >> 1) - (1 << requant.k) - 1);
    for (channel, (&m, &b)) in requant.m.iter().zip(&requant.b).enumerate() {
        let bound = (i64::from(m) << 15) + i64::from(b).abs();
        if bound > limit {
            return Err(CheckError::Bound {
                at: at.into(),
                channel,
                bound,
                limit,
            });
        }
    }
    Ok(())
}

/// Checks that each row's accumulator, as bounded by `bound_of`, is within the limit for shift `e`.
fn check_row_bounds(
    at: &str,
    matrix: &Matrix,
    e: u8,
    bound_of: impl Fn(&[i8]) -> i64,
) -> CheckResult {
    let limit = bounds::accumulator_limit(e);
    for channel in 0..matrix.outputs {
        let bound = bound_of(matrix.row(channel));
        if bound > limit {
            return Err(CheckError::Bound {
                at: at.into(),
                channel,
                bound,
                limit,
            });
        }
    }
    Ok(())
}

fn check_residual(at: &str, residual: &Residual, width: usize) -> CheckResult {
    if !(1..=RESIDUAL_SHIFT_MAX).contains(&residual.shift) {
        return Err(parameter_error(at, "shift", i64::from(residual.shift)));
    }
    for (what, v) in [
        ("gain", &residual.gain),
        ("bias", &residual.bias),
        ("mult", &residual.mult),
    ] {
        check_length(&format!("{at} {what}"), v.len(), width)?;
    }
    for (channel, ((&gain, &bias), &multiplier)) in residual
        .gain
        .iter()
        .zip(&residual.bias)
        .zip(&residual.mult)
        .enumerate()
    {
        if multiplier < 0 {
            return Err(parameter_error(at, "mult", i64::from(multiplier)));
        }
        // The hidden state and the branch's output both have 16 bits.
        let magnitude =
            i64::from(gain).abs() * 32_767 + (i64::from(multiplier) << 15) + i64::from(bias).abs();
        check_residual_bound(at, channel, magnitude, residual.shift)?;
    }
    check_norm(at, &residual.norm)
}

/// Checks that a residual sum of magnitude `bound` stays below `127 * 2^16` after its right shift.
fn check_residual_bound(at: &str, channel: usize, bound: i64, shift: u8) -> CheckResult {
    let limit = (254i64 << (shift + 15)) - (1 << shift) - 1;
    if bounds::residual_fits(bound, shift) {
        Ok(())
    } else {
        Err(CheckError::Bound {
            at: at.into(),
            channel,
            bound,
            limit,
        })
    }
}

fn check_norm(at: &str, norm: &NormSpec) -> CheckResult {
    if (bounds::NORM_EPS_MIN..=bounds::NORM_EPS_MAX).contains(&norm.eps) {
        Ok(())
    } else {
        Err(parameter_error(
            at,
            "norm eps",
            i64::try_from(norm.eps).unwrap_or(i64::MAX),
        ))
    }
}

fn check_length(at: &str, found: usize, expected: usize) -> CheckResult {
    if found == expected {
        Ok(())
    } else {
        Err(CheckError::Length {
            at: at.into(),
            found,
            expected,
        })
    }
}

fn parameter_error(at: &str, what: &'static str, value: i64) -> CheckError {
    CheckError::Parameter {
        at: at.into(),
        what,
        value,
    }
}

#[cfg(test)]
mod tests;
