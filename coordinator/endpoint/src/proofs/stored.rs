//! Serves the proofs in `proofs-2`, which releases 0.2.1 and 0.2.2 made and this one does not
//! (`docs/specification/conversations.md`). Each covers several turns of a conversation, or is an
//! answer's own proof under a later grammar than the one in `proofs`.
//!
//! They expire and are erased like any other proof. The answer's own proof then takes their place.

use super::record::{Record, State, Variant};

impl Record {
    /// Returns the variant for a client that accepts a conversation's proof.
    pub(super) const fn conversation_or_own(&self) -> Variant {
        match self.conversation {
            Some(State::Proved(_)) => Variant::Conversation,
            _ => Variant::Own,
        }
    }
}
