//! Describes a proof by the two numbers that its resources depend on.

use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::{Descriptor, MAX_TOKENS};

/// The rows of a proof. The layers have one for each token, but the head has none for a prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProofSize {
    tokens: usize,
    checked_rows: usize,
}

impl ProofSize {
    /// Returns the size of a proof that checks this many of its tokens, or the nearest number that
    /// a proof allows.
    #[must_use]
    pub fn new(tokens: usize, checked_rows: usize) -> Self {
        let tokens = tokens.max(1);
        Self {
            tokens,
            checked_rows: checked_rows.clamp(1, tokens.min(MAX_TOKENS)),
        }
    }

    /// Returns the size of a proof that checks as many of its tokens as it can.
    #[must_use]
    pub fn largest(tokens: usize) -> Self {
        Self::new(tokens, tokens)
    }

    /// Returns the size of a proof whose first tokens are a prompt. The last of them is checked,
    /// because it predicts the answer's first token.
    #[must_use]
    pub fn with_prompt(tokens: usize, prompt_tokens: usize) -> Self {
        let unchecked = prompt_tokens.saturating_sub(1);
        Self::new(tokens, tokens.saturating_sub(unchecked))
    }

    /// Returns the size of a statement's proof, without the rows that token lists add to its head.
    #[must_use]
    pub fn of(input: &PublicInput) -> Self {
        let completions = input.sequences.iter().map(|it| it.completion as usize);
        Self::new(input.tokens(), completions.sum())
    }

    /// Returns the number of tokens that pass through the layers.
    #[must_use]
    pub const fn tokens(self) -> usize {
        self.tokens
    }

    /// Returns the number of rows in the head, which is that of the generated tokens.
    #[must_use]
    pub const fn checked_rows(self) -> usize {
        self.checked_rows
    }

    /// Returns a statement of this size whose tokens are all 0, because circuits depend only on its
    /// shape. If the model allows no such proof, it loses tokens, those of the prompt first.
    #[must_use]
    pub fn blank_input(self, descriptor: &Descriptor) -> PublicInput {
        let max_tokens = if descriptor.generates() {
            descriptor.max_long_tokens()
        } else {
            descriptor.max_tokens().min(descriptor.positions() as usize)
        };
        let mut input = PublicInput::blank(descriptor, self.tokens.min(max_tokens));
        let generated = Self::of(&input).checked_rows;
        let mut excess = generated.saturating_sub(self.checked_rows) as u32;
        for sequence in &mut input.sequences {
            let moved = excess.min(sequence.completion.saturating_sub(1));
            sequence.prompt += moved;
            sequence.completion -= moved;
            excess -= moved;
        }
        input
    }
}
