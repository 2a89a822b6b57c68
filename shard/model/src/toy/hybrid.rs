//! Generates toy hybrids: int16 decoders with delta slices and gated attention.

use super::Prng;
use super::features::int16_with_features;
use super::int16::{Int16Toy, max_weight};
use crate::check::int16::delta::MAX_TAP_SUM;
use crate::weights::{IntegerModel, Matrix, delta_gates_matrix, delta_taps_matrix};
use obelysk_protocol::circuit::descriptor::{
    DeltaHead, DeltaRule, FeatureMatrix, HeadOrder, Int16Layer, Int16Model, LayerFeatures, Slice,
    WrappedScale,
};

/// Number of layers that [`hybrid_features`] describes.
pub const HYBRID_SLICES: usize = 4;

/// Returns a delta rule of this shape, whose heads range from fast to slow, and in their gains.
#[must_use]
pub fn delta_rule(shape: HeadOrder) -> DeltaRule {
    let head = |h: u32| {
        let bias = (h.cast_signed() - 1) << 18;
        // The decays are about 1, 1/50, 1/2,500 and 1/120,000 nats a token.
        DeltaHead::new(
            bias,
            9000 + 4000 * (h % 4),
            40 + 30 * (h % 5),
            1 << (14 + 5 * (h % 4)),
        )
    };
    DeltaRule::new(
        shape.kv_heads,
        shape.head_dim,
        [(14, 11), (13, 12), (14, 11)].map(|(shift, fraction)| WrappedScale::new(shift, fraction)),
        WrappedScale::new(14, 10),
        [1 << 14, 1 << 30],
        (0..shape.heads).map(head).collect(),
    )
}

/// Returns the features of two layers in [`HYBRID_SLICES`] slices: the delta `rule` and gated fine
/// attention, each followed by a feed-forward block.
#[must_use]
pub fn hybrid_features(toy: &Int16Toy, rule: DeltaRule) -> [LayerFeatures; HYBRID_SLICES] {
    let mut slices: [LayerFeatures; HYBRID_SLICES] = Default::default();
    slices[0].slice = Some(Slice::Delta);
    slices[0].delta_rule = Some(rule);
    slices[2].slice = Some(Slice::Attention);
    slices[2].output_gate = true;
    slices[2].fine_attention = true;
    for block in slices.iter_mut().skip(1).step_by(2) {
        block.slice = Some(Slice::FeedForward {
            inner: toy.ffn,
            shares_norm: false,
        });
    }
    slices
}

/// Returns a random hybrid whose layers take the [`hybrid_features`] in turn. Its delta slices have two
/// key heads and four value heads of eight channels. `toy` must be gated.
#[must_use]
pub fn hybrid(toy: &Int16Toy) -> IntegerModel {
    let shape = HeadOrder {
        heads: 4,
        kv_heads: 2,
        head_dim: 8,
    };
    int16_with_features(toy, &hybrid_features(toy, delta_rule(shape)))
}

/// Adds the matrices of a layer's delta rule and output gate, if it has them.
pub(super) fn add_matrices(
    rng: &mut Prng,
    toy: &Int16Toy,
    model: &Int16Model,
    layer: &Int16Layer,
    matrices: &mut Vec<Matrix>,
) {
    let rule = &layer.features.delta_rule;
    let max_reader = max_weight(toy, "gate");
    let mut random = |count: usize, max: i32| -> Vec<i16> {
        (0..count).map(|_| rng.range(-max, max) as i16).collect()
    };
    for (kind, shape) in layer.feature_matrices(model) {
        let mut dense = |max: i32| {
            let weights = random(shape.inputs * shape.outputs, max);
            Matrix::from_int16(kind.name(), shape.inputs, shape.outputs, &weights)
        };
        matrices.push(match (kind, &rule) {
            (FeatureMatrix::DeltaQkv, _) => dense(max_reader),
            // With a gate below 1, the gated values are no larger than the mix.
            (FeatureMatrix::OutputGate, _) => dense(max_reader / 8),
            (FeatureMatrix::DeltaOutput, _) => dense((1 << 17) / shape.inputs as i32),
            (FeatureMatrix::DeltaGates, Some(rule)) => {
                let weights = random(2 * rule.heads.len() * shape.inputs, max_reader / 4);
                delta_gates_matrix(model, rule, &weights)
            }
            (FeatureMatrix::DeltaTaps, Some(rule)) => {
                let channels = rule.projected_blocks().count * shape.outputs;
                let max = MAX_TAP_SUM as i32 / DeltaRule::TAPS as i32;
                let taps = random(DeltaRule::TAPS * channels, max);
                delta_taps_matrix(model, rule, taps.as_chunks().0)
            }
            _ => continue,
        });
    }
}
