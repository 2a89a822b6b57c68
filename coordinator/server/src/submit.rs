//! Submits jobs to a remote coordinator through [`obelysk_net::submit`], with this crate's error
//! type.

use obelysk_coordinator_core::DEFAULT_PRIORITY;
use obelysk_net::CoordinatorAddress;
use obelysk_net::submit::{JobResult, SubmitError, submit};
use obelysk_wire::Event;

use crate::config::CoordinatorError;
pub use obelysk_net::submit::Submitter;

impl From<SubmitError> for CoordinatorError {
    fn from(error: SubmitError) -> Self {
        match error {
            SubmitError::Transport(error) => Self::Transport(error),
            SubmitError::Job(reason) => Self::Job(reason),
            other => Self::Job(other.to_string()),
        }
    }
}

/// Submits a job to a remote coordinator that is open to all clients, and waits for its proof.
///
/// `on_event` receives every progress message, and an event whenever the connection is lost and
/// retried. Retries last at most ten minutes, and happen only once the coordinator has accepted the
/// job or has redirected the client.
///
/// # Errors
/// [`CoordinatorError::Transport`] when the coordinator cannot be reached or refuses,
/// [`CoordinatorError::Job`] when the job fails.
pub async fn submit_remote(
    address: &CoordinatorAddress,
    name: &str,
    spec: &[u8],
    model: [u8; 32],
    on_event: impl FnMut(&Event),
) -> Result<JobResult, CoordinatorError> {
    let submitter = Submitter {
        name,
        identity: None,
        others: &[],
        priority: DEFAULT_PRIORITY,
    };
    submit_remote_as(submitter, address, spec, model, on_event).await
}

/// Like [`submit_remote`], but with an explicit identity and options.
///
/// # Errors
/// As for [`submit_remote`].
pub async fn submit_remote_as(
    submitter: Submitter<'_>,
    address: &CoordinatorAddress,
    spec: &[u8],
    model: [u8; 32],
    on_event: impl FnMut(&Event),
) -> Result<JobResult, CoordinatorError> {
    Ok(submit(submitter, address, spec, model, on_event).await?)
}
