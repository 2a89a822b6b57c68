//! Adds the output of a branch (attention or feed-forward) to the residual stream: directly, or
//! after a norm of its own.
//!
//! With such a *post-norm*, the branch is first added to a zero stream, which is normalised to n.
//! The products of n with the two limbs of the gains then take the place of the accumulators in a
//! second addition.

use super::super::builder::Builder;
use super::super::descriptor::{PostNorm, ResidualProjection};
use super::super::expr::Expr;
use super::features::DeclaredMatrix;
use super::projection::Projection;
use super::residual::{BranchInput, add_accumulators, add_branch};
use super::scale::NormRows;
use super::{Context, Limbs, norm};

/// A post-norm, with the gains that all token blocks share.
pub(super) struct BranchNorm {
    spec: PostNorm,
    /// The two limbs of the gains, for each block of channels.
    gains: Vec<[Expr; 2]>,
}

impl BranchNorm {
    /// Adds the gains.
    pub(crate) fn new(
        builder: &mut Builder,
        context: &Context<'_>,
        spec: PostNorm,
        gains: DeclaredMatrix,
    ) -> Self {
        let high = 1i64 << PostNorm::HIGH_LOG;
        let windows = [(0, (1 << PostNorm::LOW_LOG) - 1), (-high, high - 1)];
        let gains = (0..context.channel_blocks().count)
            .map(|block| [0, 1].map(|limb| gains.gains(builder, block, limb, windows[limb])))
            .collect();
        Self { spec, gains }
    }

    /// Normalises one token block of a branch's output. Returns its products with the two limbs of
    /// the gains, for each block of channels. Each is at most 2^28.
    pub(crate) fn products(
        &self,
        builder: &mut Builder,
        context: &Context<'_>,
        name: &str,
        token_block: usize,
        branch: &Limbs,
    ) -> Vec<[Expr; 2]> {
        let rows = NormRows {
            name: &format!("{name}_post_norm.{token_block}"),
            log: context.tokens.log,
        };
        let fraction_bits = usize::from(self.spec.keeps_fraction) * usize::from(PostNorm::LOW_LOG);
        let (normed, fractions) = norm::norm_with_fraction(
            builder,
            rows,
            branch,
            context.stream_bits(),
            self.spec.eps,
            fraction_bits,
        );
        let product = |block: usize, limb: usize| {
            let whole = self.gains[block][limb].clone() * Expr::col(normed.blocks[block]);
            match fractions.get(block) {
                Some(&fraction) if limb == 0 => {
                    let half = Expr::constant(1 << (PostNorm::LOW_LOG - 1));
                    whole + self.gains[block][1].clone() * (Expr::col(fraction) - half)
                }
                _ => whole,
            }
        };
        (0..self.gains.len())
            .map(|block| [0, 1].map(|limb| product(block, limb)))
            .collect()
    }

    /// Adds the norm of a branch's output to one token block of the stream `x`.
    pub(crate) fn add(
        &self,
        builder: &mut Builder,
        context: &Context<'_>,
        name: &str,
        token_block: usize,
        x: &[Expr],
        branch: &Limbs,
    ) -> Limbs {
        let products = self.products(builder, context, name, token_block, branch);
        add_accumulators(
            builder,
            context,
            &format!("{name}.{token_block}"),
            x,
            &self.spec.addition(),
            &|_, _, block, limb| products[block][limb].clone(),
        )
    }
}

/// The parts of a branch's output that all token blocks share.
pub(super) struct BranchOutput<'a> {
    pub spec: &'a ResidualProjection,
    pub matrix: Projection,
    pub post_norm: Option<BranchNorm>,
}

impl<'a> BranchOutput<'a> {
    /// Adds the gains of the post-norm, if there is one.
    pub(crate) fn new(
        builder: &mut Builder,
        context: &Context<'_>,
        spec: &'a ResidualProjection,
        matrix: Projection,
        post_norm: Option<PostNorm>,
        gains: Option<DeclaredMatrix>,
    ) -> Self {
        Self {
            spec,
            matrix,
            post_norm: (post_norm.zip(gains))
                .map(|(norm, gains)| BranchNorm::new(builder, context, norm, gains)),
        }
    }

    /// Adds the branch to one token block of the stream `x`, and returns the new stream.
    pub(crate) fn add(
        &self,
        builder: &mut Builder,
        context: &Context<'_>,
        name: &str,
        token_block: usize,
        x: &[Expr],
        input: &BranchInput,
    ) -> Limbs {
        let mut project = |step: &str, x: &[Expr]| {
            let name = format!("{name}{step}.{token_block}");
            add_branch(builder, context, &name, x, self.spec, &self.matrix, input)
        };
        let Some(post_norm) = &self.post_norm else {
            return project("", x);
        };
        let branch = project("_branch", &vec![Expr::default(); x.len()]);
        post_norm.add(builder, context, name, token_block, x, &branch)
    }
}
