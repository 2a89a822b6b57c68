//! Fills the columns of one pass of a layer.

use super::row_blocks::TraceRows;
use super::{
    ColumnBuilder, attention, delta, experts, features, fill_branch_input, fill_projection,
    fill_residual_add, norm,
};
use obelysk_model::infer::int16::{FeatureTrace, Int16LayerTrace, row_range};
use obelysk_protocol::circuit::Pass;
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::{DenseBlock, Int16Layer, Int16Model};
use obelysk_protocol::circuit::short_block::ShortBlock;

/// Fills the columns of `layer`, whose incoming hidden state is `state`.
pub(super) fn fill(
    builder: &mut ColumnBuilder<'_>,
    model: &Int16Model,
    text: Text<'_>,
    layer: &Int16Layer,
    state: &[i32],
    trace: &Int16LayerTrace,
    feature_trace: &FeatureTrace,
) {
    let input = text.input;
    let pass = feature_trace.pass.clone().unwrap_or_else(|| {
        let index = model.layers.iter().position(|l| std::ptr::eq(l, layer));
        Pass::whole(index.unwrap_or(0), input.tokens())
    });
    let all_rows = TraceRows {
        last_log: feature_trace
            .short_block
            .map_or(pass.tokens.log, ShortBlock::log),
        ..TraceRows::whole(pass.tokens)
    };
    // A text with a short block has only one pass.
    let rows = TraceRows {
        count: pass.blocks.len(),
        ..all_rows
    };
    let spec = layer;
    let features = &spec.features;
    let state = row_range(state, pass.tokens.rows(), &(0..all_rows.rows()));
    let x = &state[..state.len().min(trace.u.len())];
    builder.set_cells(all_rows, "input.x", "", x);
    builder.set_cells(all_rows, "input.u", "", &trace.u);
    let first = pass.rows().start;
    let x = row_range(x, all_rows.rows(), &(first..first + rows.rows()));
    let mut x = features::fill_shifted_stream(builder, rows, &x, features.stream_shift);
    let mut additions = [spec.o.clone(), spec.feed_forward_output().clone()];
    if let Some((norms, traces)) = features.post_norms.zip(feature_trace.post_norms.as_ref()) {
        for (i, (branch, projection)) in [("attn", "o"), ("ffn", "down")].into_iter().enumerate() {
            let spec = std::mem::replace(&mut additions[i], norms[i].addition());
            features::fill_post_norm(
                builder,
                rows,
                branch,
                projection,
                &spec,
                norms[i].eps,
                &traces[i],
            );
        }
    }
    if spec.has_attention() {
        let mut keys = pass.keys(input, spec.window);
        keys.ranges.truncate(rows.rows());
        attention::fill(builder, model, spec, &keys, rows, trace, feature_trace);
    }
    if let Some((rule, own)) = features
        .delta_rule
        .as_ref()
        .zip(feature_trace.delta.as_ref())
    {
        delta::fill(
            builder,
            model,
            rule,
            text,
            rows,
            own,
            feature_trace.state.as_ref(),
        );
    }
    if spec.has_output_gate() {
        fill_projection(builder, rows, "gate", &trace.gate);
        builder.set_cells(rows, "inner", ".g", &trace.act);
        fill_branch_input(builder, rows, "inner", &trace.inner, spec.o.low);
    }
    if spec.has_attention() || features.delta_rule.is_some() {
        fill_residual_add(builder, rows, "attn", &additions[0], &x, &trace.attn);
        x = (&trace.attn.x).into();
    }
    if features.slice.is_none() {
        norm::fill(
            builder,
            rows,
            "ffn_norm",
            &x,
            &trace.ffn_norm,
            spec.ffn_norm.eps,
        );
    }
    if spec.has_feed_forward() {
        match features.experts.zip(feature_trace.experts.as_ref()) {
            Some((experts, trace)) => experts::fill(builder, rows, spec, experts, trace),
            None => fill_feed_forward(builder, rows, spec, trace),
        }
        fill_dense_block(builder, rows, spec, trace, feature_trace);
        fill_residual_add(builder, rows, "ffn", &additions[1], &x, &trace.ffn);
    }
    if !model.shares_norm(pass.layer + 1) {
        let eps = model.norm_before(pass.layer + 1).eps;
        norm::fill(builder, rows, "next_norm", &trace.ffn.x, &trace.norm, eps);
    }
}

/// Fills any dense block beside the experts, and the norms of the two outputs.
fn fill_dense_block(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    layer: &Int16Layer,
    trace: &Int16LayerTrace,
    feature_trace: &FeatureTrace,
) {
    let (Some(block), Some(spec), Some(norms)) = (
        &layer.features.dense_block,
        layer.dense_block(),
        &feature_trace.block_norms,
    ) else {
        return;
    };
    fill_feed_forward(builder, rows, &spec, trace);
    for (i, down) in [&spec.down, &layer.down].into_iter().enumerate() {
        let name = DenseBlock::NAMES[i];
        features::fill_post_norm(builder, rows, name, name, down, block.eps[i], &norms[i]);
    }
}

fn fill_feed_forward(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    spec: &Int16Layer,
    trace: &Int16LayerTrace,
) {
    fill_projection(builder, rows, "gate", &trace.gate);
    if spec.gated.is_some() {
        fill_projection(builder, rows, "up", &trace.up);
        builder.set_cells(rows, "inner", ".g", &trace.act);
    }
    fill_branch_input(builder, rows, "inner", &trace.inner, spec.down.low);
}
