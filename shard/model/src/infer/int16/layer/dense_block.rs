//! Runs the dense block beside a layer's experts, and sums the two outputs.

use super::super::features::post_norm;
use super::super::range::Overflow;
use super::LayerPass;
use obelysk_protocol::circuit::descriptor::DenseBlock;

impl LayerPass<'_> {
    /// Runs any dense block, and returns the accumulators of its sum with the `experts`. Without
    /// such a block, those are the experts' own.
    pub(super) fn sum_with_dense_block(&mut self, experts: Vec<i32>) -> Vec<i32> {
        let layer = self.spec;
        let Some((block, spec)) = layer.features.dense_block.as_ref().zip(layer.dense_block())
        else {
            return experts;
        };
        let dense = self.dense_feed_forward(&spec, &self.matrices.dense_block());
        let zeros = vec![0; self.trace.ffn_norm.u.len()];
        let branches = [(&spec.down, dense), (&layer.down, experts)];
        let [(dense_norm, mut sum), (experts_norm, products)] = [0, 1].map(|i| {
            let (down, acc) = &branches[i];
            let output = self.add(Overflow::Branch, down, &zeros, acc);
            post_norm(block.norms()[i], self.gains(DenseBlock::GAINS[i]), output)
        });
        self.feature_trace.block_norms = Some([dense_norm, experts_norm]);
        for (sum, product) in sum.iter_mut().zip(products) {
            *sum = sum.wrapping_add(product);
        }
        sum
    }
}
