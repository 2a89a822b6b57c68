//! The integer function of language models: traces, input checks, whole runs and greedy generation.
//!
//! `reference` defines the semantics; the functions here equal it bit for bit, and so does [`decode`], which keeps keys and values
//! instead of computing them again. Rows are those of [`TokenBlocks`]; rows beyond the text have a zero embedding, position 0, and go on
//! with the last sequence.
//!
//! All expect a model that passed [`crate::check::check`]; they refuse wrong shapes themselves, but only the check bounds the arithmetic.

mod attention;
pub mod decode;
mod forward;
pub mod reference;
mod shape;
pub mod stage;
mod trace;

use super::InferError;
use crate::weights::{IntegerModel, SegmentWeights};
use obelysk_protocol::circuit::descriptor::LanguageModel;
use obelysk_protocol::circuit::{PublicInput, TokenBlocks};

pub use forward::{embed, head, layer, normed};
pub use trace::{AddedTrace, LanguageEmbedTrace, LanguageHeadTrace, LanguageLayerTrace, NormTrace, ReadTrace};

/// Rows of an input's token axis, those that only fill its last block included.
#[must_use]
pub fn padded_rows(input: &PublicInput) -> usize {
    TokenBlocks::of(input.tokens()).rows()
}

/// Position of every row.
#[must_use]
pub fn positions_of(input: &PublicInput) -> Vec<u32> {
    let mut positions: Vec<u32> = input.rows().iter().map(|row| row.position).collect();
    positions.resize(padded_rows(input), 0);
    positions
}

/// A whole run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LanguageTrace {
    /// Segment 0.
    pub embed: LanguageEmbedTrace,
    /// Segments 1..=L.
    pub layers: Vec<LanguageLayerTrace>,
    /// Segment L + 1.
    pub head: LanguageHeadTrace,
}

type EmbedFn = fn(&LanguageModel, &SegmentWeights, &PublicInput) -> Result<LanguageEmbedTrace, InferError>;
type LayerFn = fn(&LanguageModel, usize, &SegmentWeights, &[i32], &PublicInput) -> Result<LanguageLayerTrace, InferError>;
type HeadFn = fn(&LanguageModel, &SegmentWeights, &[i32], &PublicInput) -> Result<LanguageHeadTrace, InferError>;

/// Runs all segments and keeps every trace.
///
/// # Errors
/// See [`InferError`].
pub fn run(model: &IntegerModel, input: &PublicInput) -> Result<LanguageTrace, InferError> {
    run_with((forward::embed, forward::layer, forward::head), model, input)
}

/// Runs all segments of the defining executor and keeps every trace.
///
/// # Errors
/// See [`InferError`].
pub fn run_reference(model: &IntegerModel, input: &PublicInput) -> Result<LanguageTrace, InferError> {
    run_with((reference::embed, reference::layer, reference::head), model, input)
}

fn run_with(
    (embed, layer, head): (EmbedFn, LayerFn, HeadFn),
    model: &IntegerModel,
    input: &PublicInput,
) -> Result<LanguageTrace, InferError> {
    let kind = || InferError::Kind(model.descriptor.name().to_owned(), "a language model");
    let d = model.descriptor.language().ok_or_else(kind)?;
    let segment = |i: usize| model.weights.segments.get(i).ok_or(InferError::Segment(i));
    let embed = embed(d, segment(0)?, input)?;
    let mut layers: Vec<LanguageLayerTrace> = Vec::with_capacity(d.layers.len());
    for l in 0..d.layers.len() {
        let x = layers.last().map_or(&embed.x, |t| &t.ffn.x);
        layers.push(layer(d, l, segment(l + 1)?, x, input)?);
    }
    let x = layers.last().map_or(&embed.x, |t| &t.ffn.x);
    let head = head(d, segment(d.layers.len() + 1)?, x, input)?;
    Ok(LanguageTrace { embed, layers, head })
}

#[cfg(test)]
mod tests;
