//! Fills the attention columns of the int16 decoder, from the Q, K and V projections to the
//! weighted sum of values (the "mix"). Projections and the mix have columns per block of heads;
//! scores have columns per pair of row blocks.
//!
//! A pair's probability `p` is the entry of a decreasing exponential table at index
//! `lambda - (score >> shift)`, where `lambda` is the query's softmax offset; `before` is the
//! previous entry. The `turn` columns hold queries and keys after the rotary embedding.

use super::super::{CELLS_PER_TASK, ColumnBuilder, write_cells};
use super::features::{fill_latents, fill_projection_norm, fill_qk_norm, fill_soft_cap};
use super::row_blocks::TraceRows;
use super::softmax::{SoftmaxTables, fill_normaliser};
use super::{fill_branch_input, fill_projection};
use obelysk_model::infer::int16::{FeatureTrace, Int16LayerTrace};
use obelysk_model::wide;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{Int16Model, LayerParams};
use obelysk_protocol::circuit::int16::ScoreCapTable;
use obelysk_protocol::circuit::passes::VisibleKeys;
use obelysk_protocol::field::M31;

/// The inputs from which the score columns of all heads are computed.
struct ScoreInputs<'a> {
    trace: &'a Int16LayerTrace,
    /// The range of keys that each query may attend to.
    visible_keys: &'a [(u32, u32)],
    rows: TraceRows,
    key_rows: TraceRows,
    sinks: &'a [i32],
    shift: u8,
    tables: SoftmaxTables,
    cap: Option<ScoreCapTable>,
}

/// One key's slice of the columns for a pair of row blocks: the index into the exponential table,
/// the flag for an index beyond the table, the two table entries `p` and `before`, and the score.
type Cells<'a> = [&'a mut [M31]; 5];

impl ScoreInputs<'_> {
    /// Fills the cells of one key in one head, for the queries from index `first` onwards. For a
    /// masked pair, only the score is set and the other cells are zero.
    fn fill_key(
        &self,
        head: usize,
        first: usize,
        key: usize,
        [index, beyond, p, before, sum]: Cells<'_>,
    ) {
        let rows = self.visible_keys.len();
        let scores =
            &self.trace.scores[(head * self.key_rows.rows() + key) * rows + first..][..index.len()];
        let lambda = &self.trace.lambda[head * rows + first..];
        write_cells(sum, 0, &|i| scores[i].into());
        let queries = scores.iter().zip(lambda).zip(&self.visible_keys[first..]);
        let cells = index.iter_mut().zip(beyond).zip(p).zip(before);
        for (((&score, &lambda), &(from, end)), (((index, beyond), p), before)) in
            queries.zip(cells)
        {
            let score = self.cap.as_ref().map_or(score, |cap| cap.apply(score));
            let cell = self
                .tables
                .cell(i64::from(lambda) - i64::from(score >> self.shift));
            let mask = u32::from((from..end).contains(&(key as u32))).wrapping_neg();
            // None of these is negative.
            index.0 = cell.index as u32 & mask;
            beyond.0 = cell.beyond as u32 & mask;
            p.0 = cell.p as u32 & mask;
            before.0 = cell.before as u32 & mask;
        }
    }
}

pub(super) fn fill(
    builder: &mut ColumnBuilder<'_>,
    model: &Int16Model,
    spec: &LayerParams<'_>,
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
    let scores = ScoreInputs {
        trace,
        visible_keys: &keys.ranges,
        key_rows,
        sinks: &features.sinks,
        rows,
        shift: spec.score_shift,
        tables: SoftmaxTables::new(builder.has_column("mass.0.far")),
        cap: features.score_cap.map(ScoreCapTable::new),
    };
    let heads_log = model.order().low_log();
    for block in 0..rows.count {
        for group in 0..model.heads as usize >> heads_log {
            fill_head_block(
                builder,
                &scores,
                block,
                group,
                heads_log,
                model.heads as usize >> heads_log,
            );
        }
    }
    fill_branch_input(
        builder,
        rows,
        "mix",
        &trace.rounded_mix(features),
        spec.o.low,
    );
    builder.set_cells(rows, "mix", ".sum", &trace.mix_acc);
}

/// Fills the score columns of one block of queries against all key blocks, for one of the `groups`
/// blocks of `2^heads_log` heads.
fn fill_head_block(
    builder: &mut ColumnBuilder<'_>,
    inputs: &ScoreInputs<'_>,
    block: usize,
    group: usize,
    heads_log: usize,
    groups: usize,
) {
    let log = inputs.rows.log_of(block);
    let rows = 1usize << (log + heads_log);
    let first = inputs.rows.rows_of(block).start;
    let first_head = group << heads_log;
    // Row r of a column stands for a (head, query) pair.
    let head_and_query = |r: usize| (first_head + (r >> log), first + (r & ((1 << log) - 1)));
    let lambda = |r: usize| {
        let (head, i) = head_and_query(r);
        inputs.trace.lambda[head * inputs.visible_keys.len() + i]
    };
    let row = block * groups + group;
    let mut sums = vec![[0i64; 2]; rows];
    for key_block in 0..inputs.key_rows.count {
        let name = format!("score.{block}.{key_block}.{group}");
        if !builder.has_column(&format!("{name}.p")) {
            continue;
        }
        let keys = inputs.key_rows.rows_of(key_block);
        let mut columns: [Vec<M31>; 5] =
            std::array::from_fn(|_| crate::unfilled::vec(rows * keys.len()));
        let [index, beyond, p, before, sum] = columns
            .each_mut()
            .map(|column| column.par_chunks_exact_mut(1 << log));
        index
            .zip(beyond)
            .zip(p)
            .zip(before)
            .zip(sum)
            .enumerate()
            .with_min_len(CELLS_PER_TASK >> log)
            .for_each(|(k, ((((index, beyond), p), before), sum))| {
                let head = first_head + (k & ((1 << heads_log) - 1));
                let key = keys.start + (k >> heads_log);
                inputs.fill_key(head, first, key, [index, beyond, p, before, sum]);
            });
        for (p, before) in columns[2]
            .chunks_exact(rows)
            .zip(columns[3].chunks_exact(rows))
        {
            wide!(
                for (sum, (p, before)) in sums.iter_mut().zip(p.iter().zip(before)) {
                    *sum = [sum[0] + i64::from(p.0), sum[1] + i64::from(before.0)];
                }
            );
        }
        for (column, values) in ["index", "beyond", "p", "before", "sum"]
            .into_iter()
            .zip(columns)
        {
            if !(inputs.tables.is_lean && column == "beyond") {
                builder.set_elements(&format!("{name}.{column}"), values);
            }
        }
        if let Some(cap) = &inputs.cap {
            fill_soft_cap(builder, &name, cap);
        }
    }
    let lambda: Vec<i32> = (0..rows).map(lambda).collect();
    if !inputs.sinks.is_empty() {
        let distance = |r: usize| lambda[r] - inputs.sinks[head_and_query(r).0];
        inputs
            .tables
            .fill_sink(builder, &format!("sink.{row}"), &distance, &mut sums);
    }
    fill_normaliser(
        builder,
        &format!("lambda.{row}"),
        &format!("mass.{row}"),
        &lambda,
        &sums,
    );
}
