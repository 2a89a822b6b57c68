//! Validates the sizes of an int16 decoder and its inputs before anything is indexed.

use super::super::{InferError, check_matrix, check_size, check_vocabulary};
use crate::gains;
use crate::packed::PackedWeights;
use crate::weights::{SegmentWeights, int16_segment_shapes};
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::{
    Experts, Int16Layer, Int16Model, LayerFeatures, MAX_TOKENS, Slice,
};
use obelysk_protocol::circuit::int16::delta;
use obelysk_protocol::circuit::{Pass, PublicInput};

type ShapeResult = Result<(), InferError>;

/// Checks that the input's sequences cover exactly its token ids, that each has a prompt and a
/// completion, and that the input fits in one proof and in the model's context length.
pub fn check_input(descriptor: &Int16Model, input: &PublicInput) -> ShapeResult {
    let sequences = &input.sequences;
    if sequences.is_empty() || sequences.iter().any(|s| s.prompt == 0 || s.completion == 0) {
        return Err(InferError::Empty);
    }
    let lengths = || {
        sequences
            .iter()
            .map(|s| s.prompt as usize + s.completion as usize)
    };
    check_size("ids of all sequences", input.ids.len(), lengths().sum())?;
    let max = descriptor.max_continued_tokens();
    if input.tokens() > max {
        return Err(InferError::TooLong {
            tokens: input.tokens(),
            max,
        });
    }
    if let Some(tokens) = lengths().find(|&tokens| tokens > descriptor.positions as usize) {
        return Err(InferError::TooLong {
            tokens,
            max: descriptor.positions as usize,
        });
    }
    check_vocabulary(descriptor.vocab, input.ids.iter().copied())
}

/// Checks that the rows of a link, which follow its inherited ones, fit in the context length.
pub(super) fn check_positions(descriptor: &Int16Model, text: Text<'_>) -> ShapeResult {
    let max = descriptor.positions as usize;
    match text.end() + 1 {
        tokens if text.prefix.is_some() && tokens > max => Err(InferError::TooLong { tokens, max }),
        _ => Ok(()),
    }
}

/// Checks the sizes of the matrices of segment `index`.
pub fn check_matrices(
    descriptor: &Int16Model,
    weights: &SegmentWeights,
    index: usize,
) -> ShapeResult {
    let shapes = int16_segment_shapes(descriptor, index);
    check_size("segment matrices", weights.matrices.len(), shapes.len())?;
    for (matrix, (_, inputs, outputs)) in weights.matrices.iter().zip(shapes) {
        check_matrix(matrix, "matrix of an int16 decoder", inputs, outputs)?;
        check_size(
            "high bytes of an int16 decoder's matrix",
            matrix.high.len(),
            matrix.data.len(),
        )?;
    }
    Ok(())
}

/// Like [`check_matrices`], but for packed weights.
pub(super) fn check_packed(
    descriptor: &Int16Model,
    weights: &PackedWeights,
    index: usize,
) -> ShapeResult {
    let shapes = int16_segment_shapes(descriptor, index);
    check_size("segment matrices", weights.matrices.len(), shapes.len())?;
    weights
        .matrices
        .iter()
        .zip(shapes)
        .try_for_each(|(matrix, (name, inputs, outputs))| {
            if gains::is_gain_matrix(&name) {
                check_size("gains", matrix.gains.len(), inputs * outputs / 2)?;
            }
            check_size("matrix of an int16 decoder", matrix.inputs, inputs)?;
            check_size("matrix of an int16 decoder", matrix.outputs, outputs)
        })
}

/// Checks the sizes of a pass and of the state that enters it, and returns its layer.
pub fn check_pass<'d>(
    descriptor: &'d Int16Model,
    pass: &Pass,
    weights: &SegmentWeights,
    state: &[i32],
    input: &PublicInput,
) -> Result<&'d Int16Layer, InferError> {
    check_input(descriptor, input)?;
    check_size(
        "rows of a pass",
        pass.tokens.rows(),
        super::padded_rows(input),
    )?;
    if pass.rows().len() > MAX_TOKENS {
        return Err(InferError::TooLong {
            tokens: input.tokens(),
            max: MAX_TOKENS,
        });
    }
    check_size("layer input", state.len(), pass.input_len(descriptor))?;
    let spec = checked_layer_spec(descriptor, pass.layer)?;
    check_matrices(descriptor, weights, pass.layer + 1)?;
    Ok(spec)
}

/// Unpacks layer `index` of the descriptor, and checks that its sizes and shifts are consistent.
pub(super) fn checked_layer_spec(
    descriptor: &Int16Model,
    index: usize,
) -> Result<&Int16Layer, InferError> {
    let spec = descriptor
        .layers
        .get(index)
        .ok_or(InferError::Segment(index + 1))?;
    check_size(
        "group * kv_heads",
        descriptor
            .order()
            .group()
            .saturating_mul(descriptor.kv_heads as usize),
        descriptor.heads as usize,
    )?;
    if descriptor.rotates() {
        check_size(
            "2 * frequencies",
            descriptor.frequencies.len().saturating_mul(2),
            descriptor.head_dim as usize,
        )?;
    }
    // The activation table has one entry for each 16-bit input.
    check_size("activation", spec.activation.len(), 1 << 16)?;
    for (name, value) in [
        ("low", spec.o.low),
        ("low", spec.down.low),
        ("score_shift", spec.score_shift),
    ] {
        super::super::check_shift(name, value)?;
    }
    // These shifts may be 0, whereas `check_shift` accepts 1 to 16, so 1 is added.
    for (name, value) in [
        ("shift", spec.o.shift),
        ("shift", spec.down.shift),
        ("gated", spec.gated.unwrap_or(0)),
    ] {
        super::super::check_shift(name, value.saturating_add(1))?;
    }
    let is_feed_forward = matches!(spec.features.slice, Some(Slice::FeedForward { .. }));
    if !is_feed_forward && descriptor.shares_norm(index + 1) {
        return Err(InferError::Segment(index + 1));
    }
    check_features(descriptor, spec)?;
    Ok(spec)
}

/// Checks the sizes and shifts of a layer's features.
fn check_features(descriptor: &Int16Model, spec: &Int16Layer) -> ShapeResult {
    let features = &spec.features;
    if *features == LayerFeatures::default() {
        return Ok(());
    }
    if let Some(frequencies) = &features.frequencies {
        check_size(
            "frequencies of a layer",
            frequencies.len(),
            descriptor.frequencies.len(),
        )?;
    }
    if !features.sinks.is_empty() {
        check_size("sinks", features.sinks.len(), descriptor.heads as usize)?;
    }
    let inner = spec.inner_width(descriptor) as usize;
    check_size("inner channels", inner, inner.max(1))?;
    super::super::check_shift("stream_shift", features.stream_shift.max(1))?;
    super::super::check_shift("mix_shift", features.mix_shift())?;
    for norm in features.post_norms.iter().flatten() {
        super::super::check_shift("shift", norm.shift.max(1))?;
    }
    for part in features.latents.iter().flat_map(|latents| latents.parts()) {
        check_size("channels of a latent", part.len(), part.len().max(1))?;
    }
    if let Some(block) = &features.dense_block {
        let inner = block.inner as usize;
        check_size("channels of the dense block", inner, inner.max(1))?;
        super::super::check_shift("gated", block.product_shift)?;
        super::super::check_shift("low", block.down().low)?;
        super::super::check_shift("shift", block.down().shift.max(block.sum().shift).max(1))?;
    }
    let invalid_rules = usize::from(delta::check(descriptor, features).is_err());
    check_size("invalid delta rules", invalid_rules, 0)?;
    if spec.has_output_gate() {
        // The gate takes the place of a feed-forward block.
        check_size(
            "blocks beside an output gate",
            spec.has_feed_forward().into(),
            0,
        )?;
        super::super::check_shift("gated", spec.gated.unwrap_or(0))?;
    }
    if let Some(experts) = features.experts {
        let unsuitable = features
            .sigmoid_routing
            .iter()
            .filter(|routing| !routing.suits(experts));
        check_size("invalid sigmoid routings", unsuitable.count(), 0)?;
        let count = experts.count as usize;
        let active = experts.active as usize;
        check_size(
            "experts",
            count,
            count.clamp(2, Experts::MAX_COUNT as usize),
        )?;
        check_size("active experts", active, active.clamp(1, count))?;
        super::super::check_shift("logit_shift", experts.logit_shift)?;
        super::super::check_shift("gated", spec.gated.unwrap_or(0))?;
    }
    Ok(())
}

/// Checks the sizes of the head.
pub fn check_head(
    descriptor: &Int16Model,
    weights: &SegmentWeights,
    x: &[i32],
    rows: usize,
) -> ShapeResult {
    check_size(
        "head input",
        x.len(),
        (descriptor.width as usize).saturating_mul(rows),
    )?;
    check_matrices(descriptor, weights, descriptor.layers.len() + 1)
}
