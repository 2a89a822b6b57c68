//! Validates each result that a node delivers to the coordinator, derives a job's challenge, and
//! assembles its proof. It needs model registrations but no weights.
//!
//! [`ProofChecker`] holds the models. Start reading at `groups`, which checks one job.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.

mod error;
mod groups;
mod job;
mod memory;
mod models;
mod permit;
mod suites;
mod ungrouped;

pub use suites::SuiteChecker;

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use obelysk_model::bounded_cache::BoundedCache;
use obelysk_net::engine::CheckError;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::continued::check_model;
use obelysk_protocol::verifier::groups::VerifiedGroup;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::text::TextOpening;
use obelysk_protocol::verifier::{VerifierCache, VerifyError};
use obelysk_runtime::proving::job_bytes::{Challenge, JobSpec};
use obelysk_runtime::proving::statement::OpenJob;
use obelysk_shard::job::Backend;
use obelysk_shard::local::draw_seed;

use error::{results_error, spec_error};
use job::{Job, cache_key};

/// Number of cached statements: one per running job of a busy coordinator. Each is an `OpenJob`,
/// which is a job's statement together with its seed.
const MAX_CACHED_STATEMENTS: usize = 8;
/// Number of remembered verdicts on pieces: 64 groups for each job of a busy coordinator.
const MAX_VERIFIED_PIECES: usize = 4096;

/// Checks jobs for a set of registered models.
pub struct ProofChecker<S: HashSuite, B: Backend> {
    backend: B,
    models: RwLock<BTreeMap<Digest, Arc<Registered>>>,
    /// Id of the calibration model, which is used only for calibration trials.
    calibration_model: Option<Digest>,
    statements: BoundedCache<OpenJob>,
    verified_pieces: BoundedCache<VerifiedGroup>,
    /// The pieces that a follower has verified for this coordinator.
    confirmed_pieces: BoundedCache<()>,
    verifier_cache: VerifierCache,
    suite: PhantomData<fn() -> S>,
}

impl<S: HashSuite, B: Backend> ProofChecker<S, B> {
    /// Creates a checker for the given models.
    #[must_use]
    pub fn new(backend: B, models: impl IntoIterator<Item = Registered>) -> Self {
        let models = RwLock::new(
            models
                .into_iter()
                .map(|registered| (registered.model_id::<S>(), Arc::new(registered)))
                .collect(),
        );
        Self {
            backend,
            models,
            calibration_model: None,
            statements: BoundedCache::new(MAX_CACHED_STATEMENTS),
            verified_pieces: BoundedCache::new(MAX_VERIFIED_PIECES),
            confirmed_pieces: BoundedCache::new(MAX_VERIFIED_PIECES),
            verifier_cache: VerifierCache::default(),
            suite: PhantomData,
        }
    }

    /// Sets the model used to calibrate new nodes. See [`obelysk_node::calibration`].
    #[must_use]
    pub fn with_trial(mut self, model: Registered) -> Self {
        let id = model.model_id::<S>();
        self.models
            .get_mut()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(id, Arc::new(model));
        self.calibration_model = Some(id);
        self
    }

    fn models(&self) -> RwLockReadGuard<'_, BTreeMap<Digest, Arc<Registered>>> {
        self.models.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn decode_job(&self, spec: &[u8]) -> Result<Job, CheckError> {
        let spec = JobSpec::decode(spec).or_else(spec_error)?;
        let registered = self.models().get(&spec.model).cloned();
        match registered {
            Some(model) => {
                if spec.link.is_some() {
                    check_model(&model).or_else(spec_error)?;
                }
                Ok(Job { model, spec })
            }
            None => spec_error(format!(
                "model {} is not registered at this coordinator; push it with `obelysk model \
                 push`, or register it on every coordinator",
                hex::encode(spec.model)
            )),
        }
    }

    /// Fails for a job that is only for calibration trials, so that clients cannot submit it.
    fn refuse_calibration(&self, job: &Job) -> Result<(), CheckError> {
        if self.calibration_model == Some(job.spec.model) {
            return spec_error("the calibration model takes no jobs");
        }
        Ok(())
    }

    /// Draws a job's challenge. Its seed is a hash of the statement and of all `roots`, so no node
    /// can choose its values after it has seen the points at which they are checked.
    fn draw_challenge(
        &self,
        job: &Job,
        mut roots: Vec<Digest>,
        output: Vec<i64>,
        state_roots: Vec<Digest>,
    ) -> Result<Challenge, CheckError> {
        roots.extend(job.spec.text().map(TextOpening::root));
        let statement = job.spec.statement::<S>(&job.model, &output, &state_roots);
        let statement = statement.map_err(results_error)?;
        let (_, seed_nonce) = draw_seed::<S, B>(&self.backend, &job.model, &statement, &roots);
        Ok(Challenge {
            output,
            roots,
            seed_nonce,
            state_roots,
        })
    }

    /// Returns the statement and seed for a challenge that this checker derived.
    fn open_job(&self, job: &Job, challenge: &Challenge) -> Result<Arc<OpenJob>, VerifyError> {
        let key = cache_key(job, &[&challenge.encode()]);
        self.statements.get_or_compute(key, || {
            let mut open_job = job.spec.open::<S>(&job.model, challenge)?;
            open_job.statement = open_job.statement.with_cache(Some(&self.verifier_cache));
            Ok((open_job, 1))
        })
    }
}
