//! Constrains a dense block beside a layer's experts, and the sum of the two outputs.
//!
//! Each output is normalised like a branch with a post-norm. The products of both norms with their
//! gains are then the accumulators of a single addition to a zero stream, so the sum is rounded only
//! once. The layer's second post-norm reads that sum.

use super::super::builder::Builder;
use super::super::descriptor::{DenseBlock, Int16Model, LayerFeatures};
use super::super::expr::Expr;
use super::super::segment::Factor;
use super::super::shape::Blocks;
use super::branch::{BranchNorm, BranchOutput};
use super::features::{DeclaredLayer, is_valid_inner_width};
use super::projection::Projection;
use super::residual::{self, BranchInput};
use super::{Context, Limbs, StreamBits, feed_forward};

/// Checks the size and shifts of a layer's dense block, if it has one.
pub(super) fn check(model: &Int16Model, features: &LayerFeatures) -> Result<(), &'static str> {
    let Some(block) = &features.dense_block else {
        return Ok(());
    };
    if features.experts.is_none() || features.post_norms.is_none() || model.hidden_weights {
        return Err("a dense block beside experts needs experts, post-norms and public weights");
    }
    let bits = StreamBits(model.stream_log);
    let is_valid = is_valid_inner_width(model, block.inner)
        && (1..=14).contains(&block.product_shift)
        && residual::is_supported(bits, block.down())
        && residual::is_supported(bits, block.sum());
    if is_valid {
        Ok(())
    } else {
        Err("the size or a shift of the dense block beside the experts is outside its range")
    }
}

/// A dense block up to the inputs of its down projection, and the norms of both outputs.
pub(super) struct DenseBranch<'a> {
    block: &'a DenseBlock,
    down: Projection,
    /// The inputs of `down`, for each token block.
    inputs: Vec<BranchInput>,
    norms: [BranchNorm; 2],
}

impl<'a> DenseBranch<'a> {
    /// Adds the block and the gains of both norms. `u` holds the claim on the normalised stream of
    /// each token block. Returns `None` for a layer without such a block.
    pub(crate) fn new(
        builder: &mut Builder,
        context: &Context<'_>,
        layer: &DeclaredLayer<'a>,
        u: &[Factor],
    ) -> Option<Self> {
        let block = layer.spec.features.dense_block.as_ref()?;
        let spec = layer.spec.dense_block()?;
        let [dense_gains, experts_gains] = DenseBlock::GAINS.map(|kind| layer.matrix(kind));
        let gains = [dense_gains?, experts_gains?];
        let [reader, writer] = spec.feed_forward_sides(context.model);
        let shapes = [reader, reader, writer];
        let [gate, up, down] = [0, 1, 2].map(|i| {
            let matrices = layer.blocks(DenseBlock::MATRICES[i]).map(|m| m.index);
            Projection::declared(
                shapes[i].inputs,
                Blocks::of(shapes[i].outputs),
                matrices.collect(),
            )
        });
        let inputs = feed_forward::from_projections(builder, context, &spec, gate, Some(up), u);
        let norms = block.norms();
        Some(Self {
            block,
            down,
            inputs,
            norms: [0, 1].map(|i| BranchNorm::new(builder, context, norms[i], gains[i])),
        })
    }

    /// Returns the sum of both normalised outputs for one token block. `experts` has the experts'
    /// down projection, and `routed` its inputs.
    pub(crate) fn sum_with_experts(
        &self,
        builder: &mut Builder,
        context: &Context<'_>,
        token_block: usize,
        experts: &BranchOutput<'_>,
        routed: &BranchInput,
    ) -> Limbs {
        let zeros = vec![Expr::default(); context.channel_blocks().count];
        let projections = [
            (self.block.down(), &self.down, &self.inputs[token_block]),
            (experts.spec, &experts.matrix, routed),
        ];
        let products = [0, 1].map(|i| {
            let (spec, matrix, input) = projections[i];
            let name = DenseBlock::NAMES[i];
            let columns = format!("{name}_branch.{token_block}");
            let output =
                residual::add_branch(builder, context, &columns, &zeros, spec, matrix, input);
            self.norms[i].products(builder, context, name, token_block, &output)
        });
        // Whatever the weights are, each product is at most 2^28, so both sums are within the
        // bounds of an addition.
        let sum = |_: &mut Builder, _: &str, block: usize, limb: usize| {
            products[0][block][limb].clone() + products[1][block][limb].clone()
        };
        let columns = format!("ffn_branch.{token_block}");
        residual::add_accumulators(builder, context, &columns, &zeros, self.block.sum(), &sum)
    }
}
