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

/// The parts of a branch's output that all token blocks share.
pub(super) struct BranchOutput<'a> {
    spec: &'a ResidualProjection,
    matrix: Projection,
    post_norm: Option<PostNorm>,
    /// The two limbs of the post-norm's gains, for each block of channels.
    gains: Vec<[Expr; 2]>,
}

impl<'a> BranchOutput<'a> {
    /// Adds the gains of the post-norm, if there is one.
    pub fn new(
        builder: &mut Builder,
        context: &Context<'_>,
        spec: &'a ResidualProjection,
        matrix: Projection,
        post_norm: Option<PostNorm>,
        gains: Option<DeclaredMatrix>,
    ) -> Self {
        let high = 1i64 << PostNorm::HIGH_LOG;
        let windows = [(0, (1 << PostNorm::LOW_LOG) - 1), (-high, high - 1)];
        let gains = gains.map_or_else(Vec::new, |gains| {
            (0..context.channel_blocks().count)
                .map(|block| [0, 1].map(|limb| gains.gains(builder, block, limb, windows[limb])))
                .collect()
        });
        Self {
            spec,
            matrix,
            post_norm,
            gains,
        }
    }

    /// Adds the branch to one token block of the stream `x`, and returns the new stream.
    pub fn add(
        &self,
        builder: &mut Builder,
        context: &Context<'_>,
        name: &str,
        token_block: usize,
        x: &[Expr],
        input: &BranchInput,
    ) -> Limbs {
        let name = |step: &str| format!("{name}{step}.{token_block}");
        let mut project = |name: &str, x: &[Expr]| {
            add_branch(builder, context, name, x, self.spec, &self.matrix, input)
        };
        let Some(post_norm) = self.post_norm else {
            return project(&name(""), x);
        };
        let branch = project(&name("_branch"), &vec![Expr::default(); x.len()]);
        let rows = NormRows {
            name: &name("_post_norm"),
            log: context.tokens.log,
        };
        let fraction_bits = usize::from(post_norm.keeps_fraction) * usize::from(PostNorm::LOW_LOG);
        let (normed, fractions) = norm::norm_with_fraction(
            builder,
            rows,
            &branch,
            context.stream_bits(),
            post_norm.eps,
            fraction_bits,
        );
        // Both accumulators are at most 2^28, within their bounds.
        let product = |_: &mut Builder, _: &str, block: usize, limb: usize| {
            let whole = self.gains[block][limb].clone() * Expr::col(normed.blocks[block]);
            match fractions.get(block) {
                Some(&fraction) if limb == 0 => {
                    let half = Expr::constant(1 << (PostNorm::LOW_LOG - 1));
                    whole + self.gains[block][1].clone() * (Expr::col(fraction) - half)
                }
                _ => whole,
            }
        };
        add_accumulators(
            builder,
            context,
            &name(""),
            x,
            &post_norm.addition(),
            &product,
        )
    }
}
