//! Describes the job of one link of a continued proof, as far as the cluster must know it.
//!
//! Nodes retain the keys and values of their groups, their *states*. A link either relies on the
//! parent's states, or *restores* them with a forward pass. If a job that relies on them cannot have
//! one, it ends with [`STATE_MISSING`], and its client submits the other form.

use super::EngineError;

/// The reason for which a node or the coordinator refuses a link that relies on retained states.
pub const STATE_MISSING: &str =
    "no available node retains the keys and values that this link inherits";

/// Returns whether the text of a refusal or a failure has the reason [`STATE_MISSING`].
#[must_use]
pub fn is_state_missing(reason: &str) -> bool {
    reason.contains(STATE_MISSING)
}

/// Returns the error of an item whose node lacks the parent's state.
#[must_use]
pub fn state_missing() -> EngineError {
    EngineError::Malformed(STATE_MISSING.to_owned())
}

/// The states that a link reads and leaves. Each is named by a digest of its model and its text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkStates {
    /// The parent's, unless nothing is inherited.
    pub parent: Option<[u8; 32]>,
    /// The link's own.
    pub own: [u8; 32],
    /// Whether the job computes the parent's again.
    pub restores: bool,
}

impl LinkStates {
    /// Returns the states that the nodes must already have, if any.
    #[must_use]
    pub fn required(&self) -> Option<[u8; 32]> {
        self.parent.filter(|_| !self.restores)
    }
}
