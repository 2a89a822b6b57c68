//! Follows one answer token by token, and tries each token of the vocabulary as the next.

use super::automaton::{Automaton, DEAD, StateId};
use super::{Constraint, SchemaError};
use crate::reply::LogprobWriter;
use obelysk_protocol::circuit::lists::{
    MAX_MASK_VALUES, MAX_MASKED_TOKENS, MaskEncoder, TokenMask,
};
use obelysk_text::tokenizer::Tokenize;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The output values of a statement that precede the masks of its only answer.
const HEADER_VALUES: usize = 3;

/// The bytes of a model's tokens.
#[derive(Debug)]
pub struct Vocabulary {
    /// Special tokens and end tokens have no bytes.
    tokens: Vec<Vec<u8>>,
    end_tokens: Vec<u32>,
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
        Ok(Arc::new(Self { tokens, end_tokens }))
    }
}

/// Computes the masks of one answer.
pub struct Matcher {
    vocabulary: Arc<Vocabulary>,
    automaton: Automaton,
    state: StateId,
    /// The number of tokens that led to `state`.
    tokens: usize,
    mask: TokenMask,
    cached_masks: BTreeMap<StateId, TokenMask>,
    /// Measures the masks, so that no answer is delivered whose proof could not state them.
    encoder: MaskEncoder,
    output_values: usize,
}

impl Matcher {
    /// Starts an answer.
    ///
    /// # Errors
    /// As [`Constraint::new`] and [`Self::mask_after`].
    pub fn new(constraint: &Constraint, vocabulary: Arc<Vocabulary>) -> Result<Self, SchemaError> {
        let mut automaton = Automaton::new(constraint.compile()?);
        let start = automaton.start()?;
        let mut matcher = Self {
            vocabulary,
            state: automaton.read(start, constraint.prefix.as_bytes())?,
            automaton,
            tokens: 0,
            mask: TokenMask::default(),
            cached_masks: BTreeMap::new(),
            encoder: MaskEncoder::default(),
            output_values: HEADER_VALUES,
        };
        matcher.update_mask()?;
        Ok(matcher)
    }

    /// Returns the mask of the token that follows `completion`, which must begin with the
    /// completion of the previous call.
    ///
    /// # Errors
    /// The completion has ended or violates the schema, no token can continue it, or it exceeds a
    /// limit. The matcher is then unusable.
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
        self.output_values += self.encoder.encode(&self.mask).len();
        if self.output_values > MAX_MASK_VALUES || self.tokens >= MAX_MASKED_TOKENS {
            return Err(SchemaError::TooManyMasks);
        }
        Ok(())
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
