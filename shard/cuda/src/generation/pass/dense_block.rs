//! Launches the kernels of a dense block beside a layer's experts.

use super::super::gpu::Address;
use super::super::layer_weights::{DenseBlockLayout, FeedForwardLayout};
use super::{Addition, BranchSums, Launcher, Layer};
use crate::DeviceError;

impl Launcher<'_> {
    /// Runs both blocks on `norm`, and adds their sum to the stream as `addition` describes.
    pub(super) fn dense_block_and_experts(
        &self,
        layer: &Layer<'_>,
        layout: &DenseBlockLayout,
        experts: &FeedForwardLayout,
        norm: Address,
        addition: &Addition<'_>,
    ) -> Result<(), DeviceError> {
        let spec = layer.spec;
        let Some((block, dense_spec)) = spec.features.dense_block.as_ref().zip(spec.dense_block())
        else {
            return Ok(());
        };
        let dense = &Layer {
            spec: &dense_spec,
            ..*layer
        };
        let [dense_norm, experts_norm] = block.norms();
        let rows = self.workspace.row_count;
        // The dense block's output has an array of its own, because it must outlast the experts.
        let dense_sums = self.at(self.workspace.dense_sums);
        self.multiply(layer.weights, layout.block.gate_and_up.planes, norm, rows)?;
        self.activate(dense, &layout.block)?;
        let down = &layout.block.down;
        let planes = down.projection.planes;
        self.multiply_into(layer.weights, planes, self.digits(), 2 * rows, dense_sums)?;
        self.gpu.all_reduce(dense_sums, self.branch_sum_count())?;
        let sums = BranchSums {
            own: dense_sums,
            earlier: Address::NULL,
        };
        self.normalise_branch(layer, down, &dense_spec.down, dense_norm, sums)?;

        // The activations have overwritten the norm, which the experts read too.
        let x = addition.stream.before;
        self.normalise_selected(&spec.ffn_norm, x, Address::NULL, rows, norm)?;
        self.feed_forward(layer, experts, norm)?;
        self.gpu
            .all_reduce(self.branch_sums(), self.branch_sum_count())?;
        let sums = BranchSums {
            own: self.branch_sums(),
            earlier: dense_sums,
        };
        self.normalise_branch(layer, &layout.experts_down, &spec.down, experts_norm, sums)?;
        self.add_summed_branch(layer, addition)
    }
}
