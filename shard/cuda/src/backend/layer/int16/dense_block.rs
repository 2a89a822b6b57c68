//! Runs the dense block beside a layer's experts, and sums the two outputs.

use super::{Cells, Int16Pass};
use crate::device::{Arg, Device};
use obelysk_protocol::circuit::descriptor::{DenseBlock, FeatureMatrix, Int16Layer};

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Runs any dense block on `normed`, and returns the accumulators of its sum with the `experts`.
    /// Without such a block, those are the experts' own.
    pub(super) fn sum_with_dense_block(
        &mut self,
        layer: &Int16Layer,
        normed: &Cells<D>,
        experts: Cells<D>,
    ) -> Option<Cells<D>> {
        let Some((block, spec)) = layer.features.dense_block.as_ref().zip(layer.dense_block())
        else {
            return Some(experts);
        };
        // A dense block multiplies by the next matrices. Those before them are still needed, so they
        // are only set aside.
        let unused = self.pass.matrices.clone();
        self.pass
            .take_matrices(self.matrix_index(FeatureMatrix::DenseGate)?)?;
        let dense = self.feed_forward(&spec, normed)?;
        self.pass.matrices = unused;
        let mut products = |i: usize, down, acc| {
            let name = DenseBlock::NAMES[i];
            self.normalise_branch(name, down, block.norms()[i], DenseBlock::GAINS[i], acc)
        };
        let sum = products(0, &spec.down, &dense)?;
        let other = products(1, &layer.down, &experts)?;
        let args = [other.arg(), Arg::U32(0), sum.len_arg(), sum.arg()];
        (self.pass.backend).launch_over("add_cells", sum.len as u64, &args);
        Some(sum)
    }
}
