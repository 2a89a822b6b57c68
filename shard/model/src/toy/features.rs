//! Generates toy int16 decoders whose layers have features.

use super::Prng;
use super::int16::{Int16Toy, build, max_weight};
use crate::gains;
use crate::weights::{IntegerModel, Matrix, expert_bias_matrix, router_matrix, stacked_matrix};
use obelysk_protocol::circuit::descriptor::{
    DenseBlock, Experts, FeatureMatrix, Int16Layer, Int16Model, Latents, LayerFeatures, PostNorm,
    QkNorm, ResidualProjection, Sections, SigmoidRouting, Slice, SoftCap,
};

/// Number of layers that [`slices`] describes.
pub const SLICES: usize = 4;
/// Largest bias of an expert.
const MAX_EXPERT_BIAS: i32 = 1000;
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
    features.mix_fraction = 2;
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

/// Returns latents, a value norm, and sigmoid routing to three of twelve experts in two of four
/// groups. The toy must be gated.
#[must_use]
pub fn latent_features(toy: &Int16Toy) -> LayerFeatures {
    let mut features = LayerFeatures::default();
    features.latents = Some(Latents::new([16, 24, 8], [1 << 14, 1 << 30]));
    features.value_norm = Some(1 << 28);
    features.experts = Some(Experts::new(12, 3, true, 11));
    let bias = Prng::new(toy.seed).vector(12, 0, 1 << 16);
    features.sigmoid_routing = (!toy.hidden_weights).then(|| SigmoidRouting::new(4, 2, bias));
    features
}

/// Returns three experts beside a dense block, with post-norms. No size or shift of the block
/// equals that of a toy's experts. The toy must be gated, and its weights public.
#[must_use]
pub fn dense_block_features() -> LayerFeatures {
    let down = ResidualProjection {
        low: 9,
        shift: 3,
        bias: Vec::new(),
    };
    let mut features = LayerFeatures::default();
    features.post_norms = Some([PostNorm::new(1 << 14, 4), PostNorm::new(1 << 30, 3)]);
    features.experts = Some(Experts::new(3, 2, true, 11));
    features.dense_block = Some(DenseBlock::new(40, 11, &down, [1 << 20, 1 << 25], 4));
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

/// Limits a layer's activation to `max`, as the quantiser may.
pub fn clip_activation(layer: &mut Int16Layer, max: i32) {
    layer.activation = layer
        .activation
        .iter()
        .map(|&entry| max.min(entry))
        .collect();
}

/// Returns the features of one layer in [`SLICES`] slices: attention with sinks, experts with
/// biases and a clamp, experts that scale their input, and a dense block. `toy` must be gated.
#[must_use]
pub fn slices(toy: &Int16Toy) -> [LayerFeatures; SLICES] {
    let mut rng = Prng::new(toy.seed);
    let mut slices: [LayerFeatures; SLICES] = Default::default();
    for (i, inner) in [(1, toy.ffn), (2, 8), (3, 16)] {
        slices[i].slice = Some(Slice::FeedForward {
            inner,
            shares_norm: i > 1,
        });
    }
    let [attention, clamped, scaled, _] = &mut slices;
    attention.slice = Some(Slice::Attention);
    let experts = clamped.experts.insert(Experts::new(3, 2, true, 11));
    experts.has_biases = true;
    experts.up_clamp = Some([-3000, 5000]);
    scaled
        .experts
        .insert(Experts::new(9, 1, true, 12))
        .scales_input = true;
    scaled.stream_shift = 1;
    if !toy.hidden_weights {
        attention.sinks = rng.vector((toy.group * toy.kv_heads) as usize, -2000, 6000);
        attention.v_bias = rng.vector((toy.kv_heads * toy.head_dim) as usize, -1 << 20, 1 << 20);
        clamped.router_bias = rng.vector(3, -1 << 25, 1 << 25);
    }
    slices
}

/// Adds the matrices of a layer's features to those of a plain layer or slice, and replaces its
/// feed-forward block by any experts.
pub(super) fn add_matrices(
    rng: &mut Prng,
    toy: &Int16Toy,
    model: &Int16Model,
    layer: &Int16Layer,
    matrices: &mut Vec<Matrix>,
) {
    for (kind, _) in layer.feature_matrices(model) {
        if kind.projection().is_some() && !DenseBlock::GAINS.contains(&kind) {
            let max = if gains::QK.contains(&kind) {
                MAX_QK_GAIN
            } else {
                MAX_POST_GAIN
            };
            let values = rng.vector(gains::channels(model, kind), -max, max);
            matrices.push(gains::matrix(model, kind, &values));
        }
    }
    add_experts(rng, toy, model, layer, matrices);
    if let Some(latents) = layer.features.latents {
        add_latents(rng, toy, latents, matrices);
    }
    add_dense_block(rng, toy, model, layer, matrices);
    super::hybrid::add_matrices(rng, toy, model, layer, matrices);
}

/// Adds the matrices and gains of any dense block beside the experts.
fn add_dense_block(
    rng: &mut Prng,
    toy: &Int16Toy,
    model: &Int16Model,
    layer: &Int16Layer,
    matrices: &mut Vec<Matrix>,
) {
    for (kind, shape) in layer.feature_matrices(model) {
        if DenseBlock::GAINS.contains(&kind) {
            let values = rng.vector(toy.width as usize, -MAX_POST_GAIN, MAX_POST_GAIN);
            matrices.push(gains::matrix(model, kind, &values));
        } else if DenseBlock::MATRICES.contains(&kind) {
            // The bound of a norm's reader is small enough for the down projection too.
            let max = max_weight(toy, "gate");
            let weights: Vec<i16> = (0..shape.inputs * shape.outputs)
                .map(|_| rng.range(-max, max) as i16)
                .collect();
            matrices.push(Matrix::from_int16(
                kind.name(),
                shape.inputs,
                shape.outputs,
                &weights,
            ));
        }
    }
}

/// Adds the projection to the latents, and lets `q`, `k` and `v` read them.
fn add_latents(rng: &mut Prng, toy: &Int16Toy, latents: Latents, matrices: &mut Vec<Matrix>) {
    let inputs = latents.width();
    let parts = latents.parts();
    let reader = Int16Toy {
        width: inputs as u32,
        ..*toy
    };
    for (matrix, own_parts) in matrices.iter_mut().zip([[0, 0], [1, 2], [1, 1]]) {
        let max = max_weight(&reader, &matrix.name);
        let weight = |i: usize| {
            let part = &parts[own_parts[i / inputs % matrix.outputs.div_ceil(2) % 2]];
            i16::from(part.contains(&(i % inputs))) * rng.range(-max, max) as i16
        };
        let weights: Vec<i16> = (0..inputs * matrix.outputs).map(weight).collect();
        *matrix = Matrix::from_int16(&matrix.name, inputs, matrix.outputs, &weights);
    }
    let width = toy.width as usize;
    let max = max_weight(toy, "v") / (parts[2].len().isqrt() as i32 + 1);
    let weights: Vec<i16> = (0..width * inputs)
        .map(|_| rng.range(-max, max) as i16)
        .collect();
    matrices.push(Matrix::from_int16(
        FeatureMatrix::Latent.name(),
        width,
        inputs,
        &weights,
    ));
}

fn add_experts(
    rng: &mut Prng,
    toy: &Int16Toy,
    model: &Int16Model,
    layer: &Int16Layer,
    matrices: &mut Vec<Matrix>,
) {
    let Some(experts) = layer.features.experts else {
        return;
    };
    let mut random = |per_expert: usize, max: i32| -> Vec<i16> {
        (0..per_expert * experts.count as usize)
            .map(|_| rng.range(-max, max) as i16)
            .collect()
    };
    for matrix in matrices
        .iter_mut()
        .skip_while(|matrix| matrix.name != "gate")
        .take(3)
    {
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
    if experts.has_biases {
        for kind in [FeatureMatrix::GateBias, FeatureMatrix::UpBias] {
            let biases = random(layer.inner_width(model) as usize, MAX_EXPERT_BIAS);
            matrices.push(expert_bias_matrix(model, layer, kind, &biases));
        }
    }
}
