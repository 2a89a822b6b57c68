//! Follows one reply token by token, and finds the tokens that may come next.

mod automaton;
mod parser;
mod trie;

pub use trie::TokenTrie;

use super::expression::Node;
use super::{Grammar, GrammarError};
use automaton::{Automaton, DEAD, StateId};
use obelysk_protocol::circuit::lists::TokenMask;
use std::sync::Arc;

/// A position in one reply.
///
/// A call that fails with [`GrammarError::Violated`] leaves the position as it was. Whether a limit
/// on work is exceeded depends only on the calls to this cursor.
pub struct Cursor {
    tokens: Arc<TokenTrie>,
    automaton: Automaton,
    state: StateId,
}

impl std::fmt::Debug for Cursor {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Cursor").finish_non_exhaustive()
    }
}

impl Cursor {
    /// Starts a reply.
    ///
    /// # Errors
    /// The grammar names a token that does not exist, or exceeds the limit on work.
    pub fn new(grammar: Arc<Grammar>, tokens: Arc<TokenTrie>) -> Result<Self, GrammarError> {
        let is_unknown = |node: &Node| matches!(node, Node::Token(id, _) if *id >= tokens.size());
        if grammar.nodes.iter().any(is_unknown) {
            return Err(GrammarError::Vocabulary);
        }
        let mut automaton = Automaton::new(grammar);
        Ok(Self {
            state: automaton.start()?,
            automaton,
            tokens,
        })
    }

    /// Moves past text that the prompt has.
    ///
    /// # Errors
    /// No reply continues with these bytes, or the limit on work is exceeded.
    pub fn read(&mut self, bytes: &[u8]) -> Result<(), GrammarError> {
        self.state = self.automaton.begin_token(self.state)?;
        let next = self.automaton.read(self.state, bytes)?;
        self.move_to(next)
    }

    /// Moves past a token.
    ///
    /// # Errors
    /// The token is not in the mask, or the limit on work is exceeded.
    pub fn push(&mut self, id: u32) -> Result<(), GrammarError> {
        self.state = self.automaton.begin_token(self.state)?;
        let as_text = match self.tokens.bytes(id) {
            [] => DEAD,
            bytes => self.automaton.read(self.state, bytes)?,
        };
        let is_end = self.tokens.end_tokens().contains(&id);
        let next = self.automaton.read_token(self.state, id, is_end, as_text)?;
        self.move_to(next)
    }

    fn move_to(&mut self, state: StateId) -> Result<(), GrammarError> {
        if state == DEAD {
            return Err(GrammarError::Violated);
        }
        self.state = state;
        Ok(())
    }

    /// Returns the tokens that may come next.
    ///
    /// # Errors
    /// The reply has ended, no token continues it, or the limit on work is exceeded.
    pub fn mask(&mut self) -> Result<TokenMask, GrammarError> {
        self.state = self.automaton.begin_token(self.state)?;
        if let Some(mask) = self.automaton.cached_mask(self.state) {
            return Ok(mask.clone());
        }
        let mut words = self.tokens.allowed(&mut self.automaton, self.state)?;
        let mut named = self.automaton.named_tokens(self.state);
        if self.automaton.can_end(self.state) {
            named.extend(self.tokens.end_tokens());
        }
        for id in named {
            words[id as usize / 32] |= 1 << (id % 32);
        }
        let mask = TokenMask::from_words(words);
        if mask.words().is_empty() {
            return Err(if self.automaton.has_ended(self.state) {
                GrammarError::Violated
            } else {
                GrammarError::Vocabulary
            });
        }
        self.automaton.cache_mask(self.state, mask.clone());
        Ok(mask)
    }

    /// Whether the last bytes may belong to a plain text, in which tags mean nothing.
    pub(crate) fn is_in_text(&self) -> bool {
        self.automaton.is_in_text(self.state)
    }

    /// Returns whether the text so far is a whole reply, with or without an end token.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.automaton.can_end(self.state) || self.automaton.has_ended(self.state)
    }
}
