//! Has a coordinator's nodes compress and wrap the proofs that it submits.

use obelysk_gates::compressed::{Statement, WrappedProof};
use obelysk_net::identity::Id;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::compression;
use obelysk_runtime::host::LogHost;
use obelysk_runtime::models::home::HomeFolder;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_sdk::{CompressOptions, Error};
use obelysk_starknet::ChainError;
use obelysk_starknet::submit::ChainModel;
use obelysk_starknet::submit::compressed::estimate_gas;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, Weak};
use tokio::sync::{Mutex, Semaphore, oneshot};

/// The proof that is being sent, and those that are prepared behind it.
const MAX_AT_ONCE: usize = 4;

/// Returns the L2 gas of submitting a job's proof, or the reason why that is impossible.
pub(super) fn forecast_gas(model: &Registered, spec: &JobSpec) -> Result<u64, String> {
    let mut input = spec.input();
    if !model.descriptor.generates() {
        input.output.resize(model.descriptor.width() as usize, 0);
    }
    let statement =
        Statement::blank(model, &input, spec.mode).map_err(|error| error.to_string())?;
    estimate_gas(statement.header()).map_err(|error| error.to_string())
}

/// Reads the statement of a job's proof.
pub(super) fn statement(proof: &[u8]) -> Result<Statement, ChainError> {
    let header = Header::read(&mut Reader::new(proof));
    Ok(Statement::of(&header.map_err(|error| {
        ChainError::NotReady(error.to_string())
    })?))
}

type Turns = BTreeMap<Option<[u8; 32]>, Weak<Mutex<()>>>;

pub(super) struct Compressor {
    options: CompressOptions,
    home: PathBuf,
    /// Held while a job's proof is compressed, so that its delivery waits for its preparation.
    turns: std::sync::Mutex<Turns>,
    /// The work outlives a cancelled delivery, and must not pile up.
    permits: Arc<Semaphore>,
}

impl Compressor {
    pub(crate) fn new(options: CompressOptions, home: &Path) -> Self {
        Self {
            options,
            home: home.to_owned(),
            turns: std::sync::Mutex::default(),
            permits: Arc::new(Semaphore::new(MAX_AT_ONCE)),
        }
    }

    fn turn(&self, job: Option<[u8; 32]>) -> Arc<Mutex<()>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&job).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(job, Arc::downgrade(&turn));
        turn
    }

    /// Returns a proof's wrap, which is billed to the owner of `job`. The error is final only if the proof is at
    /// fault.
    pub(crate) async fn wrap(
        &self,
        job: Option<[u8; 32]>,
        model: Arc<Registered>,
        proof: Arc<Vec<u8>>,
    ) -> Result<WrappedProof, ChainError> {
        let turn = self.turn(job).lock_owned().await;
        let options = self.options.clone().on_behalf_of(job.map(Id));
        self.run(move |home| {
            let _turn = turn;
            compression::wrap(&LogHost, home, &model, &proof, &options)
        })
        .await
    }

    /// Returns whether a proof's wrap is cached.
    pub(super) fn is_wrapped(&self, proof: &[u8]) -> bool {
        HomeFolder::find(Some(self.home.clone()))
            .is_ok_and(|home| compression::is_wrapped(&home, proof))
    }

    /// Returns the values under which the contract records a proof, without compressing it.
    pub(super) async fn key_and_claim(
        &self,
        model: Arc<Registered>,
        proof: &[u8],
    ) -> Result<ChainModel, ChainError> {
        let statement = statement(proof)?;
        self.run(move |home| {
            let key = compression::key(&LogHost, Some(home), &model, &statement)?;
            Ok(ChainModel::compressed(&statement, key))
        })
        .await
    }

    /// Like [`Self::key_and_claim`], but only if the key need not be derived.
    pub(super) fn cached_key_and_claim(
        &self,
        model: &Registered,
        proof: &[u8],
    ) -> Option<ChainModel> {
        let home = HomeFolder::find(Some(self.home.clone())).ok()?;
        let statement = statement(proof).ok()?;
        let key = compression::cached_key(Some(&home), model, &statement).ok()??;
        Some(ChainModel::compressed(&statement, key))
    }

    /// Runs long work on a thread of its own.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&HomeFolder) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, ChainError> {
        let permit = self.permits.clone().acquire_owned().await;
        let home = self.home.clone();
        let (sender, outcome) = oneshot::channel();
        let work = move || {
            let result = HomeFolder::find(Some(home)).and_then(|home| work(&home));
            drop(permit);
            // The receiver is gone if this coordinator has stopped leading.
            let _ = sender.send(result);
        };
        let failed = |reason: String| {
            ChainError::Input(format!("the proof is not compressed yet: {reason}"))
        };
        // At shutdown the process would wait for the runtime's blocking threads.
        let thread = std::thread::Builder::new().name("compress".to_owned());
        thread
            .spawn(work)
            .map_err(|error| failed(error.to_string()))?;
        match outcome
            .await
            .map_err(|_| failed("internal error; report this".to_owned()))?
        {
            Ok(result) => Ok(result),
            Err(error @ (Error::Rejected(_) | Error::NotCompressible(_))) => {
                Err(ChainError::NotReady(error.to_string()))
            }
            Err(error) => Err(failed(error.to_string())),
        }
    }
}
