//! Builds the witness for the segments of an int16 decoder: the committed columns, and the rows of
//! the sums (values such as matrix products, which are proved by sumcheck instead of being
//! committed).
//!
//! A trace stores all rows of a channel contiguously, whereas a circuit has separate columns for
//! every block of rows.

mod attention;
mod experts;
mod features;
mod head;
mod hidden_text;
mod layer;
mod norm;
mod softmax;

use super::{ColumnBuilder, WitnessError, add_multiplicities, write_cells, write_in_parallel};
use obelysk_model::infer::int16::{
    FeatureTrace, Int16EmbedTrace, Int16HeadTrace, Int16LayerTrace, ProjectionTrace,
    ResidualAddTrace,
};
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model, ResidualProjection};
use obelysk_protocol::circuit::{Circuit, PublicInput, TokenBlocks};
use obelysk_protocol::field::M31;

#[doc(hidden)]
pub use crate::compat::witness_int16::*;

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
        /// The layer's intermediate values.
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
    add_multiplicities(
        circuit,
        columns_without_multiplicities(model, circuit, input, trace)?,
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
/// values are in `features`.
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
    let mut builder = ColumnBuilder::new(circuit);
    let rows = TokenBlocks::blocks(input.tokens());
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
            layer::fill(&mut builder, model, input, spec, x, t, features);
        }
        Trace::Head {
            input: x,
            norm,
            trace,
        } => {
            builder.set_cells(rows, "input.x", "", x);
            builder.set_cells(rows, "input.u", "", norm);
            head::fill(&mut builder, model, input, trace);
        }
    }
    builder.finish()
}

/// One block of rows in a channel-major array.
#[derive(Clone, Copy)]
struct RowBlock {
    rows: TokenBlocks,
    block: usize,
    channels: usize,
}

impl ColumnBuilder<'_> {
    /// Sets the columns `{prefix}.0{suffix}`, `{prefix}.1{suffix}`, … from a channel-major array.
    /// The numbering runs through all channel blocks of the first row block, then those of the
    /// second, and so on.
    fn set_cells<T: Copy + Into<i64> + Sync>(
        &mut self,
        rows: TokenBlocks,
        prefix: &str,
        suffix: &str,
        values: &[T],
    ) {
        self.set_cells_with(rows, prefix, suffix, values.len(), |k| values[k].into());
    }

    /// Like [`Self::set_cells`], for `count` values that are computed from their index.
    fn set_cells_with(
        &mut self,
        rows: TokenBlocks,
        prefix: &str,
        suffix: &str,
        count: usize,
        value: impl Fn(usize) -> i64 + Sync,
    ) {
        let channels = count / rows.rows();
        (0..rows.count).fold(0, |first, block| {
            self.set_row_block(
                RowBlock {
                    rows,
                    block,
                    channels,
                },
                prefix,
                suffix,
                first,
                &value,
            )
        });
    }

    /// Sets the channel blocks of one row block, starting at column `{prefix}.{first}{suffix}`.
    /// Returns the next unused column number.
    fn set_row_block(
        &mut self,
        row_block: RowBlock,
        prefix: &str,
        suffix: &str,
        first: usize,
        value: impl Fn(usize) -> i64 + Sync,
    ) -> usize {
        let RowBlock {
            rows,
            block,
            channels,
        } = row_block;
        let row_count = rows.rows();
        let mut next = first;
        let mut channel = 0;
        while channel < channels {
            let id = self
                .column_indices
                .get(format!("{prefix}.{next}{suffix}").as_str())
                .copied();
            let log = id.map_or(0, |i| {
                self.circuit.columns.get(i).map_or_else(
                    || self.circuit.sums[i - self.circuit.columns.len()].log_size,
                    |c| c.log_size,
                )
            });
            let size = 1usize << log.saturating_sub(rows.log);
            let Some(i) = id.filter(|_| log >= rows.log && channel + size <= channels) else {
                self.mismatch
                    .get_or_insert_with(|| format!("{prefix}.{next}{suffix}"));
                break;
            };
            // A column has one run of cells per channel, and the run is contiguous in the array.
            // With one block of rows, the runs follow each other.
            self.columns[i] = write_in_parallel(1 << log, &|first, cells| {
                let run_len = if rows.count == 1 {
                    cells.len()
                } else {
                    1 << rows.log
                };
                for (run, cells) in cells.chunks_mut(run_len).enumerate() {
                    let k = first + (run << rows.log);
                    let row = (block << rows.log) + (k & ((1 << rows.log) - 1));
                    write_cells(cells, (channel + (k >> rows.log)) * row_count + row, &value);
                }
            });
            channel += size;
            next += 1;
        }
        next
    }
}

/// Fills the three limbs of the residual stream: the two low bytes and the remaining high bits.
fn fill_limbs(builder: &mut ColumnBuilder<'_>, rows: TokenBlocks, name: &str, x: &[i32]) {
    builder.set_cells_with(rows, name, ".0", x.len(), |k| (x[k] & 255).into());
    builder.set_cells_with(rows, name, ".1", x.len(), |k| (x[k] >> 8 & 255).into());
    builder.set_cells_with(rows, name, ".2", x.len(), |k| (x[k] >> 16).into());
}

/// Fills the columns of a projection of a norm's output: the result, and the accumulator that it is
/// rounded from.
fn fill_projection(
    builder: &mut ColumnBuilder<'_>,
    rows: TokenBlocks,
    name: &str,
    trace: &ProjectionTrace,
) {
    builder.set_cells(rows, name, ".acc", &trace.acc);
    builder.set_cells(rows, name, ".y", &trace.y);
}

/// Fills the two limbs of the input of `o` or `down`.
fn fill_branch_input(
    builder: &mut ColumnBuilder<'_>,
    rows: TokenBlocks,
    name: &str,
    input: &[i32],
    low_bits: u8,
) {
    builder.set_cells_with(rows, name, ".0", input.len(), |k| {
        (input[k] & ((1 << low_bits) - 1)).into()
    });
    builder.set_cells_with(rows, name, ".1", input.len(), |k| {
        (input[k] >> low_bits).into()
    });
}

/// Fills the columns that add a branch's output to the residual stream `x`. Channel blocks are
/// numbered from 0 in every row block.
fn fill_residual_add(
    builder: &mut ColumnBuilder<'_>,
    rows: TokenBlocks,
    name: &str,
    projection: &ResidualProjection,
    x: &[i32],
    trace: &ResidualAddTrace,
) {
    // `trace.low` and `trace.high` are the accumulators of the input's two limbs, and the low limb
    // has `projection.low` bits. `carry` is the low accumulator rounded to the high one's scale.
    let carry =
        |k: usize| (i64::from(trace.low[k]) + (1 << (projection.low - 1))) >> projection.low;
    // `wrap` is the part of the total that does not reach the stream: the bits that the shift
    // drops, plus any wrap-around of the stream.
    let row_count = rows.rows();
    let wrap = |k: usize| {
        let bias = match projection.bias.as_slice() {
            [] => 0,
            biases => biases.get(k / row_count).copied().unwrap_or(0),
        };
        let high =
            i64::from(trace.high[k]) + carry(k) + i64::from(bias) + ((1 << projection.shift) >> 1);
        high - ((i64::from(trace.x[k]) - i64::from(x[k])) << projection.shift)
    };
    for block in 0..rows.count {
        let name = format!("{name}.{block}");
        let row_block = RowBlock {
            rows,
            block,
            channels: trace.x.len() / rows.rows(),
        };
        builder.set_row_block(row_block, &name, ".x0", 0, |k| (trace.x[k] & 255).into());
        builder.set_row_block(row_block, &name, ".x1", 0, |k| {
            (trace.x[k] >> 8 & 255).into()
        });
        builder.set_row_block(row_block, &name, ".x2", 0, |k| (trace.x[k] >> 16).into());
        builder.set_row_block(row_block, &name, ".wrap", 0, wrap);
        builder.set_row_block(row_block, &name, ".top", 0, |k| carry(k) >> 16);
        // After a post-norm, the accumulators are expressions and have no rows to fill.
        if builder.has_column(&format!("{name}.0.low")) {
            builder.set_row_block(row_block, &name, ".low", 0, |k| trace.low[k].into());
            builder.set_row_block(row_block, &name, ".high", 0, |k| trace.high[k].into());
        }
    }
}
