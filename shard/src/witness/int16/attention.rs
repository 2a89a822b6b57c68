//! Fills the attention columns of the int16 decoder, from the Q, K and V projections to the
//! weighted sum of values (the "mix"). Projections and the mix have columns per block of heads.
//! The `turn` columns hold queries and keys after the rotary embedding.

use super::super::ColumnBuilder;
use super::features::{fill_latents, fill_projection_norm, fill_qk_norm};
use super::row_blocks::{Run, TraceRows, narrowed, runs};
use super::{fill_branch_input, fill_projection, scores, state};
use obelysk_model::infer::int16::{FeatureTrace, Int16LayerTrace};
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model};
use obelysk_protocol::circuit::int16::{CARRY_LOW_BITS, FINE_BITS};
use obelysk_protocol::circuit::passes::VisibleKeys;

pub(super) fn fill(
    builder: &mut ColumnBuilder<'_>,
    model: &Int16Model,
    spec: &Int16Layer,
    keys: &VisibleKeys,
    rows: TraceRows,
    trace: &Int16LayerTrace,
    feature_trace: &FeatureTrace,
) {
    let features = &spec.features;
    let key_rows = TraceRows {
        count: keys.blocks.len(),
        ..rows
    };
    for ((name, rows), trace) in [("q", rows), ("k", key_rows), ("v", key_rows)]
        .into_iter()
        .zip(&trace.qkv)
    {
        fill_projection(builder, rows, name, trace);
    }
    if let Some((spec, latents)) = features.latents.zip(feature_trace.latents.as_ref()) {
        fill_latents(builder, key_rows, spec, latents);
    }
    if let Some((eps, norm)) = features.value_norm.zip(feature_trace.value_norm.as_ref()) {
        let shape = model.value_norm_shape();
        fill_projection_norm(builder, key_rows, "v", shape, eps, &trace.qkv[2].y, norm);
    }
    if let Some((norm, normed)) = features.qk_norm.zip(feature_trace.qk_norm.as_ref()) {
        for (side, rows) in [rows, key_rows].into_iter().enumerate() {
            fill_qk_norm(
                builder,
                model,
                rows,
                norm,
                side,
                &trace.qkv[side].y,
                &normed[side],
            );
        }
    }
    if model.rotates() {
        builder.set_cells(rows, "q.turn", "", &trace.turned[0]);
        builder.set_cells(key_rows, "k.turn", "", &trace.turned[1]);
    }
    if let Some(trace) = &feature_trace.state {
        state::fill(builder, model, rows, trace);
    }
    scores::fill(builder, model, spec, keys, rows, trace, feature_trace);
    fill_branch_input(
        builder,
        rows,
        "mix",
        &trace.rounded_mix(features),
        // Behind an output gate, `o` reads other limbs.
        if spec.has_output_gate() {
            8
        } else {
            spec.o.low
        },
    );
    let Some(low_sums) = &feature_trace.low_sums else {
        return builder.set_cells(rows, "mix", ".sum", &trace.mix_acc);
    };
    let value_norm = feature_trace.value_norm.as_ref();
    let values = value_norm.map_or(&trace.qkv[2].y, |norm| &norm.u);
    builder.set_mapped(key_rows, "v", ".coarse", values, |v| v >> FINE_BITS);
    fill_fine_sums(builder, rows, &trace.mix_acc, low_sums);
}

/// Fills the two sums and the carry of fine attention. `sums` lacks five low bits, which are those
/// of `low_sums`.
fn fill_fine_sums(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    sums: &[i32],
    low_sums: &[i32],
) {
    let pairs = |run: Run| run.of(sums).iter().zip(run.of(low_sums));
    let low_mask = (1 << FINE_BITS) - 1;
    let whole = |(&sum, &low): (&i32, &i32)| {
        narrowed(i64::from(sum) << FINE_BITS | i64::from(low & low_mask))
    };
    builder.set_cells_with(
        rows,
        "mix",
        ".sum",
        sums.len(),
        &runs(|run| pairs(run).map(whole)),
    );
    let coarse = |(&sum, &low): (&i32, &i32)| sum - (low >> FINE_BITS);
    builder.set_cells_with(
        rows,
        "mix",
        ".coarse",
        sums.len(),
        &runs(|run| pairs(run).map(coarse)),
    );
    builder.set_mapped(rows, "mix", ".carry.0", low_sums, |low| {
        low >> FINE_BITS & ((1 << CARRY_LOW_BITS) - 1)
    });
    builder.set_mapped(rows, "mix", ".carry.1", low_sums, |low| {
        low >> (FINE_BITS + CARRY_LOW_BITS)
    });
}
