//! Defines the weight-binding modes, which determine whether commitments to weights and values are
//! opened per segment or once for all segments (`docs/specification/soundness.md` §5, §6).
//!
//! A registration with joint trees has the one opening in every mode.
//!
//! Each segment has its own Fiat-Shamir transcript, called a fork. The mode is absorbed with the
//! statement and hashed into every fork, so a proof for one mode is invalid in any other.

use crate::verifier::error::VerifyError;

/// Mode 0: like mode 1, but each segment's transcript starts from the closing digest of the
/// previous segment.
pub const MODE_SEQUENTIAL: u8 = Mode::Sequential as u8;
/// Mode 1: every segment opens its commitments in its own transcript fork.
pub const MODE_FORKED: u8 = Mode::Forked as u8;
/// Mode 2: every segment reduces its claims to one row per committed matrix (oracle); all rows are
/// opened at once after the forks are joined.
pub const MODE_AGGREGATED: u8 = Mode::Aggregated as u8;

/// The weight-binding mode, which determines where commitments are opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Mode {
    /// [`MODE_SEQUENTIAL`].
    Sequential = 0,
    /// [`MODE_FORKED`].
    Forked = 1,
    /// [`MODE_AGGREGATED`].
    Aggregated = 2,
}

impl Mode {
    /// Returns the mode with this number, if there is one.
    #[must_use]
    pub fn from_id(id: u8) -> Option<Self> {
        [Self::Sequential, Self::Forked, Self::Aggregated]
            .into_iter()
            .find(|mode| *mode as u8 == id)
    }

    /// Like [`Self::from_id`], with the error for a proof's statement.
    pub(in crate::verifier) fn of_statement(id: u8) -> Result<Self, VerifyError> {
        Self::from_id(id).ok_or_else(|| VerifyError::Statement {
            field: "weight-binding mode",
            found: id.to_string(),
            expected: "0, 1 or 2".to_owned(),
        })
    }

    /// Like [`Self::from_id`], with the error for a caller's argument.
    pub(super) fn of_argument(id: u8) -> Result<Self, VerifyError> {
        Self::from_id(id).ok_or_else(|| VerifyError::Input(format!("there is no mode {id}")))
    }

    /// Returns whether every segment has its own opening, for a registration with separate trees.
    /// [`crate::verifier::registered::Registered::opens_each`] answers for any registration.
    #[must_use]
    pub fn opens_each(self) -> bool {
        self != Self::Aggregated
    }
}
