//! Lists, follows, fetches and cancels a credential's jobs on a running cluster. A job is named by
//! its id in hexadecimal, or by a unique prefix of it.

use super::credentials::block_on;
use super::submit::JobClient;
use crate::error::{ClusterError, Error};
use crate::host::Host;
use obelysk_net::service::ServiceError;
use obelysk_net::service::jobs::{self, JobState, JobStatus};
use std::time::Duration;

impl JobClient {
    /// Lists the retained jobs, oldest first.
    ///
    /// # Errors
    /// [`Error::Cluster`] if the coordinator cannot be reached, or the client is anonymous.
    pub fn list(&self) -> Result<Vec<JobStatus>, Error> {
        call(jobs::list(&mut self.dialer()))
    }

    /// Returns a job's status.
    ///
    /// # Errors
    /// [`ClusterError::UnknownJob`], or another [`Error::Cluster`].
    pub fn status(&self, job: &str) -> Result<JobStatus, Error> {
        call(jobs::status(&mut self.dialer(), job))
    }

    /// Waits until a job has its proof.
    ///
    /// # Errors
    /// As [`Self::status`] and [`require_proof`].
    pub fn wait(
        &self,
        host: &dyn Host,
        job: &str,
        timeout: Option<Duration>,
    ) -> Result<JobStatus, Error> {
        // The timeout begins after this request, so that it never hides an unknown job.
        let mut latest = self.status(job)?;
        if !latest.state.has_ended() {
            let id = latest.id.to_string();
            let mut dialer = self.dialer();
            let label = match latest.kind {
                jobs::JobKind::Prove => "proving",
                _ => "waiting",
            };
            let bar = host.bar(latest.groups as usize * latest.accepted.len(), label);
            let on_change = |status: &JobStatus| {
                // The steps of other jobs are known only once they are planned.
                bar.set_length(u64::from(status.groups) * status.accepted.len() as u64);
                bar.set_position(status.accepted.into_iter().map(u64::from).sum());
                bar.set_message(status.state.name());
            };
            let ended = call(async {
                let waiting = jobs::wait(&mut dialer, &id, on_change);
                let timeout = timeout.unwrap_or(Duration::MAX);
                tokio::time::timeout(timeout, waiting)
                    .await
                    .ok()
                    .transpose()
            });
            bar.finish();
            latest = ended?.unwrap_or(latest);
        }
        require_proof(&latest)?;
        Ok(latest)
    }

    /// Downloads a finished job's proof. The caller must verify it.
    ///
    /// # Errors
    /// As [`Self::status`], and if the job has no proof.
    pub fn download(&self, job: &str) -> Result<Vec<u8>, Error> {
        Ok(call(jobs::fetch(&mut self.dialer(), job))?.1)
    }

    /// Cancels a job, and returns its status afterwards.
    ///
    /// # Errors
    /// As [`Self::status`], and if the job has ended in another way.
    pub fn cancel(&self, job: &str) -> Result<JobStatus, Error> {
        call(jobs::cancel(&mut self.dialer(), job))
    }
}

/// Checks that a job has a proof.
///
/// # Errors
/// [`ClusterError::JobInProgress`] or [`ClusterError::JobFailed`].
pub fn require_proof(status: &JobStatus) -> Result<(), ClusterError> {
    let job = status.id.to_string();
    match status.state {
        JobState::Done => Ok(()),
        state if state.has_ended() => Err(ClusterError::JobFailed {
            job,
            reason: match status.reason.as_str() {
                "" => state.name().to_owned(),
                reason => reason.to_owned(),
            },
        }),
        _ => Err(ClusterError::JobInProgress(job)),
    }
}

/// Fails unless a job is of a kind whose result is a proof that its owner can verify.
pub fn require_fetchable(status: &JobStatus) -> Result<(), ClusterError> {
    let reason = match status.kind {
        jobs::JobKind::Prove | jobs::JobKind::Compress => return Ok(()),
        jobs::JobKind::Register => {
            "it registers a model, which `--model NAME` then finds on the cluster"
        }
        jobs::JobKind::Wrap => "it wraps a proof for the contract; see `obelysk chain wait`",
        _ => "a later release has made it; upgrade this program",
    };
    let text = format!("job {} has no proof to fetch: {reason}", status.id);
    Err(ClusterError::UnknownJob(text))
}

/// Runs a request to the jobs service.
fn call<T>(request: impl Future<Output = Result<T, ServiceError>>) -> Result<T, Error> {
    let result = block_on(request)?.map_err(|error| match error {
        ServiceError::NotFound(reason) => ClusterError::UnknownJob(reason),
        error => ClusterError::Service(error),
    });
    Ok(result?)
}
