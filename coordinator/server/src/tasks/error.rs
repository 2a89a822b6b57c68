//! The errors of the jobs that register or compress.

use obelysk_coordinator_blobs::BlobError;
use obelysk_coordinator_consensus::ProposeError;
use obelysk_coordinator_identity::AdmissionError;

use crate::accounts::JobRefusal;
use crate::models::PublishError;

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    #[error("the name is not a valid model name; use letters, digits, `-`, `_` and `.`")]
    InvalidName,
    #[error("the request does not fit this job; install the same release on both machines")]
    Unexpected,
    /// The job cannot be opened or has ended, for this reason.
    #[error("{0}")]
    Job(String),
    #[error(transparent)]
    Refusal(#[from] JobRefusal),
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    #[error(transparent)]
    Log(#[from] ProposeError),
    #[error("a result of {0} bytes is too large to be sent")]
    ResultTooLarge(u64),
    #[error("the checkpoint has too many files for a task; register it on one machine")]
    TooManyFiles,
    #[error("the coordinator is stopping or no longer leads; try again when one is running")]
    Stopping,
    #[error("{limit} registrations are unfinished ({}), which is the limit; finish one, or use its name for this one", names.join(", "))]
    TooManyRegistrations { limit: usize, names: Vec<String> },
    #[error(transparent)]
    Blobs(#[from] BlobError),
    #[error(transparent)]
    Publish(#[from] PublishError),
    #[error(transparent)]
    Encode(#[from] serde_json::Error),
}

/// The reason why a node's result was not stored. The messages are printed after the node's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResultError {
    #[error("the node has no task")]
    NoTask,
    #[error("the node announced no outputs")]
    NoOutputs,
    #[error("the node's outputs never arrived")]
    OutputsMissing,
    #[error(transparent)]
    Blobs(#[from] BlobError),
}
