//! Measures the masks of an answer, so that none is delivered whose proof could not state them.

use super::SchemaError;
use obelysk_protocol::circuit::lists::{
    MAX_LONG_MASK_VALUES, MAX_LONG_MASKED_TOKENS, MAX_MASK_VALUES, MAX_MASKED_TOKENS, MaskEncoder,
    TokenMask,
};

/// The output values of a statement that precede the masks of its only answer.
const HEADER_VALUES: usize = 3;

/// The room that the masks so far take in a statement.
#[derive(Default)]
pub struct Budget {
    /// Whether the limits are those of format 4 of the token lists.
    is_long: bool,
    encoder: MaskEncoder,
    values: usize,
    masks: usize,
    /// The number of runs of positions that are not free.
    runs: usize,
    is_in_run: bool,
    has_free: bool,
}

impl Budget {
    pub fn new(is_long: bool) -> Self {
        Self {
            is_long,
            ..Self::default()
        }
    }

    /// Adds the mask of the next position, and fails if it does not fit.
    pub fn spend(&mut self, mask: &TokenMask) -> Result<(), SchemaError> {
        let was_in_run = std::mem::replace(&mut self.is_in_run, !mask.is_free());
        if mask.is_free() {
            self.has_free = true;
        } else {
            self.masks += 1;
            self.runs += usize::from(!was_in_run);
            self.values += self.encoder.encode(mask).len();
        }
        // Before format 4, only a statement with free positions lists its runs.
        let lists_runs = self.has_free || self.is_long;
        let runs = if lists_runs { self.runs } else { 0 };
        let (max_values, max_masks) = if self.is_long {
            (MAX_LONG_MASK_VALUES, MAX_LONG_MASKED_TOKENS)
        } else {
            (MAX_MASK_VALUES, MAX_MASKED_TOKENS)
        };
        if HEADER_VALUES + runs + self.values > max_values || self.masks > max_masks {
            return Err(SchemaError::TooManyMasks);
        }
        Ok(())
    }
}
