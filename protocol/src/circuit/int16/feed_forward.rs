//! Builds an int16 decoder's feed-forward block up to the inputs of the down projection. These
//! inputs, split into two limbs, are the activation or, in a gated block, its product with the up
//! projection.

use super::super::builder::Builder;
use super::super::descriptor::{Bias, Int16Layer};
use super::super::expr::Expr;
use super::super::segment::Factor;
use super::super::shape::{Blocks, Logical};
use super::super::table::{RowIndex, TableColumn};
use super::projection::{Projection, ProjectionInput};
use super::residual::BranchInput;
use super::{Context, LayerForm, claim_input};
use std::sync::Arc;

/// Tag that separates the activation table's lookups from those of other tables.
const TAG_ACTIVATION: u32 = 323;
/// log2 of the bound on the magnitude of a product of two 16-bit values.
const PRODUCT_LOG: usize = 30;

/// Adds the block, and returns the down projection's inputs for each token block. `u` holds the
/// claim on the normalised residual stream of each token block.
pub(super) fn build(
    builder: &mut Builder,
    context: &Context<'_>,
    layer: &Int16Layer,
    u: &[Factor],
) -> Vec<BranchInput> {
    let width = context.model.width as usize;
    let blocks = Blocks::of(layer.inner_width(context.model) as usize);
    let gate = if context.model.hides(Bias::Gate) {
        Projection::with_registered_bias(builder, context, width, Bias::Gate, &[])
    } else {
        Projection::new(builder, width, blocks, &layer.gate_bias)
    };
    let up = (layer.gated).map(|_| Projection::new(builder, width, blocks, &[]));
    from_projections(builder, context, layer, gate, up, u)
}

/// Like [`build`], for gate and up projections that are already declared.
pub(super) fn from_projections(
    builder: &mut Builder,
    context: &Context<'_>,
    layer: &Int16Layer,
    mut gate: Projection,
    up: Option<Projection>,
    u: &[Factor],
) -> Vec<BranchInput> {
    let blocks = Blocks::of(layer.inner_width(context.model) as usize);
    let mut activation = activation_columns(layer);
    if context.form != LayerForm::Plain {
        // The activation's lookup admits the same values of the gate as its range check would.
        gate.omit_output_bounds();
        activation = builder.distinct(activation);
    }
    let up = layer.gated.zip(up);
    u.iter()
        .enumerate()
        .map(|(token_block, u)| {
            let u = &ProjectionInput::Dense(u.clone());
            let first_index = token_block * blocks.count;
            let gate_output = gate.project(builder, "gate", u, first_index);
            let limbs = match &up {
                None => activation_limbs(builder, &activation, &gate_output, first_index, blocks),
                Some((shift, up)) => {
                    let up_output = up.project(builder, "up", u, first_index);
                    let up_output: Vec<Expr> = up_output.into_iter().map(Expr::col).collect();
                    gated_limbs(
                        builder,
                        &activation,
                        &gate_output,
                        &up_output,
                        first_index,
                        usize::from(*shift),
                        usize::from(layer.down.low),
                        blocks,
                    )
                }
            };
            claim_limbs(builder, token_block, limbs, blocks)
        })
        .collect()
}

/// Adds the claims on the two limbs of a token block's inner channels.
pub(super) fn claim_limbs(
    builder: &mut Builder,
    token_block: usize,
    mut limbs: [Vec<u32>; 2],
    blocks: Blocks,
) -> BranchInput {
    let log_size = builder.circuit().token_log + blocks.log;
    BranchInput::dense([0, 1].map(|k| {
        let all = Logical {
            blocks: std::mem::take(&mut limbs[k]),
            lo: log_size,
            hi: blocks.hi(),
        };
        claim_input(builder, &format!("inner.{token_block}.{k}"), &all)
    }))
}

/// Returns the columns of the activation table: the gate's output, and the activation or, in an
/// ungated block, its two limbs.
pub(super) fn activation_columns(layer: &Int16Layer) -> Vec<TableColumn> {
    let gate = TableColumn::Identity { offset: -(1 << 15) };
    let values = &layer.activation;
    let function = |values| TableColumn::Function(Arc::new(values));
    if layer.gated.is_some() {
        return vec![gate, function(values.to_vec())];
    }
    let low_bits = layer.down.low;
    vec![
        gate,
        function(values.iter().map(|v| v & ((1 << low_bits) - 1)).collect()),
        function(values.iter().map(|v| v >> low_bits).collect()),
    ]
}

fn activation_table(builder: &mut Builder, name: &str, columns: &[TableColumn]) -> usize {
    let index = RowIndex::First { offset: -(1 << 15) };
    builder.table(name, TAG_ACTIVATION, 16, index, || columns.to_vec())
}

/// Looks up the activation in a table that holds its two limbs directly, and returns the limb
/// columns.
fn activation_limbs(
    builder: &mut Builder,
    activation: &[TableColumn],
    gate_output: &[u32],
    first_index: usize,
    blocks: Blocks,
) -> [Vec<u32>; 2] {
    let log_size = builder.circuit().token_log + blocks.log;
    let table = activation_table(builder, "activation.limbs", activation);
    let mut out = [Vec::new(), Vec::new()];
    for (i, &gate_output) in gate_output.iter().enumerate() {
        let h = [0, 1].map(|k| builder.column(&format!("inner.{}.{k}", first_index + i), log_size));
        builder.lookup(
            table,
            [gate_output, h[0], h[1]].map(Expr::col).into(),
            log_size,
            false,
        );
        out.iter_mut().zip(h).for_each(|(out, h)| out.push(h));
    }
    out
}

/// Adds `h = floor((g t + 2^(s-1)) / 2^s)`, where g is the activation, t the up projection and s is
/// `shift`, and returns the limb columns of h.
pub(super) fn gated_limbs(
    builder: &mut Builder,
    activation: &[TableColumn],
    gate_output: &[u32],
    up_output: &[Expr],
    first_index: usize,
    shift: usize,
    low_bits: usize,
    blocks: Blocks,
) -> [Vec<u32>; 2] {
    let log_size = builder.circuit().token_log + blocks.log;
    let table = activation_table(builder, "activation", activation);
    let mut out = [Vec::new(), Vec::new()];
    for (i, (&gate_output, t)) in gate_output.iter().zip(up_output).enumerate() {
        let name = format!("inner.{}", first_index + i);
        let g = builder.column(&format!("{name}.g"), log_size);
        builder.lookup(
            table,
            vec![Expr::col(gate_output), Expr::col(g)],
            log_size,
            false,
        );
        let product = Expr::col(g) * t.clone();
        let limbs = round_product(builder, &name, product, shift, low_bits, log_size);
        out.iter_mut().zip(limbs).for_each(|(out, h)| out.push(h));
    }
    out
}

/// Rounds `shift` bits off a product, and returns the result's limbs. The low one has `low_bits`
/// bits.
pub(super) fn round_product(
    builder: &mut Builder,
    name: &str,
    product: Expr,
    shift: usize,
    low_bits: usize,
    log_size: usize,
) -> [u32; 2] {
    let bound = 1i64 << PRODUCT_LOG.saturating_sub(shift + low_bits);
    let low = builder.bound_column(&format!("{name}.0"), log_size, (0, (1 << low_bits) - 1));
    let high = builder.bound_column(&format!("{name}.1"), log_size, (-bound, bound - 1));
    let remainder = product + Expr::constant(1 << (shift - 1))
        - Expr::weighted([(low, 1 << shift), (high, 1 << (shift + low_bits))]);
    builder.virtual_range(&format!("{name}.rest"), remainder, shift, log_size, &[]);
    [low, high]
}
