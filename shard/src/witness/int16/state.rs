//! Fills the columns of a layer's keys and values in a link of a continued proof.

use super::super::ColumnBuilder;
use super::row_blocks::{TraceRows, element};
use obelysk_model::infer::int16::{LayerState, StateTrace};
use obelysk_protocol::circuit::continued::{
    INHERITED_SUFFIX, PAGE_LOG, PAGE_TOKENS, STATE_SUFFIX, StateLayout,
};
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::int16::FINE_BITS;
use obelysk_protocol::field::M31;

/// Returns keys or values as the cells that are committed.
pub(crate) fn state_cells(values: &[i16]) -> impl Iterator<Item = M31> {
    values.iter().map(|&value| element(value.into()))
}

/// Fills the inherited pages, the new ones, and the sums that select the own rows from those.
pub(super) fn fill(
    builder: &mut ColumnBuilder<'_>,
    model: &Int16Model,
    rows: TraceRows,
    trace: &StateTrace,
) {
    let layout = StateLayout::new(model);
    let mut set_pages = |state: &LayerState, first: usize, suffix: &str| {
        for (page, cells) in state.pages().iter().enumerate().skip(first) {
            let mut rest = &cells[..];
            for (block, log) in layout.block_logs().enumerate() {
                let cells = rest.split_off(..PAGE_TOKENS << log).unwrap_or_default();
                let name = format!("page.{page}.{block}{suffix}");
                builder.set_elements(&name, state_cells(cells).collect());
            }
        }
    };
    set_pages(&trace.inherited, 0, INHERITED_SUFFIX);
    set_pages(&trace.state, trace.rows.start / PAGE_TOKENS, STATE_SUFFIX);
    fill_coarse_values(builder, &layout, &trace.inherited);

    if !builder.parts.has_sums {
        return;
    }
    let pages = trace.state.pages();
    // A padding row selects nothing.
    let placed = |channel: usize, row: usize| {
        let token = trace.rows.start + row;
        if token < trace.rows.end {
            pages[token >> PAGE_LOG][(channel << PAGE_LOG) + token % PAGE_TOKENS]
        } else {
            0
        }
    };
    for t in 0..rows.count {
        let mut first = 0;
        for (block, log) in layout.block_logs().enumerate() {
            let line = |channel| rows.rows_of(t).map(move |row| placed(channel, row));
            let cells: Vec<i16> = (first..first + (1 << log)).flat_map(line).collect();
            let name = format!("placed.{t}.{block}.sum");
            builder.set_elements(&name, state_cells(&cells).collect());
            first += 1 << log;
        }
    }
}

/// Fills the inherited values without their low bits. Only fine attention has those columns, and
/// only for the pages that it sees.
fn fill_coarse_values(builder: &mut ColumnBuilder<'_>, layout: &StateLayout, state: &LayerState) {
    for (page, cells) in state.pages().iter().enumerate() {
        let mut rest = &cells[cells.len() / 2..];
        for (block, log) in layout.block_logs().skip(layout.key_blocks()).enumerate() {
            let values = rest.split_off(..PAGE_TOKENS << log).unwrap_or_default();
            let name = format!("page.{page}.v.{block}.coarse");
            if builder.has_column(&name) {
                let coarse = |&value: &i16| element(i32::from(value) >> FINE_BITS);
                builder.set_elements(&name, values.iter().map(coarse).collect());
            }
        }
    }
}
