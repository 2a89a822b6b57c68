//! Describes the tokens that an int16 decoder never generates. Like padding tokens, they have rows of
//! zeros in the head, and the logit [`ABSENT`].

use super::Int16Model;
use crate::circuit::int16::ABSENT;
use crate::circuit::lists::TokenMask;
use std::borrow::Cow;

impl Int16Model {
    /// Returns the tokens that the model never generates, in ascending order.
    #[must_use]
    pub fn suppressed_tokens(&self) -> Vec<u32> {
        let last = self.layers.last();
        last.map_or(Vec::new(), |layer| layer.features.suppressed_tokens.clone())
    }

    /// Stores the suppressed tokens among the features of the last layer. Their weights and biases in
    /// the head must be zero.
    pub fn set_suppressed_tokens(&mut self, ids: &[u32]) {
        if let Some(layer) = self.layers.last_mut() {
            layer.features.suppressed_tokens = ids.to_vec();
        }
    }

    /// Returns what is added to the head's products to get logits: its `biases`, which may be hidden
    /// ones, and [`ABSENT`] for each suppressed token. An empty list stands for zeros.
    #[must_use]
    pub fn logit_offsets<'a>(&self, biases: &'a [i32]) -> Cow<'a, [i32]> {
        let suppressed = self.suppressed_tokens();
        if suppressed.is_empty() {
            return Cow::Borrowed(biases);
        }
        let mut offsets = biases.to_vec();
        offsets.resize(offsets.len().max(self.vocab as usize), 0);
        for id in suppressed {
            if let Some(offset) = offsets.get_mut(id as usize) {
                *offset = offset.wrapping_add(ABSENT);
            }
        }
        Cow::Owned(offsets)
    }
}

impl TokenMask {
    /// Returns whether the mask leaves a model with these suppressed tokens nothing to choose.
    #[must_use]
    pub fn allows_only(&self, suppressed: &[u32]) -> bool {
        let allowed = suppressed.iter().filter(|&&id| self.allows(id)).count();
        allowed > 0 && !self.is_free() && allowed == self.count() as usize
    }
}
