//! Builds the witness for the segments of an int16 decoder: the committed columns, and the rows of
//! the sums (values such as matrix products, which are proved by sumcheck instead of being
//! committed).
//!
//! A trace stores all rows of a channel contiguously, whereas a circuit has separate columns for
//! every block of rows.

mod attention;
mod delta;
mod experts;
mod features;
mod head;
mod hidden_text;
mod layer;
mod norm;
mod row_blocks;
mod scores;
mod softmax;
mod state;

use super::{ColumnBuilder, WitnessError, WitnessParts};
use obelysk_model::infer::int16::{
    FeatureTrace, Int16EmbedTrace, Int16HeadTrace, Int16LayerTrace, ProjectionTrace,
    ResidualAddTrace,
};
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model, ResidualProjection};
use obelysk_protocol::circuit::{Circuit, PublicInput, TokenBlocks};
use obelysk_protocol::field::M31;
use row_blocks::{CellWriter, RowBlock, TraceRows, mapped, narrowed, runs};
use std::convert::identity;

pub use softmax::{ExpEntries, exp_entries};
pub(crate) use state::state_cells;

/// The execution trace of one segment.
#[derive(Clone, Copy, Debug)]
pub enum Trace<'a> {
    /// The embedding, which is segment 0.
    Embed(&'a Int16EmbedTrace),
    /// A transformer layer.
    Layer {
        /// The layer's parameters.
        spec: &'a Int16Layer,
        /// The incoming hidden state.
        input: &'a [i32],
        /// The layer's intermediate values. If it has no scores, they are computed.
        trace: &'a Int16LayerTrace,
    },
    /// The output head.
    Head {
        /// The incoming residual stream.
        input: &'a [i32],
        /// The normalised residual stream.
        norm: &'a [i16],
        /// The head's intermediate values.
        trace: &'a Int16HeadTrace,
    },
}

/// Builds all columns of a segment in the circuit's order, followed by the rows of its sums.
/// `input` must include the tokens that the circuit hides.
///
/// # Errors
/// [`WitnessError`] if the circuit and the trace do not match, or if the model does not generate
/// the claimed tokens.
pub fn columns(
    model: &Int16Model,
    circuit: &Circuit,
    input: &PublicInput,
    trace: Trace<'_>,
) -> Result<Vec<Vec<M31>>, WitnessError> {
    let features = &FeatureTrace::default();
    witness_parts(
        model,
        circuit,
        input.into(),
        trace,
        features,
        WitnessParts::ALL,
    )
}

/// Like [`columns`], but leaves the multiplicity columns empty. It therefore also accepts a false
/// trace, whose lookup tuples are not in their tables.
///
/// # Errors
/// [`WitnessError::Column`] if the circuit and the trace do not match.
pub fn columns_without_multiplicities(
    model: &Int16Model,
    circuit: &Circuit,
    input: &PublicInput,
    trace: Trace<'_>,
) -> Result<Vec<Vec<M31>>, WitnessError> {
    columns_with_features(model, circuit, input, trace, &FeatureTrace::default())
}

/// Like [`columns_without_multiplicities`], but also for a layer with features, whose intermediate
/// values are in `features`. If that has a short block, `circuit` must be the shortened one.
///
/// # Errors
/// [`WitnessError::Column`] if the circuit and the traces do not match.
pub fn columns_with_features(
    model: &Int16Model,
    circuit: &Circuit,
    input: &PublicInput,
    trace: Trace<'_>,
    features: &FeatureTrace,
) -> Result<Vec<Vec<M31>>, WitnessError> {
    columns_of_text(model, circuit, input.into(), trace, features)
}

/// Like [`columns_with_features`], also for a link of a continued proof.
///
/// # Errors
/// As [`columns_with_features`].
pub fn columns_of_text(
    model: &Int16Model,
    circuit: &Circuit,
    text: Text<'_>,
    trace: Trace<'_>,
    features: &FeatureTrace,
) -> Result<Vec<Vec<M31>>, WitnessError> {
    witness_parts(
        model,
        circuit,
        text,
        trace,
        features,
        WitnessParts::UNCOUNTED,
    )
}

/// Like [`columns_with_features`], with a choice of what is computed.
pub(crate) fn witness_parts(
    model: &Int16Model,
    circuit: &Circuit,
    text: Text<'_>,
    trace: Trace<'_>,
    features: &FeatureTrace,
    mut parts: WitnessParts,
) -> Result<Vec<Vec<M31>>, WitnessError> {
    let input = text.input;
    // The columns of a soft cap are filled from a sum.
    parts.has_sums |= match trace {
        Trace::Embed(_) => false,
        Trace::Layer { spec, .. } => spec.features.score_cap.is_some(),
        Trace::Head { .. } => model.logit_cap().is_some(),
    };
    let mut builder = ColumnBuilder::with_parts(circuit, parts);
    let rows = TraceRows::whole(TokenBlocks::blocks(input.tokens()));
    hidden_text::fill_token_list(&mut builder, input);
    match trace {
        Trace::Embed(t) => {
            hidden_text::fill_selection(&mut builder, model, input);
            fill_limbs(&mut builder, rows, "x", &t.x);
            builder.set_cells(rows, "x", ".sum", &t.x);
            norm::fill(
                &mut builder,
                rows,
                "next_norm",
                &t.x,
                &t.norm,
                model.norm_before(0).eps,
            );
        }
        Trace::Layer {
            spec,
            input: x,
            trace: t,
        } => {
            layer::fill(&mut builder, model, text, spec, x, t, features);
        }
        Trace::Head {
            input: x,
            norm,
            trace,
        } => {
            builder.set_cells(rows, "input.x", "", x);
            builder.set_cells(rows, "input.u", "", norm);
            head::fill(&mut builder, model, text, trace);
        }
    }
    builder.finish()
}

/// Fills the three limbs of the residual stream: the two low bytes and the remaining high bits.
fn fill_limbs(builder: &mut ColumnBuilder<'_>, rows: TraceRows, name: &str, x: &[i32]) {
    builder.set_mapped(rows, name, ".0", x, |x| x & 255);
    builder.set_mapped(rows, name, ".1", x, |x| x >> 8 & 255);
    builder.set_mapped(rows, name, ".2", x, |x| x >> 16);
}

/// Fills the columns of a projection of a norm's output: the result, and the accumulator that it is
/// rounded from.
fn fill_projection(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    name: &str,
    trace: &ProjectionTrace,
) {
    builder.set_cells(rows, name, ".acc", &trace.acc);
    builder.set_cells(rows, name, ".y", &trace.y);
}

/// Fills the two limbs of the input of `o` or `down`.
fn fill_branch_input(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    name: &str,
    input: &[i32],
    low_bits: u8,
) {
    builder.set_mapped(rows, name, ".0", input, move |v| v & ((1 << low_bits) - 1));
    builder.set_mapped(rows, name, ".1", input, move |v| v >> low_bits);
}

/// Fills the columns that add a branch's output to the residual stream `x`. Channel blocks are
/// numbered from 0 in every row block.
fn fill_residual_add(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    name: &str,
    projection: &ResidualProjection,
    x: &[i32],
    trace: &ResidualAddTrace,
) {
    // `trace.low` and `trace.high` are the accumulators of the input's two limbs, and the low limb
    // has `projection.low` bits. `carry` is the low accumulator rounded to the high one's scale.
    let low_bits = projection.low;
    let carry = move |low: i32| (low >> low_bits) + (low >> (low_bits - 1) & 1);
    // `wrap` is the part of the total that does not reach the stream: the bits that the shift
    // drops, plus any wrap-around of the stream.
    let shift = projection.shift;
    let wrap = runs(
        #[inline(always)]
        |run| {
            let bias = projection.bias.get(run.channel).copied().unwrap_or(0);
            let constant = i64::from(bias) + ((1 << shift) >> 1);
            let sums = run.of(&trace.low).iter().zip(run.of(&trace.high));
            let streams = run.of(x).iter().zip(run.of(&trace.x));
            sums.zip(streams)
                .map(move |((&low, &high), (&before, &after))| {
                    let total = i64::from(high) + i64::from(carry(low)) + constant;
                    narrowed(total - ((i64::from(after) - i64::from(before)) << shift))
                })
        },
    );
    for block in 0..rows.count {
        let name = format!("{name}.{block}");
        let row_block = RowBlock {
            rows,
            block,
            channels: trace.x.len() / rows.rows(),
        };
        // After a post-norm, the accumulators are expressions and have no rows to fill.
        let has_sums = builder.has_column(&format!("{name}.0.low"));
        let mut set = |suffix, write: &dyn CellWriter| {
            builder.set_row_block(row_block, &name, suffix, 0, write);
        };
        set(".x0", &mapped(&trace.x, |x| x & 255));
        set(".x1", &mapped(&trace.x, |x| x >> 8 & 255));
        set(".x2", &mapped(&trace.x, |x| x >> 16));
        set(".wrap", &wrap);
        set(".top", &mapped(&trace.low, move |low| carry(low) >> 16));
        if has_sums {
            set(".low", &mapped(&trace.low, identity));
            set(".high", &mapped(&trace.high, identity));
        }
    }
}
