//! Decides from which positions a sequence's recurrent state can resume, on any device.
//!
//! Keys and values can be cut back to any row, but a recurrent state cannot. A cache has the rows of
//! its *open* chunk, and the states that entered a few earlier chunks. Any other position is
//! computed again from the nearest of those, so this rule affects time and never a result.

use obelysk_protocol::circuit::descriptor::DeltaRule;
use obelysk_protocol::circuit::int16::delta::{end_slot, prompt_slot};
use std::collections::BTreeSet;

/// The most new rows in a step that verifies a draft. A longer step counts as part of a prompt.
const MAX_DRAFT_ROWS: usize = 17;

/// The positions at which one sequence retains its state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    rows: usize,
    /// The most rows that the sequence has had. Rows that are computed again are no prompt.
    max_rows: usize,
    /// The first position of the open chunk. A full chunk stays open until another row follows.
    open: usize,
    /// The earlier chunks whose entering state is retained. The state at 0 is known anyway.
    starts: BTreeSet<usize>,
    /// The position before the prompt's end, from which the next turn of a chat starts.
    prompt: usize,
    /// The position before this sequence parted from another, such as the end of a system prompt.
    branch: usize,
}

impl Retention {
    /// The most states that a sequence holds, with that of its open chunk.
    pub const MAX_STATES: usize = 4;

    /// Returns the number of rows.
    #[must_use]
    pub const fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the first position of the open chunk.
    #[must_use]
    pub const fn open(&self) -> usize {
        self.open
    }

    /// Returns whether the state at a position before the open chunk is retained.
    #[must_use]
    pub fn retains(&self, position: usize) -> bool {
        self.starts.contains(&position)
    }

    /// Returns the most of the first `rows` rows after which the sequence can resume.
    #[must_use]
    pub fn resumable(&self, rows: usize) -> usize {
        if rows >= self.open {
            return rows.min(self.rows);
        }
        self.starts.range(..=rows).next_back().copied().unwrap_or(0)
    }

    /// Adds the rows of one step. The cache must then hold exactly the states that [`Self::retains`].
    pub fn append(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        self.rows += count;
        if self.rows > self.max_rows + MAX_DRAFT_ROWS {
            self.prompt = prompt_slot(self.rows);
        }
        self.max_rows = self.max_rows.max(self.rows);
        let open = end_slot(self.rows - 1);
        self.starts
            .extend((self.open..open).step_by(DeltaRule::CHUNK));
        self.open = open;
        // A rejected draft may reach back into the chunk before.
        let is_young = self.rows - open <= MAX_DRAFT_ROWS;
        let pinned = [self.prompt, self.branch];
        self.starts.retain(|&start| {
            start > 0 && (pinned.contains(&start) || (is_young && start + DeltaRule::CHUNK == open))
        });
    }

    /// Cuts the sequence back to the [resumable](Self::resumable) of its first `rows` rows.
    pub fn truncate(&mut self, rows: usize) {
        self.rows = self.resumable(rows);
        self.open = self.open.min(self.rows);
        self.starts.retain(|&start| start < self.open);
    }

    /// Returns the retention of a new sequence that shares the first `rows` rows with this one.
    #[must_use]
    pub fn forked(&self, rows: usize) -> Self {
        let mut copy = self.clone();
        copy.truncate(rows);
        copy.max_rows = rows;
        // A third sequence will probably part at the same place, and then need not compute the gap.
        if copy.rows < end_slot(rows) {
            copy.branch = end_slot(rows);
        }
        copy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_resumes_at_the_prompt_and_a_third_chat_after_the_system_prompt() {
        let mut first = Retention::default();
        first.append(512);
        first.append(200);
        (0..300).for_each(|_| first.append(1));
        let resumable = [1012, 970, 900, 708, 400].map(|rows| first.resumable(rows));
        assert_eq!(resumable, [1012, 970, 640, 640, 0]);
        let mut second = first.forked(400);
        second.append(512);
        assert_eq!(second.resumable(400), 384);
        assert!(second.starts.len() < Retention::MAX_STATES);
    }

    #[test]
    fn a_rejected_draft_costs_at_most_a_chunk_and_does_not_move_the_prompt() {
        let mut retention = Retention::default();
        retention.append(100);
        for accepted in (101..400).step_by(3) {
            retention.append(accepted + 8 - retention.rows());
            retention.truncate(accepted);
            assert!(accepted - retention.rows() < DeltaRule::CHUNK);
        }
        assert_eq!(retention.resumable(99), 64);
    }
}
