//! Proves a job on nodes: those of a running cluster, or processes on this machine.

use super::cost::Cost;
use super::executor::ProvedJob;
use super::job::Job;
use super::job_bytes::JobSpec;
use crate::error::{ClusterError, Error};
use crate::host::Host;
use crate::models::model_folder::ModelFolder;
use obelysk_net::engine::links::is_state_missing;
use obelysk_net::submit::JobResult;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::continued::LinkHeader;
use std::ops::Range;

/// Nodes with their coordinator. They are not trusted, so the caller verifies each result.
pub trait Nodes: Send + Sync {
    /// Returns the memory to which the links of this model's continued proofs are cut.
    ///
    /// # Errors
    /// [`Error::Cluster`] if no coordinator answers.
    fn link_memory(&self, model: &ModelFolder) -> Result<u64, Error>;

    /// Submits one statement with a priority from 0 to 9, and waits for its result.
    ///
    /// # Errors
    /// [`Error::Cluster`] if the job fails or is interrupted.
    fn run(
        &self,
        host: &dyn Host,
        model: &ModelFolder,
        job: &JobSpec,
        priority: u8,
    ) -> Result<JobResult, Error>;
}

/// Submits a job's statements in turn, and verifies their joined results. `links` are the rows into which a
/// chain was cut.
pub(super) fn prove(
    host: &dyn Host,
    model: &ModelFolder,
    job: &Job,
    links: &[Range<usize>],
    nodes: &dyn Nodes,
    priority: u8,
) -> Result<ProvedJob, Error> {
    let mut cost = Cost::default();
    let mut submit = |spec: &JobSpec| {
        let result = nodes.run(host, model, spec, priority);
        result.inspect(|result| cost.add_result(result))
    };
    let mut proof = Vec::new();
    let mut id = None;
    if let Some(chain) = job.chain() {
        let mut parent = chain.parent().cloned();
        for (index, rows) in links.iter().enumerate() {
            let mut submit_link = |link: &JobSpec| {
                host.start_link(index, links.len());
                submit(link)
            };
            let link = JobSpec::of_link(model.id, chain.answer(), rows.clone(), parent.as_ref());
            // Nodes retain the states of recent links. If they lack the parent's, they compute them again.
            let result = match submit_link(&link) {
                Err(error) if is_state_missing(&error.to_string()) => {
                    tracing::info!(
                        link = index,
                        "the nodes restore the earlier keys and values"
                    );
                    submit_link(&link.restoring())?
                }
                outcome => outcome?,
            };
            // The next link's statement has this one's state roots, so it cannot be made earlier.
            let header = LinkHeader::read(&mut Reader::new(&result.proof));
            proof.extend(result.proof);
            // Verifying rejects a link without a header, and gives the reason.
            let Ok(header) = header else { break };
            parent = Some(header.claimed_checkpoint(model.registered.descriptor.is_hybrid()));
        }
    } else {
        let result = submit(job.spec())?;
        proof = result.proof;
        id = Some(result.job);
    }
    let chain = job.verify(model, links, &proof);
    Ok(ProvedJob {
        chain: chain.map_err(ClusterError::FaultyProof)?,
        proof,
        cost,
        id,
    })
}
