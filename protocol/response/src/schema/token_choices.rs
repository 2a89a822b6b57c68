//! Describes an answer whose positions allow only listed token ids, as the choices of a padded
//! statement do (`docs/specification/padded.md`).

use super::{SchemaError, Vocabulary};
use obelysk_protocol::circuit::lists::TokenMask;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Maximum number of positions, which count from the answer's first token.
const MAX_POSITIONS: usize = 64;
/// Maximum number of ids at all positions together.
const MAX_IDS: usize = 128;

/// The allowed ids of each position. A position without ids is free, as is any later one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenChoices(Vec<Vec<u32>>);

impl TokenChoices {
    /// Returns the form that depends on neither the order nor the repetitions of ids.
    pub fn new(mut positions: Vec<Vec<u32>>) -> Result<Self, SchemaError> {
        for ids in &mut positions {
            ids.sort_unstable();
            ids.dedup();
        }
        while positions.pop_if(|ids| ids.is_empty()).is_some() {}
        let choices = Self(positions);
        choices.check().map(|()| choices)
    }

    pub fn positions(&self) -> &[Vec<u32>] {
        &self.0
    }

    fn check(&self) -> Result<(), SchemaError> {
        let problem = match self.0.iter().map(Vec::len).sum() {
            0 => "have no id",
            _ if self.0.len() > MAX_POSITIONS => "have more than 64 positions",
            1..=MAX_IDS => return Ok(()),
            _ => "have more than 128 ids in all",
        };
        Err(SchemaError::TokenChoices(problem))
    }

    /// Checks the limits again, because a log may have any choices, and that every id is a token.
    pub(crate) fn check_for(&self, vocabulary: &Vocabulary) -> Result<(), SchemaError> {
        self.check()?;
        let mut ids = self.0.iter().flatten();
        ids.find(|&&id| id as usize >= vocabulary.tokens.len())
            .map_or(Ok(()), |&id| Err(SchemaError::UnknownToken(id)))
    }
}

/// Computes the masks of one answer. They are so small that every proof has room for them.
pub struct Matcher {
    masks: Vec<TokenMask>,
    vocabulary: Arc<Vocabulary>,
    /// The number of tokens that have been checked.
    tokens: usize,
}

impl Matcher {
    pub fn new(choices: &TokenChoices, vocabulary: Arc<Vocabulary>) -> Result<Self, SchemaError> {
        choices.check_for(&vocabulary)?;
        let mask = |ids: &Vec<u32>| match ids.as_slice() {
            [] => TokenMask::free(),
            ids => ids.iter().copied().collect(),
        };
        Ok(Self {
            masks: choices.0.iter().map(mask).collect(),
            vocabulary,
            tokens: 0,
        })
    }

    pub fn mask_after(&mut self, completion: &[u32]) -> Result<TokenMask, SchemaError> {
        for &id in completion.iter().skip(self.tokens) {
            if !self.next_mask().allows(id) || self.vocabulary.end_tokens.contains(&id) {
                return Err(SchemaError::Violated);
            }
            self.tokens += 1;
        }
        Ok(self.next_mask())
    }

    fn next_mask(&self) -> TokenMask {
        let mask = self.masks.get(self.tokens);
        mask.map_or_else(TokenMask::free, Clone::clone)
    }
}
