//! Connects the client or thread that directs a job with the scheduler of one term.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use obelysk_coordinator_core::{Input, JobId, TaskInput, TaskProgress, TaskRequest};
use obelysk_net::service::task_jobs::{self, Outcome, Progress, Step};
use obelysk_net::service::tasks::{Blob, TaskResult};
use tokio::sync::mpsc;

use super::error::RequestError;
use crate::commands::Command;

/// Maximum number of notes of a job. Its log has the rest.
const MAX_NOTES: usize = 256;

/// A job that is open in the scheduler.
#[derive(Debug)]
pub(crate) struct Opening {
    pub(super) job: JobId,
    /// It distinguishes this opening from earlier ones of the same job.
    pub(crate) number: u64,
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) news: Mutex<News>,
}

/// The scheduler's reports about a job, and the data that its tasks are sent with.
#[derive(Debug, Default)]
pub(crate) struct News {
    pub(crate) progress: TaskProgress,
    /// Number of results that nodes have delivered.
    pub(crate) results: usize,
    notes: Vec<String>,
    pub(crate) wrong_nodes: BTreeSet<String>,
    pub(crate) has_source_failed: bool,
    pub(crate) outcome: Option<Outcome>,
    /// The results that wait to be verified, at most one of each step.
    pub(crate) unverified: VecDeque<(usize, TaskResult)>,
    /// The data with which nodes read the checkpoint. It may be secret, so the scheduler never sees it.
    pub(crate) access: Vec<u8>,
    /// The steps that the scheduler has last been given.
    steps: Option<Vec<Step>>,
    /// The stored blobs that the steps read.
    pub(super) inputs: BTreeSet<Blob>,
    /// Whether a later command has taken the job over.
    pub(super) is_displaced: bool,
}

/// The part of a job's news that one client has seen.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    notes: usize,
    results: usize,
}

impl News {
    pub(crate) fn note(&mut self, text: String) {
        if self.notes.len() < MAX_NOTES && !self.notes.contains(&text) {
            self.notes.push(text);
        }
    }

    /// Returns the news since a client's last call.
    pub(super) fn since(&mut self, cursor: &mut Cursor) -> Progress {
        let seen_notes = std::mem::replace(&mut cursor.notes, self.notes.len());
        let seen_results = std::mem::replace(&mut cursor.results, self.results);
        Progress {
            steps: self.progress.steps,
            decided: self.progress.decided,
            results: self.results - seen_results,
            notes: self.notes[seen_notes..].to_vec(),
            outvoted: self.wrong_nodes.iter().cloned().collect(),
            has_several_machines: self.progress.has_several_machines,
            has_source_failed: std::mem::take(&mut self.has_source_failed),
            outcome: self.outcome.clone(),
        }
    }
}

impl Opening {
    pub(crate) fn news(&self) -> MutexGuard<'_, News> {
        self.news.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn command(&self, request: TaskRequest) -> Command {
        Command::Core(Input::Task(TaskInput::Request {
            job: self.job,
            opening: self.number,
            request,
        }))
    }

    pub(super) async fn send(&self, request: TaskRequest) -> Result<(), RequestError> {
        let sent = self.commands.send(self.command(request)).await;
        sent.map_err(|_| RequestError::Stopping)
    }

    /// Replaces the job's graph.
    pub(super) async fn set_steps(&self, steps: Vec<Step>) -> Result<(), RequestError> {
        {
            let mut news = self.news();
            // A client that reconnects sends its graph again. Replacing it would repeat the running tasks.
            if news.steps.as_ref() == Some(&steps)
                && !matches!(news.outcome, Some(Outcome::Failed(_)))
            {
                return Ok(());
            }
            news.outcome = None;
            news.inputs = blob_inputs(&steps);
        }
        self.send(TaskRequest::SetSteps(steps.clone())).await?;
        self.news().steps = Some(steps);
        Ok(())
    }

    /// Removes the job from the scheduler, without waiting for that.
    pub(super) fn close(&self) {
        let commands = self.commands.clone();
        let command = self.command(TaskRequest::Close);
        // There is no runtime if this is dropped during a shutdown.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { drop(commands.send(command).await) });
        }
    }
}

/// Returns the stored blobs that steps read.
pub(super) fn blob_inputs(steps: &[Step]) -> BTreeSet<Blob> {
    let blob = |input: &task_jobs::Input| match input {
        task_jobs::Input::Blob(blob) => Some(*blob),
        task_jobs::Input::Output { .. } => None,
    };
    steps
        .iter()
        .flat_map(|it| &it.inputs)
        .filter_map(blob)
        .collect()
}
