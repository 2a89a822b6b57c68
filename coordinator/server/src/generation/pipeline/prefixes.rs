//! Finds the rows on the stages from which a prompt can start, among the sequences of its cache
//! scope. The caller sends the stages the frame that copies them.

use obelysk_net::identity::Id;
use obelysk_net::service::generate::Prompt;
use obelysk_net::service::stages::Prefix;

use super::{MIN_CHUNK_ROWS, Pipeline, Sequence, SequenceRole};

impl Sequence {
    const fn cache_scope(&self) -> Option<Id<32>> {
        match &self.role {
            SequenceRole::Generating { prompt, .. } | SequenceRole::Retained(prompt) => {
                prompt.cache_scope
            }
            SequenceRole::Padding { .. } => None,
        }
    }
}

impl Pipeline {
    /// Returns the longest prefix of a prompt that has passed every stage in a sequence of the same
    /// scope. The last token is left out, because the head needs a pass with its row.
    pub(in crate::generation) fn longest_prefix(&self, prompt: &Prompt) -> Option<Prefix> {
        let scope = prompt.cache_scope;
        if scope.is_none() || !self.can_fork || prompt.scoring.is_some() {
            return None;
        }
        let text = [prompt.ids.as_slice(), &prompt.completion].concat();
        let (_, reusable) = text.split_last()?;
        let shared = |(number, sequence): (&u64, &Sequence)| {
            let pairs = sequence
                .tokens
                .iter()
                .zip(reusable)
                .take(sequence.done_rows);
            Prefix::new(*number, pairs.take_while(|(old, new)| old == new).count())
        };
        self.sequences
            .iter()
            .filter(|(_, sequence)| sequence.cache_scope() == scope)
            .map(shared)
            .max_by_key(|prefix| prefix.rows)
            .filter(|prefix| prefix.rows >= MIN_CHUNK_ROWS)
    }

    /// Records that every stage has the first `rows` rows of a sequence that has just started.
    pub(in crate::generation) fn skip_rows(&mut self, number: u64, rows: usize) {
        if let Some(sequence) = self.sequences.get_mut(&number) {
            sequence.sent_rows = rows;
            sequence.done_rows = rows;
        }
    }

    /// Retains a copy of rows that a proof is about to take, if later prompts can start from them.
    /// Returns the copy's number.
    pub(in crate::generation) fn retain_copy(&mut self, rows: Prefix) -> Option<u64> {
        let original = self.sequences.get(&rows.sequence)?;
        let SequenceRole::Retained(text) = &original.role else {
            return None;
        };
        if text.cache_scope.is_none() || !self.can_fork || rows.rows < MIN_CHUNK_ROWS {
            return None;
        }
        let role = SequenceRole::Retained(text.clone());
        let tokens = original.tokens.get(..rows.rows)?.to_vec();
        let copy = self.insert(role, tokens, rows.rows);
        self.skip_rows(copy, rows.rows);
        Some(copy)
    }
}
