//! Converts the starts of a delta slice's groups to the cells of a checkpoint's slot, and back
//! (`docs/specification/delta-rule.md`, "Continued proofs").

use super::group::{Group, GroupStart, HISTORY, KEY_HEADS};
use super::head::HeadStart;
use obelysk_protocol::circuit::descriptor::DeltaRule;
use obelysk_protocol::circuit::int16::delta::{TAIL_ROWS_LOG, slot_block_logs};

/// Returns the number of cells in a slot.
#[must_use]
pub fn slot_cells(rule: &DeltaRule) -> usize {
    slot_block_logs(rule).map(|log| 1 << log).sum()
}

/// Returns the first cell of a limb of a value head's state.
fn state_offset(rule: &DeltaRule, head: usize, limb: usize) -> usize {
    let set = head >> rule.set_log();
    // A block has one limb of all heads of a set.
    (head + ((set + limb) << rule.set_log())) << (2 * rule.dim_log())
}

/// Returns the cell in row 0 of a projected channel's tail. The earlier inputs follow it.
fn tail_offset(rule: &DeltaRule, channel: usize) -> usize {
    ((2 * rule.heads.len()) << (2 * rule.dim_log())) + (channel << TAIL_ROWS_LOG)
}

/// Writes one group's part of a slot.
pub(super) fn write(group: &Group<'_>, start: &GroupStart, cells: &mut [i16]) {
    let rule = group.rule;
    let dim = group.dim();
    for (head, own) in group.value_heads().zip(&start.heads) {
        for (limb, entries) in own.state.chunks_exact(dim * dim).enumerate() {
            cells[state_offset(rule, head, limb)..][..dim * dim].copy_from_slice(entries);
        }
    }
    for (i, &channel) in group.channels.iter().enumerate() {
        let tail = &mut cells[tail_offset(rule, channel)..][..=HISTORY];
        let member = (i / dim).checked_sub(KEY_HEADS);
        tail[0] = member.map_or(0, |member| start.heads[member].fraction as i16);
        for (row, cell) in tail[1..].iter_mut().enumerate() {
            *cell = start.history[row * group.channels.len() + i];
        }
    }
}

/// Reads one group's part of a slot.
pub(super) fn read(group: &Group<'_>, cells: &[i16]) -> GroupStart {
    let rule = group.rule;
    let dim = group.dim();
    let tail = |channel: usize, row: usize| cells[tail_offset(rule, channel) + row];
    let history = (1..=HISTORY).flat_map(|row| group.channels.iter().map(move |&it| tail(it, row)));
    let head = |(member, head): (usize, usize)| HeadStart {
        fraction: tail(group.channels[(KEY_HEADS + member) * dim], 0).into(),
        state: [0, 1]
            .map(|limb| &cells[state_offset(rule, head, limb)..][..dim * dim])
            .concat(),
    };
    GroupStart {
        history: history.collect(),
        heads: group.value_heads().enumerate().map(head).collect(),
    }
}
