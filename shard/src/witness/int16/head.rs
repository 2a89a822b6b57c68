//! Fills the columns of the int16 decoder's output head: the gap between each logit and the claimed
//! token's logit, including the sampling noise of sampled completions. In a bounded row, it is the
//! gap between each logit and its bound.

use super::super::ColumnBuilder;
use super::features::fill_soft_cap;
use super::row_blocks::{Run, TraceRows, runs};
use obelysk_model::infer::int16::Int16HeadTrace;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::{Bias, Int16Model};
use obelysk_protocol::circuit::input::CheckedRow;
use obelysk_protocol::circuit::int16::{ABSENT, GAP_LOGS, ScoreCapTable, best_offset};
use obelysk_protocol::circuit::lists::{HeadRow, LogitBounds, MASS_GAP_LOGS, MassTable};
use obelysk_protocol::field::M31;

/// Fills the head's columns for the rows whose next token is proved.
pub(super) fn fill(
    builder: &mut ColumnBuilder<'_>,
    model: &Int16Model,
    text: Text<'_>,
    trace: &Int16HeadTrace,
) {
    // Malformed lists have no circuit. Without rows, the builder reports the unfilled columns.
    let (Ok(head_rows), Ok(bounds)) = (text.head_rows(), LogitBounds::new(model, text)) else {
        return;
    };
    let checked_rows: Vec<CheckedRow> = head_rows.iter().map(|row| row.checked).collect();
    let rows = TraceRows::whole(TokenBlocks::of_head(text.head_size()));
    let row_count = rows.rows();
    builder.set_cells(rows, "selected", "", &trace.u);
    builder.set_cells(rows, "selected", ".sum", &trace.u);
    builder.set_cells(rows, "gap", ".sum", &trace.acc);
    let cap = model.logit_cap().map(ScoreCapTable::new);
    if let Some(cap) = &cap {
        for block in 0..rows.count * model.blocks_of(Bias::Head).count {
            fill_soft_cap(builder, &format!("gap.{block}"), cap);
        }
    }
    // `draws` is `None` for a greedy row, which has no noise.
    let sampling_noise = |checked_row: &CheckedRow| {
        let mut row = vec![0; model.vocab as usize];
        checked_row
            .draws?
            .noise(model.head.fraction?, checked_row.position)?
            .add_to(0, &mut row);
        Some(row)
    };
    let noise: Vec<Option<Vec<i32>>> = checked_rows.par_iter().map(sampling_noise).collect();
    let row_bounds = |row: &HeadRow| bounds.of_tokens(row.bounded?, 0, model.head_outputs());
    let bounds: Vec<Option<Vec<i32>>> = head_rows.par_iter().map(row_bounds).collect();
    let bounds_of = |row: usize| bounds.get(row)?.as_ref();
    let has_noise = |block: usize| {
        noise
            .iter()
            .skip(block << rows.log)
            .take(1 << rows.log)
            .any(Option::is_some)
    };
    // The largest logit is committed minus an offset, because noise shifts its range upwards.
    let best_offsets: Vec<i64> = (0..rows.count)
        .map(|block| best_offset(has_noise(block)))
        .collect();
    // Padding and suppressed tokens get `ABSENT`, which is below every real logit.
    let offsets = model.logit_offsets(&model.head.bias);
    let bias = |token: usize| {
        if token < model.vocab as usize {
            offsets.get(token).copied().unwrap_or(0)
        } else {
            ABSENT
        }
    };
    let logit = |token: usize, row: usize| {
        let noise = noise
            .get(row)
            .and_then(|noise| noise.as_ref()?.get(token))
            .copied()
            .unwrap_or(0);
        let sum = trace.acc[token * row_count + row];
        i64::from(cap.as_ref().map_or(sum, |cap| cap.apply(sum)))
            + i64::from(bias(token))
            + i64::from(noise)
    };
    // Padding rows in the last block get the token that an all-zero hidden state would produce.
    let padding_token = (0..model.vocab as usize)
        .rev()
        .max_by_key(|&token| bias(token))
        .unwrap_or(0);
    let targets: Vec<usize> = (0..rows.rows())
        .map(|row| {
            checked_rows
                .get(row)
                .map_or(padding_token, |checked_row| checked_row.target as usize)
        })
        .collect();
    super::hidden_text::fill_targets(builder, model, &targets);
    // A bounded row commits 0 in place of its target's logit.
    let target_logits: Vec<i64> = targets
        .iter()
        .enumerate()
        .map(|(row, &target)| bounds_of(row).map_or_else(|| logit(target, row), |_| 0))
        .collect();
    for block in 0..rows.count {
        let block_best = target_logits[block << rows.log..(block + 1) << rows.log]
            .iter()
            .map(|v| v - best_offsets[block]);
        builder.set(
            &format!("best.{block}.0"),
            block_best.clone().map(|v| v & 0xffff),
        );
        builder.set(&format!("best.{block}.1"), block_best.map(|v| v >> 16));
    }
    // The offset of a listed token makes its gap 0. One bit for each cell marks these tokens.
    let mut listed = vec![0u64; trace.acc.len().div_ceil(64)];
    // A plain token has no cap, noise, bound or offset in any row, so its gaps are computed in vectors.
    let are_rows_plain = noise.iter().chain(&bounds).all(Option::is_none);
    let mut is_plain = vec![cap.is_none() && are_rows_plain; trace.acc.len() / row_count];
    for (row, head_row) in head_rows.iter().enumerate() {
        for token in &head_row.list.others {
            let k = token.id as usize * rows.rows() + row;
            listed[k / 64] |= 1 << (k % 64);
            is_plain[token.id as usize] = false;
        }
    }
    // Tokens before the target must be strictly smaller, so that ties go to the smallest index.
    let gap = |token: usize, row: usize| {
        if let Some(bounds) = bounds_of(row) {
            return i64::from(bounds[token]) - logit(token, row);
        }
        let k = token * row_count + row;
        if listed[k / 64] >> (k % 64) & 1 == 1 {
            return 0;
        }
        target_logits[row] - logit(token, row) - i64::from(token < targets[row])
    };
    let is_scored = head_rows.iter().any(|row| row.mass.is_some());
    let table = is_scored.then(|| MassTable::new(model).ok()).flatten();
    let low_log = if is_scored {
        MASS_GAP_LOGS[0]
    } else {
        GAP_LOGS[0]
    };
    let cells = trace.acc.len();
    for (suffix, shift, mask) in [(".0", 0, (1 << low_log) - 1), (".1", low_log, -1)] {
        let limb = move |gap: i64| (gap >> shift & mask) as i32;
        let write_any = runs(|run| run.rows().map(move |row| limb(gap(run.channel, row))));
        let write_plain = runs(|run| {
            let bias = i64::from(bias(run.channel));
            let best = target_logits[run.rows()].iter().zip(&targets[run.rows()]);
            best.zip(run.of(&trace.acc))
                .map(move |((&logit, &target), &sum)| {
                    limb(logit - i64::from(sum) - bias - i64::from(run.channel < target))
                })
        });
        let write = |mut run: Run, cells: &mut [M31]| {
            for cells in cells.chunks_exact_mut(run.rows().len()) {
                match is_plain[run.channel] {
                    true => write_plain(run, cells),
                    false => write_any(run, cells),
                }
                run.channel += 1;
            }
        };
        builder.set_cells_with(rows, "gap", suffix, cells, &write);
    }
    if let Some(table) = table {
        fill_mass(builder, rows, &table, cells, |k| {
            gap(k / row_count, k % row_count)
        });
    }
}

/// Fills the limbs of each logit's relative probability, and their sums over each row.
fn fill_mass(
    builder: &mut ColumnBuilder<'_>,
    rows: TraceRows,
    table: &MassTable,
    cells: usize,
    gap: impl Fn(usize) -> i64 + Sync,
) {
    let limbs: Vec<[u16; 2]> = (0..cells)
        .into_par_iter()
        .map(|k| table.limbs(gap(k)).map(|limb| limb as u16))
        .collect();
    for (limb, suffix) in [".2", ".3"].into_iter().enumerate() {
        let write = runs(|run| run.of(&limbs).iter().map(|limbs| limbs[limb].into()));
        builder.set_cells_with(rows, "gap", suffix, cells, &write);
        let mut sums = vec![0i64; rows.rows()];
        for token_limbs in limbs.chunks_exact(rows.rows()) {
            for (sum, limbs) in sums.iter_mut().zip(token_limbs) {
                *sum += i64::from(limbs[limb]);
            }
        }
        for (block, sums) in sums.chunks(1 << rows.log).enumerate() {
            builder.set(&format!("mass.{block}.{limb}"), sums.iter().copied());
        }
    }
}
