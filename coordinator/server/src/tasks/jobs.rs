//! Ends, cancels and describes the jobs that compress or register.

use obelysk_coordinator_core::{JobId, TaskSettings};
use obelysk_net::service::jobs::{JobState, JobStatus};
use obelysk_net::service::tasks::TaskResult;
use obelysk_wire::MAX_TEXT_BYTES;

use super::error::RequestError;
use super::runs;
use super::state::OpeningGuard;
use crate::accounts::{JobEnd, TaskJob};
use crate::config::CoordinatorError;
use crate::observer::{DONE, Entry, FAILED};
use crate::replies::clip;
use crate::shared::Shared;

/// Logs that a job was opened, and lets the supervisor find it.
pub(super) async fn announce(shared: &Shared, job: &TaskJob) -> Result<(), RequestError> {
    shared.records.commit().await?;
    let entry = Entry {
        event: "submitted".to_owned(),
        text: job.status.kind.name().to_owned(),
        ..Entry::default()
    };
    shared.observer.on_task_event(job.id(), entry);
    shared.tasks.accepted.notify_one();
    Ok(())
}

/// Opens a job in this term's scheduler, with the stored results that it may reuse.
pub(super) async fn schedule(
    shared: &Shared,
    id: JobId,
    settings: TaskSettings,
    results: Vec<TaskResult>,
) -> Result<OpeningGuard<'_>, RequestError> {
    let commands = shared.scheduler_queue().await;
    let commands = commands.map_err(|_| RequestError::Stopping)?;
    shared.tasks.open(commands, id, settings, results).await
}

/// Ends a job if it is in progress, and returns once that is committed.
pub(super) async fn end(shared: &Shared, id: JobId, end: JobEnd) -> Result<(), RequestError> {
    let Some(job) = shared.accounts.task_job(id) else {
        return Ok(());
    };
    // An earlier leader may have stored a result without billing it.
    let spent = runs::get(shared, id).await?.spent();
    shared.accounts.bill_task_job(id, spent);
    // A further attempt brings its specification again.
    if matches!(end, JobEnd::Failed(_) | JobEnd::Cancelled)
        && job.spec.is_some()
        && is_open(shared, &job)
    {
        runs::open(shared, &job, None, &[]).await?;
    }
    let progress = shared.tasks.opening(id).map(|it| it.news().progress);
    let counts = progress.map(|it| (it.steps, it.decided));
    if let Some(ended) = shared.accounts.end_task_job(id, end, counts) {
        let opening = shared.tasks.openings().remove(&id);
        if let Some(opening) = opening {
            opening.close();
        }
        shared.tasks.runners().remove(&id);
        let entry = Entry {
            event: if ended.status.state == JobState::Done {
                DONE
            } else {
                FAILED
            }
            .to_owned(),
            text: clip(ended.status.reason, MAX_TEXT_BYTES),
            ..Entry::default()
        };
        shared.observer.on_task_event(id, entry);
    }
    shared.records.commit().await?;
    Ok(())
}

/// Cancels a job. The tasks that nodes are running finish, and are billed.
pub(crate) async fn cancel(shared: &Shared, id: JobId) -> Result<(), CoordinatorError> {
    let ended = end(shared, id, JobEnd::Cancelled).await;
    ended.map_err(|error| CoordinatorError::NotLeading(error.to_string()))
}

/// Returns whether this attempt at a job is still in progress. A cancellation ends the record before it removes
/// the opening, so one that is opened needs this check afterwards.
pub(super) fn is_open(shared: &Shared, job: &TaskJob) -> bool {
    let current = shared.accounts.task_job(job.id());
    current.is_some_and(|it| it.attempt == job.attempt && !it.status.state.has_ended())
}

/// Fails with the reason if a job has failed or was cancelled.
pub(super) fn require_alive(shared: &Shared, id: JobId) -> Result<(), RequestError> {
    match shared.accounts.task_job(id).map(|job| job.status) {
        Some(status) if matches!(status.state, JobState::Failed | JobState::Cancelled) => {
            Err(RequestError::Job(status.reason))
        }
        _ => Ok(()),
    }
}

/// Returns a job's status, with the progress that only this leader knows.
pub(crate) fn status(shared: &Shared, job: TaskJob) -> JobStatus {
    let mut status = job.status;
    if !status.state.has_ended() {
        let id = JobId(status.id.0);
        let progress = shared.tasks.opening(id).map(|it| it.news().progress);
        let is_followed = shared.job_waiters.has(&id);
        status.state = match progress.map_or(!is_followed, |it| it.is_waiting) {
            true => JobState::Waiting,
            false => JobState::Running,
        };
        let progress = progress.unwrap_or_default();
        status.groups = progress.steps.max(1) as u32;
        status.accepted.fill(progress.decided as u32);
    }
    let published_name = || shared.models.names().remove(&status.model.0);
    status.model_name = status.model_name.clone().or_else(published_name);
    status
}
