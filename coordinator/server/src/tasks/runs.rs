//! Opens, extends and removes the runs in the journal.

use std::collections::BTreeMap;

use obelysk_net::identity::unix_now;
use obelysk_net::service::task_jobs::Spent;
use obelysk_net::service::tasks::{Blob, TaskResult};

use super::error::JournalError;
use super::journal::{Journal, Run, StoredResult};
use crate::shared::Shared;

/// A run that has no result after a day is dropped.
const MAX_EMPTY_S: u64 = 24 * 3600;
/// Time in which a run that was opened gets its job, if it ever does.
const OPENING_TIME_S: u64 = 300;

/// The prefix of a compression's run, which no model's name can have.
pub(super) const JOB_RUN_PREFIX: &str = "job:";

/// Maximum number of unfinished registrations. Each may hold a model's worth of blobs.
const MAX_RUNS: usize = 16;

/// Maximum number of results in a run: three tasks for each of 2,000 segments, each done twice,
/// plus a margin for retries.
const MAX_RESULTS: usize = 1 << 14;

async fn read(shared: &Shared) -> Result<Journal, JournalError> {
    Ok(match shared.models.task_journal() {
        Some(blob) => Journal::from_read(shared.blobs.get(blob).await)?,
        None => Journal::decode(&[], 0),
    })
}

/// Returns a run, which is empty if it does not exist.
pub(super) async fn get(shared: &Shared, name: &str) -> Result<Run, JournalError> {
    Ok(read(shared).await?.runs.remove(name).unwrap_or_default())
}

/// Changes the runs, and returns when the change is durable.
async fn update<T>(
    shared: &Shared,
    change: impl FnOnce(&mut BTreeMap<String, Run>) -> Result<T, JournalError>,
) -> Result<T, JournalError> {
    let _guard = shared.tasks.journal_lock.lock().await;
    let mut journal = read(shared).await?;
    let before = journal.runs.clone();
    let value = change(&mut journal.runs)?;
    if journal.runs == before {
        return Ok(value);
    }
    let mut blob = None;
    if !journal.runs.is_empty() {
        let bytes = serde_json::to_vec(&journal)?;
        blob = Some(shared.blobs.put(bytes).await?);
    }
    shared.models.set_task_journal(blob).await?;
    Ok(value)
}

/// Begins or resumes a run, and returns its previous state. It retains `files` from now on.
pub(super) async fn open(
    shared: &Shared,
    name: &str,
    source: Option<&str>,
    files: &[Blob],
) -> Result<Run, JournalError> {
    update(shared, |runs| {
        // Attempts that were refused before their first task must not count towards the limit for
        // long.
        runs.retain(|_, run| {
            !run.results.is_empty()
                || !run.files.is_empty()
                || unix_now().saturating_sub(run.updated_unix_s) < MAX_EMPTY_S
        });
        let is_limited = |name: &str| !name.starts_with(JOB_RUN_PREFIX);
        let names: Vec<String> = runs.keys().filter(|it| is_limited(it)).cloned().collect();
        if is_limited(name) && names.len() >= MAX_RUNS && !runs.contains_key(name) {
            return Err(JournalError::TooManyRuns {
                limit: MAX_RUNS,
                names,
            });
        }
        let run = runs.entry(name.to_owned()).or_default();
        let previous_run = run.clone();
        source.inspect(|source| (*source).clone_into(&mut run.source));
        run.files = files.to_vec();
        run.updated_unix_s = unix_now();
        Ok(previous_run)
    })
    .await
}

/// Stores a result, replacing any that the same node returned for the same task. Returns the cost of the run.
pub(super) async fn record(
    shared: &Shared,
    name: &str,
    mut result: StoredResult,
) -> Result<Spent, JournalError> {
    update(shared, |runs| {
        // The run was published while a redundant copy of this task was still running.
        let Some(run) = runs.get_mut(name) else {
            return Ok(Spent::default());
        };
        remove_result(run, &result.result);
        // A compression needs one result of each task, so a second, for a slow node, is not billed.
        let is_paid =
            |it: &StoredResult| it.result.task == result.result.task && it.spent.is_some();
        if name.starts_with(JOB_RUN_PREFIX) && run.results.iter().any(is_paid) {
            result.spent = None;
        }
        if run.results.len() >= MAX_RESULTS {
            run.results.remove(0);
        }
        run.results.push(result);
        run.updated_unix_s = unix_now();
        Ok(run.spent())
    })
    .await
}

fn remove_result(run: &mut Run, removed: &TaskResult) {
    let key = |result: &TaskResult| (result.task, result.node);
    run.results.retain(|it| key(&it.result) != key(removed));
}

/// Removes a wrong result. That lowers the run's cost, so its replacement is free.
pub(super) async fn retract(
    shared: &Shared,
    name: &str,
    wrong: &TaskResult,
) -> Result<(), JournalError> {
    let retract = |runs: &mut BTreeMap<String, Run>| {
        runs.get_mut(name)
            .into_iter()
            .for_each(|run| remove_result(run, wrong));
        Ok(())
    };
    update(shared, retract).await
}

/// Leaves a compression's run with only its result.
pub(super) async fn trim(shared: &Shared, name: &str, result: Blob) -> Result<(), JournalError> {
    update(shared, |runs| {
        if let Some(run) = runs.get_mut(name) {
            run.results.clear();
            run.files = vec![result];
        }
        Ok(())
    })
    .await
}

/// Removes the runs of compressions whose jobs are forgotten, unless they were opened just now.
pub(super) async fn forget_others(
    shared: &Shared,
    is_retained: impl Fn(&str) -> bool,
) -> Result<(), JournalError> {
    update(shared, |runs| {
        runs.retain(|name, run| {
            let is_new = unix_now().abs_diff(run.updated_unix_s) < OPENING_TIME_S;
            !name.starts_with(JOB_RUN_PREFIX) || is_new || is_retained(name)
        });
        Ok(())
    })
    .await
}

/// Removes a run. The next garbage collection deletes its outputs, except for the files of a
/// published model.
pub(super) async fn forget(shared: &Shared, name: &str) -> Result<(), JournalError> {
    update(shared, |runs| Ok(runs.remove(name))).await.map(drop)
}
