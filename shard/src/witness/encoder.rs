//! Builds the witness columns for the segments of an encoder.
//!
//! Column names follow the circuit: `.a` is the sum of the word, position and type embeddings, `.y`
//! a projection's output, `.g` the activation and `.r` a rounding remainder. A field `e` is the
//! number of bits that rounding drops, and `rho` is the remainder that rescaling drops.

use super::attention::{Scores, transpose_by_key};
use super::norm::fill_layer_norm;
use super::rounding::fill_rounding;
use super::{ColumnBuilder, WitnessError, add_multiplicities};
use obelysk_model::infer::{EmbedTrace, LayerTrace, LinearTrace};
use obelysk_protocol::circuit::attention::MIX_SHIFT;
use obelysk_protocol::circuit::descriptor::{Encoder, LayerSpec};
use obelysk_protocol::circuit::exp_tables;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::circuit::shape::Blocks;
use obelysk_protocol::field::M31;

/// The execution trace of one segment.
#[derive(Clone, Copy, Debug)]
pub enum Trace<'a> {
    /// The embedding, which is segment 0.
    Embed(&'a EmbedTrace),
    /// A layer, with the hidden state that it received.
    Layer {
        /// The layer's parameters.
        spec: &'a LayerSpec,
        /// The incoming hidden state.
        input: &'a [i16],
        /// The layer's intermediate values.
        trace: &'a LayerTrace,
    },
    /// The head, whose only witness is its incoming hidden state.
    Head {
        /// The incoming hidden state.
        input: &'a [i16],
    },
}

/// Builds all columns of a segment, in the circuit's order.
///
/// # Errors
/// [`WitnessError`] if the circuit and the trace do not match.
pub fn columns(
    encoder: &Encoder,
    circuit: &Circuit,
    trace: Trace<'_>,
) -> Result<Vec<Vec<M31>>, WitnessError> {
    add_multiplicities(
        circuit,
        columns_without_multiplicities(encoder, circuit, trace)?,
    )
}

/// Like [`columns`], but leaves the multiplicity columns empty. It therefore also accepts a false
/// trace, whose lookup tuples are not in their tables.
///
/// # Errors
/// [`WitnessError::Column`] if the circuit and the trace do not match.
pub fn columns_without_multiplicities(
    encoder: &Encoder,
    circuit: &Circuit,
    trace: Trace<'_>,
) -> Result<Vec<Vec<M31>>, WitnessError> {
    let mut builder = ColumnBuilder::new(circuit);
    match trace {
        Trace::Embed(t) => {
            builder.set_blocks("embed", ".a", &t.a);
            fill_layer_norm(
                &mut builder,
                "norm",
                &t.rho,
                &t.norm,
                encoder.embed.norm.eps,
            );
        }
        Trace::Layer { spec, input, trace } => {
            builder.set_blocks("input", "", input);
            fill_layer(&mut builder, encoder, spec, trace);
        }
        Trace::Head { input } => builder.set_blocks("input", "", input),
    }
    builder.finish()
}

fn fill_layer(
    builder: &mut ColumnBuilder<'_>,
    encoder: &Encoder,
    spec: &LayerSpec,
    trace: &LayerTrace,
) {
    let fill_linear =
        |builder: &mut ColumnBuilder<'_>, name: &str, shift: u8, projection: &LinearTrace| {
            fill_rounding(builder, name, shift, &projection.acc);
            builder.set_blocks(name, ".y", &projection.y);
        };
    fill_linear(builder, "q", spec.q.e, &trace.q);
    fill_linear(builder, "k", spec.k.e, &trace.k);
    fill_linear(builder, "v", spec.v.e, &trace.v);
    fill_attention(builder, encoder, spec, trace);
    builder.fill("mix", ".r", trace.mix_acc.len(), |k| {
        mix_remainder(trace.mix_acc[k])
    });
    builder.set_blocks("mix", ".y", &trace.mix);
    fill_rounding(builder, "o", spec.o.e, &trace.o.acc);
    fill_layer_norm(
        builder,
        "norm1",
        &trace.attn.rho,
        &trace.attn.norm,
        spec.attn_residual.norm.eps,
    );
    fill_linear(builder, "up", spec.up.e, &trace.up);
    builder.set_blocks("up", ".g", &trace.act);
    fill_rounding(builder, "down", spec.down.e, &trace.down.acc);
    fill_layer_norm(
        builder,
        "norm2",
        &trace.ffn.rho,
        &trace.ffn.norm,
        spec.ffn_residual.norm.eps,
    );
}

/// Returns the low bits that rounding drops from an accumulator of the attention output (the
/// "mix").
pub(crate) fn mix_remainder(acc: i32) -> i64 {
    (i64::from(acc) + (1 << (MIX_SHIFT - 1))) & ((1 << MIX_SHIFT) - 1)
}

/// Fills the scores and the softmax for each power-of-two block of channels. `lambda` holds one
/// softmax offset per (head, query).
fn fill_attention(
    builder: &mut ColumnBuilder<'_>,
    encoder: &Encoder,
    spec: &LayerSpec,
    trace: &LayerTrace,
) {
    let blocks = Blocks::of(encoder.width as usize);
    let rows = 1usize << builder.circuit.token_log;
    let heads = (1usize << blocks.log) / encoder.head_dim as usize;
    let offsets_per_block = rows * heads;
    let tables = exp_tables();
    let scores = transpose_by_key(&trace.scores, heads, rows);
    for (block, (values, lambda)) in scores
        .chunks(offsets_per_block * rows)
        .zip(trace.lambda.chunks(offsets_per_block))
        .enumerate()
    {
        let scores = Scores {
            values,
            lambda,
            shift: spec.score_shift.into(),
        };
        scores.fill(
            builder,
            &format!("score.{block}"),
            &format!("softmax.{block}"),
            &tables,
        );
    }
}
