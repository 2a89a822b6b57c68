//! Plans a continued proof: what it inherits from its parent, and how the rest is cut into links, each of
//! which is one statement.

use crate::error::{Error, RequestError};
use crate::machine::MemoryBudget;
use crate::models::model_folder::ModelFolder;
use obelysk_model::cuts::{LinkModel, plan_links};
use obelysk_model::validate::internal::link_limits;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::verifier::continued::{MAX_LINKS, check_model};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{Checkpoint, VerifyError};
use std::ops::Range;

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

/// An option that cannot be combined with a continued proof.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum Conflict {
    /// A job that outlives its client.
    #[error(
        "each link of a continued proof is a job that its client submits: remove --detach, or prove \
         the whole text without --continue and --continuable"
    )]
    Detach,
    /// Several sequences.
    #[error(
        "a continued proof has one prompt and its answer: give --prompt or --ids instead of \
         --batch, or remove --continue and --continuable"
    )]
    Batch,
    /// A hidden prompt or completion.
    #[error(
        "a continued proof shows its whole text: remove --hide, or prove the whole text without \
         --continue and --continuable"
    )]
    HiddenText,
    /// A proof for a contract.
    #[error(
        "a contract cannot verify continued proofs: remove --for, or prove the whole text without \
         --continue and --continuable"
    )]
    Contract,
    /// Another mode than the default.
    #[error("a continued proof has only the default mode: remove --mode")]
    Opening,
}

impl From<Conflict> for Error {
    fn from(conflict: Conflict) -> Self {
        RequestError::NotContinuable(conflict.to_string()).into()
    }
}

/// Checks that a proof of this model can be continued, and can start from `parent`.
///
/// # Errors
/// [`RequestError::NotContinuable`].
pub fn check(model: &ModelFolder, parent: Option<&Checkpoint>) -> Result<(), RequestError> {
    require_continuable(&model.registered)?;
    match parent.map(Checkpoint::model_id) {
        Some(id) if *id != model.id => Err(RequestError::NotContinuable(format!(
            "the earlier proof is of model {}: give that model, or start again with --continuable",
            hex::encode(id)
        ))),
        _ => Ok(()),
    }
}

/// The checkpoint of a continued proof, and the numbers of rows that it inherited and proved.
#[derive(Clone, Debug)]
pub struct ChainSummary {
    /// The checkpoint from which a later proof can start. It is the verdict's, so it has a security level.
    pub checkpoint: Checkpoint,
    /// The rows whose keys and values came from the parent.
    pub inherited_tokens: usize,
    /// The rows that were proved.
    pub new_tokens: usize,
    /// The number of links.
    pub links: usize,
    /// The reason why nothing was inherited, if nothing was.
    pub why_not_inherited: Option<&'static str>,
}

/// An answer that is proved in links.
#[derive(Clone)]
pub struct Chain {
    answer: Answer,
    /// The parent, unless nothing is inherited from it.
    parent: Option<Checkpoint>,
    why_not_inherited: Option<&'static str>,
    max_link_rows: Option<usize>,
}

impl Chain {
    pub(super) fn new(
        model: &ModelFolder,
        answer: Answer,
        parent: Option<&Checkpoint>,
        max_link_rows: Option<usize>,
    ) -> Result<Self, RequestError> {
        check(model, parent)?;
        let prompt = answer.prompt();
        let why_not_inherited = match parent.map(|parent| parent.inheritable(prompt)) {
            None => Some("this is a first step"),
            Some(0) if prompt.len() == 1 => {
                Some("the prompt has one token, which is always proved")
            }
            Some(0) if model.registered.descriptor.is_hybrid() => Some(
                "a hybrid model continues only from two multiples of 64 tokens, near the ends of \
                 the earlier prompt and answer, and this prompt can use neither",
            ),
            Some(0) => Some("the prompt and the earlier text differ in their first token"),
            Some(_) => None,
        };
        Ok(Self {
            answer,
            parent: parent.filter(|_| why_not_inherited.is_none()).cloned(),
            why_not_inherited,
            max_link_rows,
        })
    }

    pub(super) const fn answer(&self) -> &Answer {
        &self.answer
    }

    pub(super) const fn parent(&self) -> Option<&Checkpoint> {
        self.parent.as_ref()
    }

    /// Returns the rows of each link, of which there is at least one. The first starts after the longest
    /// prefix of the prompt that the parent can pass on.
    ///
    /// # Errors
    /// [`RequestError::NotContinuable`] if the limits allow only links so short that there would be too many.
    pub(super) fn cut(
        &self,
        model: &Registered,
        mut limits: LinkLimits,
    ) -> Result<Vec<Range<usize>>, RequestError> {
        limits.max_rows = self.max_link_rows.unwrap_or(limits.max_rows);
        let prompt = self.answer.prompt();
        let inherited = self.parent().map_or(0, |parent| parent.inheritable(prompt));
        let link_model = LinkModel::new(model).map_err(not_continuable)?;
        let links = plan_links(link_model, &self.answer, inherited, limits);
        if links.len() > MAX_LINKS {
            return Err(RequestError::NotContinuable(format!(
                "the text needs {} links, and one proof holds {MAX_LINKS}: raise --link-tokens",
                links.len()
            )));
        }
        Ok(links)
    }

    pub(super) fn summarize(&self, links: &[Range<usize>], checkpoint: Checkpoint) -> ChainSummary {
        let inherited_tokens = links.first().map_or(0, |rows| rows.start);
        ChainSummary {
            checkpoint,
            inherited_tokens,
            new_tokens: self.answer.rows() - inherited_tokens,
            links: links.len(),
            why_not_inherited: self.why_not_inherited,
        }
    }
}
