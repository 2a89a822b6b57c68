//! Submits proof jobs to a running cluster.

use super::credentials::{Client, block_on, find_credential};
use crate::error::{ClusterError, Error};
use crate::host::Host;
use crate::models::home::HomeFolder;
use crate::models::model_folder::ModelFolder;
use crate::proving::job_bytes::{JobSpec, items_per_kind};
use crate::proving::prove::{ProofWithCost, accept_from_cluster};
use obelysk_net::CoordinatorAddress;
use obelysk_net::submit::{Submitter, submit};
use std::path::Path;
use std::time::Duration;

/// Time allowed for a connection close to reach the peer.
const CLOSE_DELAY: Duration = Duration::from_millis(300);

/// A coordinator's address, and the credential with which jobs are submitted there.
pub struct JobClient {
    address: CoordinatorAddress,
    credential: Option<Client>,
}

impl JobClient {
    /// Parses the address, and selects the credential as [`find_credential`] does.
    ///
    /// # Errors
    /// The address is invalid, or the given credential is unusable.
    pub fn new(home: &HomeFolder, address: &str, credential: Option<&Path>) -> Result<Self, Error> {
        let address = address.parse()?;
        let credential = find_credential(home, &address, credential)?;
        Ok(Self {
            address,
            credential,
        })
    }

    /// Returns the coordinator's address.
    pub const fn address(&self) -> &CoordinatorAddress {
        &self.address
    }

    /// Submits a job under the client name `name`, waits for its proof, and verifies it.
    ///
    /// # Errors
    /// [`Error::Cluster`] if the job fails or is interrupted, or its proof is faulty.
    pub fn prove(
        &self,
        host: &dyn Host,
        model: &ModelFolder,
        spec: &JobSpec,
        name: &str,
        priority: u8,
    ) -> Result<ProofWithCost, Error> {
        let credential = self.credential.as_ref();
        let submitter = Submitter {
            name,
            identity: credential.map(|client| &client.identity),
            others: credential.map_or(&[], |client| &client.addresses),
            priority,
        };
        let bytes = spec.encode();
        let on_event = host.watch_job(items_per_kind(&model.registered, spec.input().tokens()));
        let result = block_on(async {
            tokio::select! {
                result = submit(submitter, &self.address, &bytes, spec.model, on_event) => {
                    return result.map_err(ClusterError::Submit);
                }
                () = host.interrupted() => {}
            }
            // Closing the connection cancels the job, so the close must reach the coordinator.
            tokio::time::sleep(CLOSE_DELAY).await;
            Err(ClusterError::Interrupted)
        })??;
        accept_from_cluster(model, spec, result)
    }
}
