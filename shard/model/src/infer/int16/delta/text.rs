//! Runs a delta slice on all rows of a proof, and records its trace.

use super::super::super::InferError;
use super::super::pages::{LayerState, StateTrace};
use super::group::{Group, GroupChunk, GroupStart, Inputs};
use super::slots::{self, slot_cells};
use super::trace::{DeltaTrace, HeadTrace};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::DeltaRule;
use obelysk_protocol::circuit::int16::delta::{AlignedRows, SlotPlan, SlotSource};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Checks that a link's `parent` has the slots that the link reads.
pub(in super::super) fn check_parent(
    rule: &DeltaRule,
    text: Text<'_>,
    parent: &LayerState,
) -> Result<(), InferError> {
    let inherited = text.inherited();
    let own = SlotPlan::of(text).into_iter().flat_map(SlotPlan::positions);
    // The state at position 0 is known.
    let mut needed = own
        .chain([inherited])
        .filter(|position| (1..=inherited).contains(position));
    needed.try_for_each(|position| {
        let cells = parent.slot_at(position).map_or(0, |slot| slot.len());
        super::super::super::check_size("cells of an inherited slot", cells, slot_cells(rule))
    })
}

/// The results of one group.
#[derive(Default)]
struct GroupRun {
    /// Indexed by `[chunk][head]`.
    traces: Vec<Vec<HeadTrace>>,
    /// Indexed by `[token row][head][channel]`.
    outputs: Vec<i16>,
    /// The state after the rows of each new slot.
    cuts: BTreeMap<usize, Arc<GroupStart>>,
    has_wrapped: bool,
}

/// The rows that all groups run.
struct TextRun<'a> {
    rows: AlignedRows,
    inputs: Inputs<'a>,
    /// Number of token rows that are not padding.
    tokens: usize,
    /// The slot from which a link starts.
    inherited: Option<&'a [i16]>,
    /// The slots that have columns.
    slots: Vec<SlotSource>,
}

impl TextRun<'_> {
    fn run(&self, group: &Group<'_>) -> GroupRun {
        let chunk_rows = 1 << self.rows.chunk_log();
        let first =
            (self.inherited).map_or_else(|| group.first_start(), |slot| slots::read(group, slot));
        let first = Arc::new(first);
        let mut open = GroupChunk::new(first.clone());
        let mut out = vec![0; group.value_heads().len() * group.dim()];
        let mut run = GroupRun::default();
        for (index, chunk) in self.rows.chunks().iter().enumerate() {
            if chunk.position == 0 {
                open = GroupChunk::new(first.clone());
            }
            let mut traces = vec![HeadTrace::new(chunk_rows); group.heads.len()];
            let end = (index + 1) * chunk_rows;
            let mut is_token = false;
            for row in end - chunk_rows..end {
                let source = self.rows.source(row, 0);
                is_token = source.is_some_and(|row| row < self.tokens);
                run.has_wrapped |=
                    open.push(group, self.inputs, source, &mut out, &mut traces) && is_token;
                if source.is_some() {
                    run.outputs.extend_from_slice(&out);
                }
            }
            open.finish(group, &mut traces);
            let is_cut = self.slots.contains(&SlotSource::Out(end));
            if chunk.has_successor || is_cut {
                run.has_wrapped |= open.advance(&mut traces) && is_token;
            }
            run.cuts.extend(is_cut.then(|| (end, open.start.clone())));
            run.traces.push(traces);
        }
        run
    }
}

/// Fills in the heads and the outputs of a trace that has its projections. Returns a link's slots, and
/// whether a value wrapped around. [`check_parent`] must have passed.
pub(in super::super) fn run(
    rule: &DeltaRule,
    text: Text<'_>,
    parent: &LayerState,
    trace: &mut DeltaTrace,
) -> (Option<StateTrace>, bool) {
    let rows = trace.gates.len() / (2 * rule.heads.len());
    let inherited = text.inherited();
    let plan = SlotPlan::of(text);
    let text_run = TextRun {
        rows: AlignedRows::new(text.input),
        inputs: Inputs {
            rows,
            projected: &trace.projected.y,
            gates: &trace.gates,
        },
        tokens: text.input.tokens(),
        inherited: parent
            .slot_at(inherited)
            .filter(|_| inherited > 0)
            .map(|slot| &**slot),
        slots: plan.map(SlotPlan::sources).unwrap_or_default(),
    };
    let groups = Group::all(rule, &trace.taps);
    let runs: Vec<GroupRun> = groups.par_iter().map(|group| text_run.run(group)).collect();

    let slot = |position: usize| -> Arc<[i16]> {
        if let Some(slot) = parent
            .slot_at(position)
            .filter(|_| (1..=inherited).contains(&position))
        {
            return slot.clone();
        }
        let mut cells = vec![0; slot_cells(rule)];
        for (group, run) in groups.iter().zip(&runs) {
            if let Some(start) = position
                .checked_sub(inherited)
                .and_then(|rows| run.cuts.get(&rows))
            {
                slots::write(group, start, &mut cells);
            }
        }
        cells.into()
    };
    let state = plan.map(|plan| StateTrace {
        rows: inherited..text.end(),
        inherited: parent.clone(),
        visible: Vec::new(),
        state: LayerState::of_slots(plan.positions().map(|position| (position, slot(position)))),
    });

    let has_wrapped = runs.iter().any(|run| run.has_wrapped);
    trace.heads = vec![Vec::new(); groups.iter().map(|group| group.heads.len()).sum()];
    trace.outputs = vec![0; rule.heads.len() * rule.head_dim as usize * rows];
    for (group, run) in groups.iter().zip(runs) {
        let channels = group.output_channels();
        // One chunk of rows at a time stays in the cache while it is transposed.
        for (chunk, lines) in run
            .outputs
            .chunks(DeltaRule::CHUNK * channels.len())
            .enumerate()
        {
            for (i, &channel) in channels.iter().enumerate() {
                let out = &mut trace.outputs[channel * rows + chunk * DeltaRule::CHUNK..];
                for (out, line) in out.iter_mut().zip(lines.chunks_exact(channels.len())) {
                    *out = line[i];
                }
            }
        }
        for chunk in run.traces {
            for (&head, own) in group.heads.iter().zip(chunk) {
                trace.heads[head].push(own);
            }
        }
    }
    (state, has_wrapped)
}
