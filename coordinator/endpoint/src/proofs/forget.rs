//! Deletes the proofs of erased answers. A proof reveals the token ids of all its answers, so the
//! other answers in its batch or conversation lose their proof too. So do the continued proofs that
//! descend from it, which nobody could verify without it.

use super::outcome::{Event, Outcome, OutcomeLog};
use super::record::ERASED;
use super::{State, Variant, file_name};
use crate::log::LogError;
use obelysk_protocol::transcript::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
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
    let mut other_answers = BTreeSet::new();
    for variant in Variant::ALL {
        let (mut outcomes, recorded) = OutcomeLog::open(folder, variant)?;
        let History { states, files } = History::replay(recorded, numbers);
        delete_unreferenced(&folder.join(variant.folder()), &states)?;
        // An outcome lists each answer's entry number with the index of its sequence in the proof.
        let expired: Vec<(u64, u32)> = states
            .iter()
            .filter_map(|(number, state)| Some((*number, state.proof()?)))
            .filter(|(_, proof)| files.contains(&proof.digest))
            .map(|(number, proof)| (number, proof.sequence))
            .collect();
        // An answer with an outcome of any variant is not queued again, so one is enough.
        let cancelled: Vec<(u64, u32)> = to_be_proved
            .iter()
            .filter(|number| variant == Variant::Released && !states.contains_key(number))
            .map(|number| (*number, 0))
            .collect();
        other_answers.extend(expired.iter().map(|(number, _)| *number));
        // Delete the files first: after a crash here they are still recorded, so the next run
        // finishes the job.
        for file in files {
            delete(&folder.join(variant.folder()).join(file_name(&file)))?;
        }
        let reason = ERASED.to_owned();
        for (entries, event) in [
            (expired, Event::Expired),
            (cancelled, Event::Failed { reason }),
        ] {
            if !entries.is_empty() {
                outcomes
                    .append(&Outcome::new(variant, entries, event))
                    .map_err(file_error(folder))?;
            }
        }
    }
    Ok(other_answers.difference(numbers).count())
}

/// Deletes the files in a variant's folder that no answer's state refers to. A crash or a full disk
/// leaves them behind, and nothing records whose texts they contain.
pub(super) fn delete_unreferenced(
    folder: &Path,
    states: &BTreeMap<u64, State>,
) -> Result<(), LogError> {
    let files = states.values().filter_map(State::file);
    let referenced: BTreeSet<String> = files.map(|file| file_name(&file)).collect();
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(file_error(folder))?,
    };
    for entry in entries {
        let entry = entry.map_err(file_error(folder))?;
        if !referenced.contains(&*entry.file_name().to_string_lossy()) && !entry.path().is_dir() {
            delete(&entry.path())?;
        }
    }
    Ok(())
}

fn delete(path: &Path) -> Result<(), LogError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        outcome => outcome.map_err(file_error(path)),
    }
}

fn file_error(path: &Path) -> impl FnOnce(std::io::Error) -> LogError {
    move |source| LogError::File {
        path: path.to_owned(),
        source,
    }
}

/// The result of all outcomes of one variant.
struct History {
    states: BTreeMap<u64, State>,
    /// The files that contain an erased answer, or descend from one that does.
    files: BTreeSet<Digest>,
}

impl History {
    /// An answer's proof may have expired while its file remains for an identical, newer answer.
    /// So a file counts from its first use by an erased answer until nobody uses it.
    fn replay(recorded: Vec<Outcome>, erased: &BTreeSet<u64>) -> Self {
        let mut states = BTreeMap::<u64, State>::new();
        let mut files = BTreeSet::new();
        let mut users = BTreeMap::<Digest, usize>::new();
        for (number, state) in recorded.into_iter().flat_map(Outcome::states) {
            if let Some(file) = state.file() {
                *users.entry(file).or_default() += 1;
                // A parent's outcome precedes those of its children.
                let parent = state
                    .proof()
                    .and_then(|proof| proof.lineage.as_ref()?.parent);
                let parent_file = parent.and_then(|parent| states.get(&parent.entry)?.file());
                if erased.contains(&number) || parent_file.is_some_and(|it| files.contains(&it)) {
                    files.insert(file);
                }
            }
            if let Some(file) = states.insert(number, state).as_ref().and_then(State::file)
                && let Some(count) = users.get_mut(&file)
            {
                *count -= 1;
                if *count == 0 {
                    files.remove(&file);
                }
            }
        }
        Self { states, files }
    }
}
