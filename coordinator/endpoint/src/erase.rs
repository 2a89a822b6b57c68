//! Erases the texts and token ids of answers from a server's state folder: from the log, and by
//! deleting every proof that contains them.

use crate::log::{self, Line, LogError};
use crate::proofs;
use obelysk_net::identity::FolderLock;
use obelysk_protocol::transcript::Digest;
use std::collections::BTreeSet;
use std::path::Path;

/// Name of the log's subfolder.
pub(crate) const LOG_FOLDER: &str = "log";

/// Erases the answers with these log entry numbers; the server must be stopped. Returns the number
/// of other answers that lost their proof because they shared it with an erased answer.
///
/// # Errors
/// The folder is in use, the log is invalid or too short, or a file cannot be written. Calling this
/// again resumes the erasure.
pub fn erase(folder: &Path, numbers: &BTreeSet<u64>) -> Result<usize, LogError> {
    let log = folder.join(LOG_FOLDER);
    // Read the log first, because taking the lock would create a missing folder.
    let lines = log::chain(&log)?;
    let _lock = FolderLock::take(folder)?;
    check_numbers(&lines, numbers)?;
    log::mark_for_erasure(&log, numbers)?;
    finish(folder)
}

/// Completes erasures that were recorded but may have been interrupted.
///
/// # Errors
/// As [`erase`].
pub fn finish(folder: &Path) -> Result<usize, LogError> {
    let log = folder.join(LOG_FOLDER);
    let numbers = log::erased(&log)?;
    if numbers.is_empty() {
        return Ok(0);
    }
    let to_be_proved = to_be_proved(&log::chain(&log)?, &numbers);
    let lost_proofs = proofs::forget_texts(folder, &numbers, &to_be_proved)?;
    log::overwrite(&log)?;
    Ok(lost_proofs)
}

/// Checks that the log has all of these entries.
pub(crate) fn check_numbers(
    lines: &[(Line, Digest)],
    numbers: &BTreeSet<u64>,
) -> Result<(), LogError> {
    let found = lines.len() as u64;
    match numbers.last().filter(|number| **number >= found) {
        Some(last) => Err(LogError::Short {
            size: last.saturating_add(1),
            found,
        }),
        None => Ok(()),
    }
}

/// Returns those of these entries that were promised a proof.
pub(crate) fn to_be_proved(lines: &[(Line, Digest)], numbers: &BTreeSet<u64>) -> BTreeSet<u64> {
    let promised = lines.iter().filter(|(line, _)| line.prove);
    let promised = promised.map(|(line, _)| line.n);
    promised.filter(|n| numbers.contains(n)).collect()
}

#[cfg(test)]
mod tests;
