//! Adds the columns of a delta slice's *slots* to the circuit of a link: its recurrent state at the
//! positions from which a later link can start (`docs/specification/delta-rule.md`, "Continued proofs").
//!
//! They are ordinary columns. The verifier later ties them to the committed states.

use super::super::super::builder::Builder;
use super::super::super::continued::Text;
use super::super::super::descriptor::DeltaRule;
use super::super::super::expr::Expr;
use super::super::projection::WINDOW;
use super::gadgets::{STATE_BITS, limb_columns};

/// The end of the name of a slot's column. A slice has those of each of [`SlotPlan::sources`] in
/// turn, in the order of [`slot_block_logs`].
pub(crate) const SLOT_SUFFIX: &str = ".slot";
/// log2 of the rows of a *tail*, which has the clock and the convolution's last three inputs.
pub const TAIL_ROWS_LOG: usize = 2;
/// Number of a prompt's last tokens that its slot does not cover. Chat templates rewrite them when
/// the answer becomes history.
const PROMPT_MARGIN: usize = 9;

/// Returns the position of the prompt's slot, for an answer whose first token has this index.
#[must_use]
pub const fn prompt_slot(answer_start: usize) -> usize {
    end_slot(answer_start.saturating_sub(PROMPT_MARGIN))
}

/// Returns the position of the last slot of a text with this many rows.
#[must_use]
pub const fn end_slot(rows: usize) -> usize {
    rows / DeltaRule::CHUNK * DeltaRule::CHUNK
}

/// Returns log2 of the cells of each block of a slot: two limbs of each set's state, and then the
/// tail of each projected block.
pub fn slot_block_logs(rule: &DeltaRule) -> impl Iterator<Item = usize> + use<> {
    let projected = rule.projected_blocks();
    let states = 2 * rule.value_blocks().count;
    std::iter::repeat_n(projected.log + rule.dim_log(), states).chain(std::iter::repeat_n(
        projected.log + TAIL_ROWS_LOG,
        projected.count,
    ))
}

/// The origin of a slot's columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlotSource {
    /// The parent's slot from which the link starts, or zeros if it inherits nothing.
    In,
    /// The parent's slot of the prompt, which a link that resumes the answer hands on.
    Kept,
    /// The state after this many of the link's own rows.
    Out(usize),
}

impl SlotSource {
    /// Returns the name of the column of one block.
    #[must_use]
    pub fn column_name(self, block: usize) -> String {
        match self {
            Self::In => format!("delta.in.{block}{SLOT_SUFFIX}"),
            Self::Kept => format!("delta.kept.{block}{SLOT_SUFFIX}"),
            Self::Out(rows) => format!("delta.out.{rows}.{block}{SLOT_SUFFIX}"),
        }
    }
}

/// The slots of one link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotPlan {
    inherited: usize,
    positions: [usize; 2],
}

impl SlotPlan {
    /// Returns the plan of a link, or `None` for any other text.
    #[must_use]
    pub fn of(text: Text<'_>) -> Option<Self> {
        Some(Self {
            inherited: text.inherited(),
            positions: [
                prompt_slot(text.prefix?.answer_start()),
                end_slot(text.end()),
            ],
        })
    }

    /// Returns the positions of the link's own two slots.
    #[must_use]
    pub const fn positions(self) -> [usize; 2] {
        self.positions
    }

    /// Returns the columns that stand for the link's own two slots.
    #[must_use]
    pub fn own(self) -> [SlotSource; 2] {
        self.positions
            .map(|position| match position.checked_sub(self.inherited) {
                None => SlotSource::Kept,
                Some(0) => SlotSource::In,
                Some(rows) => SlotSource::Out(rows),
            })
    }

    /// Returns the slots that have columns, in the circuit's order.
    #[must_use]
    pub fn sources(self) -> Vec<SlotSource> {
        let mut sources = [&[SlotSource::In], &self.own()[..]].concat();
        sources.sort_unstable();
        sources.dedup();
        sources
    }
}

/// The columns of a slot at which the link's rows are cut.
pub(super) struct Cut {
    /// The number of own rows before it.
    pub row: usize,
    /// The two limbs of each set's state.
    pub states: Vec<[u32; 2]>,
    /// The tail of each projected block.
    pub tails: Vec<u32>,
}

/// Adds the columns of all slots, and returns the cuts in ascending order. Only a link has any.
pub(super) fn build(builder: &mut Builder, rule: &DeltaRule, text: Text<'_>) -> Vec<Cut> {
    let logs: Vec<usize> = slot_block_logs(rule).collect();
    let state_blocks = 2 * rule.value_blocks().count;
    let mut cuts = Vec::new();
    for source in SlotPlan::of(text)
        .map(SlotPlan::sources)
        .unwrap_or_default()
    {
        let mut columns = Vec::new();
        // No chunk may follow a new state, so its limbs need range checks of their own.
        if let SlotSource::Out(_) = source {
            for block in (0..state_blocks).step_by(2) {
                let names = [block, block + 1].map(|block| source.column_name(block));
                columns.extend(limb_columns(builder, names, logs[block], STATE_BITS));
            }
        }
        for (block, &log) in logs.iter().enumerate().skip(columns.len()) {
            let name = source.column_name(block);
            let column = builder.column(&name, log);
            // Each cell equals one that this link or an earlier one bounds.
            builder.assume_window(column, WINDOW);
            if source == SlotSource::In && text.inherited() == 0 {
                builder.force_zero(&name, Expr::col(column), log);
            }
            columns.push(column);
        }
        let row = match source {
            SlotSource::In => 0,
            SlotSource::Out(rows) => rows,
            SlotSource::Kept => continue,
        };
        cuts.push(Cut {
            row,
            tails: columns.split_off(state_blocks),
            states: columns.as_chunks().0.to_vec(),
        });
    }
    cuts
}
