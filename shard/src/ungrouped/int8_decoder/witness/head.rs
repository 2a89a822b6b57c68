//! Fills the columns of the int8 decoder's output head: the selected rows, their norm, the logits,
//! and the gap between each logit and the largest.

use super::{fill_limbs, fill_rms_norm};
use crate::witness::ColumnBuilder;
use crate::witness::rounding::fill_rounding;
use obelysk_model::infer::decoder::HeadTrace;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::decoder::{ABSENT, GAP_LOG};
use obelysk_protocol::circuit::descriptor::Decoder;

/// Fills the head's columns. `targets` holds the claimed next token of each selected row.
pub(super) fn fill(
    builder: &mut ColumnBuilder<'_>,
    decoder: &Decoder,
    trace: &HeadTrace,
    targets: &[u32],
) {
    fill_limbs(builder, "x", &trace.x);
    fill_rms_norm(
        builder,
        "norm",
        &trace.x,
        &trace.norm,
        decoder.head.norm.eps,
    );
    fill_rounding(builder, "head", decoder.head.linear.e, &trace.linear.acc);
    let rows = 1usize << builder.circuit.token_log;
    // A logit is the token's multiplier times `t_hat`, its rounded and saturated accumulator.
    // Padding tokens get `ABSENT`, which is below every real logit.
    let logit = |token: usize, row: usize| match decoder.head.mult.get(token) {
        Some(&m) => i64::from(m) * i64::from(trace.linear.t_hat[token * rows + row]),
        None => ABSENT.into(),
    };
    let max_logits: Vec<i64> = (0..rows)
        .into_par_iter()
        .map(|row| {
            (0..decoder.head.mult.len())
                .map(|token| logit(token, row))
                .max()
                .unwrap_or(0)
        })
        .collect();
    let low_limb = |v: i64| v & ((1 << GAP_LOG) - 1);
    builder.set("best.0", max_logits.iter().map(|&v| low_limb(v)));
    builder.set("best.1", max_logits.iter().map(|&v| v >> GAP_LOG));
    // Tokens before the target must be strictly smaller, so that ties go to the smallest index.
    let gap = |k: usize| {
        let token = k / rows;
        let row = k % rows;
        max_logits[row]
            - logit(token, row)
            - i64::from(token < targets.get(row).map_or(0, |&t| t as usize))
    };
    builder.fill("gap", ".0", trace.linear.acc.len(), |k| low_limb(gap(k)));
    builder.fill("gap", ".1", trace.linear.acc.len(), |k| gap(k) >> GAP_LOG);
}
