//! Turns a cause into the checker's errors and verdicts.

use std::fmt::Display;

use obelysk_net::engine::{CheckError, Verdict};

pub(super) fn spec_error<T>(error: impl Display) -> Result<T, CheckError> {
    Err(CheckError::Spec(error.to_string()))
}

/// Returns the error for results that cannot be combined.
pub(super) fn results_error(error: impl Display) -> CheckError {
    CheckError::Pieces(error.to_string())
}

pub(super) fn reject(error: impl Display) -> Verdict {
    Verdict::Reject(error.to_string())
}
