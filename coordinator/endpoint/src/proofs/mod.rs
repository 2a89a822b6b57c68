//! Tracks the proof of every answer: queued, in progress, proved, failed or expired.
//!
//! An answer gets its proof id before its first token. Proofs that are unfinished at shutdown are
//! made after the restart, from the answers in the log and the outcomes in `proofs.jsonl`.

mod batch;
mod demand;
mod forget;
mod outcome;
mod worker;

pub use batch::{Batch, Batching};
pub use forget::forget_texts;
pub use worker::{ProveError, Prover, work};

use crate::id::{ProofId, parse_hex};
use crate::log::{DataKey, Decoding, Entry, Line, LogError};
use batch::QueuedAnswer;
use obelysk_net::backoff::Backoff;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::transcript::Digest;
use outcome::{Outcome, OutcomeLog};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Subfolder that holds the proof files.
const PROOFS_FOLDER: &str = "proofs";
/// The context to which a proof's hash is sealed in an encrypted log.
const HASH_CONTEXT: &str = "proof hash";

/// The state of an answer's proof.
#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    /// The answer is still being generated.
    Answering,
    /// No proof was requested.
    NotRequested,
    Queued,
    Proving,
    Proved(StoredProof),
    Failed(String),
    /// The proof was deleted, normally at the end of its retention period.
    Expired,
}

impl State {
    const fn name(&self) -> &'static str {
        match self {
            Self::Answering => "answering",
            Self::NotRequested => "not_asked",
            Self::Queued => "queued",
            Self::Proving => "proving",
            Self::Proved(_) => "proved",
            Self::Failed(_) => "failed",
            Self::Expired => "expired",
        }
    }

    const fn is_pending(&self) -> bool {
        matches!(self, Self::Answering | Self::Queued | Self::Proving)
    }
}

/// A stored proof.
#[derive(Clone, Debug, PartialEq, Eq)]
struct StoredProof {
    /// The name of the file: its BLAKE3 hash, which is keyed if the log is encrypted.
    digest: Digest,
    /// In an encrypted log: the proof's own hash, encrypted.
    encrypted_hash: Option<String>,
    bytes: u64,
    /// Index of the answer's sequence in the proof.
    sequence: u32,
    /// Creation time.
    unix_s: u64,
}

impl StoredProof {
    /// Returns the BLAKE3 hash of the proof as clients download it, in hexadecimal.
    fn hash(&self, key: Option<&DataKey>) -> Option<String> {
        match &self.encrypted_hash {
            Some(line) => key?.open_line(HASH_CONTEXT, line),
            None => Some(hex::encode(self.digest)),
        }
    }
}

/// The tracking record of one answer's proof.
#[derive(Clone, Debug)]
struct Record {
    /// Id of the API key that owns the answer.
    key: Arc<str>,
    model: Digest,
    /// The answer's place in the log; `None` until it is logged.
    entry: Option<Entry>,
    state: State,
}

/// The progress of a running proof.
#[derive(Clone, Copy, Debug)]
struct Progress {
    started_at: Instant,
    percent: u8,
    /// Hash of the statement being proved. An identical answer waits for this proof instead of
    /// getting its own.
    statement_hash: Digest,
}

/// The most recent backoff after a failure.
#[derive(Clone, Copy, Debug)]
struct Pause {
    until: Instant,
    /// The delays of the pauses that follow if proving keeps failing.
    backoff: Backoff,
}

/// The mutable state of [`Proofs`], behind its lock.
#[derive(Default)]
struct Inner {
    records: BTreeMap<ProofId, Record>,
    /// Proof ids by log entry number.
    by_entry_number: BTreeMap<u64, ProofId>,
    /// The proof ids of each API key, in log order.
    by_key: BTreeMap<Arc<str>, Vec<ProofId>>,
    /// The queue of answers to prove.
    waiting: Vec<QueuedAnswer>,
    /// Proofs made by this process, by statement hash. An identical answer for the same key reuses
    /// the proof.
    proof_cache: BTreeMap<Digest, StoredProof>,
    /// The answers whose proofs are being made.
    proving: BTreeMap<ProofId, Progress>,
    /// After a failure all provers pause. Otherwise the other provers would use up an answer's
    /// retries immediately.
    pause: Option<Pause>,
    stopped: bool,
}

/// The proof queue and proof states of one log.
pub struct Proofs {
    inner: Mutex<Inner>,
    /// Notified when an answer is queued, and on shutdown.
    wake: Condvar,
    /// Counts state changes, to wake long-polling clients.
    changed: watch::Sender<u64>,
    outcomes: Mutex<OutcomeLog>,
    /// Held from writing a proof file until it is recorded, and while expired files are removed,
    /// because identical proofs share a file.
    files_lock: Mutex<()>,
    folder: PathBuf,
    log_folder: PathBuf,
    batching: Batching,
    /// The key of an encrypted log, which also encrypts the proof files.
    data_key: Option<DataKey>,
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

    fn set_state(&mut self, id: ProofId, state: State) {
        if state != State::Proving {
            self.proving.remove(&id);
        }
        self.records
            .get_mut(&id)
            .into_iter()
            .for_each(|record| record.state = state.clone());
    }

    /// Indexes an answer by its log entry number and by its key.
    fn index_entry(&mut self, id: ProofId, number: u64) {
        self.by_entry_number.insert(number, id);
        let key = self.records.get(&id).map(|record| record.key.clone());
        key.and_then(|key| self.by_key.get_mut(&key))
            .into_iter()
            .for_each(|key_proofs| key_proofs.push(id));
    }
}

impl Proofs {
    /// Restores the proof states of a log's answers. Unproved answers are queued again if their
    /// model is in `models`.
    ///
    /// # Errors
    /// A file cannot be read, or the token ids of an unproved answer are missing.
    pub fn restore(
        folder: &Path,
        log: &Path,
        lines: &[(Line, Digest)],
        models: &[Digest],
        batching: Batching,
    ) -> Result<Arc<Self>, LogError> {
        Self::restore_with_key(folder, log, None, lines, models, batching)
    }

    /// As [`Self::restore`], with the key if the log is encrypted.
    pub(crate) fn restore_with_key(
        folder: &Path,
        log: &Path,
        data_key: Option<&DataKey>,
        lines: &[(Line, Digest)],
        models: &[Digest],
        batching: Batching,
    ) -> Result<Arc<Self>, LogError> {
        let data_key = crate::log::require_key(log, data_key)?;
        let proofs_folder = folder.join(PROOFS_FOLDER);
        std::fs::create_dir_all(&proofs_folder).map_err(|source| LogError::File {
            path: proofs_folder.clone(),
            source,
        })?;
        let (outcomes, recorded) = OutcomeLog::open(folder)?;
        let mut states: BTreeMap<u64, State> =
            recorded.into_iter().flat_map(Outcome::states).collect();
        remove_orphan_files(&proofs_folder, &states);
        let mut inner = Inner::default();
        let is_unproved = |line: &&Line| line.prove && !states.contains_key(&line.n);
        let is_served = |line: &&Line| {
            parse_hex::<32>(&line.model_id).is_some_and(|model| models.contains(&model))
        };
        let (pending, deferred): (Vec<&Line>, Vec<&Line>) = lines
            .iter()
            .map(|(line, _)| line)
            .filter(is_unproved)
            .partition(is_served);
        if !deferred.is_empty() {
            tracing::warn!(
                answers = deferred.len(),
                "some unproved answers belong to models that are not being served; their proofs \
                 are deferred"
            );
        }
        let bodies = crate::log::bodies_with_decodings(log, data_key, pending.iter().copied())?;
        for line in deferred.into_iter().chain(pending) {
            states.insert(line.n, State::Queued);
        }
        for (line, hash) in lines {
            let (Ok(id), Some(model)) = (line.id.parse(), parse_hex::<32>(&line.model_id)) else {
                continue;
            };
            let entry = Entry {
                number: line.n,
                hash: *hash,
            };
            let state = states.remove(&line.n).unwrap_or(State::NotRequested);
            if let Some((body, decoding)) = bodies.get(&line.n) {
                let owner = batch::batch_owner(&line.key, &body.user);
                inner.waiting.push(
                    QueuedAnswer::new(id, owner, model, body.ids.clone(), line.sequence())
                        .with_decoding(decoding.clone()),
                );
            }
            let key = inner.intern_key(&line.key);
            inner.records.insert(
                id,
                Record {
                    key,
                    model,
                    entry: Some(entry),
                    state,
                },
            );
            inner.index_entry(id, line.n);
        }
        let (changed, _) = watch::channel(0);
        let inner = Mutex::new(inner);
        let wake = Condvar::new();
        let outcomes = Mutex::new(outcomes);
        Ok(Arc::new(Self {
            inner,
            wake,
            changed,
            outcomes,
            files_lock: Mutex::new(()),
            folder: proofs_folder,
            log_folder: log.to_owned(),
            data_key: data_key.cloned(),
            batching,
        }))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of answers that are queued or being proved.
    #[must_use]
    pub fn unproved(&self) -> usize {
        let inner = self.inner();
        inner.waiting.len() + inner.proving.len()
    }

    /// Registers the proof id of an answer whose generation is starting.
    pub fn announce(&self, id: ProofId, key: &str, model: Digest) {
        let mut inner = self.inner();
        let key = inner.intern_key(key);
        inner.records.insert(
            id,
            Record {
                key,
                model,
                entry: None,
                state: State::Answering,
            },
        );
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

    /// Records that an answer was logged, and queues it if it is to be proved. `user` determines
    /// the answers that it may be batched with.
    pub fn mark_logged(
        &self,
        id: ProofId,
        entry: Entry,
        ids: Vec<u32>,
        sequence: Sequence,
        prove: bool,
        user: &str,
    ) {
        self.mark_logged_with(id, entry, ids, sequence, Decoding::default(), prove, user);
    }

    /// As [`Self::mark_logged`], with the way in which the answer was decoded.
    pub(crate) fn mark_logged_with(
        &self,
        id: ProofId,
        entry: Entry,
        ids: Vec<u32>,
        sequence: Sequence,
        decoding: Decoding,
        prove: bool,
        user: &str,
    ) {
        let mut inner = self.inner();
        inner.index_entry(id, entry.number);
        if let Some(record) = inner.records.get_mut(&id) {
            record.entry = Some(entry);
            record.state = if prove {
                State::Queued
            } else {
                State::NotRequested
            };
            let owner = batch::batch_owner(&record.key, user);
            let queued = prove.then(|| {
                QueuedAnswer::new(id, owner, record.model, ids, sequence).with_decoding(decoding)
            });
            inner.waiting.extend(queued);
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

    /// Returns a proof's state as JSON, or `None` if it is unknown or belongs to another key.
    #[must_use]
    pub fn state(&self, id: ProofId, key: &str) -> Option<Value> {
        let inner = self.inner();
        inner
            .records
            .get(&id)
            .filter(|record| *record.key == *key)
            .map(|record| {
                proof_json(
                    id,
                    record,
                    self.data_key.as_ref(),
                    inner.proving.get(&id).copied(),
                )
            })
    }

    /// Like [`Self::state`], but first waits until the state changes or the timeout expires. A
    /// final state is returned immediately.
    pub async fn changed(&self, id: ProofId, key: &str, timeout: Duration) -> Option<Value> {
        let mut changes = self.changed.subscribe();
        let current_state = |proofs: &Self| {
            proofs
                .inner()
                .records
                .get(&id)
                .filter(|record| *record.key == *key)
                .map(|record| record.state.clone())
        };
        let before = current_state(self)?;
        let change = async {
            while before.is_pending()
                && !self.inner().stopped
                && current_state(self).as_ref() == Some(&before)
                && changes.changed().await.is_ok()
            {}
        };
        let _ = tokio::time::timeout(timeout, change).await;
        self.state(id, key)
    }

    /// Like [`Self::state`], but first waits until the state is final or the timeout expires.
    pub(crate) async fn finished(
        &self,
        id: ProofId,
        key: &str,
        timeout: Duration,
    ) -> Option<Value> {
        let mut changes = self.changed.subscribe();
        let is_pending = || {
            let inner = self.inner();
            let record = inner.records.get(&id);
            !inner.stopped
                && record.is_some_and(|record| *record.key == *key && record.state.is_pending())
        };
        let finish = async { while is_pending() && changes.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(timeout, finish).await;
        self.state(id, key)
    }

    /// Returns up to `limit` of a key's proofs, newest first.
    #[must_use]
    pub fn latest(&self, key: &str, limit: usize) -> Vec<Value> {
        let inner = self.inner();
        let lookup = |id: &ProofId| inner.records.get(id).map(|record| (*id, record));
        let records = inner
            .by_key
            .get(key)
            .into_iter()
            .flatten()
            .rev()
            .filter_map(lookup);
        records
            .take(limit)
            .map(|(id, record)| {
                proof_json(
                    id,
                    record,
                    self.data_key.as_ref(),
                    inner.proving.get(&id).copied(),
                )
            })
            .collect()
    }

    /// Returns the path and BLAKE3 hash of a key's proof file, or `None` if there is no file.
    #[must_use]
    pub fn file(&self, id: ProofId, key: &str) -> Option<(PathBuf, String)> {
        let inner = self.inner();
        match &inner
            .records
            .get(&id)
            .filter(|record| *record.key == *key)?
            .state
        {
            State::Proved(proved) => Some((
                self.path(&proved.digest),
                proved.hash(self.data_key.as_ref())?,
            )),
            _ => None,
        }
    }

    /// Reads a file that [`Self::file`] named, and decrypts it if the log is encrypted.
    pub(crate) fn read_file(&self, path: &Path) -> std::io::Result<Vec<u8>> {
        let bytes = std::fs::read(path)?;
        let Some(key) = &self.data_key else {
            return Ok(bytes);
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        key.open(&name, bytes)
            .ok_or_else(|| std::io::Error::other("it is damaged"))
    }

    fn path(&self, digest: &Digest) -> PathBuf {
        self.folder.join(file_name(digest))
    }
}

fn file_name(digest: &Digest) -> String {
    format!("{}.obk", hex::encode(digest))
}

/// Removes proof files that no outcome refers to, left by a crash between writing a file and
/// recording it.
fn remove_orphan_files(proofs_folder: &Path, states: &BTreeMap<u64, State>) {
    let file_of = |state: &State| {
        if let State::Proved(proved) = state {
            Some(file_name(&proved.digest))
        } else {
            None
        }
    };
    let referenced: BTreeSet<String> = states.values().filter_map(file_of).collect();
    for entry in std::fs::read_dir(proofs_folder)
        .into_iter()
        .flatten()
        .flatten()
    {
        if !referenced.contains(&*entry.file_name().to_string_lossy()) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

/// Builds the API's JSON object for a proof.
fn proof_json(
    id: ProofId,
    record: &Record,
    key: Option<&DataKey>,
    progress: Option<Progress>,
) -> Value {
    let proved = if let State::Proved(proved) = &record.state {
        Some(proved)
    } else {
        None
    };
    let progress = progress.filter(|_| record.state == State::Proving);
    // Below 5 % progress, no estimate of the remaining time is given.
    let remaining_s = progress.filter(|progress| progress.percent >= 5).map(
        |Progress {
             started_at: since,
             percent,
             ..
         }| {
            (since.elapsed().as_secs_f64() * f64::from(100 - percent.min(100)) / f64::from(percent))
                .ceil()
        },
    );
    json!({
        "id": id.to_string(), "object": "obelysk.proof", "state": record.state.name(), "model_id": hex::encode(record.model),
        "percent": proved.map(|_| 100).or(progress.map(|progress| progress.percent)), "left_s": remaining_s,
        "reason": if let State::Failed(reason) = &record.state { Some(reason) } else { None },
        "file_url": proved.map(|_| format!("/v1/proofs/{id}/proof.obk")), "file_bytes": proved.map(|proved| proved.bytes),
        "file_blake3": proved.and_then(|proved| proved.hash(key)), "sequence": proved.map(|proved| proved.sequence),
        "entry": record.entry.map(|entry| json!({ "number": entry.number, "hash": hex::encode(entry.hash) })),
    })
}

#[cfg(test)]
mod tests;
