//! Makes continued proofs: cuts an answer into links, proves them in this process or as a cluster's jobs,
//! and checks the chain against the answer before it is returned.

use super::group_job::GroupJobSpec;
use super::local_prover::Prover;
use super::prove::{ProofWithCost, Stopwatch, is_for_statement, own_proof_options};
use crate::error::{ClusterError, Error, ProofFault, RequestError};
use crate::machine::MemoryBudget;
use obelysk_model::cuts::{LinkModel, plan_links};
use obelysk_model::validate::internal::link_limits;
use obelysk_net::engine::links::is_state_missing;
use obelysk_net::submit::{JobResult, Phase};
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::continued::{LinkHeader, MAX_LINKS, check_model};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{self, Checkpoint, CompletionScore, VerifyError, VerifyOptions};
use obelysk_shard::local::Progress;
use std::fmt::Display;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

pub use obelysk_model::cuts::LinkLimits;
pub use obelysk_protocol::circuit::continued::Answer;
pub use obelysk_shard::continued::TextState;

/// The memory that a node is assumed to have while a cluster has none, as when it scales up from zero.
const UNKNOWN_NODE_BYTES: u64 = 8 << 30;

/// Returns the limits under which a link fits the memory of this process.
#[must_use]
pub fn default_limits() -> LinkLimits {
    link_limits(MemoryBudget::of_node(1).total_bytes() as u64)
}

/// Returns the limits under which a link fits a node with this much memory, where 0 means unknown.
#[must_use]
pub const fn node_limits(memory_bytes: u64) -> LinkLimits {
    link_limits(match memory_bytes {
        0 => UNKNOWN_NODE_BYTES,
        bytes => bytes,
    })
}

/// Checks that this model's proofs can be continued, and returns its decoder.
///
/// # Errors
/// [`RequestError::NotContinuable`] with what to do instead.
pub fn require_continuable(model: &Registered) -> Result<&Int16Model, RequestError> {
    check_model(model).map_err(not_continuable)
}

fn not_continuable(error: VerifyError) -> RequestError {
    RequestError::NotContinuable(match error {
        VerifyError::Input(reason) => reason,
        error => error.to_string(),
    })
}

/// An answer that is cut into links.
pub struct Chain<'a> {
    model: &'a Registered,
    model_id: Digest,
    answer: &'a Answer,
    parent: Option<&'a Checkpoint>,
    /// The rows of each link. There is at least one.
    links: Vec<Range<usize>>,
}

impl<'a> Chain<'a> {
    /// Cuts an answer. The first link starts after the longest prefix of the prompt that `parent` can pass on,
    /// which may be empty.
    ///
    /// # Errors
    /// [`RequestError::NotContinuable`] if the model's proofs cannot be continued, or the limits allow
    /// only links so short that there would be too many.
    pub fn plan(
        model: &'a Registered,
        answer: &'a Answer,
        parent: Option<&'a Checkpoint>,
        limits: LinkLimits,
    ) -> Result<Self, RequestError> {
        let inherited = parent.map_or(0, |parent| parent.inheritable(answer.prompt()));
        let link_model = LinkModel::new(model).map_err(not_continuable)?;
        let links = plan_links(link_model, answer, inherited, limits);
        if links.len() > MAX_LINKS {
            return Err(RequestError::NotContinuable(format!(
                "the text needs {} links, and one proof holds {MAX_LINKS}: raise --link-tokens",
                links.len()
            )));
        }
        Ok(Self {
            model,
            model_id: model.id(),
            answer,
            parent,
            links,
        })
    }

    /// Returns the rows of each link.
    #[must_use]
    pub fn links(&self) -> &[Range<usize>] {
        &self.links
    }

    /// Returns the number of rows whose keys and values come from the parent.
    #[must_use]
    pub fn inherited_rows(&self) -> usize {
        self.links.first().map_or(0, |rows| rows.start)
    }

    /// Proves the links with a prover that has loaded the model, from the parent's state. Progress counts
    /// the steps of all links together.
    ///
    /// # Errors
    /// [`Error::Prove`] if the answer is not the model's or proving fails, and [`Error::FaultyProof`] if
    /// the proof is invalid, or states something else.
    pub fn prove_in_process(
        &self,
        prover: &dyn Prover,
        parent: Option<&TextState>,
        progress: &Progress<'_>,
    ) -> Result<(VerifiedChain, TextState), Error> {
        let stopwatch = Stopwatch::start();
        let segments = |rows: &Range<usize>| {
            let (input, _) = self.answer.link(rows.clone());
            self.model.segments(&input).count()
        };
        // Each segment is committed, and then proved.
        let steps = 2 * self.links.iter().map(segments).sum::<usize>();
        let done = AtomicUsize::new(0);
        let chain = prover.prove_chain(self.answer, parent, &self.links, &|phase, _, _| {
            progress(phase, done.fetch_add(1, Ordering::Relaxed) + 1, steps);
        })?;
        let (proved, checkpoint) = stopwatch.verify(chain.proof, chain.phases, |proof| {
            let checkpoint = self.check(proof)?;
            let is_of_state = checkpoint.id() == chain.state.checkpoint().id();
            (is_of_state.then_some(checkpoint)).ok_or(ProofFault::OtherInput)
        })?;
        Ok((VerifiedChain { proved, checkpoint }, chain.state))
    }

    /// Proves the links in turn, each as a job that `run` takes with the link's index, and joins their
    /// results. If the nodes lack a parent's states, the link is submitted again so that they restore them.
    /// Pass the result to [`Self::accept`].
    ///
    /// # Errors
    /// The first other error of `run`.
    pub fn run_jobs<E: Display>(
        &self,
        mut run: impl FnMut(usize, &GroupJobSpec) -> Result<JobResult, E>,
    ) -> Result<JobResult, E> {
        let mut whole = JobResult {
            job: [0; 32],
            proof: Vec::new(),
            phases: Vec::new(),
            peak_memory_bytes: 0,
            nodes: Vec::new(),
        };
        let mut parent = self.parent.cloned();
        for (index, rows) in self.links.iter().enumerate() {
            let job =
                GroupJobSpec::of_link(self.model_id, self.answer, rows.clone(), parent.as_ref());
            let link = match run(index, &job) {
                Err(error) if is_state_missing(&error.to_string()) => {
                    tracing::info!(
                        link = index,
                        "the nodes restore the earlier keys and values"
                    );
                    run(index, &job.restoring())?
                }
                outcome => outcome?,
            };
            let header = LinkHeader::read(&mut Reader::new(&link.proof));
            append(&mut whole, link);
            // Verifying rejects a link without a header, and gives the reason.
            let Ok(header) = header else { break };
            parent = Some(header.claimed_checkpoint(self.model.descriptor.is_hybrid()));
        }
        Ok(whole)
    }

    /// Accepts a cluster's result only if its proof verifies and is for this answer.
    ///
    /// # Errors
    /// [`Error::Cluster`] otherwise.
    pub fn accept(&self, result: JobResult) -> Result<VerifiedChain, Error> {
        Ok(VerifiedChain {
            checkpoint: (self.check(&result.proof)).map_err(ClusterError::FaultyProof)?,
            proved: result.into(),
        })
    }

    /// Verifies a continued proof, and compares it with the answer. Returns the verdict's checkpoint.
    fn check(&self, proof: &[u8]) -> Result<Checkpoint, ProofFault> {
        let Self { model, answer, .. } = *self;
        let options =
            (self.parent.into_iter()).fold(own_proof_options(), VerifyOptions::checkpoint);
        let verdict = verifier::verify(model, proof, &options)?;
        let scores = CompletionScore::of_answer(&model.descriptor, answer).ok();
        let sequences = [answer.sequence()];
        let is_for_answer =
            is_for_statement(&self.model_id, &verdict, answer.ids(), &sequences, scores);
        let checkpoint = verdict.checkpoint().filter(|_| is_for_answer);
        checkpoint.cloned().ok_or(ProofFault::OtherInput)
    }
}

/// A continued proof that has been verified.
#[non_exhaustive]
pub struct VerifiedChain {
    /// The bytes of all links, and their cost.
    pub proved: ProofWithCost,
    /// The verdict's checkpoint. Unlike a prover's, it has a security level, so store this one.
    pub checkpoint: Checkpoint,
}

/// Adds the result of the next link's job. The whole takes that job's id.
fn append(whole: &mut JobResult, link: JobResult) {
    whole.job = link.job;
    whole.proof.extend(link.proof);
    whole.peak_memory_bytes = whole.peak_memory_bytes.max(link.peak_memory_bytes);
    if link.nodes.len() > whole.nodes.len() {
        whole.nodes = link.nodes;
    }
    for phase in link.phases {
        let is_same = |sum: &&mut Phase| sum.name == phase.name;
        match whole.phases.iter_mut().find(is_same) {
            Some(sum) => {
                sum.wall_s += phase.wall_s;
                sum.core_s += phase.core_s;
            }
            None => whole.phases.push(phase),
        }
    }
}
