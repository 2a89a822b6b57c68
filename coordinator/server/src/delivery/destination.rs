//! Defines the interface to a recipient of finished proofs.

use std::pin::Pin;
use std::sync::Arc;

use super::checkpoints::Checkpoints;

/// The outcome of sending a proof.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Delivery {
    /// The proof was delivered. The text is the destination's message for the job's log.
    Done(String),
    /// Delivery failed for this reason and will be retried.
    Later(String),
    /// Delivery failed permanently for this reason.
    Never(String),
}

/// A recipient of finished proofs.
pub trait Destination: Send + Sync + 'static {
    /// Returns a one-line name. When the name changes, only proofs finished from then on are sent.
    fn name(&self) -> String;

    /// Returns whether this destination accepts proofs of this model.
    fn takes(&self, model: &[u8; 32]) -> bool;

    /// Offers the registration of a published model that the destination does not accept yet. After
    /// a success, [`Destination::takes`] accepts the model. May block.
    ///
    /// # Errors
    /// The reason why the model's proofs are not sent, for the logs of its jobs.
    fn add_model(&self, _model: &[u8; 32], _registration: &[u8]) -> Result<(), String> {
        Err(format!("{} does not accept this model", self.name()))
    }

    /// Returns whether the operator has agreed to pay for the proofs of published models. Only a cluster
    /// whose stored record of deliveries excludes them asks, and it records the agreement.
    fn confirms_published(&self) -> bool {
        false
    }

    /// Sends a proof. This must be idempotent and safe to cancel: the future may be dropped at any
    /// point, and this or another coordinator may send the same proof again, even after a success.
    fn send(
        &self,
        model: [u8; 32],
        proof: Arc<Vec<u8>>,
    ) -> Pin<Box<dyn Future<Output = Delivery> + Send + '_>>;

    /// Like [`Destination::send`], for a destination that passes state on to the next attempt.
    fn resume(
        &self,
        model: [u8; 32],
        proof: Arc<Vec<u8>>,
        _checkpoints: Checkpoints,
    ) -> Pin<Box<dyn Future<Output = Delivery> + Send + '_>> {
        self.send(model, proof)
    }

    /// Returns whether [`Destination::prepare`] does anything for this model's proofs.
    fn prepares(&self, _model: &[u8; 32]) -> bool {
        false
    }

    /// Does the work that precedes sending a job's proof, while earlier proofs are being sent. A failure is
    /// met again when it is the proof's turn.
    fn prepare(
        &self,
        _job: [u8; 32],
        _model: [u8; 32],
        _proof: Arc<Vec<u8>>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(std::future::ready(()))
    }

    /// Checks the specification of a job of an accepted model, and describes the cost of sending
    /// its proof if that is known. May block.
    ///
    /// # Errors
    /// The reason why the proof could never be sent.
    fn check(&self, _model: &[u8; 32], _spec: &[u8]) -> Result<Option<String>, String> {
        Ok(None)
    }
}
