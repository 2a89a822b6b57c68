//! Ends, cancels and describes the jobs that compress or register.

use obelysk_coordinator_core::JobId;
use obelysk_net::service::jobs::{JobState, JobStatus};
use obelysk_wire::MAX_TEXT_BYTES;

use super::error::RequestError;
use super::runs;
use crate::accounts::{JobEnd, TaskJob};
use crate::config::CoordinatorError;
use crate::observer::{DONE, Entry, FAILED};
use crate::replies::clip;
use crate::shared::Shared;

/// Logs that a job was opened, and lets the dispatcher find it.
pub(super) async fn announce(shared: &Shared, job: &TaskJob) -> Result<(), RequestError> {
    shared.records.commit().await?;
    let entry = Entry {
        event: "submitted".to_owned(),
        text: job.status.kind.name().to_owned(),
        ..Entry::default()
    };
    shared.observer.on_task_event(job.id(), entry);
    shared.tasks.changed.send_replace(());
    Ok(())
}

/// Ends a job if it is in progress, and returns once that is committed.
pub(super) async fn end(shared: &Shared, id: JobId, end: JobEnd) -> Result<(), RequestError> {
    let Some(job) = shared.accounts.task_job(id) else {
        return Ok(());
    };
    // An earlier leader may have stored a result without billing it.
    let spent = runs::get(shared, &job.run).await?.spent();
    shared.accounts.bill_task_job(id, spent);
    // A further attempt brings its specification again.
    if matches!(end, JobEnd::Failed(_) | JobEnd::Cancelled)
        && job.spec.is_some()
        && is_open(shared, &job)
    {
        runs::open(shared, &job.run, None, &[]).await?;
    }
    let graph = shared.tasks.graph(&job.run);
    let counts = graph.map(|graph| graph.lock().counts());
    if let Some(ended) = shared.accounts.end_task_job(id, end, counts) {
        shared.tasks.graphs().remove(&job.run);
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
    shared.tasks.changed.send_replace(());
    Ok(())
}

/// Cancels a job. The tasks that nodes are running finish, and are billed.
pub(crate) async fn cancel(shared: &Shared, id: JobId) -> Result<(), CoordinatorError> {
    let ended = end(shared, id, JobEnd::Cancelled).await;
    ended.map_err(|error| CoordinatorError::NotLeading(error.to_string()))
}

/// Returns whether this attempt at a job is still in progress. A cancellation ends the record before it removes
/// the graph, so one that is started needs this check afterwards.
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
        let graph = shared.tasks.graph(&job.run);
        let graph = graph.as_ref().map(|graph| graph.lock());
        let is_followed = shared.job_waiters.has(&JobId(status.id.0));
        status.state = match graph.as_ref().map_or(!is_followed, |it| it.is_stuck()) {
            true => JobState::Waiting,
            false => JobState::Running,
        };
        let (steps, decided) = graph.map(|graph| graph.counts()).unwrap_or_default();
        status.groups = steps.max(1) as u32;
        status.accepted.fill(decided as u32);
    }
    let published_name = || shared.models.names().remove(&status.model.0);
    status.model_name = status.model_name.clone().or_else(published_name);
    status
}
