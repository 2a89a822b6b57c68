//! Makes continued proofs in this process: cuts an answer into links, proves them, and checks the
//! chain against the answer before it is returned.

use super::local_prover::Prover;
use super::prove::{ProofWithCost, Stopwatch, is_for_statement, own_proof_options};
use crate::error::{Error, ProofFault, RequestError};
use crate::machine::MemoryBudget;
use crate::models::model_folder::ModelFolder;
use obelysk_model::cuts::plan_links;
use obelysk_model::validate::internal::link_limits;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::verifier::continued::{MAX_LINKS, check_model};
use obelysk_protocol::verifier::{self, Checkpoint, CompletionScore, VerifyError, VerifyOptions};
use obelysk_shard::local::Progress;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

pub use obelysk_model::cuts::LinkLimits;
pub use obelysk_protocol::circuit::continued::Answer;
pub use obelysk_shard::continued::TextState;

/// A verified continued proof.
#[non_exhaustive]
pub struct ProvedAnswer {
    /// The bytes of all links, and their cost.
    pub proved: ProofWithCost,
    /// What a prover needs in order to continue this proof.
    pub state: TextState,
    /// The verdict's checkpoint. It has the id of the state's, and also a security level, so store
    /// this one.
    pub checkpoint: Checkpoint,
    /// The rows whose keys and values came from the parent.
    pub inherited_tokens: usize,
    /// The rows that were proved. The last token of a text has no row.
    pub new_tokens: usize,
    /// The number of links.
    pub links: usize,
}

/// Returns the limits under which a link fits the memory of this process.
#[must_use]
pub fn default_limits() -> LinkLimits {
    link_limits(MemoryBudget::of_node(1).total_bytes() as u64)
}

/// Checks that this model's proofs can be continued, and returns its decoder.
///
/// # Errors
/// [`RequestError::NotContinuable`] with what to do instead.
pub fn require_continuable(model: &ModelFolder) -> Result<&Int16Model, RequestError> {
    check_model(&(&model.registered).into()).map_err(|error| {
        RequestError::NotContinuable(match error {
            VerifyError::Input(reason) => reason,
            error => error.to_string(),
        })
    })
}

/// Returns the rows of each link of an answer's proof. The first starts after all that can be
/// inherited from `parent`.
///
/// # Errors
/// [`RequestError::NotContinuable`] if the model's proofs cannot be continued, or the limits allow
/// only links so short that there would be too many.
pub fn plan(
    model: &ModelFolder,
    answer: &Answer,
    parent: Option<&Checkpoint>,
    limits: LinkLimits,
) -> Result<Vec<Range<usize>>, RequestError> {
    let inherited = parent.map_or(0, |parent| answer.inheritable(parent.ids()));
    let links = plan_links(require_continuable(model)?, answer, inherited, limits);
    if links.len() > MAX_LINKS {
        return Err(RequestError::NotContinuable(format!(
            "the text needs {} links, and one proof holds {MAX_LINKS}: raise --link-tokens",
            links.len()
        )));
    }
    Ok(links)
}

/// Proves an answer with a prover that has loaded `model`, and verifies the result. It inherits the
/// longest prefix that `parent` shares with the prompt, which may be empty. Progress counts the steps
/// of all links together.
///
/// # Errors
/// As [`plan`]; [`Error::Prove`] if the answer is not the model's or proving fails; and
/// [`Error::FaultyProof`] if the proof is invalid, or states something else.
pub fn prove_answer(
    prover: &dyn Prover,
    model: &ModelFolder,
    answer: &Answer,
    parent: Option<&TextState>,
    limits: LinkLimits,
    progress: &Progress<'_>,
) -> Result<ProvedAnswer, Error> {
    let stopwatch = Stopwatch::start();
    let parent_checkpoint = parent.map(TextState::checkpoint);
    let links = plan(model, answer, parent_checkpoint, limits)?;
    let segments = |rows: &Range<usize>| {
        let (input, _) = answer.link(rows.clone());
        model.registered.segments(&input).count()
    };
    // Each segment is committed, and then proved.
    let steps = 2 * links.iter().map(segments).sum::<usize>();
    let done = AtomicUsize::new(0);
    let chain = prover.prove_chain(answer, parent, &links, &|phase, _, _| {
        progress(phase, done.fetch_add(1, Ordering::Relaxed) + 1, steps);
    })?;
    let (proved, checkpoint) = stopwatch.verify(chain.proof, chain.phases, |proof| {
        check_chain(model, answer, parent_checkpoint, &chain.state, proof)
    })?;
    let inherited_tokens = links.first().map_or(0, |rows| rows.start);
    Ok(ProvedAnswer {
        proved,
        state: chain.state,
        checkpoint,
        inherited_tokens,
        new_tokens: answer.rows() - inherited_tokens,
        links: links.len(),
    })
}

/// Verifies a continued proof, and compares it with its answer and with the prover's state. Returns
/// the verdict's checkpoint.
fn check_chain(
    model: &ModelFolder,
    answer: &Answer,
    parent: Option<&Checkpoint>,
    state: &TextState,
    proof: &[u8],
) -> Result<Checkpoint, ProofFault> {
    let options = (parent.into_iter()).fold(own_proof_options(), VerifyOptions::checkpoint);
    let verdict = verifier::verify(&model.registered, proof, &options)?;
    let scores = CompletionScore::of_answer(&model.registered.descriptor, answer).ok();
    let is_for_answer =
        is_for_statement(model, &verdict, answer.ids(), &[answer.sequence()], scores);
    let checkpoint = verdict.checkpoint();
    let checkpoint = checkpoint.filter(|it| is_for_answer && it.id() == state.checkpoint().id());
    checkpoint.cloned().ok_or(ProofFault::OtherInput)
}
