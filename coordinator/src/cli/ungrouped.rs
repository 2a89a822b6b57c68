//! Handles `--mode`, which matters only for a model with separate trees.

use crate::cli::common::exit::Failure;
use obelysk_sdk::Mode;

/// Returns the mode with this number, if the user gave one.
pub(crate) fn mode(number: Option<u8>) -> Result<Option<Mode>, Failure> {
    let Some(number) = number else {
        return Ok(None);
    };
    let mode = Mode::from_id(number)
        .ok_or_else(|| Failure::input(format!("there is no mode {number}: give 0, 1 or 2")))?;

    Ok(Some(mode))
}
