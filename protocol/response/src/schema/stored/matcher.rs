//! Follows one answer token by token, and tries each token of the vocabulary as the next.

use super::automaton::{Automaton, DEAD, StateId};
use crate::schema::budget::Budget;
use crate::schema::{Constraint, SchemaError, Vocabulary};
use obelysk_protocol::circuit::lists::TokenMask;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Computes the masks of one answer.
pub struct Matcher {
    vocabulary: Arc<Vocabulary>,
    automaton: Automaton,
    state: StateId,
    /// The number of tokens that led to `state`.
    tokens: usize,
    mask: TokenMask,
    cached_masks: BTreeMap<StateId, TokenMask>,
    budget: Budget,
}

impl Matcher {
    /// Starts an answer.
    pub fn new(constraint: &Constraint, vocabulary: Arc<Vocabulary>) -> Result<Self, SchemaError> {
        let mut automaton = Automaton::new(super::compile(constraint)?);
        let start = automaton.start()?;
        let mut matcher = Self {
            vocabulary,
            state: automaton.read(start, constraint.prefix.as_bytes())?,
            automaton,
            tokens: 0,
            mask: TokenMask::default(),
            cached_masks: BTreeMap::new(),
            budget: Budget::default(),
        };
        matcher.update_mask()?;
        Ok(matcher)
    }

    /// Returns the mask of the token that follows `completion`, which must begin with the
    /// completion of the previous call.
    pub fn mask_after(&mut self, completion: &[u32]) -> Result<TokenMask, SchemaError> {
        for &id in completion.iter().skip(self.tokens) {
            if !self.mask.allows(id) || self.vocabulary.end_tokens.contains(&id) {
                return Err(SchemaError::Violated);
            }
            self.state = self
                .automaton
                .read(self.state, &self.vocabulary.tokens[id as usize])?;
            self.tokens += 1;
            self.update_mask()?;
        }
        Ok(self.mask.clone())
    }

    fn update_mask(&mut self) -> Result<(), SchemaError> {
        if let Some(renumbered) = self.automaton.begin_token(self.state)? {
            self.state = renumbered;
            self.cached_masks.clear();
        }
        self.mask = match self.cached_masks.get(&self.state) {
            Some(mask) => mask.clone(),
            None => self.compute_mask()?,
        };
        self.cached_masks.insert(self.state, self.mask.clone());
        self.budget.spend(&self.mask)
    }

    fn compute_mask(&mut self) -> Result<TokenMask, SchemaError> {
        let mut allowed = Vec::new();
        if self.automaton.is_complete(self.state) {
            allowed.clone_from(&self.vocabulary.end_tokens);
        }
        for (bytes, id) in self.vocabulary.tokens.iter().zip(0..) {
            if !bytes.is_empty() && self.automaton.read(self.state, bytes)? != DEAD {
                allowed.push(id);
            }
        }
        if allowed.is_empty() {
            return Err(SchemaError::Vocabulary);
        }
        Ok(allowed.into_iter().collect())
    }
}
