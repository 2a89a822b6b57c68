//! A [`Checker`] for models of every hash suite. Each job is dispatched by the suite of its model's
//! registration.

use super::ProofChecker;
use obelysk_node::NodeBackend;
use obelysk_node::engine::{
    CheckError, Checker, GroupChecker, JoinOutcome, LoadPart, Pieces, Trial, Verdict, WorkKind,
};
use obelysk_node::service::task_jobs::CompressionPlan;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Blake2s, HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::wire::BlobRef;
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
        if self.poseidon252.knows(spec).is_ok() {
            &self.poseidon252
        } else {
            &self.blake2s
        }
    }
}

impl Checker for SuiteChecker {
    fn plan_compression(&self, spec: &[u8]) -> Result<CompressionPlan, String> {
        obelysk_node::plan_compression(spec)
    }

    fn groups(&self, spec: &[u8]) -> Option<Box<dyn GroupChecker + '_>> {
        self.checker_for(spec).groups(spec)
    }

    fn segments(&self, spec: &[u8]) -> Result<u32, CheckError> {
        self.checker_for(spec).segments(spec)
    }

    fn check(
        &self,
        spec: &[u8],
        kind: WorkKind,
        segment: u32,
        inputs: &[&[u8]],
        public_input: &[u8],
        output: &[u8],
    ) -> Verdict {
        self.checker_for(spec)
            .check(spec, kind, segment, inputs, public_input, output)
    }

    fn knows(&self, spec: &[u8]) -> Result<(), CheckError> {
        self.checker_for(spec).knows(spec)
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

    /// Returns the part of the specification that the segment's node receives, or `None` for all of
    /// it.
    fn share(&self, spec: &[u8], segment: u32) -> Option<Vec<u8>> {
        self.checker_for(spec).share(spec, segment)
    }

    fn challenge(&self, spec: &[u8], commits: &[&[u8]]) -> Result<Vec<u8>, CheckError> {
        self.checker_for(spec).challenge(spec, commits)
    }

    fn challenge_streamed(
        &self,
        spec: &[u8],
        count: usize,
        load: &LoadPart<'_>,
    ) -> Result<Vec<u8>, CheckError> {
        self.checker_for(spec).challenge_streamed(spec, count, load)
    }

    fn finish(&self, spec: &[u8], results: Pieces<'_>) -> Result<Vec<u8>, CheckError> {
        self.checker_for(spec).finish(spec, results)
    }

    fn join(
        &self,
        spec: &[u8],
        results: Pieces<'_>,
        step: &[u8],
        parts: &[&[u8]],
    ) -> Result<JoinOutcome, CheckError> {
        self.checker_for(spec).join(spec, results, step, parts)
    }

    fn join_loading_commits(
        &self,
        spec: &[u8],
        results: Pieces<'_>,
        step: &[u8],
        parts: &[BlobRef],
        load_part: &LoadPart<'_>,
        load_commit: &LoadPart<'_>,
    ) -> Result<JoinOutcome, CheckError> {
        self.checker_for(spec).join_loading_commits(
            spec,
            results,
            step,
            parts,
            load_part,
            load_commit,
        )
    }

    fn ignores_state_before(&self, kind: WorkKind) -> bool {
        self.blake2s.ignores_state_before(kind) && self.poseidon252.ignores_state_before(kind)
    }

    fn peak_bytes(&self, spec: &[u8]) -> Vec<u64> {
        self.checker_for(spec).peak_bytes(spec)
    }

    /// Returns a job for calibrating a new node.
    fn trial(&self, number: u64) -> Option<Trial> {
        self.blake2s.trial(number)
    }
}
