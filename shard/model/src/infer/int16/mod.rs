//! Implements integer inference for int16 decoders: input checks, full forward passes with their
//! traces (the intermediate values that are proven), and generation.
//!
//! The reference executor in `tests/models` defines the semantics. The fast functions here equal it bit
//! for bit, and so does [`decode`], which uses a KV cache. Rows are padded to whole [`TokenBlocks`].
//! Padding rows have a zero embedding and position 0, and continue the last sequence.
//!
//! All functions expect a model that passed [`crate::check::check`]. They reject wrong shapes
//! themselves, but only that check rules out overflow.

pub mod accelerator;
mod attention;
mod attention_cached;
mod attention_tiles;
pub mod decode;
pub mod delta;
mod experts;
mod feature_trace;
mod features;
mod forward;
mod layer;
pub(super) mod logits;
mod pages;
mod range;
mod rope;
mod routing;
pub mod score;
mod scores;
pub mod shape;
mod softmax;
pub mod stage;
mod state;
mod trace;
mod weighted_sums;

use super::InferError;
use crate::weights::{IntegerModel, SegmentWeights};
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::{PublicInput, TokenBlocks};

pub use feature_trace::{
    ExpertsTrace, FeatureTrace, GroupsTrace, LatentsTrace, PostNormTrace, QkNormTrace, SlotTrace,
};
pub use features::LogitCap;
pub(crate) use forward::head_accumulators;
pub use forward::{embed, head, normalised_stream, sampling_noise};
pub use forward::{embed_text, head_of_text};
pub use layer::layer_of_link;
pub use layer::{layer, layer_pass, layer_with_features, layer_without_scores};
pub use pages::{LayerState, StateTrace};
pub use scores::AttentionScores;
pub use state::{input_norm, pad_to_blocks, row_range, state_after};
pub use trace::{
    Int16EmbedTrace, Int16HeadTrace, Int16LayerTrace, NormTrace, ProjectionTrace, ResidualAddTrace,
};

/// Returns the length of an input's token axis, including the padding rows that fill its last
/// block.
#[must_use]
pub fn padded_rows(input: &PublicInput) -> usize {
    TokenBlocks::blocks(input.tokens()).rows()
}

/// Returns the position of every row, with 0 for padding rows.
#[must_use]
pub fn positions_of(input: &PublicInput) -> Vec<u32> {
    Text::from(input).positions()
}

/// Traces of a full forward pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Int16Trace {
    /// The embedding (segment 0).
    pub embed: Int16EmbedTrace,
    /// The layers (segments 1..=L).
    pub layers: Vec<Int16LayerTrace>,
    /// The head (segment L + 1).
    pub head: Int16HeadTrace,
}

type EmbedFn =
    fn(&Int16Model, &SegmentWeights, &PublicInput) -> Result<Int16EmbedTrace, InferError>;
type LayerFn = fn(
    &Int16Model,
    usize,
    &SegmentWeights,
    &[i32],
    &PublicInput,
) -> Result<Int16LayerTrace, InferError>;
type HeadFn =
    fn(&Int16Model, &SegmentWeights, &[i32], &PublicInput) -> Result<Int16HeadTrace, InferError>;

/// Runs all segments with the fast executor and returns their traces.
///
/// # Errors
/// Fails if the model is not an int16 decoder, if the input or the weights do not fit it, or if
/// sampling noise pushes the logits outside the provable range.
pub fn run(model: &IntegerModel, input: &PublicInput) -> Result<Int16Trace, InferError> {
    run_with(forward::embed, layer, forward::head, model, input)
}

/// Like [`run`], with the given function for each kind of segment.
///
/// # Errors
/// Same as [`run`].
pub fn run_with(
    embed: EmbedFn,
    layer: LayerFn,
    head: HeadFn,
    model: &IntegerModel,
    input: &PublicInput,
) -> Result<Int16Trace, InferError> {
    let wrong_kind = || InferError::Kind(model.descriptor.name().to_owned(), "an int16 decoder");
    let descriptor = model.descriptor.int16().ok_or_else(wrong_kind)?;
    let segment = |i: usize| model.weights.segments.get(i).ok_or(InferError::Segment(i));
    let embed = embed(descriptor, segment(0)?, input)?;
    let mut layers: Vec<Int16LayerTrace> = Vec::with_capacity(descriptor.layers.len());
    for l in 0..descriptor.layers.len() {
        let x = layers
            .last()
            .map_or_else(|| embed.x.clone(), Int16LayerTrace::output_state);
        layers.push(layer(descriptor, l, segment(l + 1)?, &x, input)?);
    }
    let x = layers.last().map_or(&embed.x, |t| &t.ffn.x);
    let head = head(descriptor, segment(descriptor.layers.len() + 1)?, x, input)?;
    Ok(Int16Trace {
        embed,
        layers,
        head,
    })
}

#[cfg(test)]
mod tests;
