//! Encodes a descriptor as canonical bytes, and decodes it. The format is versioned, little-endian
//! and length-prefixed, and each descriptor has exactly one encoding.
//!
//! Decoding is safe on arbitrary bytes: every length is checked against a bound before memory is
//! allocated, and trailing bytes are rejected. It does not validate the values; the registration
//! checks do that.

mod features;
mod int16;
#[deny(clippy::arithmetic_side_effects)]
mod reader;
#[deny(clippy::arithmetic_side_effects)]
mod sections;
#[cfg(test)]
mod tests;
mod writer;

use super::descriptor::{Descriptor, Int16Model};
use reader::Reader;
use sections::DecodedSections;
use thiserror::Error;
use writer::Writer;

/// First bytes of every encoded descriptor.
pub const MAGIC: [u8; 4] = *b"OBKD";
/// Version of the encoding of a descriptor without sections.
pub const VERSION: u16 = 2;
/// Version of the encoding of a descriptor with sections.
pub(crate) const VERSION_WITH_SECTIONS: u16 = 3;
/// Maximum length of a model name, in bytes.
pub const MAX_NAME: usize = 256;
/// Maximum length of a per-channel vector. It is enough for any layer that this version can prove.
pub const MAX_CHANNELS: usize = 1 << 17;
/// Maximum length of a vector with one entry per token of the vocabulary.
pub const MAX_VOCAB: usize = 1 << 20;
/// Maximum number of layers.
pub const MAX_LAYERS: usize = 1024;
/// Number of entries in an activation table.
pub const ACTIVATION_ROWS: usize = 1 << 16;

/// The reason why bytes are not a valid descriptor.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The bytes end inside a field.
    #[error("descriptor ends inside field `{0}`: the file is truncated; fetch it again")]
    Truncated(&'static str),
    /// The bytes do not start with [`MAGIC`].
    #[error("not a descriptor: the first four bytes differ; point to a descriptor file")]
    Magic,
    /// The encoding version is not supported.
    #[error(
        "descriptor version {0} is not supported, this build reads versions {VERSION} and \
         {VERSION_WITH_SECTIONS}: upgrade Obelysk, or quantise the model again"
    )]
    Version(u16),
    /// A length exceeds its bound.
    #[error(
        "field `{field}` has length {length}, at most {max} is allowed: the file is damaged or \
         forged"
    )]
    Length {
        /// Field name.
        field: &'static str,
        /// The length that was read.
        length: usize,
        /// The largest allowed length.
        max: usize,
    },
    /// The name is not UTF-8.
    #[error("the model name is not UTF-8: the file is damaged or forged")]
    Name,
    /// A flag or tag byte has an invalid value.
    #[error("{}", flag_message(.0, .1))]
    Flag(&'static str, u8),
    /// This number of bytes follows the last field.
    #[error("{0} bytes follow the descriptor: the file is damaged or forged")]
    Trailing(usize),
}

/// Formats [`DecodeError::Flag`]. An unknown section tag suggests a newer writer rather than
/// damage.
fn flag_message(field: &str, value: &u8) -> String {
    match field {
        sections::UNKNOWN_TAG_FIELD => format!(
            "the descriptor has section {value}, which this build does not know: upgrade Obelysk"
        ),
        sections::FEATURES_FIELD => "the descriptor's layer features are damaged, or this build \
            does not know them: fetch the file again, or upgrade Obelysk"
            .to_owned(),
        _ => {
            format!("field `{field}` has the invalid value {value}: the file is damaged or forged")
        }
    }
}

/// Kind byte of an encoder.
const ENCODER: u8 = 0;
/// Kind byte of an int8 decoder.
const DECODER: u8 = 1;
/// Kind byte of an int16 decoder whose logit scale is not registered, so that it supports only
/// greedy generation.
const INT16_GREEDY: u8 = 2;
/// Kind byte of an int16 decoder that supports sampling. The number of fractional bits of a logit
/// follows its other fields.
const INT16_SAMPLING: u8 = 3;
/// Added to an int16 decoder's kind byte once if the weights are hidden, and again if it also has
/// hidden biases.
const HIDDEN_KIND_STEP: u8 = 2;

/// Returns the version of the encoding that the descriptor uses.
#[must_use]
pub fn version(descriptor: &Descriptor) -> u16 {
    let has_features = descriptor
        .int16()
        .is_some_and(Int16Model::has_layer_features);
    if descriptor.sections().is_empty() && !has_features && !descriptor.is_classifier() {
        VERSION
    } else {
        VERSION_WITH_SECTIONS
    }
}

/// Returns the canonical encoding of the descriptor.
#[must_use]
pub fn encode(descriptor: &Descriptor) -> Vec<u8> {
    append(Vec::new(), descriptor)
}

/// Returns `prefix` followed by the result of [`encode`].
pub(crate) fn append(prefix: Vec<u8>, descriptor: &Descriptor) -> Vec<u8> {
    let mut writer = Writer(prefix);
    writer.0.extend_from_slice(&MAGIC);
    writer
        .0
        .extend_from_slice(&version(descriptor).to_le_bytes());
    if version(descriptor) == VERSION_WITH_SECTIONS {
        writer.sections(descriptor);
    }
    match descriptor {
        Descriptor::Encoder(encoder) => {
            writer.0.push(ENCODER);
            writer.name(&encoder.name);
            writer.words(&[
                encoder.vocab,
                encoder.positions,
                encoder.types,
                encoder.width,
                encoder.heads,
                encoder.head_dim,
                encoder.ffn,
            ]);
            writer.0.extend_from_slice(&[
                encoder.tile_k_log,
                encoder.tile_n_log,
                encoder.row_log,
                encoder.blowup_log,
            ]);
            writer.encoder(encoder);
        }
        Descriptor::Int8(model) => {
            writer.0.push(DECODER);
            writer.name(&model.name);
            writer.words(&[
                model.vocab,
                model.positions,
                model.width,
                model.heads,
                model.kv_heads,
                model.head_dim,
                model.ffn,
            ]);
            writer.0.extend_from_slice(&[
                model.tile_k_log,
                model.tile_n_log,
                model.row_log,
                model.blowup_log,
            ]);
            writer.decoder(model);
        }
        Descriptor::Int16(model) => {
            let kind = if model.head.fraction.is_some() {
                INT16_SAMPLING
            } else {
                INT16_GREEDY
            };
            writer.0.push(if model.hidden_weights {
                kind + HIDDEN_KIND_STEP + HIDDEN_KIND_STEP * u8::from(model.hidden_biases != 0)
            } else {
                kind
            });
            writer.name(&model.name);
            writer.words(&[
                model.vocab,
                model.positions,
                model.width,
                model.heads,
                model.kv_heads,
                model.head_dim,
                model.ffn,
            ]);
            writer.0.extend_from_slice(&[
                model.tile_k_log,
                model.tile_n_log,
                model.row_log,
                model.blowup_log,
            ]);
            writer.int16(model);
        }
    }
    writer.0
}

/// Reads a descriptor from exactly `bytes`.
///
/// # Errors
/// Any deviation from the canonical form: see [`DecodeError`].
pub fn decode(bytes: &[u8]) -> Result<Descriptor, DecodeError> {
    let mut reader = Reader::new(bytes);
    if reader.array::<4>("magic")? != MAGIC {
        return Err(DecodeError::Magic);
    }
    let sections = match u16::from_le_bytes(reader.array("version")?) {
        VERSION => DecodedSections::default(),
        VERSION_WITH_SECTIONS => reader.sections()?,
        other => return Err(DecodeError::Version(other)),
    };
    let kind = reader.byte("kind")?;
    let name_length = reader.length("name", MAX_NAME)?;
    let name = String::from_utf8(reader.take("name", name_length)?.to_vec())
        .map_err(|_| DecodeError::Name)?;
    let mut dims = [0u32; 7];
    for dim in &mut dims {
        *dim = u32::from_le_bytes(reader.array("dimensions")?);
    }
    // The geometry is `tile_k_log`, `tile_n_log`, `row_log` and `blowup_log`.
    let geometry = reader.array("geometry")?;
    let mut descriptor = match kind {
        ENCODER => Descriptor::Encoder(reader.encoder(name, dims, geometry)?),
        DECODER => Descriptor::Int8(reader.decoder(name, dims, geometry)?),
        other => {
            let has_hidden_weights = other > INT16_SAMPLING;
            let has_hidden_biases = other > INT16_SAMPLING + HIDDEN_KIND_STEP;
            let supports_sampling = match other
                - HIDDEN_KIND_STEP * (u8::from(has_hidden_weights) + u8::from(has_hidden_biases))
            {
                INT16_GREEDY => false,
                INT16_SAMPLING => true,
                _ => return Err(DecodeError::Flag("kind", other)),
            };
            Descriptor::Int16(reader.int16(
                name,
                dims,
                geometry,
                int16::Int16Kind {
                    supports_sampling,
                    hidden_weights: has_hidden_weights,
                    has_hidden_biases,
                },
            )?)
        }
    };
    sections.apply(&mut descriptor, kind)?;
    if reader.0.remaining() == 0 {
        Ok(descriptor)
    } else {
        Err(DecodeError::Trailing(reader.0.remaining()))
    }
}
