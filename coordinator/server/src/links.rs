//! Admits the jobs that prove the links of continued proofs.

use obelysk_net::engine::links::{LinkStates, STATE_MISSING};
use obelysk_net::engine::{CheckError, Checker};
use obelysk_wire::BlobRef;

use crate::accounts::Owner;
use crate::commands::{Command, ask};
use crate::config::CoordinatorError;
use crate::shared::Shared;

/// Returns the states that a job reads and leaves if it is a link, with names that only its owner has.
/// Otherwise a client could confirm a guess of another's text, by whether the cluster has its states.
pub(super) fn states_of(checker: &dyn Checker, spec: &[u8], owner: Owner) -> Option<LinkStates> {
    let states = checker.job(spec).ok()?.link()?;
    let name = |text: [u8; 32]| BlobRef::of(&[owner.share_id(), text].concat()).digest;
    Some(LinkStates {
        parent: states.parent.map(name),
        own: name(states.own),
        ..states
    })
}

impl Shared {
    /// Refuses a new link that relies on states which no available node has. Its client then submits one
    /// that restores them.
    pub(super) async fn require_states(
        &self,
        model: [u8; 32],
        link: LinkStates,
    ) -> Result<(), CoordinatorError> {
        let Some(text) = link.required() else {
            return Ok(());
        };
        let command = |reply| Command::CanContinue { model, text, reply };
        if self.ask_scheduler(command).await? {
            return Ok(());
        }
        Err(CheckError::Spec(STATE_MISSING.to_owned()).into())
    }

    /// Returns the memory to which a model's links are cut.
    pub(super) async fn link_memory(&self, model: [u8; 32]) -> Result<u64, CoordinatorError> {
        let command = |reply| Command::GetLinkMemory { model, reply };
        self.ask_scheduler(command).await
    }

    async fn ask_scheduler<T>(
        &self,
        command: impl FnOnce(tokio::sync::oneshot::Sender<T>) -> Command,
    ) -> Result<T, CoordinatorError> {
        let queue = self.scheduler_queue().await;
        let queue = queue.map_err(|error| CoordinatorError::NotLeading(error.to_string()))?;
        ask(&queue, command).await.ok_or(CoordinatorError::Stopped)
    }
}
