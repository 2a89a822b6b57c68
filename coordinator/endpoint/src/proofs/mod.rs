//! Tracks the proofs of every answer: queued, in progress, proved, failed or expired.
//!
//! An answer gets its proof id before its first token. That id names several proofs: the answer's own, a
//! continued one, and a compressed one. The server makes one of them unasked, and the others on request.
//!
//! The database has the state of them all. Any server [reads](rows) it and [adds promises](demand). The
//! holder of a model's [lease](leases) [loads](feed) those into its queue, and [commits](commit) their outcomes.

mod backlog;
mod batch;
mod chains;
mod charges;
mod clients;
mod commit;
mod compressed;
mod continued;
mod demand;
mod expiry;
mod feed;
mod files;
mod forget;
mod import;
mod leases;
mod lineage;
mod parents;
mod promises;
mod queue;
mod record;
mod rounds;
mod rows;
mod shares;
mod statement;
mod status;
mod storage;
mod stored;
mod turns;
mod worker;

pub use backlog::{Backlog, ProofQueue, ProofShape};
pub use batch::{Batch, Batching};
pub use chains::StoredChains;
pub use continued::{ContinueError, ContinuedProof};
pub(crate) use demand::Ask;
pub(crate) use forget::{begin_erasure, finish_erasures};
pub(crate) use import::{Outcome, import, import_promises};
pub(crate) use promises::{EITHER_VARIANT, promise};
pub(crate) use record::{ERASED, Record, Variant};
pub(crate) use shares::QueueShares;
pub use status::retry_failed;
pub(crate) use status::{ModelSample, Sample};
pub(crate) use storage::{Retention, URGENT_SWEEP_INTERVAL};
pub(crate) use worker::work;
pub use worker::{ProveError, Prover};

use crate::id::ProofId;
use crate::log::{DataKey, LogError, Reader};
use crate::store::Store;
use batch::QueuedAnswer;
use obelysk_gates::compressed::KeyList;
use obelysk_net::backoff::Backoff;
use obelysk_net::watch::WatchExt as _;
use obelysk_protocol::transcript::Digest;
use record::{State, StoredProof};
use rounds::Rounds;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The context to which a proof's hash is sealed in an encrypted log.
const HASH_CONTEXT: &str = "proof hash";
/// Time for which a server that stops waits for the database to release its leases.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(5);

/// The most recent backoff after a failure.
#[derive(Debug)]
struct Pause {
    until: Instant,
    /// The delays of the pauses that follow if proving keeps failing.
    backoff: Backoff,
}

/// The mutable state of [`Proofs`], behind its lock. No query is made while that is held.
#[derive(Default)]
struct Inner {
    /// The models whose leases this server holds.
    held: BTreeSet<Digest>,
    /// The valid leases of other servers, by model.
    other_provers: BTreeMap<Digest, leases::ProverStatus>,
    /// Every proof that this server has loaded, until its outcome is committed.
    pending: BTreeMap<(ProofId, Variant), queue::PendingProof>,
    /// The queue of those that no prover has taken.
    waiting: Vec<QueuedAnswer>,
    /// The outcomes that wait for the next transaction.
    outcomes: Vec<commit::Change>,
    /// Set until a new lease's whole queue is loaded, because its batches in flight need all their answers.
    is_restoring: bool,
    /// Set if the database may have promises that the queue lacks, and that no poll would find.
    must_reload: bool,
    /// Proofs made by this process, by statement hash. An identical answer for the same key reuses
    /// the proof.
    proof_cache: BTreeMap<(Variant, Digest), StoredProof>,
    /// Whether the operator wants each answer in a proof of its own.
    is_sharing_off: bool,
    /// The most answers in one proof of each model, once a prover has started.
    max_sequences: BTreeMap<Digest, usize>,
    last_turns: turns::LastTurns,
    parents: parents::Parents,
    /// For each model whose proofs this server cannot continue: the reason.
    refusals: BTreeMap<Digest, String>,
    /// The key list of each model whose proofs this server compresses.
    key_lists: BTreeMap<Digest, Arc<KeyList>>,
    /// The age at which proofs are deleted.
    retention: Option<Duration>,
    /// Counts the steps of all provers, so that waiting clients see that the queue advances.
    steps: u64,
    last_step_at: Option<Instant>,
    /// After a failure all provers pause. Otherwise the other provers would use up an answer's
    /// retries immediately.
    pause: Option<Pause>,
    /// The attempts of each model that have failed since its last proof.
    setbacks: BTreeMap<Digest, leases::Setbacks>,
    load: backlog::Load,
    counts: shares::Counts,
    clients: clients::Clients,
    /// The outcomes since the last sample of the metrics.
    proved_answers: u64,
    failed_answers: u64,
    stopped: bool,
}

/// The settings with which a server's proof queue starts.
pub(crate) struct QueueSettings {
    /// The ids of the served models.
    pub models: Vec<Digest>,
    /// For each of them whose proofs this server cannot continue: the reason.
    pub refusals: BTreeMap<Digest, String>,
    pub batching: Batching,
    /// The key of an encrypted log.
    pub data_key: Option<DataKey>,
    /// The key lists of the models whose proofs this server compresses.
    pub key_lists: Vec<KeyList>,
}

/// One server's access to the proofs of a log, and its queue.
pub(crate) struct Proofs {
    inner: Mutex<Inner>,
    /// Notified when an answer is queued, and on shutdown.
    wake: Condvar,
    /// Makes the next of the [`Rounds`] begin at once.
    news: SyncSender<()>,
    /// Becomes true when the last round has ended.
    has_resigned: watch::Sender<bool>,
    /// Serialises demands for compressed proofs, so that concurrent ones cannot exceed a key's limit.
    pub(crate) compression_lock: tokio::sync::Mutex<()>,
    store: Store,
    reader: Reader,
    /// The ids of the served models.
    models: Vec<Digest>,
    batching: Batching,
    /// The key of an encrypted log, which also encrypts the proof files.
    data_key: Option<DataKey>,
    upkeep: storage::Upkeep,
}

impl Proofs {
    /// Takes the leases that are free, loads their queues, and keeps in step with the database from then on.
    /// The caller must hold the folder's lock. This blocks.
    ///
    /// # Errors
    /// The database cannot be used, or the data key is wrong.
    pub(crate) fn start(store: &Store, settings: QueueSettings) -> Result<Arc<Self>, LogError> {
        let (proofs, rounds, news) = Self::open(store, settings)?;
        let weak = Arc::downgrade(&proofs);
        std::thread::spawn(move || rounds.repeat(&weak, &news));
        let weak = Arc::downgrade(&proofs);
        std::thread::spawn(move || clients::serve(&weak));
        Ok(proofs)
    }

    /// Makes the first round.
    fn open(
        store: &Store,
        settings: QueueSettings,
    ) -> Result<(Arc<Self>, Rounds, Receiver<()>), LogError> {
        let key_list = |list: KeyList| (list.model_id(), Arc::new(list));
        let inner = Inner {
            is_sharing_off: settings.batching.rows <= 1,
            refusals: settings.refusals,
            key_lists: settings.key_lists.into_iter().map(key_list).collect(),
            ..Inner::default()
        };
        let reader = Reader::new(store, settings.data_key.as_ref())?;
        let (news, receiver) = sync_channel(1);
        let proofs = Arc::new(Self {
            inner: Mutex::new(inner),
            wake: Condvar::new(),
            news,
            has_resigned: watch::Sender::new(false),
            compression_lock: tokio::sync::Mutex::default(),
            store: store.clone(),
            data_key: reader.data_key().cloned(),
            reader,
            models: settings.models,
            batching: settings.batching,
            upkeep: storage::Upkeep::default(),
        });
        let rounds = Rounds::first(&proofs)?;
        Ok((proofs, rounds, receiver))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the provers.
    fn notify(&self) {
        self.wake.notify_all();
    }

    fn start_round(&self) {
        // If the channel is full, a round is about to begin anyway.
        let _ = self.news.try_send(());
    }

    /// Makes [`work`] return, and releases all waiting clients and then the leases.
    pub fn stop(&self) {
        let mut inner = self.inner();
        inner.stopped = true;
        inner.clients.wake_all();
        drop(inner);
        self.notify();
        self.start_round();
    }

    /// Waits until other servers may prove, after [`Self::stop`].
    pub(crate) async fn resign(&self) {
        let mut has_resigned = self.has_resigned.subscribe();
        let _ = tokio::time::timeout(RESIGN_TIMEOUT, has_resigned.wait_until(|it| *it)).await;
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.inner().stopped
    }
}

#[cfg(test)]
mod continued_tests;
#[cfg(test)]
mod lease_tests;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod turn_tests;
#[cfg(test)]
mod upkeep_tests;
