//! Submits proof jobs to a running cluster.

use super::credentials::{Client, block_on, find_credential};
use crate::error::{ClusterError, Error, RequestError};
use crate::host::Host;
use crate::models::home::HomeFolder;
use crate::models::model_folder::ModelFolder;
use crate::proving::chain_job::{ChainJob, ChainSummary};
use crate::proving::group_job::GroupJobSpec;
use crate::proving::job_bytes::{JobSpec, items_per_kind};
use crate::proving::prove::{ProofWithCost, accept_from_cluster};
use obelysk_net::CoordinatorAddress;
use obelysk_net::identity::Id;
use obelysk_net::service::{Dialer, jobs, supply};
use obelysk_net::submit::{JobResult, Submitter, Update, submission_key, submit_or_join};
use obelysk_protocol::wire::Event;
use std::path::Path;
use std::time::Duration;

/// Time allowed for a connection close to reach the peer.
const CLOSE_DELAY: Duration = Duration::from_millis(300);

/// The result of a job that its submitter waited for.
#[non_exhaustive]
pub struct ProvedJob {
    /// The job's id.
    pub job: Id<32>,
    /// Its verified proof.
    pub proved: ProofWithCost,
}

/// A job that the cluster has accepted, and that continues without its submitter.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct DetachedJob {
    /// Its id and state.
    pub status: jobs::JobStatus,
    /// Whether an earlier submission of the same credential opened it.
    pub joined: bool,
}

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

    /// Returns a dialer that opens service streams to the cluster's leader.
    pub fn dialer(&self) -> Dialer {
        self.submitter("", 0).dialer(&self.address)
    }

    fn submitter<'a>(&'a self, name: &'a str, priority: u8) -> Submitter<'a> {
        let credential = self.credential.as_ref();
        Submitter {
            name,
            identity: credential.map(|client| &client.identity),
            others: credential.map_or(&[], |client| &client.addresses),
            priority,
        }
    }

    /// Like [`Self::run`], without the job's id.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub fn prove(
        &self,
        host: &dyn Host,
        model: &ModelFolder,
        spec: &JobSpec,
        name: &str,
        priority: u8,
    ) -> Result<ProofWithCost, Error> {
        Ok(self.run(host, model, spec, name, priority)?.proved)
    }

    /// Submits a job under the client name `name`, waits for its proof, and verifies it. If this
    /// credential has an equal job in progress, or one whose proof nobody received, it joins that.
    ///
    /// # Errors
    /// [`Error::Cluster`] if the job fails or is interrupted, or its proof is faulty.
    pub fn run(
        &self,
        host: &dyn Host,
        model: &ModelFolder,
        spec: &JobSpec,
        name: &str,
        priority: u8,
    ) -> Result<ProvedJob, Error> {
        let result = self.wait_for(host, model, &spec.clone().into(), name, priority)?;
        Ok(ProvedJob {
            job: Id(result.job),
            proved: accept_from_cluster(model, spec, result)?,
        })
    }

    /// Like [`Self::run`], for a continued proof. Each of its links is a job.
    ///
    /// # Errors
    /// As [`Self::run`], and [`RequestError::NotContinuable`] if a member of the cluster is too old.
    #[doc(hidden)]
    pub fn run_chain(
        &self,
        host: &dyn Host,
        model: &ModelFolder,
        chain: &ChainJob,
        name: &str,
        priority: u8,
    ) -> Result<(ProofWithCost, ChainSummary), Error> {
        chain.prove_on_nodes(model, self.link_memory(model)?, |link| {
            self.wait_for(host, model, link, name, priority)
        })
    }

    /// Returns the memory to which the cluster's links of this model are cut.
    ///
    /// # Errors
    /// [`Error::Cluster`] if no leader answers, and [`RequestError::NotContinuable`] if a member of the
    /// cluster is too old.
    #[doc(hidden)]
    pub fn link_memory(&self, model: &ModelFolder) -> Result<u64, Error> {
        let answer = block_on(supply::link_memory(&mut self.dialer(), model.id))?;
        let memory = answer.map_err(ClusterError::Service)?;
        Ok(memory.map_err(RequestError::NotContinuable)?)
    }

    /// Submits or joins a job, and waits for its result.
    fn wait_for(
        &self,
        host: &dyn Host,
        model: &ModelFolder,
        job: &GroupJobSpec,
        name: &str,
        priority: u8,
    ) -> Result<JobResult, Error> {
        let submitter = self.submitter(name, priority);
        let bytes = job.encode();
        let spec = &job.own;
        let mut on_event = host.watch_job(items_per_kind(&model.registered, spec.input().tokens()));
        let on_update = move |update: Update<'_>| match update {
            Update::Accepted { job, joined } => on_event(&acceptance(job, joined)),
            Update::Event(event) => on_event(event),
            _ => {}
        };
        let result = block_on(async {
            tokio::select! {
                result = submit_or_join(submitter, &self.address, &bytes, spec.model, on_update) => {
                    return result.map_err(ClusterError::Submit);
                }
                () = host.interrupted() => {}
            }
            // Closing the connection cancels the job, so the close must reach the coordinator.
            tokio::time::sleep(CLOSE_DELAY).await;
            Err(ClusterError::Interrupted)
        })?;
        Ok(result?)
    }

    /// Submits or joins a job as [`Self::run`] does, but returns as soon as it is durable.
    ///
    /// # Errors
    /// [`Error::Cluster`] if the coordinator cannot be reached, or refuses the job.
    pub fn detach(
        &self,
        host: &dyn Host,
        spec: &JobSpec,
        name: &str,
        priority: u8,
    ) -> Result<DetachedJob, Error> {
        let name = self.submitter(name, priority).wire_name();
        let bytes = spec.encode();
        let mut dialer = self.dialer();
        let submitted = block_on(async {
            let found = jobs::find_unclaimed(&mut dialer, spec.model, &bytes).await?;
            let key = found.map_or_else(submission_key, Ok)?;
            let submission = jobs::Submission::new(spec.model, key, priority, &name);
            let on_notice = |text: &str| host.note(text);
            Ok::<_, ClusterError>(DetachedJob {
                status: jobs::submit_detached(&mut dialer, submission, &bytes, on_notice).await?,
                joined: found.is_some(),
            })
        })?;
        Ok(submitted?)
    }
}

/// Returns the event that tells the user the job's id.
fn acceptance(job: [u8; 32], joined: bool) -> Event {
    let id = Id(job);
    Event {
        job,
        phase: "accepted".to_owned(),
        done: 0,
        total: 0,
        node: 0,
        text: if joined {
            format!("joined job {id}, which was submitted earlier with the same input")
        } else {
            format!("job {id} accepted")
        },
    }
}
