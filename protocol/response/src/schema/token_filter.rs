//! Describes an answer with vLLM's `allowed_token_ids` or `min_tokens`, and computes its masks.

use super::budget::Budget;
use super::{SchemaError, Vocabulary};
use obelysk_protocol::circuit::lists::TokenMask;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The tokens that an answer may have, and the length before which it cannot end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenFilter {
    /// The ids that every position allows. Without any, it allows all.
    allowed: BTreeSet<u32>,
    /// The number of positions that allow neither the model's end tokens nor `stop_ids`.
    min_tokens: usize,
    stop_ids: BTreeSet<u32>,
}

impl TokenFilter {
    pub(crate) fn new(allowed: BTreeSet<u32>, min_tokens: usize, stop_ids: &BTreeSet<u32>) -> Self {
        let stop_ids = stop_ids
            .iter()
            .copied()
            .filter(|_| min_tokens > 0)
            .collect();
        Self {
            allowed,
            min_tokens,
            stop_ids,
        }
    }

    /// Returns the mask of the first `min_tokens` positions, and that of the later ones.
    pub(crate) fn masks(&self, vocabulary: &Vocabulary) -> Result<[TokenMask; 2], SchemaError> {
        let size = vocabulary.tokens.len() as u32;
        if let Some(&id) = self.allowed.range(size..).next() {
            return Err(SchemaError::UnknownAllowedToken(id));
        }
        let is_allowed = |id: &u32| self.allowed.is_empty() || self.allowed.contains(id);
        let is_end = |id: &u32| vocabulary.end_tokens.contains(id) || self.stop_ids.contains(id);
        let early: TokenMask = (0..size)
            .filter(|id| is_allowed(id) && !is_end(id))
            .collect();
        if self.min_tokens > 0 && early.words().is_empty() {
            return Err(SchemaError::OnlyEndTokens);
        }
        let later = match self.allowed.is_empty() {
            true => TokenMask::free(),
            false => self.allowed.iter().copied().collect(),
        };
        Ok([early, later])
    }
}

/// Computes the masks of one answer.
pub struct Matcher {
    masks: [TokenMask; 2],
    min_tokens: usize,
    /// The number of tokens that have been checked.
    tokens: usize,
    budget: Option<Budget>,
}

impl Matcher {
    pub fn new(
        filter: &TokenFilter,
        vocabulary: &Vocabulary,
        budget: Option<Budget>,
    ) -> Result<Self, SchemaError> {
        let mut matcher = Self {
            masks: filter.masks(vocabulary)?,
            min_tokens: filter.min_tokens,
            tokens: 0,
            budget,
        };
        matcher.spend().map(|()| matcher)
    }

    pub fn mask_after(&mut self, completion: &[u32]) -> Result<TokenMask, SchemaError> {
        for &id in completion.iter().skip(self.tokens) {
            if !self.next_mask().allows(id) {
                return Err(SchemaError::Violated);
            }
            self.tokens += 1;
            self.spend()?;
        }
        Ok(self.next_mask())
    }

    fn spend(&mut self) -> Result<(), SchemaError> {
        let mask = self.next_mask();
        self.budget
            .as_mut()
            .map_or(Ok(()), |budget| budget.spend(&mask))
    }

    fn next_mask(&self) -> TokenMask {
        self.masks[usize::from(self.tokens >= self.min_tokens)].clone()
    }
}
