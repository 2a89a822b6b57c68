//! Defines the two grounds on which a turn is released: its proof, or in a sample its receipt.

use obelysk_response::receipt::VerifiedReceipt;
use obelysk_response::verify::{VerifiedMessage, VerifiedResponse};
use obelysk_response::warnings::WarningCode;
use serde_json::{Value, json};

/// The verdict on an accepted response.
pub(crate) enum Verdict {
    Proved(VerifiedResponse),
    Signed {
        receipt: VerifiedReceipt,
        /// The server's own count, which a receipt does not cover.
        completion_tokens: usize,
    },
}

impl Verdict {
    pub const fn is_proved(&self) -> bool {
        matches!(self, Self::Proved(_))
    }

    /// Returns the answer of each choice.
    pub fn messages(&self) -> Vec<&VerifiedMessage> {
        match self {
            Self::Proved(verified) => verified.choices.iter().map(|it| &it.message).collect(),
            Self::Signed { receipt, .. } => receipt.choices.iter().map(|it| &it.message).collect(),
        }
    }

    pub fn messages_mut(&mut self) -> Vec<&mut VerifiedMessage> {
        match self {
            Self::Proved(verified) => (verified.choices.iter_mut())
                .map(|it| &mut it.message)
                .collect(),
            Self::Signed { receipt, .. } => (receipt.choices.iter_mut())
                .map(|it| &mut it.message)
                .collect(),
        }
    }

    /// Returns a choice's seed, if it is proved to have one.
    pub fn seed(&self, index: usize) -> Option<u64> {
        match self {
            Self::Proved(verified) => verified.choices.get(index)?.seed,
            Self::Signed { .. } => None,
        }
    }

    pub fn completion_tokens(&self) -> usize {
        match self {
            Self::Proved(verified) => verified.choices.iter().map(|it| it.completion_tokens).sum(),
            Self::Signed {
                completion_tokens, ..
            } => *completion_tokens,
        }
    }

    /// Returns the tokens that its proofs have, apart from those that they inherit.
    pub fn proved_tokens(&self) -> usize {
        let Self::Proved(verified) = self else {
            return 0;
        };
        let prompts: usize = verified.choices.iter().map(|it| it.prompt_tokens).sum();
        (prompts + self.completion_tokens()).saturating_sub(self.inherited_tokens())
    }

    pub fn inherited_tokens(&self) -> usize {
        match self {
            Self::Proved(verified) => verified.choices.iter().map(|it| it.inherited_tokens).sum(),
            Self::Signed { .. } => 0,
        }
    }

    pub fn warning_codes(&self) -> &[WarningCode] {
        match self {
            Self::Proved(verified) => &verified.warning_codes,
            Self::Signed { receipt, .. } => &receipt.warning_codes,
        }
    }

    /// Returns the text of each warning.
    pub fn warnings(&self) -> &[String] {
        match self {
            Self::Proved(verified) => &verified.warnings,
            Self::Signed { receipt, .. } => &receipt.warnings,
        }
    }

    /// Returns the verdict as the evidence has it.
    pub fn to_json(&self) -> Value {
        match self {
            Self::Proved(verified) => json!({ "outcome": "verified", "verdict": verified }),
            Self::Signed { receipt, .. } => json!({ "outcome": "signed", "verdict": receipt }),
        }
    }
}
