//! Builds the witness columns for the segments of an int8 decoder.
//!
//! Column names follow the circuit: `.y` is a projection's output, `.g` the activation, `.h` the
//! gated product, `.a0`, `.a1` the limbs of an embedding row, and `.rho` the remainder that
//! rescaling drops. A field `e` is the number of bits that rounding drops from an accumulator, and
//! `t_hat` is the result, saturated to 16 bits.

mod attention;
mod head;

use crate::hidden_state::limb;
use crate::witness::norm::{self, NormValues};
use crate::witness::rounding::{fill_rounding, fill_wide_rounding};
use crate::witness::{ColumnBuilder, WitnessError, add_multiplicities};
use obelysk_model::infer::LinearTrace;
use obelysk_model::infer::decoder::{
    AccumulatedTrace, BranchTrace, DecoderLayerTrace, HeadTrace, RmsTrace, TokenEmbedTrace,
};
use obelysk_protocol::circuit::descriptor::{Accumulated, Branch, Decoder, DecoderLayer};
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::M31;

/// Number of 8-bit limbs per value of the residual stream.
const LIMBS: usize = 3;

/// The execution trace of one segment.
#[derive(Clone, Copy, Debug)]
pub enum Trace<'a> {
    /// The embedding, which is segment 0.
    Embed(&'a TokenEmbedTrace),
    /// A layer, with the residual stream that it received.
    Layer {
        /// The layer's parameters.
        spec: &'a DecoderLayer,
        /// The incoming residual stream.
        input: &'a [i32],
        /// The layer's intermediate values.
        trace: &'a DecoderLayerTrace,
    },
    /// The output head, with the residual stream that it received.
    Head {
        /// The incoming residual stream.
        input: &'a [i32],
        /// The head's intermediate values.
        trace: &'a HeadTrace,
        /// The claimed next token of every checked row.
        targets: &'a [u32],
    },
}

/// Builds all columns of a segment, in the circuit's order.
///
/// # Errors
/// [`WitnessError`] if the circuit and the trace do not match, or if the model does not generate
/// the claimed tokens.
pub fn columns(
    decoder: &Decoder,
    circuit: &Circuit,
    trace: Trace<'_>,
) -> Result<Vec<Vec<M31>>, WitnessError> {
    add_multiplicities(
        circuit,
        columns_without_multiplicities(decoder, circuit, trace)?,
    )
}

/// Like [`columns`], but leaves the multiplicity columns empty. It therefore also accepts a false
/// trace, whose lookup tuples are not in their tables.
///
/// # Errors
/// [`WitnessError::Column`] if the circuit and the trace do not match.
pub fn columns_without_multiplicities(
    decoder: &Decoder,
    circuit: &Circuit,
    trace: Trace<'_>,
) -> Result<Vec<Vec<M31>>, WitnessError> {
    let mut builder = ColumnBuilder::new(circuit);
    match trace {
        Trace::Embed(t) => {
            for (i, a) in t.a.iter().enumerate() {
                builder.set_blocks("embed", &format!(".a{i}"), a);
            }
            fill_limbs(&mut builder, "x", &t.x);
            builder.set_blocks("x", ".rho", &t.rho);
        }
        Trace::Layer { spec, input, trace } => {
            fill_limbs(&mut builder, "input", input);
            fill_layer(&mut builder, decoder, spec, input, trace);
        }
        Trace::Head {
            input,
            trace,
            targets,
        } => {
            fill_limbs(&mut builder, "input", input);
            head::fill(&mut builder, decoder, trace, targets);
        }
    }
    builder.finish()
}

/// Fills the limb columns of 24-bit values.
fn fill_limbs(builder: &mut ColumnBuilder<'_>, name: &str, x: &[i32]) {
    for l in 0..LIMBS {
        builder.fill(name, &format!(".{l}"), x.len(), |k| {
            limb(x[k], l, LIMBS).into()
        });
    }
}

/// Fills the columns of an RMSNorm of 24-bit values.
fn fill_rms_norm(
    builder: &mut ColumnBuilder<'_>,
    name: &str,
    x: &[i32],
    trace: &RmsTrace,
    eps: u64,
) {
    norm::fill(builder, name, x, LIMBS, norm_values(trace), eps);
}

fn norm_values(trace: &RmsTrace) -> NormValues<'_> {
    NormValues {
        sum_of_squares: &trace.s,
        sigma: &trace.sigma,
        index: &trace.index,
        recip: &trace.recip,
        x_scaled: &trace.x_scaled,
        u: &trace.u,
    }
}

fn fill_layer(
    builder: &mut ColumnBuilder<'_>,
    decoder: &Decoder,
    spec: &DecoderLayer,
    x: &[i32],
    trace: &DecoderLayerTrace,
) {
    fill_rms_norm(
        builder,
        "attn_norm",
        x,
        &trace.attn_norm,
        spec.attn_norm.eps,
    );
    attention::fill(builder, decoder, spec, trace);
    fill_accumulated(builder, "o", spec.o, &trace.o);
    fill_branch(builder, "attn", &spec.attn_branch, &trace.attn);
    fill_rms_norm(
        builder,
        "ffn_norm",
        &trace.attn.x,
        &trace.ffn_norm,
        spec.ffn_norm.eps,
    );
    fill_linear(builder, "gate", spec.gate.e, &trace.gate);
    builder.set_blocks("gate", ".g", &trace.act);
    fill_rounding(builder, "up", spec.up.e, &trace.up.acc);
    fill_rounding(builder, "product", spec.product.e, &trace.product.acc);
    fill_matrix_input(
        builder,
        "product",
        ".h",
        spec.down.limbs,
        &trace.product.t_hat,
    );
    fill_accumulated(builder, "down", spec.down, &trace.down);
    fill_branch(builder, "ffn", &spec.ffn_branch, &trace.ffn);
}

/// Fills the columns of a requantised projection.
fn fill_linear(builder: &mut ColumnBuilder<'_>, name: &str, shift: u8, trace: &LinearTrace) {
    fill_rounding(builder, name, shift, &trace.acc);
    builder.set_blocks(name, ".y", &trace.y);
}

/// Fills a 16-bit input of a matrix, either as one column or as two limbs.
fn fill_matrix_input(
    builder: &mut ColumnBuilder<'_>,
    prefix: &str,
    suffix: &str,
    limbs: u8,
    values: &[i16],
) {
    if limbs == 1 {
        builder.set_blocks(prefix, suffix, values);
        return;
    }
    for l in 0..usize::from(limbs) {
        builder.fill(prefix, &format!("{suffix}{l}"), values.len(), |k| {
            limb(values[k].into(), l, limbs.into()).into()
        });
    }
}

/// Fills the columns of a matrix product whose accumulators are rounded and saturated, but not
/// scaled any further.
fn fill_accumulated(
    builder: &mut ColumnBuilder<'_>,
    name: &str,
    spec: Accumulated,
    trace: &AccumulatedTrace,
) {
    match trace.acc.as_slice() {
        [acc] => fill_rounding(builder, name, spec.e, acc),
        [low, high] => fill_wide_rounding(builder, name, spec.e, low, high),
        _ => {}
    }
}

/// Fills the columns that add a branch's output, normalised if the model requires it, to the
/// residual stream.
fn fill_branch(builder: &mut ColumnBuilder<'_>, name: &str, spec: &Branch, trace: &BranchTrace) {
    if let (Some(spec), Some(trace)) = (&spec.norm, &trace.norm) {
        let y = format!("{name}.y");
        fill_limbs(builder, &y, &trace.y);
        builder.set_blocks(&y, ".rho", &trace.rho);
        fill_rms_norm(
            builder,
            &format!("{name}.norm"),
            &trace.y,
            &trace.norm,
            spec.norm.eps,
        );
    }
    let x = format!("{name}.x");
    fill_limbs(builder, &x, &trace.x);
    builder.set_blocks(&x, ".rho", &trace.rho);
}
