//! Defines the dense block beside a layer's experts, and the sum of the two outputs.

use super::{add, features, feed_forward};
use obelysk_model::biases::Biases;
use obelysk_model::infer::int16::{FeatureTrace, Int16LayerTrace};
use obelysk_model::weights::{LayerMatrices, Matrix};
use obelysk_protocol::circuit::descriptor::{DenseBlock, Int16Layer, Int16Model};

/// Runs any dense block on the layer's second norm, and returns the accumulators of its sum with
/// the `experts`. Without such a block, those are the experts' own.
pub(super) fn sum_with_experts(
    descriptor: &Int16Model,
    layer: &Int16Layer,
    matrices: &LayerMatrices<'_, Matrix>,
    experts: [Vec<i32>; 2],
    trace: &mut Int16LayerTrace,
    feature_trace: &mut FeatureTrace,
) -> [Vec<i32>; 2] {
    let Some((block, spec)) = layer.features.dense_block.as_ref().zip(layer.dense_block()) else {
        return experts;
    };
    let zeros = vec![0; trace.ffn_norm.u.len()];
    let rows = zeros.len() / descriptor.width as usize;
    let dense = feed_forward(
        &spec,
        &matrices.dense_block(),
        &Biases::default(),
        rows,
        trace,
    );
    let normalise = |i: usize, down, acc| {
        let output = add(descriptor, down, &zeros, acc);
        let gains = matrices.feature(DenseBlock::GAINS[i]);
        features::post_norm(descriptor, block.norms()[i], gains, output, &zeros)
    };
    let (first, dense_norm) = normalise(0, &spec.down, dense);
    let (second, experts_norm) = normalise(1, &layer.down, experts);
    feature_trace.block_norms = Some([dense_norm, experts_norm]);
    // The products with the gains add up limb by limb, before anything is rounded.
    [(first.low, second.low), (first.high, second.high)].map(|(a, b)| {
        let sum = |(a, b): (i32, i32)| (i64::from(a) + i64::from(b)) as i32;
        a.into_iter().zip(b).map(sum).collect()
    })
}
