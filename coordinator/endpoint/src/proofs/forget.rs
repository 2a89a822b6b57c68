//! Deletes the proofs of erased answers. A proof reveals the token ids of all its answers, so the
//! other answers in its batch or conversation lose their proof too. So do the continued proofs that
//! descend from it, which nobody could verify without it.

use super::outcome::{Event, Outcome, OutcomeLog};
use super::record::ERASED;
use super::{State, Variant, file_name, file_path};
use crate::log::LogError;
use obelysk_protocol::transcript::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Deletes every proof that contains one of the answers with these log entry numbers, and cancels
/// the pending proofs of those in `to_be_proved`. Returns the number of other answers that lost
/// their proof. The caller must hold the folder's lock.
///
/// # Errors
/// A file cannot be read or written.
pub(crate) fn forget_texts(
    folder: &Path,
    numbers: &BTreeSet<u64>,
    to_be_proved: &BTreeSet<u64>,
) -> Result<usize, LogError> {
    let plan = plan_erasure(folder, numbers, to_be_proved)?;
    // Delete the files first: after a crash here they are still recorded, so the next run finishes
    // the job.
    for file in &plan.files {
        delete(file)?;
    }
    for (variant, outcome) in &plan.outcomes {
        let (mut outcomes, _) = OutcomeLog::open(folder, *variant)?;
        outcomes.append(outcome).map_err(file_error(folder))?;
    }
    Ok(plan.lost_proofs)
}

/// The changes to the proofs that an erasure needs.
#[derive(Default)]
pub(crate) struct ErasurePlan {
    /// The files to delete.
    pub(crate) files: Vec<PathBuf>,
    /// The files that stay.
    pub(crate) kept: Vec<PathBuf>,
    /// The outcomes to record.
    pub(crate) outcomes: Vec<(Variant, Outcome)>,
    /// Number of other answers that lose their proof.
    pub(crate) lost_proofs: usize,
}

/// Plans [`forget_texts`], and deletes only the files that nothing refers to.
pub(crate) fn plan_erasure(
    folder: &Path,
    numbers: &BTreeSet<u64>,
    to_be_proved: &BTreeSet<u64>,
) -> Result<ErasurePlan, LogError> {
    let mut plan = ErasurePlan::default();
    let mut other_answers = BTreeSet::new();
    for variant in Variant::ALL {
        let (_, recorded) = OutcomeLog::open(folder, variant)?;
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
            .filter(|number| variant == Variant::Own && !states.contains_key(number))
            .map(|number| (*number, 0))
            .collect();
        other_answers.extend(expired.iter().map(|(number, _)| *number));
        (plan.files).extend(files.iter().map(|file| file_path(folder, variant, file)));
        let kept = states.values().filter_map(State::file);
        let kept = kept.filter(|file| !files.contains(file));
        (plan.kept).extend(kept.map(|file| file_path(folder, variant, &file)));
        let reason = ERASED.to_owned();
        for (entries, event) in [
            (expired, Event::Expired),
            (cancelled, Event::Failed { reason }),
        ] {
            if !entries.is_empty() {
                (plan.outcomes).push((variant, Outcome::new(variant, entries, event)));
            }
        }
    }
    plan.lost_proofs = other_answers.difference(numbers).count();
    Ok(plan)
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

/// Deletes all proof files of a folder, once they are in the bucket.
pub(crate) fn delete_local_files(folder: &Path) -> Result<(), LogError> {
    let delete = |it: Variant| delete_unreferenced(&folder.join(it.folder()), &BTreeMap::new());
    Variant::ALL.into_iter().try_for_each(delete)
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
