//! Adds the output of attention or of the feed-forward block to the residual stream.

use super::{Cells, Int16Pass, NULL};
use crate::device::{Arg, Device};
use obelysk_model::gains;
use obelysk_model::infer::int16::accelerator::Overflow;
use obelysk_protocol::circuit::descriptor::{
    FeatureMatrix, Int16Layer, PostNorm, ResidualProjection,
};

/// Column suffixes for the residual stream after a branch is added: its three limbs, followed by
/// the columns that prove the addition's rounding and wrap-around, and the projection's two
/// accumulators. Those of a post-norm have no columns.
const RESIDUAL_COLUMNS: [&str; 7] = [".x0", ".x1", ".x2", ".wrap", ".top", ".low", ".high"];

/// A block whose output is added to the residual stream.
#[derive(Clone, Copy)]
pub(super) enum Branch {
    Attention,
    FeedForward,
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Adds a branch's accumulators to the residual stream `x`, through its post-norm if it has
    /// one.
    pub(super) fn add_branch(
        &mut self,
        spec: &Int16Layer,
        branch: Branch,
        x: &Cells<D>,
        acc: &Cells<D>,
    ) -> Option<Cells<D>> {
        let (name, projection) = match branch {
            Branch::Attention => ("attn", &spec.o),
            Branch::FeedForward => ("ffn", spec.feed_forward_output()),
        };
        let Some(norms) = spec.features.post_norms else {
            return self.add(name, Overflow::Stream, projection, Some(x), acc);
        };
        let norm = norms[branch as usize];
        let gains = gains::POST[branch as usize];
        let products = self.normalise_branch(name, projection, norm, gains, acc)?;
        self.add(name, Overflow::Stream, &norm.addition(), Some(x), &products)
    }

    /// Rounds a branch's accumulators and normalises the result. Returns its products with the two
    /// limbs of the gains.
    pub(super) fn normalise_branch(
        &mut self,
        name: &str,
        projection: &ResidualProjection,
        norm: PostNorm,
        gains: FeatureMatrix,
        acc: &Cells<D>,
    ) -> Option<Cells<D>> {
        let output = self.add(
            &format!("{name}_branch"),
            Overflow::Branch,
            projection,
            None,
            acc,
        )?;
        self.post_norm(&format!("{name}_post_norm"), norm, gains, &output)
    }

    /// Adds accumulators to `x` or to zeros, and flags `overflow` if a token's value wraps around.
    fn add(
        &mut self,
        name: &str,
        overflow: Overflow,
        spec: &ResidualProjection,
        x: Option<&Cells<D>>,
        acc: &Cells<D>,
    ) -> Option<Cells<D>> {
        let blocks = self.existing_nested_blocks(name, RESIDUAL_COLUMNS[0]);
        let len = acc.len / 2;
        let targets = self.take_targets(&blocks, &RESIDUAL_COLUMNS, len)?;
        let (_bias_buffer, bias) = self.upload_biases(&spec.bias);
        let [low, shift, stream] =
            [spec.low, spec.shift, self.input.model.stream_log].map(|bits| Arg::U32(bits.into()));
        let args = [
            acc.arg(),
            x.map_or(NULL, Cells::arg),
            bias,
            low,
            shift,
            stream,
            self.padding_arg(),
            self.pass.findings.overflow_flag(overflow),
        ];
        Some(self.compute_runs("added_cells", len, &[&args, &targets.args()]))
    }
}
