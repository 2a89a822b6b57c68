//! Opens and removes the runs in the ledger. The scheduler adds their results.

use obelysk_coordinator_core::ledger::{Entry, Run};
use obelysk_coordinator_core::{JobId, RunChange};
use obelysk_net::identity::unix_now;
use obelysk_net::service::tasks::Blob;
use tokio::sync::MutexGuard;

use super::error::RequestError;
use super::stored;
use crate::accounts::TaskJob;
use crate::shared::Shared;

/// A run that has not been resumed for two weeks is dropped, and its outputs are garbage-collected.
const MAX_IDLE_S: u64 = 14 * 24 * 3600;
/// The same for one without results, so that attempts that were refused do not count towards the limit for long.
const MAX_EMPTY_S: u64 = 24 * 3600;
/// Time in which a run that was opened gets its job, if it ever does.
const OPENING_TIME_S: u64 = 300;
/// Maximum number of unfinished registrations. Each may hold a model's worth of blobs.
const MAX_REGISTRATIONS: usize = 16;

/// Locks the runs, once any stored journal is among them.
async fn lock(shared: &Shared) -> Result<MutexGuard<'_, ()>, RequestError> {
    let guard = shared.tasks.runs_lock.lock().await;
    if let Some(journal) = shared.models.task_journal() {
        let entries = stored::read_entries(&shared.blobs, journal).await?;
        shared.records.propose(&entries).await?;
        // A leader that stops before this has changed no run, so the next can repeat the entries.
        shared.models.forget_task_journal().await?;
    }
    Ok(guard)
}

/// Changes a run, and returns when that is durable.
async fn commit(shared: &Shared, job: JobId, change: RunChange) -> Result<(), RequestError> {
    let unix_s = unix_now();
    Ok(shared
        .records
        .propose(&[Entry::Run {
            job,
            change,
            unix_s,
        }])
        .await?)
}

fn read(shared: &Shared, job: JobId) -> Run {
    shared
        .ledger
        .lock()
        .runs()
        .get(&job)
        .cloned()
        .unwrap_or_default()
}

fn is_registration(name: &str) -> bool {
    !name.starts_with(Run::COMPRESSION_PREFIX)
}

/// Returns a run, which is empty if it does not exist.
pub(super) async fn get(shared: &Shared, job: JobId) -> Result<Run, RequestError> {
    let _guard = lock(shared).await?;
    Ok(read(shared, job))
}

/// Begins or resumes a job's run, and returns its previous state. It retains `files` from now on.
pub(super) async fn open(
    shared: &Shared,
    job: &TaskJob,
    source: Option<&str>,
    files: &[Blob],
) -> Result<Run, RequestError> {
    let _guard = lock(shared).await?;
    let mut names: Vec<String> = (shared.ledger.lock().runs().values())
        .filter(|run| is_registration(&run.name))
        .map(|run| run.name.clone())
        .collect();
    if is_registration(&job.run) && names.len() >= MAX_REGISTRATIONS && !names.contains(&job.run) {
        names.sort_unstable();
        return Err(RequestError::TooManyRegistrations {
            limit: MAX_REGISTRATIONS,
            names,
        });
    }
    let previous = read(shared, job.id());
    let change = RunChange::Opened {
        name: job.run.clone(),
        source: source.unwrap_or(&previous.source).to_owned(),
        files: files.iter().map(|file| (*file).into()).collect(),
    };
    commit(shared, job.id(), change).await?;
    Ok(previous)
}

/// Drops a run's results, or the whole run. The next garbage collection deletes their outputs, except for the
/// files of a published model.
pub(super) async fn change(
    shared: &Shared,
    job: JobId,
    change: RunChange,
) -> Result<(), RequestError> {
    let _guard = lock(shared).await?;
    commit(shared, job, change).await
}

/// Removes the runs that were not resumed in time, and those of compressions whose jobs are forgotten.
pub(super) async fn forget_old(shared: &Shared) -> Result<(), RequestError> {
    let _guard = lock(shared).await?;
    let retained = shared.accounts.forget_old_task_jobs();
    let open = shared.accounts.open_task_jobs();
    let unix_s = unix_now();
    let is_old = |(job, run): &(&JobId, &Run)| {
        let max_idle_s = if !is_registration(&run.name) && !retained.contains(&run.name) {
            OPENING_TIME_S
        } else if run.blobs().next().is_none() {
            MAX_EMPTY_S
        } else {
            MAX_IDLE_S
        };
        unix_s.saturating_sub(run.updated_unix_s) >= max_idle_s
            && open.iter().all(|it| it.id() != **job)
    };
    let entries: Vec<Entry> = (shared.ledger.lock().runs().iter())
        .filter(is_old)
        .map(|(job, _)| Entry::Run {
            job: *job,
            change: RunChange::Forgotten,
            unix_s,
        })
        .collect();
    Ok(shared.records.propose(&entries).await?)
}
