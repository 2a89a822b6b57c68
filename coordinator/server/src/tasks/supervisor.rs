//! Starts the jobs that need no client, on whichever coordinator leads, and ends those whose client is gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_coordinator_core::JobId;
use obelysk_net::service::jobs::JobKind;
use obelysk_net::watch::WatchExt as _;
use tokio::task::JoinSet;

use super::error::RequestError;
use super::{compression, jobs, registration, runs};
use crate::accounts::{JobEnd, TaskJob};
use crate::commands::SchedulerGate;
use crate::shared::Shared;

/// Interval at which the records are searched for new and abandoned jobs.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// Pause before a job goes on after the store or the log has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// A job that is not detached ends once it has had no client for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);
/// Interval at which old jobs are forgotten, and inputs are protected from garbage collection anew.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Supervises the jobs whenever this coordinator leads.
pub(crate) async fn run(shared: Arc<Shared>) {
    let mut current: Option<Term> = None;
    loop {
        let _ = tokio::time::timeout(SCAN_INTERVAL, shared.tasks.accepted.notified()).await;
        let is_open = matches!(shared.gate.get(), SchedulerGate::Open(_));
        let number = shared.leader_term().filter(|_| is_open);
        if current
            .take_if(|term| Some(term.number) != number)
            .is_some()
        {
            shared.tasks.runners().clear();
        }
        if let Some(number) = number {
            current
                .get_or_insert_with(|| Term::new(&shared, number))
                .scan(&shared);
        }
    }
}

/// The supervisor's state during one term. Its tasks end with it.
struct Term {
    number: u64,
    tasks: JoinSet<()>,
    /// The task that directs each job which needs no client.
    directors: BTreeMap<JobId, tokio::task::AbortHandle>,
    /// The time since which each job has had no client.
    alone_since: BTreeMap<JobId, Instant>,
}

impl Term {
    fn new(shared: &Arc<Shared>, number: u64) -> Self {
        let mut tasks = JoinSet::new();
        tasks.spawn(keep_up(shared.clone()));
        Self {
            number,
            tasks,
            directors: BTreeMap::new(),
            alone_since: BTreeMap::new(),
        }
    }

    /// Starts the jobs that the leader directs, and ends those that nobody does.
    fn scan(&mut self, shared: &Arc<Shared>) {
        while self.tasks.try_join_next().is_some() {}
        let open = shared.accounts.open_task_jobs();
        self.directors.retain(|_, task| !task.is_finished());
        (self.alone_since)
            .retain(|id, _| !shared.job_waiters.has(id) && open.iter().any(|it| it.id() == *id));
        for job in open {
            let id = job.id();
            if !job.is_detached
                && !shared.job_waiters.has(&id)
                && self
                    .alone_since
                    .entry(id)
                    .or_insert_with(Instant::now)
                    .elapsed()
                    > ABANDONED_AFTER
            {
                self.alone_since.remove(&id);
                let reason = "its command has ended; running that again keeps the finished work";
                let shared = shared.clone();
                self.tasks.spawn(async move {
                    drop(jobs::end(&shared, id, JobEnd::Failed(reason.to_owned())).await)
                });
            } else if job.spec.is_some() && !self.directors.contains_key(&id) {
                let director = self.tasks.spawn(direct(shared.clone(), job));
                self.directors.insert(id, director);
            }
        }
    }
}

/// Directs a job until it ends. After a temporary failure, the next scan starts it again.
async fn direct(shared: Arc<Shared>, job: TaskJob) {
    let outcome = async {
        let planning = shared.tasks.planning.acquire().await;
        let planning = planning.map_err(|_| RequestError::Stopping)?;
        let spec = job.spec.ok_or_else(compression::lost)?;
        let spec = compression::read(&shared, spec)
            .await?
            .ok_or_else(compression::lost)?;
        match job.status.kind {
            JobKind::Register => {
                drop(planning);
                registration::direct(&shared, &job, spec).await
            }
            JobKind::Compress | JobKind::Wrap => {
                compression::direct(&shared, &job, spec, planning).await
            }
            _ => Err(RequestError::Job("a proof has no tasks".to_owned())),
        }
    };
    let outcome = match outcome.await {
        // The job may have been cancelled and submitted again meanwhile.
        Err(RequestError::Job(reason))
            if shared
                .accounts
                .task_job(job.id())
                .is_some_and(|it| it.attempt == job.attempt) =>
        {
            jobs::end(&shared, job.id(), JobEnd::Failed(reason)).await
        }
        outcome => outcome,
    };
    if let Err(error) = outcome {
        tracing::warn!(job = %job.id(), %error, "a job is interrupted, and will go on");
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn keep_up(shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        let openings = shared.tasks.openings().clone();
        for opening in openings.values() {
            let inputs = opening.news().inputs.clone();
            for blob in inputs {
                shared.blobs.touch(blob.into()).await;
            }
        }
        if let Err(error) = runs::forget_old(&shared).await {
            tracing::debug!(%error, "the results of old jobs were not removed");
        }
    }
}
