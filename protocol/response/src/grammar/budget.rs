//! Limits work by counting steps, not time, so that a verifier can repeat whatever a server did.

use super::{GrammarError, Result};

/// The steps that compiling may take. A step allocates about 12 bytes at most.
const MAX_COMPILE_STEPS: usize = 1 << 23;
/// The steps that one token may take.
pub(crate) const MAX_MATCH_STEPS: usize = 1 << 22;
/// The steps that a token may take on average.
const STEPS_PER_TOKEN: usize = 1 << 19;

/// The steps that are left.
pub struct Budget {
    steps: usize,
    error: GrammarError,
}

impl Budget {
    pub(crate) const fn for_compiling() -> Self {
        Self {
            steps: MAX_COMPILE_STEPS,
            error: GrammarError::TooLarge,
        }
    }

    pub(crate) const fn for_matching() -> Self {
        Self {
            steps: MAX_MATCH_STEPS,
            error: GrammarError::TooAmbiguous,
        }
    }

    /// Grants the steps of another token.
    pub(crate) fn refill(&mut self) {
        self.steps = MAX_MATCH_STEPS.min(self.steps + STEPS_PER_TOKEN);
    }

    pub fn spend(&mut self, steps: usize) -> Result<()> {
        let left = self.steps.checked_sub(steps);
        self.steps = left.unwrap_or(0);
        left.map(drop).ok_or_else(|| self.error.clone())
    }

    /// Spends a product, with the same result for every width of `usize`.
    pub(crate) fn spend_each(&mut self, count: usize, steps: usize) -> Result<()> {
        self.spend(count.saturating_mul(steps))
    }
}
