//! Chooses the rows of each stage's next pass. Credentials [share](crate::generation::fairness) its
//! rows at every stage, so that none waits behind another's queued prefill.

use obelysk_net::service::generate::Prompt;
use obelysk_net::service::stages::{Chunk, ChunkKind};
use obelysk_protocol::circuit::lists::{MAX_TOP_K, max_candidates};

use super::{MIN_CHUNK_ROWS, Pipeline, Sequence, SequenceRole};
use crate::generation::fairness::Amounts;

/// Number of rows queued between stages that the credentials share: 128 MiB at the width of a 70B
/// model. The first stage pauses a credential at its share, and all of them at twice this number.
const MAX_QUEUED_ROWS: usize = 4096;
/// Number of a successor's rows in the stages at a time. More would delay the tokens of nodes that
/// are in both routes.
const MAX_SUCCESSOR_ROWS: usize = 64;
/// While sequences are generating, the number of rows in the stages whose token lists are wanted. The
/// last stage lists them on its CPU, and every token of its pass waits for that.
const MAX_SCORED_ROWS: usize = 32;
/// Each generating sequence raises that limit by this number, so that scoring keeps up with the
/// answers that it must score. A scored row costs the CPU about as much as a token with a top-k.
const SCORED_ROWS_PER_TOKEN: usize = 2;
/// Number of rows in the stages whose growing lists are wanted. However long those are, a pass then
/// returns no more than one answer may have.
const MAX_GROWING_ROWS: usize = max_candidates(false) / MAX_TOP_K as usize;

impl Sequence {
    /// Returns the row that predicts the first token without lists, if the text is being scored.
    fn first_scored_row(&self) -> Option<usize> {
        let prompt = self.prompt()?;
        Some((prompt.ids.len() + prompt.scoring?.done).saturating_sub(1))
    }

    /// Returns the number of rows in the stages whose lists are wanted, if the text is being scored.
    fn scored_rows_in_stages(&self) -> Option<usize> {
        Some(self.sent_rows.saturating_sub(self.first_scored_row()?))
    }

    /// Returns how many of the next `rows` rows may be sent if only `limit` more can be scored.
    fn rows_to_score(&self, rows: usize, limit: usize) -> usize {
        self.first_scored_row().map_or(rows, |first| {
            let end = first.max(self.sent_rows).saturating_add(limit);
            rows.min(end - self.sent_rows)
        })
    }

    /// Returns the number of rows that should enter the first of this many stages now. Prompts are
    /// split into chunks so that all stages work on them at once.
    fn ready_rows(&mut self, stages: usize) -> usize {
        let awaits_mask = |prompt: &Prompt| prompt.is_masked && prompt.masks.is_empty();
        let mut unsent = self.tokens.len().saturating_sub(self.sent_rows);
        if let Some(prompt) = self.prompt().filter(|prompt| prompt.is_masked) {
            let used_masks = self.scored_rows_in_stages().unwrap_or(0);
            unsent = self.rows_to_score(unsent, prompt.masks.len().saturating_sub(used_masks));
        }
        if unsent == 0 || self.prompt().is_some_and(awaits_mask) || !self.drafter.poll() {
            return 0;
        }
        unsent.min(match self.role {
            SequenceRole::Successor => {
                MAX_SUCCESSOR_ROWS.saturating_sub(self.sent_rows - self.done_rows)
            }
            _ => self.tokens.len().div_ceil(stages).max(MIN_CHUNK_ROWS),
        })
    }
}

impl Pipeline {
    /// Sums the rows of these chunks by credential. Every credential that is generating is listed.
    pub(super) fn rows_by_account<'a>(&self, chunks: impl Iterator<Item = &'a Chunk>) -> Amounts {
        let rows = chunks.filter_map(|chunk| {
            Some((
                self.sequences.get(&chunk.sequence)?.account,
                chunk.rows.len(),
            ))
        });
        let generating = self.running().map(|(account, _)| (account, 0));
        rows.chain(generating).collect()
    }

    /// Returns how many more rows each credential may have scored, or `None` if no token would wait
    /// for them.
    fn scoring_limits(&self) -> Option<Amounts> {
        let scored = |own: &Sequence| Some((own.account, own.scored_rows_in_stages()?));
        let in_stages: Amounts = self.sequences.values().filter_map(scored).collect();
        let generating = self.unfinished().filter(|(_, it)| it.scoring.is_none());
        let generating = Some(generating.count()).filter(|count| *count > 0)?;
        let mut limits = in_stages.shares_of(MAX_SCORED_ROWS + SCORED_ROWS_PER_TOKEN * generating);
        for (account, rows) in in_stages.iter() {
            limits.subtract(account.owner, rows);
        }
        Some(limits)
    }

    /// Builds the next pass of the first stage.
    pub(super) fn next_tokens(&mut self) -> Vec<(Chunk, Vec<u8>)> {
        let queues = self.stages.iter().flat_map(|stage| &stage.queue);
        let queued = self.rows_by_account(queues.map(|(chunk, _)| chunk));
        if queued.total() >= 2 * MAX_QUEUED_ROWS {
            return Vec::new();
        }
        let queue_limits = queued.shares_of(MAX_QUEUED_ROWS);
        let draft_limit = self.draft_limit();
        let mut scoring_limits = self.scoring_limits();
        let growing = self.sequences.values().filter(|it| it.has_growing_lists);
        let growing_rows = growing.filter_map(Sequence::scored_rows_in_stages).sum();
        let mut growing_limit = MAX_GROWING_ROWS.saturating_sub(growing_rows);
        let mut ready = Vec::new();
        for (&number, sequence) in &mut self.sequences {
            let owner = sequence.account.owner;
            let mut rows = sequence.ready_rows(self.stages.len());
            if let Some(first) = sequence.first_scored_row() {
                let unscored = first.saturating_sub(sequence.sent_rows);
                if sequence.has_growing_lists {
                    rows = sequence.rows_to_score(rows, growing_limit);
                }
                if let Some(limits) = &mut scoring_limits {
                    rows = sequence.rows_to_score(rows, limits.of(owner));
                    limits.subtract(owner, rows.saturating_sub(unscored));
                }
                if sequence.has_growing_lists {
                    growing_limit -= rows.saturating_sub(unscored);
                }
            }
            if rows > 0 && queued.of(owner) < queue_limits.of(owner).max(1) {
                ready.push((number, sequence, rows));
            }
        }
        let demands: Amounts = ready
            .iter()
            .map(|(_, sequence, rows)| (sequence.account, rows + draft_limit))
            .chain(queued.iter().map(|(account, _)| (account, 0)))
            .collect();
        let mut granted = demands.divide_pass();
        // Decode comes before prefill: it needs only one row, and a client is waiting for the
        // token.
        ready.sort_by_key(|(_, sequence, _)| sequence.tokens.len() - sequence.sent_rows > 1);
        let mut parts = Vec::new();
        for (number, sequence, ready_rows) in ready {
            let rows_left = granted.of(sequence.account.owner);
            let mut rows = sequence.sent_rows..sequence.sent_rows + ready_rows.min(rows_left);
            if rows.is_empty() {
                continue;
            }
            sequence.sent_rows = rows.end;
            // Only a chunk that is its sequence's last, with no other in flight, carries a draft.
            if rows == (sequence.done_rows..sequence.tokens.len()) {
                let limit = draft_limit
                    .min(rows_left - rows.len())
                    .min(sequence.reserved_rows.saturating_sub(rows.end));
                sequence.draft = sequence.drafter.take(&sequence.tokens, limit);
            }
            let bytes = sequence.tokens[rows.clone()]
                .iter()
                .chain(&sequence.draft)
                .flat_map(|id| id.to_le_bytes())
                .collect();
            rows.end += sequence.draft.len();
            granted.subtract(sequence.account.owner, rows.len());
            let kind = match &sequence.role {
                SequenceRole::Padding { after } => ChunkKind::Padding(*after),
                _ => ChunkKind::Text,
            };
            parts.push((Chunk::new(number, rows, kind), bytes));
        }
        parts
    }

    /// Builds the next pass of a later stage from its queue, merging the chunks of each sequence.
    pub(super) fn next_rows(&mut self, index: usize) -> Vec<(Chunk, Vec<u8>)> {
        let queue = std::mem::take(&mut self.stages[index].queue);
        let demands = self.rows_by_account(queue.iter().map(|(chunk, _)| chunk));
        let mut granted = demands.divide_pass();
        let mut parts: Vec<(Chunk, Vec<u8>)> = Vec::new();
        for (mut chunk, mut bytes) in queue {
            let Some(sequence) = self.sequences.get_mut(&chunk.sequence) else {
                continue;
            };
            let rows_left = granted.of(sequence.account.owner);
            if rows_left == 0 {
                self.stages[index].queue.push_back((chunk, bytes));
                continue;
            }
            if chunk.rows.len() > rows_left {
                // A draft cannot be parted from the row before it, so it is dropped.
                let row_bytes = bytes.len() / chunk.rows.len();
                if chunk.rows.end > sequence.tokens.len() {
                    chunk.rows.end = sequence.tokens.len();
                    bytes.truncate(chunk.rows.len() * row_bytes);
                    sequence.draft.clear();
                }
                if chunk.rows.len() > rows_left {
                    let mut rest = chunk.clone();
                    rest.rows.start += rows_left;
                    chunk.rows.end = rest.rows.start;
                    let rest_bytes = bytes.split_off(rows_left * row_bytes);
                    self.stages[index].queue.push_back((rest, rest_bytes));
                }
            }
            granted.subtract(sequence.account.owner, chunk.rows.len());
            match parts
                .iter_mut()
                .find(|(earlier, _)| earlier.sequence == chunk.sequence)
            {
                Some((earlier, earlier_bytes)) => {
                    earlier.rows.end = chunk.rows.end;
                    earlier_bytes.extend(bytes);
                }
                None => parts.push((chunk, bytes)),
            }
        }
        parts
    }
}
