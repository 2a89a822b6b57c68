//! Defines the nodes that prove a client's jobs: those of a running cluster, or processes on this
//! machine.

use super::group_job::GroupJobSpec;
use crate::error::Error;
use crate::host::Host;
use crate::models::model_folder::ModelFolder;
use obelysk_net::submit::JobResult;

/// Nodes with their coordinator. They are not trusted, so the caller verifies each result.
pub trait Nodes: Send + Sync {
    /// Returns the memory to which the links of this model's continued proofs are cut.
    ///
    /// # Errors
    /// [`Error::Cluster`] if no coordinator answers.
    fn link_memory(&self, model: &ModelFolder) -> Result<u64, Error>;

    /// Submits a job with a priority from 0 to 9, and waits for its result.
    ///
    /// # Errors
    /// [`Error::Cluster`] if the job fails or is interrupted.
    fn run(
        &self,
        host: &dyn Host,
        model: &ModelFolder,
        job: &GroupJobSpec,
        priority: u8,
    ) -> Result<JobResult, Error>;
}
