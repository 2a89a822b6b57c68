//! Runs the dense block beside a layer's experts during generation, and sums the two outputs.

use super::super::features::post_norm;
use super::super::forward::add_to_stream;
use super::super::range::Overflow;
use super::super::trace::ResidualAddTrace;
use super::{ForwardPass, Layer, min_rows_per_task};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::DenseBlock;

impl ForwardPass<'_> {
    /// Runs any dense block on the norm `u`, and returns the accumulators of its sum with the
    /// `experts`. Without such a block, those are the experts' own. All accumulators are indexed by
    /// `[channel][row][limb]`.
    pub(super) fn sum_with_dense_block(
        &self,
        layer: &Layer<'_>,
        u: &[i16],
        experts: Vec<i32>,
    ) -> Vec<i32> {
        let features = &layer.spec.features;
        let Some((block, spec)) = features.dense_block.as_ref().zip(layer.spec.dense_block())
        else {
            return experts;
        };
        let rows = self.tokens.len();
        let width = self.descriptor.width as usize;
        let dense = self.feed_forward(layer, &spec, &layer.matrices.dense_block(), u);
        let branches = [(&spec.down, dense), (&layer.spec.down, experts)];
        // Returns one row's products with the gains, indexed by `[channel][limb]`.
        let products = |row: usize, i: usize| {
            let (down, acc) = &branches[i];
            let limbs = acc.as_chunks().0[row..].iter().step_by(rows).enumerate();
            let mut x: Vec<i32> = limbs
                .map(|(n, &limbs)| add_to_stream(down, n, 0, limbs))
                .collect();
            let watched = if self.is_token(row) { width } else { 0 };
            let monitor = layer.monitor.of_row(row);
            monitor.wrap(Overflow::Branch, &mut x, watched);
            let output = ResidualAddTrace {
                x,
                ..ResidualAddTrace::default()
            };
            let gains = &layer.matrices.feature(DenseBlock::GAINS[i]).gains;
            post_norm(block.norms()[i], gains[..width].to_vec(), output).1
        };
        let by_row: Vec<[Vec<i32>; 2]> = (0..rows)
            .into_par_iter()
            .with_min_len(min_rows_per_task(width))
            .map(|row| [0, 1].map(|i| products(row, i)))
            .collect();
        let mut sums = Vec::with_capacity(2 * width * rows);
        for n in 0..width {
            for [dense, experts] in &by_row {
                sums.extend([2 * n, 2 * n + 1].map(|at| dense[at].wrapping_add(experts[at])));
            }
        }
        sums
    }
}
