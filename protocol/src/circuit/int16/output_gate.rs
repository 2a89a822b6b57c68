//! Multiplies the output of attention, or of the delta rule, by the activation of a projection
//! (`docs/specification/delta-rule.md`, "The output gate").
//!
//! This is the gated product of a feed-forward block, with that output in place of the up
//! projection. A slice with an output gate has no such block, so it lends its table and its names.

use super::super::builder::Builder;
use super::super::descriptor::{FeatureMatrix, Int16Layer, Int16Model, Slice};
use super::super::expr::Expr;
use super::super::segment::Factor;
use super::super::shape::Blocks;
use super::super::table::TableColumn;
use super::features::DeclaredLayer;
use super::feed_forward::{activation_columns, claim_limbs, gated_limbs};
use super::projection::{Projection, ProjectionInput};
use super::residual::BranchInput;

/// Checks that a layer can have its output gate, if it has one.
pub(super) fn check(model: &Int16Model, layer: &Int16Layer) -> Result<(), &'static str> {
    let features = &layer.features;
    if features.output_gate && features.slice != Some(Slice::Attention) {
        return Err("only an attention slice can have a gate on its output");
    }
    if layer.has_output_gate() && (model.hidden_weights || layer.gated.is_none()) {
        return Err("an output gate needs public weights and the shift of a gated product");
    }
    Ok(())
}

/// The parts of an output gate that all token blocks share.
pub(super) struct OutputGate {
    projection: Projection,
    activation: Vec<TableColumn>,
    blocks: Blocks,
    shift: usize,
    low_bits: usize,
}

impl OutputGate {
    /// Returns the layer's gate, if it has one.
    pub(crate) fn of(
        builder: &Builder,
        model: &Int16Model,
        declared: &DeclaredLayer<'_>,
    ) -> Option<Self> {
        let layer = declared.spec;
        let shift = layer.gated.filter(|_| layer.has_output_gate())?;
        let mut projection = declared.projection(FeatureMatrix::OutputGate);
        // The activation's lookup admits the same values as a range check would.
        projection.omit_output_bounds();
        Some(Self {
            projection,
            activation: builder.distinct(activation_columns(layer)),
            blocks: layer.gated_blocks(model),
            shift: shift.into(),
            low_bits: layer.o.low.into(),
        })
    }

    /// Gates the `values` of one token block, on whose norm `u` is the claim.
    pub(crate) fn apply(
        &self,
        builder: &mut Builder,
        token_block: usize,
        u: &Factor,
        values: &[Expr],
    ) -> BranchInput {
        let first = token_block * self.blocks.count;
        let input = ProjectionInput::Dense(u.clone());
        let gate = self.projection.project(builder, "gate", &input, first);
        let limbs = gated_limbs(
            builder,
            &self.activation,
            &gate,
            values,
            first,
            self.shift,
            self.low_bits,
            self.blocks,
        );
        claim_limbs(builder, token_block, limbs, self.blocks)
    }
}
