//! Tracks the proofs of every answer: queued, in progress, proved, failed or expired.
//!
//! An answer gets its proof id before its first token. That id names several proofs: the answer's own, a
//! continued one, and a compressed one. The server makes one of them unasked, and the others on request.
//! Proofs that are unfinished at shutdown are made after the restart, from the answers in the log and the
//! recorded outcomes.

mod archive;
mod backlog;
mod batch;
mod chains;
mod charges;
mod compressed;
mod continued;
mod demand;
mod files;
mod forget;
mod lineage;
mod outcome;
mod parents;
mod queue;
mod record;
mod shares;
mod sharing;
mod statement;
mod status;
mod storage;
mod stored;
mod turns;
mod worker;

pub(crate) use archive::MAX_LISTED_PROOFS;
pub use backlog::{Backlog, ProofQueue, ProofShape};
pub use batch::{Batch, Batching};
pub use chains::StoredChains;
pub use charges::MadeProofs;
pub use continued::{ContinueError, ContinuedProof};
pub(crate) use forget::forget_texts;
pub(crate) use forget::{delete_local_files, plan_erasure};
pub(crate) use outcome::{Outcome, OutcomeLog};
pub(crate) use record::{ERASED, Variant};
pub(crate) use shares::QueueShares;
pub(crate) use sharing::{Generating, ProofRequest, ProverStatus, RecordCopy};
pub(crate) use storage::URGENT_SWEEP_INTERVAL;
pub(crate) use worker::work;
pub use worker::{ProveError, Prover};

use crate::erase::LOG_FOLDER;
use crate::id::{ProofId, parse_hex};
use crate::log::{AnswerDecoding, DataKey, Entry, Line, LogError};
use crate::scope::{PUBLIC_KEY, Requester};
use crate::shared::Replica;
use crate::usage::MonthlyUsage;
use batch::QueuedAnswer;
use obelysk_gates::compressed::KeyList;
use obelysk_net::backoff::Backoff;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::transcript::Digest;
use record::{Progress, Record, State, StoredProof};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The context to which a proof's hash is sealed in an encrypted log.
const HASH_CONTEXT: &str = "proof hash";

/// The most recent backoff after a failure.
#[derive(Debug)]
struct Pause {
    until: Instant,
    /// The delays of the pauses that follow if proving keeps failing.
    backoff: Backoff,
}

/// The mutable state of [`Proofs`], behind its lock.
#[derive(Default)]
struct Inner {
    records: BTreeMap<ProofId, Record>,
    /// The proof ids of each API key, in log order.
    by_key: BTreeMap<Arc<str>, Vec<ProofId>>,
    /// The queue of answers to prove.
    waiting: Vec<QueuedAnswer>,
    /// Proofs made by this process, by statement hash. An identical answer for the same key reuses
    /// the proof.
    proof_cache: BTreeMap<(Variant, Digest), StoredProof>,
    /// The answers whose proofs are being made.
    proving: BTreeMap<(ProofId, Variant), Progress>,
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
    /// The age at which proofs are deleted, once a prover has started.
    retention: Option<Duration>,
    /// Counts the steps of all provers, so that waiting clients see that the queue advances.
    steps: u64,
    /// After a failure all provers pause. Otherwise the other provers would use up an answer's
    /// retries immediately.
    pause: Option<Pause>,
    load: backlog::Load,
    /// The time of the last scan for expired proofs, which any prover may make.
    swept_at: Option<Instant>,
    /// `None` if all records stay in memory.
    archive: Option<archive::Archive>,
    storage: storage::Storage,
    is_storage_full: bool,
    /// Whether the latest attempt found no prover.
    is_prover_away: bool,
    /// The outcomes since the last sample of the metrics.
    proved_answers: u64,
    failed_answers: u64,
    sharing: sharing::Sharing,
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
}

/// The proof queue and proof states of one log.
pub(crate) struct Proofs {
    inner: Mutex<Inner>,
    /// Notified when an answer is queued, and on shutdown.
    wake: Condvar,
    /// Counts state changes, to wake long-polling clients.
    changed: watch::Sender<u64>,
    /// The outcomes of each variant.
    outcomes: [Mutex<OutcomeLog>; Variant::ALL.len()],
    /// Held from writing a proof file until it is recorded, and while expired files are removed,
    /// because identical proofs share a file.
    files_lock: Mutex<()>,
    /// The ids of the served models.
    models: Vec<Digest>,
    /// The server's state folder.
    folder: PathBuf,
    log_folder: PathBuf,
    batching: Batching,
    /// The key of an encrypted log, which also encrypts the proof files.
    data_key: Option<DataKey>,
    /// Set if outcomes and proof files go to a bucket that several servers share.
    shared: OnceLock<Arc<Replica>>,
    /// The usage of the log's answers and of their proofs.
    pub(crate) usage: MonthlyUsage,
}

impl Inner {
    /// Interns a key id, so that all records of a key share one string.
    fn intern_key(&mut self, key: &str) -> Arc<str> {
        if let Some((interned, _)) = self.by_key.get_key_value(key) {
            return interned.clone();
        }
        let key: Arc<str> = key.into();
        self.by_key.insert(key.clone(), Vec::new());
        key
    }

    /// Returns an answer's record, unless it belongs to another key. That of a public prompt belongs
    /// to all.
    fn record_of(&self, id: ProofId, key: &str) -> Option<&Record> {
        let record = self.records.get(&id);
        record.filter(|record| [key, PUBLIC_KEY].contains(&&*record.key))
    }

    fn set_state(&mut self, id: ProofId, variant: Variant, state: State) {
        if state != State::Proving {
            self.proving.remove(&(id, variant));
        }
        if let Some(record) = self.records.get_mut(&id) {
            record.set(variant, state);
            if !record.is_in_queue() {
                record.queued_unix_s = None;
            }
        }
    }

    /// Notes an answer's place in the log and its length, and lists it under its key.
    fn set_entry(&mut self, id: ProofId, entry: Entry, tokens: u64) -> Option<&mut Record> {
        let record = self.records.get_mut(&id)?;
        record.entry = Some(entry);
        record.tokens = tokens;
        self.by_key.get_mut(&record.key)?.push(id);
        Some(record)
    }

    fn unproved(&self) -> usize {
        self.waiting.len() + self.proving.len()
    }
}

impl Proofs {
    /// Restores the proof states of the answers in a state folder's log. Unproved answers are queued
    /// again if their model is served.
    ///
    /// # Errors
    /// A file cannot be read, or the token ids of an unproved answer are missing.
    pub(crate) fn restore(
        folder: &Path,
        lines: &[(Line, Digest)],
        settings: QueueSettings,
    ) -> Result<Arc<Self>, LogError> {
        let mut inner = Inner {
            is_sharing_off: settings.batching.rows <= 1,
            refusals: settings.refusals,
            ..Inner::default()
        };
        let log = &folder.join(LOG_FOLDER);
        let models = &settings.models;
        let data_key = crate::log::require_key(log, settings.data_key.as_ref())?;
        let (own_outcomes, mut own) = open_variant(folder, Variant::Own)?;
        let (conversation_outcomes, mut conversations) =
            open_variant(folder, Variant::Conversation)?;
        let (continued_outcomes, mut continued) = open_variant(folder, Variant::Continued)?;
        let (compressed_outcomes, mut compressed) = open_variant(folder, Variant::Compressed)?;
        let mut pending = Vec::new();
        let mut unserved = 0;
        for (line, hash) in lines {
            let (Ok(id), Some(model)) = (line.id.parse(), parse_hex::<32>(&line.model_id)) else {
                continue;
            };
            let mut record = Record::new(inner.intern_key(&line.key), model, State::NotRequested);
            record.conversation = conversations.remove(&line.n);
            record.continued = continued.remove(&line.n);
            record.compressed = compressed.remove(&line.n);
            match own.remove(&line.n) {
                Some(state) => record.own = state,
                None if record.has_other_proof() => record.own = State::Deferred,
                None if !line.prove => {}
                None if models.contains(&model) => {
                    record.queued_unix_s = Some(line.t / 1000);
                    pending.push((id, model, line));
                }
                None => {
                    record.own = State::Queued;
                    unserved += 1;
                }
            }
            inner.records.insert(id, record);
            let entry = Entry {
                number: line.n,
                hash: *hash,
            };
            inner.set_entry(id, entry, line.tokens());
        }
        if unserved > 0 {
            tracing::warn!(
                answers = unserved,
                "some unproved answers belong to models that are not being served; their proofs \
                 are deferred"
            );
        }
        if let Err(error) = inner.restore_parents(log, data_key, lines, models) {
            tracing::warn!(%error, "earlier proofs cannot be continued");
        }
        let pending_lines = pending.iter().map(|&(_, _, line)| line);
        let mut bodies = crate::log::whole_bodies(log, data_key, pending_lines)?;
        for (id, model, line) in pending {
            if let Some(body) = bodies.remove(&line.n) {
                inner.enqueue_default(QueuedAnswer::logged(id, model, line, body));
            }
        }
        Ok(Arc::new(Self {
            inner: Mutex::new(inner),
            wake: Condvar::new(),
            changed: watch::channel(0).0,
            outcomes: [
                own_outcomes,
                conversation_outcomes,
                continued_outcomes,
                compressed_outcomes,
            ]
            .map(Mutex::new),
            files_lock: Mutex::new(()),
            models: settings.models,
            folder: folder.to_owned(),
            log_folder: log.to_owned(),
            data_key: data_key.cloned(),
            batching: settings.batching,
            shared: OnceLock::new(),
            usage: MonthlyUsage::read(folder, lines.iter().map(|(line, _)| line))?,
        }))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of answers that are queued or being proved.
    #[must_use]
    pub fn unproved(&self) -> usize {
        let inner = self.inner();
        (inner.sharing.other_prover()).map_or_else(|| inner.unproved(), |status| status.unproved)
    }

    /// Like [`Self::unproved`], for one model of a server that does not share its state.
    pub(crate) fn unproved_of(&self, model: &Digest) -> usize {
        let inner = self.inner();
        let waiting = inner.waiting.iter().filter(|it| it.model == *model);
        let proving = (inner.proving.keys()).filter_map(|(id, _)| inner.records.get(id));
        waiting.count() + proving.filter(|it| it.model == *model).count()
    }

    /// Registers the proof id of an answer whose generation is starting.
    pub fn announce(&self, id: ProofId, key: &str, model: Digest) {
        let mut inner = self.inner();
        let record = Record::new(inner.intern_key(key), model, State::Answering);
        inner.records.insert(id, record);
    }

    /// Removes the record of an answer that was never logged.
    pub fn withdraw(&self, id: ProofId) {
        let mut inner = self.inner();
        if inner
            .records
            .get(&id)
            .is_some_and(|record| record.entry.is_none())
        {
            inner.records.remove(&id);
        }
        drop(inner);
        self.notify();
    }

    /// Records that an answer was logged, and queues it if it is to be proved.
    pub(crate) fn mark_logged(
        &self,
        id: ProofId,
        entry: Entry,
        ids: Vec<u32>,
        sequence: Sequence,
        decoding: AnswerDecoding,
        prove: bool,
        requester: Requester,
    ) {
        let mut inner = self.inner();
        if let Some(record) = inner.set_entry(id, entry, ids.len() as u64) {
            record.own = State::NotRequested;
            if prove {
                let answer = QueuedAnswer::new(id, requester, record.model, ids, sequence);
                inner.enqueue_default(answer.with_decoding(decoding));
            }
            inner.note_recent(id);
        }
        drop(inner);
        self.notify();
    }

    fn notify(&self) {
        self.changed
            .send_modify(|changes| *changes = changes.wrapping_add(1));
        self.wake.notify_all();
    }

    /// Makes [`work`] return and releases all waiting clients. Unfinished proofs are restarted by
    /// the next process.
    pub fn stop(&self) {
        self.inner().stopped = true;
        self.notify();
    }

    /// Returns the state of an answer's own proof as JSON, or `None` if it is unknown or belongs to
    /// another key.
    #[must_use]
    pub fn state(&self, id: ProofId, key: &str) -> Option<Value> {
        self.state_of(id, key, Variant::Own)
    }

    /// As [`Self::state`], for any variant.
    pub(crate) fn state_of(&self, id: ProofId, key: &str, wanted: Variant) -> Option<Value> {
        let inner = self.inner();
        let record = inner.record_of(id, key)?;
        let progress = inner.proving.get(&(id, record.resolve(wanted))).copied();
        let mut json = record.json(id, wanted, self.data_key.as_ref(), progress);
        json["progress"] = record
            .state(wanted)
            .is_pending()
            .then_some(inner.steps)
            .into();
        if wanted == Variant::Continued {
            json["continued"] = inner.continued_json(record, self.data_key.as_ref());
        }
        if wanted == Variant::Compressed {
            Self::describe_compressed(&mut json, inner.key_lists.contains_key(&record.model));
        }
        Some(json)
    }

    /// Like [`Self::state_of`], but first waits until the state is final or the timeout expires.
    pub(crate) async fn finished(
        &self,
        id: ProofId,
        key: &str,
        wanted: Variant,
        timeout: Duration,
    ) -> Option<Value> {
        let is_pending = |record: &Record| record.state(wanted).is_pending();
        self.wait_while(id, key, timeout, is_pending).await;
        self.state_of(id, key, wanted)
    }

    async fn wait_while(
        &self,
        id: ProofId,
        key: &str,
        timeout: Duration,
        condition: impl Fn(&Record) -> bool,
    ) {
        let mut changes = self.changed.subscribe();
        let must_wait = || {
            let inner = self.inner();
            !inner.stopped && inner.record_of(id, key).is_some_and(&condition)
        };
        let wait = async { while must_wait() && changes.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(timeout, wait).await;
    }

    /// Returns the proof ids of up to `limit` of a key's answers, newest first.
    pub(crate) fn latest_ids(&self, key: &str, limit: usize) -> Vec<ProofId> {
        let inner = self.inner();
        let ids = inner.by_key.get(key).into_iter().flatten();
        ids.rev().take(limit).copied().collect()
    }

    /// Returns the path and BLAKE3 hash of a key's proof, or `None` if there is no file.
    pub(crate) fn file_of(
        &self,
        id: ProofId,
        key: &str,
        wanted: Variant,
    ) -> Option<(PathBuf, String)> {
        let inner = self.inner();
        let record = inner.record_of(id, key)?;
        let proof = record.state(wanted).proof()?;
        let path = self.path(record.resolve(wanted), &proof.digest);
        Some((path, proof.hash(self.data_key.as_ref())?))
    }

    fn path(&self, variant: Variant, digest: &Digest) -> PathBuf {
        file_path(&self.folder, variant, digest)
    }
}

/// Returns the path of a proof in a state folder.
pub(crate) fn file_path(folder: &Path, variant: Variant, digest: &Digest) -> PathBuf {
    folder.join(variant.folder()).join(file_name(digest))
}

fn file_name(digest: &Digest) -> String {
    format!("{}.obk", hex::encode(digest))
}

/// Opens a variant's outcomes, and returns them with the state of each log entry that has one.
fn open_variant(
    folder: &Path,
    variant: Variant,
) -> Result<(OutcomeLog, BTreeMap<u64, State>), LogError> {
    let path = folder.join(variant.folder());
    if let Err(source) = std::fs::create_dir_all(&path) {
        return Err(LogError::File { path, source });
    }
    let (outcomes, recorded) = OutcomeLog::open(folder, variant)?;
    let states: BTreeMap<u64, State> = recorded.into_iter().flat_map(Outcome::states).collect();
    if let Err(error) = forget::delete_unreferenced(&path, &states) {
        tracing::warn!(%error, "cannot delete an unused proof file");
    }
    Ok((outcomes, states))
}

#[cfg(test)]
mod continued_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod turn_tests;
