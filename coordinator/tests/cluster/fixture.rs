//! A registered model for tests with the real prover, and an engine that they can tamper with.

use std::sync::Arc;

use crate::loopback::{Outcome, admissions, config, prove_on};
use obelysk_coordinator::{Coordinator, CoordinatorConfig, CoordinatorState, Handle, SuiteChecker};
use obelysk_net::engine::{Engine, WorkRequest};
use obelysk_node::SuiteEngine;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_runtime::NodeBackend;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_shard::local;
use tempfile::TempDir;

/// More queries replace grinding, which would dominate the time of these small proofs.
pub const SECURITY: SecurityParams = SecurityParams {
    queries: 150,
    g_seed: 0,
    g_fold: 0,
    g_query: 0,
    ..SecurityParams::standard(1)
}
.joint();

/// A registered model, a job specification, and the proof that a single process
/// produces for it.
pub struct Fixture {
    pub folder: ModelFolder,
    pub spec: JobSpec,
    pub local_proof: Vec<u8>,
    pub _dir: TempDir,
}

/// Returns the proof that a single process produces.
pub fn prove_locally<S: HashSuite>(folder: &ModelFolder, spec: &JobSpec, mode: Mode) -> Vec<u8> {
    let backend = NodeBackend::default();
    let loaded = folder.load::<S, NodeBackend>().expect("loads");
    local::prove_with_mode(&backend, &loaded, &spec.input(), mode, &|_, _, _| ())
        .expect("proved")
        .0
        .write()
}

impl Fixture {
    pub fn engine(&self) -> SuiteEngine {
        SuiteEngine::on_cpu([self.folder.clone()])
    }

    pub fn checker(&self) -> SuiteChecker {
        SuiteChecker::new([self.folder.registered.clone()])
    }

    pub async fn start(&self) -> Handle {
        self.start_with(CoordinatorState::in_memory()).await
    }

    /// Starts a coordinator whose leases are long enough for a machine that is busy with other
    /// tests.
    pub async fn start_with(&self, state: CoordinatorState) -> Handle {
        let config = CoordinatorConfig {
            lease_ms: 60_000,
            wait_deadline_ms: 60_000,
            ..config()
        };
        Coordinator::start_with(config, admissions(), Arc::new(self.checker()), None, state)
            .await
            .expect("starts")
    }

    pub async fn assert_matches_local_proof(
        &self,
        handle: &Handle,
    ) -> Vec<obelysk_coordinator::Progress> {
        let (result, events) = prove_on(handle, self.spec.encode(), self.spec.model).await;
        assert!(
            result.expect("proved").proof == self.local_proof,
            "the proof differs from the single-process proof"
        );
        events
    }
}

/// An engine whose items pass through a function, which also has an honest engine.
pub struct Intercepted<F> {
    pub honest: SuiteEngine,
    pub intercept: F,
}

impl<F> Engine for Intercepted<F>
where
    F: Fn(&SuiteEngine, &WorkRequest, &[Vec<u8>]) -> Outcome + Send + Sync + 'static,
{
    fn models(&self) -> Vec<[u8; 32]> {
        self.honest.models()
    }

    fn run(&self, request: &WorkRequest, inputs: &[Vec<u8>], _: &dyn Fn(u32)) -> Outcome {
        (self.intercept)(&self.honest, request, inputs)
    }
}
