//! Generates toy int16 decoders whose layers have features.

use super::Prng;
use super::int16::{Int16Toy, build, max_weight};
use crate::gains;
use crate::weights::{IntegerModel, Matrix, int16_slot, router_matrix, stacked_matrix};
use obelysk_protocol::circuit::descriptor::{
    Experts, Int16Layer, Int16Model, LayerFeatures, PostNorm, QkNorm, Sections, SoftCap,
};

/// Largest QK gain. It gives scores of the same size as in a toy without QK norms.
const MAX_QK_GAIN: i32 = 2000;
/// Largest gain of a post-norm. It gives outputs of the same size as a toy's other branches.
const MAX_POST_GAIN: i32 = 1 << 22;

/// Returns every feature that suits `toy`, with parameters that match its scales. Clear or replace
/// fields to get other combinations.
#[must_use]
pub fn all_features(toy: &Int16Toy) -> LayerFeatures {
    let mut features = LayerFeatures::default();
    features.stream_shift = 2;
    features.frequencies = toy.rotates.then(|| {
        (0..u64::from(toy.head_dim / 2))
            .map(|j| u64::MAX / (7 + 9 * j))
            .collect()
    });
    features.qk_norm = Some(QkNorm::new(true, [1 << 14, 1 << 30]));
    // A cap of 4, whose slope at zero is 2.
    features.score_cap = Some(SoftCap::new(1 << 21, u64::MAX - u64::MAX / 64));
    features.post_norms = Some([PostNorm::new(1 << 14, 4), PostNorm::new(1 << 30, 3)]);
    features.experts = toy.gated.then_some(Experts::new(3, 2, true, 11));
    features
}

/// Returns a random int16 decoder whose layers take their features from `features` in turn. It has
/// one witness, and no feed-forward biases if any layer has experts.
#[must_use]
pub fn int16_with_features(toy: &Int16Toy, features: &[LayerFeatures]) -> IntegerModel {
    let mut model = build(toy, features);
    // This fails only for hidden weights, which have one witness anyway.
    let _ = model
        .descriptor
        .set_sections(&Sections::default().with_one_witness());
    model
}

/// Adds the matrices of a layer's features to those of a plain layer, and replaces its feed-forward
/// block by any experts.
pub(super) fn add_matrices(
    rng: &mut Prng,
    toy: &Int16Toy,
    model: &Int16Model,
    layer: &Int16Layer,
    matrices: &mut Vec<Matrix>,
) {
    for (kind, _) in model.feature_matrices(layer) {
        if kind.projection().is_some() {
            let max = if gains::QK.contains(&kind) {
                MAX_QK_GAIN
            } else {
                MAX_POST_GAIN
            };
            let values = rng.vector(gains::channels(model, kind), -max, max);
            matrices.push(gains::matrix(model, kind, &values));
        }
    }
    let Some(experts) = layer.features().experts else {
        return;
    };
    let mut random = |per_expert: usize, max: i32| -> Vec<i16> {
        (0..per_expert * experts.count as usize)
            .map(|_| rng.range(-max, max) as i16)
            .collect()
    };
    for matrix in matrices.iter_mut().skip(int16_slot::GATE).take(3) {
        let summed = if matrix.name == "down" {
            experts.active.max(1)
        } else {
            1
        };
        let weights = random(
            matrix.data.len(),
            max_weight(toy, &matrix.name) / summed as i32,
        );
        *matrix = stacked_matrix(&matrix.name, matrix.inputs, matrix.outputs, &weights);
    }
    let weights = random(toy.width as usize, max_weight(toy, "gate"));
    matrices.push(router_matrix(model, experts, &weights));
}
