//! Deletes the proofs of erased answers. A proof reveals the token ids of all its answers, so the
//! other answers in its batch lose their proof too.

use super::outcome::{Event, Outcome, OutcomeLog};
use super::{PROOFS_FOLDER, State, file_name};
use crate::log::LogError;
use obelysk_protocol::transcript::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Deletes every proof that contains one of the answers with these log entry numbers, and cancels
/// the pending proofs of those in `to_be_proved`. Returns the number of other answers that lost
/// their proof. The caller must hold the folder's lock.
///
/// # Errors
/// A file cannot be read or written.
pub fn forget_texts(
    folder: &Path,
    numbers: &BTreeSet<u64>,
    to_be_proved: &BTreeSet<u64>,
) -> Result<usize, LogError> {
    let (mut outcomes, recorded) = OutcomeLog::open(folder)?;
    let states: BTreeMap<u64, State> = recorded.into_iter().flat_map(Outcome::states).collect();
    let proof_digest = |state: &State| {
        if let State::Proved(proved) = state {
            Some(proved.digest)
        } else {
            None
        }
    };
    let files: BTreeSet<Digest> = numbers
        .iter()
        .filter_map(|number| proof_digest(states.get(number)?))
        .collect();
    // An outcome lists each answer's entry number with the index of its sequence in the proof. A
    // cancelled answer has no proof, so its index is 0.
    let expired: Vec<(u64, u32)> = states
        .iter()
        .filter_map(|(number, state)| {
            if let State::Proved(proved) = state {
                Some((*number, proved))
            } else {
                None
            }
        })
        .filter(|(_, proved)| files.contains(&proved.digest))
        .map(|(number, proved)| (number, proved.sequence))
        .collect();
    let cancelled: Vec<(u64, u32)> = to_be_proved
        .iter()
        .filter(|number| !states.contains_key(number))
        .map(|number| (*number, 0))
        .collect();
    let file_error = |path: &Path| {
        let path = path.to_owned();
        move |source| LogError::File { path, source }
    };
    let other_answers = expired
        .iter()
        .filter(|(number, _)| !numbers.contains(number))
        .count();
    // Delete the files first: after a crash here they are still recorded, so the next run finishes
    // the job.
    for file in files {
        let path = folder.join(PROOFS_FOLDER).join(file_name(&file));
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(file_error(&path)(error));
            }
            _ => {}
        }
    }
    for (entries, event) in [
        (expired, Event::Expired),
        (
            cancelled,
            Event::Failed {
                reason: "its text was erased".to_owned(),
            },
        ),
    ] {
        if !entries.is_empty() {
            outcomes
                .append(&Outcome::new(entries, event))
                .map_err(file_error(folder))?;
        }
    }
    Ok(other_answers)
}
