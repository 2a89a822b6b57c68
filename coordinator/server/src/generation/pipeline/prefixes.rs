//! Finds the rows on the stages from which a prompt can start, among the sequences of its
//! credential and cache scope. The caller sends the stages the frame that copies them.

use obelysk_net::identity::Id;
use obelysk_net::service::generate::Prompt;
use obelysk_net::service::stages::Prefix;

use super::{MIN_CHUNK_ROWS, Pipeline, Sequence, SequenceRole};
use crate::accounts::Owner;

impl Sequence {
    const fn cache_scope(&self) -> Option<Id<32>> {
        match &self.role {
            SequenceRole::Generating { prompt, .. } | SequenceRole::Retained(prompt) => {
                prompt.cache_scope
            }
            SequenceRole::Padding { .. } | SequenceRole::Successor => None,
        }
    }
}

impl Pipeline {
    /// Returns the longest prefix of a prompt that has passed every stage in a sequence of the same
    /// credential and scope. The last token is left out, because the head needs a pass with its row.
    /// A text that is scored can start only from its own generation.
    pub(in crate::generation) fn longest_prefix(
        &self,
        owner: Owner,
        prompt: &Prompt,
    ) -> Option<Prefix> {
        if let Some(scoring) = prompt.scoring {
            // The prompt's last row predicts token 0 of the completion, so it must reach the head again.
            let rows = (prompt.ids.len() + scoring.done).saturating_sub(1);
            let is_usable = |_: &u64| scoring.is_repeat && rows >= MIN_CHUNK_ROWS;
            let generated = self.find_run(owner, prompt).filter(is_usable)?;
            return Some(Prefix::new(generated, rows));
        }
        let scope = Some(prompt.cache_scope?);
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
            .filter(|(_, sequence)| {
                sequence.account.owner == owner && sequence.cache_scope() == scope
            })
            .map(shared)
            .max_by_key(|prefix| prefix.rows)
            .filter(|prefix| prefix.rows >= MIN_CHUNK_ROWS)
    }

    /// Records that every stage starts a new sequence with a copy of the rows `from`.
    pub(in crate::generation) fn copy_rows(&mut self, from: Prefix, number: u64) {
        let original = self.sequences.get(&from.sequence);
        let outputs = original.map(|original| original.outputs.first_rows(from.rows));
        if let Some(sequence) = self.sequences.get_mut(&number) {
            sequence.sent_rows = from.rows;
            sequence.done_rows = from.rows;
            sequence.outputs = outputs.unwrap_or_default();
        }
    }

    /// Retains a copy of rows that a proof is about to take, if later prompts can start from them.
    /// Returns the copy's number.
    pub(in crate::generation) fn retain_copy(&mut self, rows: Prefix) -> Option<u64> {
        let original = self.sequences.get(&rows.sequence)?;
        let SequenceRole::Retained(text) = &original.role else {
            return None;
        };
        if text.cache_scope.is_none() || rows.rows < MIN_CHUNK_ROWS {
            return None;
        }
        let role = SequenceRole::Retained(text.clone());
        let tokens = original.tokens.get(..rows.rows)?.to_vec();
        let copy = self.insert(original.account, role, tokens, rows.rows);
        self.copy_rows(rows, copy);
        Some(copy)
    }
}
