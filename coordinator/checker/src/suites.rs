//! A [`Checker`] for models of every hash suite. Each job is dispatched by the suite of its model's
//! registration.

use super::ProofChecker;
use obelysk_net::engine::{CheckError, Checker, GroupChecker, Trial};
use obelysk_net::service::task_jobs::CompressionPlan;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Blake2s, HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::NodeBackend;
use std::sync::Arc;

/// Combines one [`ProofChecker`] per hash suite.
pub struct SuiteChecker {
    blake2s: ProofChecker<Blake2s, NodeBackend>,
    poseidon252: ProofChecker<Poseidon252, NodeBackend>,
}

impl SuiteChecker {
    /// Creates a checker for the given models.
    #[must_use]
    pub fn new(models: impl IntoIterator<Item = Registered>) -> Self {
        let (poseidon_models, blake2s_models): (Vec<_>, Vec<_>) = models
            .into_iter()
            .partition(|model| model.suite() == Poseidon252::ID);
        let blake2s_backend = NodeBackend::default();
        let poseidon_backend = NodeBackend::default();
        Self {
            blake2s: ProofChecker::new(blake2s_backend, blake2s_models),
            poseidon252: ProofChecker::new(poseidon_backend, poseidon_models),
        }
    }

    /// Sets the model used to calibrate new nodes. See [`obelysk_node::calibration`].
    #[must_use]
    pub fn with_trial(self, model: Registered) -> Self {
        Self {
            blake2s: self.blake2s.with_trial(model),
            ..self
        }
    }

    fn checker_for(&self, spec: &[u8]) -> &dyn Checker {
        if self.poseidon252.decode_job(spec).is_ok() {
            &self.poseidon252
        } else {
            &self.blake2s
        }
    }
}

impl Checker for SuiteChecker {
    fn plan_compression(&self, spec: &[u8]) -> Result<CompressionPlan, String> {
        obelysk_runtime::compression::plan::plan(spec)
    }

    fn job(&self, spec: &[u8]) -> Result<Box<dyn GroupChecker + '_>, CheckError> {
        self.checker_for(spec).job(spec)
    }

    /// Returns whether the model is unknown.
    fn lacks(&self, model: &[u8; 32]) -> bool {
        self.blake2s.lacks(model) && self.poseidon252.lacks(model)
    }

    /// Adds a model's registration, and returns whether either suite accepted it.
    fn learn(&self, model: &[u8; 32], registration: &[u8]) -> bool {
        self.blake2s.learn(model, registration) || self.poseidon252.learn(model, registration)
    }

    fn registration(&self, model: &[u8; 32]) -> Option<Arc<Registered>> {
        self.blake2s
            .registration(model)
            .or_else(|| self.poseidon252.registration(model))
    }

    fn public_input(&self, model: &[u8; 32], spec: &[u8]) -> Option<PublicInput> {
        self.checker_for(spec).public_input(model, spec)
    }

    fn ticket(&self, spec: &[u8]) -> Option<[u8; 32]> {
        self.checker_for(spec).ticket(spec)
    }

    /// Returns whether the model's job specifications may contain more than one node is allowed to
    /// see.
    fn divides(&self, model: &[u8; 32]) -> bool {
        self.blake2s.divides(model) && self.poseidon252.divides(model)
    }

    /// Returns a job for calibrating a new node.
    fn trial(&self, number: u64) -> Option<Trial> {
        self.blake2s.trial(number)
    }
}
