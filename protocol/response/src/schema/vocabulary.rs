//! Decodes a model's tokens once, for the masks of all its answers.

use super::SchemaError;
use crate::grammar::TokenTrie;
use crate::reply::{LogprobWriter, special_name};
use obelysk_text::tokenizer::Tokenize;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// The bytes of a model's tokens.
#[derive(Debug)]
pub struct Vocabulary {
    /// Special tokens and end tokens have no bytes.
    pub(super) tokens: Vec<Vec<u8>>,
    pub(super) end_tokens: Vec<u32>,
    /// The names of the special tokens that do not end an answer.
    special_names: BTreeMap<u32, String>,
    trie: OnceLock<Arc<TokenTrie>>,
}

impl Vocabulary {
    /// Decodes each of the model's `size` tokens.
    ///
    /// # Errors
    /// The model has no end token, or some printable ASCII character is not a token.
    pub fn new(
        tokenizer: &dyn Tokenize,
        size: u32,
        end_tokens: &[u32],
    ) -> Result<Arc<Self>, SchemaError> {
        let end_tokens: Vec<u32> = end_tokens.iter().copied().filter(|&id| id < size).collect();
        let writer = LogprobWriter::new(tokenizer, 0);
        let bytes = |id| {
            writer
                .content_bytes(id)
                .filter(|_| !end_tokens.contains(&id))
                .unwrap_or_default()
        };
        let tokens: Vec<Vec<u8>> = (0..size).map(bytes).collect();
        let letters: Vec<u8> = tokens
            .iter()
            .filter(|bytes| bytes.len() == 1)
            .map(|bytes| bytes[0])
            .collect();
        if end_tokens.is_empty() || !(b' '..=b'~').all(|letter| letters.contains(&letter)) {
            return Err(SchemaError::Vocabulary);
        }
        let special_names = (0..size)
            .filter(|id| tokens[*id as usize].is_empty() && !end_tokens.contains(id))
            .filter_map(|id| Some((id, special_name(tokenizer, id)?)))
            .collect();
        Ok(Arc::new(Self {
            tokens,
            end_tokens,
            special_names,
            trie: OnceLock::new(),
        }))
    }

    pub(super) fn trie(&self) -> Arc<TokenTrie> {
        let build = || TokenTrie::new(&self.tokens, &self.end_tokens);
        self.trie.get_or_init(build).clone()
    }

    /// Returns the first special token with this name.
    pub(super) fn special(&self, name: &str) -> Option<u32> {
        let found = self.special_names.iter().find(|(_, own)| *own == name);
        found.map(|(&id, _)| id)
    }

    /// Returns a token's bytes, or its name if it is special.
    pub(super) fn spelling(&self, id: u32) -> &[u8] {
        match self.special_names.get(&id) {
            Some(name) => name.as_bytes(),
            None => self.tokens.get(id as usize).map_or(&[], Vec::as_slice),
        }
    }

    /// Whether some token completes `tag`, of which `matched` bytes precede it, and goes on.
    pub(super) fn can_run_past(&self, tag: &[u8], matched: usize) -> bool {
        let runs_past = |before_last: &[u8]| {
            before_last.starts_with(&tag[matched..])
                || before_last.windows(tag.len()).any(|part| part == tag)
        };
        let mut tokens = self.tokens.iter().filter_map(|bytes| bytes.split_last());
        tokens.any(|(_, before_last)| runs_past(before_last))
    }
}
