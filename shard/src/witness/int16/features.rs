//! Fills the columns of a layer's optional norms, soft caps and stream shift.

use super::super::{centred, column};
use super::row_blocks::{RowBlock, TraceRows, mapped, runs};
use super::{ColumnBuilder, fill_projection, fill_residual_add, norm};
use obelysk_model::infer::int16::{LatentsTrace, NormTrace, PostNormTrace, QkNormTrace};
use obelysk_protocol::circuit::descriptor::{
    Int16Model, Latents, NormShape, PostNorm, QkNorm, ResidualProjection,
};
use obelysk_protocol::circuit::int16::ScoreCapTable;
use obelysk_protocol::circuit::shape::Blocks;
use std::borrow::Cow;
use std::convert::identity;

/// Rounds `shift` bits off the stream `x`, fills the result's limbs and returns it.
pub(super) fn fill_shifted_stream<'a>(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    x: &'a [i32],
    shift: u8,
) -> Cow<'a, [i32]> {
    if shift == 0 {
        return x.into();
    }
    let x: Vec<i32> = x
        .iter()
        .map(|x| x.wrapping_add(1 << (shift - 1)) >> shift)
        .collect();
    builder.set_mapped(rows, "shifted", ".0", &x, |x| x & 0xffff);
    builder.set_mapped(rows, "shifted", ".1", &x, |x| x >> 16);
    x.into()
}

/// Fills one limb of a projection's gains, which is the same in every row of a token block.
fn fill_gains(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    projection: &str,
    limb: usize,
    gains: &[i32],
) {
    let name = format!("{projection}.gain");
    let write = runs(|run| std::iter::repeat(gains[run.channel]));
    let mut set = |log: usize, suffix: &str| {
        let suffix = format!(".{limb}{suffix}");
        builder.set_cells_with(
            TraceRows::one_block(log),
            &name,
            &suffix,
            gains.len() << log,
            &write,
        );
    };
    set(rows.log, "");
    set(rows.log, ".sum");
    if rows.last_log < rows.log {
        set(rows.last_log, ".short");
    }
}

/// Fills the columns between a branch's projection and its addition to the stream.
pub(super) fn fill_post_norm(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    branch: &str,
    projection: &str,
    spec: &ResidualProjection,
    eps: u64,
    trace: &PostNormTrace,
) {
    let output = &trace.branch.x;
    let zeros = vec![0; output.len()];
    fill_residual_add(
        builder,
        rows,
        &format!("{branch}_branch"),
        spec,
        &zeros,
        &trace.branch,
    );
    norm::fill(
        builder,
        rows,
        &format!("{branch}_post_norm"),
        output,
        &trace.norm,
        eps,
    );
    let channels = trace.fractions.len() / rows.rows();
    for block in 0..rows.count {
        let name = format!("{branch}_post_norm.{block}");
        builder.set_row_block(
            RowBlock {
                rows,
                block,
                channels,
            },
            &name,
            ".fraction",
            0,
            &mapped(&trace.fractions, identity),
        );
    }
    let limbs = |&gain: &i32| {
        (
            gain & ((1 << PostNorm::LOW_LOG) - 1),
            gain >> PostNorm::LOW_LOG,
        )
    };
    let (low, high): (Vec<i32>, Vec<i32>) = trace.gains.iter().map(limbs).unzip();
    fill_gains(builder, rows, projection, 0, &low);
    fill_gains(builder, rows, projection, 1, &high);
}

/// Fills the norm of the queries (`side` 0) or keys (`side` 1), whose projection is `y`.
pub(super) fn fill_qk_norm(
    builder: &mut ColumnBuilder<'_>,
    model: &Int16Model,
    rows: TraceRows,
    spec: QkNorm,
    side: usize,
    y: &[i16],
    trace: &QkNormTrace,
) {
    let name = ["q", "k"][side];
    fill_gains(builder, rows, name, 0, &trace.gains);
    builder.set_cells(rows, name, ".scaled", &trace.scaled);
    let shape = model.qk_norm_shape(side, spec.per_head);
    fill_projection_norm(builder, rows, name, shape, spec.eps[side], y, &trace.norm);
}

/// Fills the projection to the latents, and their norms.
pub(super) fn fill_latents(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    spec: Latents,
    trace: &LatentsTrace,
) {
    for (i, (name, part)) in Latents::NAMES.into_iter().zip(&trace.parts).enumerate() {
        fill_projection(builder, rows, name, part);
        if let Some(norm) = trace.norms.get(i) {
            fill_projection_norm(
                builder,
                rows,
                name,
                spec.norm_shape(i),
                spec.eps[i],
                &part.y,
                norm,
            );
        }
    }
}

/// Fills the norms of the projection `name`, whose output is `y`.
pub(super) fn fill_projection_norm(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    name: &str,
    shape: NormShape,
    eps: u64,
    y: &[i16],
    trace: &NormTrace,
) {
    builder.set_mapped(rows, name, ".low", y, |y| y & 255);
    builder.set_mapped(rows, name, ".high", y, |y| y >> 8);

    let Blocks { count, log } = shape.blocks;
    let NormShape {
        groups, heads_log, ..
    } = shape;
    // Heads are the low bits of a channel, so a group's cells are one block of rows (token, head).
    let norm_rows = |block| TraceRows::one_block(rows.log_of(block) + heads_log);
    for group in 0..groups {
        let members = (group..count).step_by(groups);
        let channels: Vec<usize> = members.flat_map(|i| i << log..(i + 1) << log).collect();
        let heads: Vec<usize> = (group << heads_log..(group + 1) << heads_log).collect();
        for block in 0..rows.count {
            let y = cells(y, rows, block, &channels);
            let x: Vec<i32> = y.into_iter().map(|y| i32::from(y) << 8).collect();
            let norm = NormTrace {
                s: cells(&trace.s, rows, block, &heads),
                sigma: cells(&trace.sigma, rows, block, &heads),
                recip: cells(&trace.recip, rows, block, &heads),
                mantissa: cells(&trace.mantissa, rows, block, &heads),
                u: cells(&trace.u, rows, block, &channels),
            };
            let name = format!("{name}_norm.{block}.{group}");
            norm::fill_block(builder, norm_rows(block), 0, &name, &x, &norm, eps);
        }
    }
}

/// Returns one token block of some channels of a channel-major array.
fn cells<T: Copy>(values: &[T], rows: TraceRows, block: usize, channels: &[usize]) -> Vec<T> {
    let run = |channel: &usize| &values[channel * rows.rows()..][rows.rows_of(block)];
    channels.iter().flat_map(run).copied().collect()
}

/// Fills the soft cap's columns for the sum `{name}.sum`, which must already be filled.
pub(super) fn fill_soft_cap(builder: &mut ColumnBuilder<'_>, name: &str, cap: &ScoreCapTable) {
    let Some(&sum) = builder.column_indices.get(format!("{name}.sum").as_str()) else {
        return;
    };
    for (part, suffix) in ["point", "offset", "value", "slope"]
        .into_iter()
        .enumerate()
    {
        let scores = &builder.columns[sum];
        let values = column(scores.len(), |k| {
            let score = cap.locate(centred(scores[k]) as i32);
            [score.point, score.offset, score.value, score.slope][part].into()
        });
        builder.set_elements(&format!("{name}.cap.{suffix}"), values);
    }
}
