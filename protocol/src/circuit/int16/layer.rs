//! Builds the circuit of one pass of a layer: attention, the feed-forward block, or both. Except at
//! the boundaries, the pass's token blocks are numbered from 0.

use super::super::builder::Builder;
use super::super::descriptor::{Bias, DeltaRule, FeatureMatrix, Int16Layer};
use super::super::expr::Expr;
use super::super::passes::Pass;
use super::super::segment::Factor;
use super::super::shape::Logical;
use super::boundary::{self, Received};
use super::branch::BranchOutput;
use super::dense_block::DenseBranch;
use super::features::DeclaredLayer;
use super::projection::Projection;
use super::residual::{self, BranchInput};
use super::{Context, Limbs, attention, claim_input, delta, experts, feed_forward, norm};
use std::ops::Range;

/// The inputs that all steps of a layer share.
struct Layer<'a> {
    context: &'a Context<'a>,
    declared: DeclaredLayer<'a>,
    pass: &'a Pass,
    /// The incoming state of every token block of the proof.
    received: Vec<Received>,
}

pub(super) fn build(builder: &mut Builder, context: &Context<'_>, spec: &Int16Layer, pass: &Pass) {
    let layer = Layer {
        context,
        pass,
        declared: DeclaredLayer::new(builder, context.model, spec),
        received: (0..context.tokens.count)
            .map(|block| boundary::receive(builder, context, block))
            .collect(),
    };
    if let Some(rule) = &spec.features.delta_rule {
        for (t, x) in layer.recur(builder, rule).iter().enumerate() {
            layer.send(builder, t, x);
        }
    } else if !spec.has_attention() {
        layer.feed_forward_slice(builder);
    } else if spec.has_feed_forward() {
        layer.both_blocks(builder);
    } else {
        for (t, x) in layer.attend(builder).iter().enumerate() {
            layer.send(builder, t, x);
        }
    }
    for (block, received) in layer.received.iter().enumerate() {
        if !pass.blocks.contains(&block) {
            boundary::send_unchanged(builder, block, received);
        }
    }
}

impl Layer<'_> {
    fn both_blocks(&self, builder: &mut Builder) {
        let x = self.attend(builder);
        let norm = |(t, x): (usize, &Limbs)| {
            let u = norm::norm(
                builder,
                self.context,
                &format!("ffn_norm.{t}"),
                x,
                self.declared.spec.ffn_norm.eps,
            );
            (claim_input(builder, &format!("v.{t}"), &u), u)
        };
        let (claims, u): (Vec<_>, Vec<_>) = x.iter().enumerate().map(norm).unzip();
        let x: Vec<_> = x.iter().map(Limbs::values).collect();
        self.feed_forward(builder, &x, &u, &claims);
    }

    fn feed_forward_slice(&self, builder: &mut Builder) {
        let blocks = self.pass.blocks.clone();
        let x: Vec<_> = (0..blocks.len())
            .map(|t| self.shifted_stream(builder, t))
            .collect();
        let u: Vec<_> = blocks
            .clone()
            .map(|block| self.received[block].u.clone())
            .collect();
        let claims = self.claim_norms(builder, blocks);
        self.feed_forward(builder, &x, &u, &claims);
    }

    /// Adds a claim on the incoming norm of each of these token blocks.
    fn claim_norms(&self, builder: &mut Builder, blocks: Range<usize>) -> Vec<Factor> {
        blocks
            .map(|block| claim_input(builder, &format!("u.{block}"), &self.received[block].u))
            .collect()
    }

    /// Returns the incoming stream of the pass's block `t`, after any stream shift.
    fn shifted_stream(&self, builder: &mut Builder, t: usize) -> Vec<Expr> {
        let columns = &self.received[self.pass.blocks.start + t].x.blocks;
        let x: Vec<Expr> = columns.iter().copied().map(Expr::col).collect();
        residual::coarsen(
            builder,
            self.context,
            t,
            &x,
            self.declared.spec.features.stream_shift,
        )
    }

    /// Adds attention, and returns the stream after it.
    fn attend(&self, builder: &mut Builder) -> Vec<Limbs> {
        let Self {
            context,
            declared,
            pass,
            ..
        } = self;
        let spec = declared.spec;
        let model = context.model;
        let keys = pass.keys(context.text.input, spec.window);
        let u = self.claim_norms(builder, keys.blocks.clone());
        let mixed = attention::build(builder, context, declared, pass, &keys, &u);
        let inputs = (model.heads * model.head_dim) as usize;
        let matrix =
            Projection::with_registered_bias(builder, context, inputs, Bias::O, &spec.o.bias);
        let post_norm = spec.features.post_norms.map(|norms| norms[0]);
        let gains = declared.matrix(FeatureMatrix::OGain);
        let output = BranchOutput::new(builder, context, &spec.o, matrix, post_norm, gains);
        let add = |(t, v): (usize, &BranchInput)| {
            let x = self.shifted_stream(builder, t);
            output.add(builder, context, "attn", t, &x, v)
        };
        mixed.iter().enumerate().map(add).collect()
    }

    /// Adds the gated delta rule, and returns the stream after it.
    fn recur(&self, builder: &mut Builder, rule: &DeltaRule) -> Vec<Limbs> {
        let Self {
            context, declared, ..
        } = self;
        let u = self.claim_norms(builder, self.pass.blocks.clone());
        let gated = delta::build(builder, context, declared, rule, &u);
        let spec = &declared.spec.o;
        let matrix =
            (declared.projection(FeatureMatrix::DeltaOutput)).with_bias(builder, &spec.bias);
        let output = BranchOutput::new(builder, context, spec, matrix, None, None);
        let add = |(t, v): (usize, &BranchInput)| {
            let x = self.shifted_stream(builder, t);
            output.add(builder, context, "attn", t, &x, v)
        };
        gated.iter().enumerate().map(add).collect()
    }

    /// Adds the feed-forward block of the norm `u` to the stream `x`, and sends the result.
    fn feed_forward(
        &self,
        builder: &mut Builder,
        x: &[Vec<Expr>],
        u: &[Logical],
        claims: &[Factor],
    ) {
        let Self {
            context, declared, ..
        } = self;
        let spec = declared.spec;
        let model = context.model;
        let down_inputs = experts::build(builder, context, declared, u, claims)
            .unwrap_or_else(|| feed_forward::build(builder, context, spec, claims));
        let inputs = spec.feed_forward_sides(model)[1].inputs;
        let matrix =
            Projection::with_registered_bias(builder, context, inputs, Bias::Down, &spec.down.bias);
        let post_norm = spec.features.post_norms.map(|norms| norms[1]);
        let gains = declared.matrix(FeatureMatrix::DownGain);
        let output = BranchOutput::new(builder, context, &spec.down, matrix, post_norm, gains);
        let dense = DenseBranch::new(builder, context, declared, claims);
        for (t, (x, v)) in x.iter().zip(&down_inputs).enumerate() {
            let x = match dense.as_ref().zip(output.post_norm.as_ref()) {
                Some((dense, post_norm)) => {
                    let sum = dense.sum_with_experts(builder, context, t, &output, v);
                    post_norm.add(builder, context, "ffn", t, x, &sum)
                }
                None => output.add(builder, context, "ffn", t, x, v),
            };
            self.send(builder, t, &x);
        }
    }

    /// Sends the stream of the pass's block `t`, with the norm that the next layer reads.
    fn send(&self, builder: &mut Builder, t: usize, x: &Limbs) {
        let model = self.context.model;
        let block = self.pass.blocks.start + t;
        let next = self.pass.layer + 1;
        boundary::send_stream(builder, self.context, block, x);
        let u = if model.shares_norm(next) {
            self.received[block].u.clone()
        } else {
            norm::norm(
                builder,
                self.context,
                &format!("next_norm.{t}"),
                x,
                model.norm_before(next).eps,
            )
        };
        boundary::send_norm(builder, block, &u);
    }
}
