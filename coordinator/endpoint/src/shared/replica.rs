//! Applies the journal to a state folder, and appends to it.

use super::journal::{Commit, Event, ProcessId, Tip};
use super::membership::Marker;
use super::store::Store;
use super::{Responses, SharedError, random_id};
use crate::erase::LOG_FOLDER;
use crate::id::ProofId;
use crate::log::{self, Appender, Entry, Line, LogFiles, Record, StoredEntry, leaf};
use crate::proofs::{OutcomeLog, Proofs, Variant};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

/// Maximum number of commits that are read at once, each by a thread.
pub(super) const MAX_READS: usize = 32;
/// Number of commits that are read after a lost race. More than one means that the loser was behind.
const READS_AFTER_CONFLICT: usize = 4;
/// A commit fails if it has lost every race for this long.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// A server that has not read the journal for this long takes no requests.
const MAX_LAG: Duration = Duration::from_secs(15);
/// Number of commits that a server makes back to back before it leaves a gap for the others.
const MAX_STREAK: u32 = 3;
/// The gap, in round trips. A loser needs one to fail, one to read, and a part of one for its write to arrive.
const GAP_ROUND_TRIPS: u32 = 3;

/// The parts of a running server that follow the journal.
pub(super) struct Listener {
    pub(super) proofs: Weak<Proofs>,
    pub(super) responses: Weak<Responses>,
}

/// The end of the journal, as far as it is applied.
pub(super) struct Head {
    pub(super) tip: Tip,
    /// The files of outcomes, by variant.
    outcomes: Vec<OutcomeLog>,
    /// The number of commits without a gap, and the end of the gap after the last.
    streak: (u32, Instant),
}

/// A state folder that follows the journal. Its process holds the folder's lock.
pub(crate) struct Replica {
    pub(crate) store: Store,
    pub(super) folder: PathBuf,
    pub(super) files: Arc<LogFiles>,
    pub(super) process: ProcessId,
    /// The process that had this folder before, and so has ended.
    pub(super) predecessor: Option<ProcessId>,
    /// Locked while the journal advances here, so that a writer knows every commit before its own.
    head: Mutex<Head>,
    /// Number of applied commits. It changes only under the lock of `head`.
    position: AtomicU64,
    /// The marker as it was last saved.
    marker: Mutex<Marker>,
    /// The time of the latest read of the journal's end, if that succeeded.
    current_at: Mutex<Option<Instant>>,
    pub(super) listener: OnceLock<Listener>,
}

impl Replica {
    /// Opens a folder that has joined, and applies all that it lacks.
    pub(super) fn open(
        store: Store,
        folder: &Path,
        files: LogFiles,
        mut marker: Marker,
    ) -> Result<Arc<Self>, SharedError> {
        // If the bucket had lost this commit, a write after it would leave a hole for another history.
        let last = marker.position.checked_sub(1).map(|it| store.commit_at(it));
        let tip = last.transpose()?.map(|it| it.tip).unwrap_or_default();
        let open = |variant| Ok(OutcomeLog::open(folder, variant)?.0);
        let outcomes: Result<_, SharedError> = Variant::ALL.into_iter().map(open).collect();
        let process = random_id()?;
        let predecessor = marker.process.replace(process);
        marker.save(folder)?;
        let replica = Self {
            store,
            folder: folder.to_owned(),
            files: Arc::new(files),
            process,
            predecessor,
            head: Mutex::new(Head {
                tip,
                outcomes: outcomes?,
                streak: (0, Instant::now()),
            }),
            position: marker.position.into(),
            marker: Mutex::new(marker),
            current_at: Mutex::new(None),
            listener: OnceLock::new(),
        };
        replica.catch_up()?;
        let (own, shared) = (replica.files.size(), replica.tip().size);
        if own != shared {
            return Err(SharedError::Mismatch(format!(
                "the log in {} has {own} answers, but the shared log has {shared}: use an empty folder \
                 with --state",
                folder.display()
            )));
        }
        log::overwrite(&folder.join(LOG_FOLDER))?;
        replica.files.sign();
        replica.save_position()?;
        Ok(Arc::new(replica))
    }

    pub(super) fn head(&self) -> MutexGuard<'_, Head> {
        self.head.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn tip(&self) -> Tip {
        self.head().tip
    }

    pub(super) fn position(&self) -> u64 {
        self.position.load(Ordering::Acquire)
    }

    fn current_at(&self) -> MutexGuard<'_, Option<Instant>> {
        (self.current_at.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the latest attempt to follow the journal succeeded, and the bucket does not hang.
    pub(crate) fn is_current(&self) -> bool {
        self.current_at().is_some_and(|at| at.elapsed() < MAX_LAG)
    }

    /// Saves the position. It may lag, because applying a commit again changes nothing in the end.
    pub(super) fn save_position(&self) -> Result<(), SharedError> {
        let mut marker = self.marker.lock().unwrap_or_else(PoisonError::into_inner);
        if marker.position < self.position() {
            let mut newer = marker.clone();
            newer.position = self.position();
            newer.save(&self.folder)?;
            *marker = newer;
        }
        Ok(())
    }

    /// Applies every commit that was made before this call.
    pub(crate) fn catch_up(&self) -> Result<(), SharedError> {
        let outcome = self.read_to_end();
        *self.current_at() = outcome.is_ok().then(Instant::now);
        outcome
    }

    fn read_to_end(&self) -> Result<(), SharedError> {
        let mut count = 1;
        loop {
            // The lock is not held while the bucket answers, so that polling delays no append.
            let first = self.position();
            let mut commits = self.store.read_from(first, count)?;
            let is_at_end = commits.len() < count;
            if !commits.is_empty() {
                let mut head = self.head();
                commits.drain(..commits.len().min((self.position() - first) as usize));
                self.apply(&mut head, commits)?;
            }
            if is_at_end {
                return Ok(());
            }
            count = (2 * count).min(MAX_READS);
        }
    }

    /// Appends the commit that `build` makes for the journal's end, and applies it. If another writer was
    /// faster, `build` is called again. Returns `false` once it makes none.
    pub(super) fn commit(
        &self,
        mut build: impl FnMut(Tip) -> Result<Option<Commit>, SharedError>,
    ) -> Result<bool, SharedError> {
        let mut head = self.head();
        let (streak, gap_end) = head.streak;
        let gap = gap_end.saturating_duration_since(Instant::now());
        let streak = if gap.is_zero() { 0 } else { streak };
        if streak >= MAX_STREAK {
            std::thread::sleep(gap);
        }
        let deadline = Instant::now() + COMMIT_TIMEOUT;
        while Instant::now() < deadline {
            let Some(commit) = build(head.tip)? else {
                return Ok(false);
            };
            let (id, started) = (commit.id, Instant::now());
            let created = self.store.create(self.position(), &commit);
            let gap = started.elapsed() * GAP_ROUND_TRIPS;
            let commits = match created {
                Ok(true) => vec![commit],
                // Only the object shows who won: a response may be lost, or be that of a repeated request.
                _ => self
                    .store
                    .read_several(self.position(), READS_AFTER_CONFLICT, true)?,
            };
            let winner = commits.first().map(|it| it.id);
            self.apply(&mut head, commits)?;
            match winner {
                Some(winner) if winner == id => {
                    head.streak = (streak % MAX_STREAK + 1, Instant::now() + gap);
                    return Ok(true);
                }
                Some(_) => {}
                None => drop(created?),
            }
        }
        Err(io::Error::other("other servers have kept the shared journal busy").into())
    }

    /// Commits events that any server may add.
    pub(crate) fn commit_events(&self, events: &[Event]) -> Result<(), SharedError> {
        let build = |tip: Tip| Commit::new(tip.size, tip.prover, events.to_vec()).map(Some);
        self.commit(build).map(drop)
    }

    /// Commits the events if there are any and this process is still the prover, and returns whether it did.
    pub(crate) fn commit_as_prover(
        &self,
        events: impl Fn() -> Option<Vec<Event>>,
    ) -> Result<bool, SharedError> {
        self.commit(|tip| {
            let events = events().filter(|_| tip.prover == Some(self.process));
            (events.map(|events| Commit::new(tip.size, tip.prover, events))).transpose()
        })
    }

    /// Replaces the prover if it is still `old`, and returns whether it did.
    pub(super) fn replace_prover(
        &self,
        old: Option<ProcessId>,
        new: Option<ProcessId>,
    ) -> Result<bool, SharedError> {
        self.commit(|tip| {
            let commit = (tip.prover == old).then(|| Commit::new(tip.size, new, Vec::new()));
            commit.transpose()
        })
    }

    /// Stores commits in the folder, and then shows them to the server. After a failure they are applied again.
    fn apply(&self, head: &mut Head, commits: Vec<Commit>) -> Result<(), SharedError> {
        let events = || commits.iter().flat_map(|commit| &commit.events);
        let entries: Vec<StoredEntry> = events().filter_map(Event::answer).cloned().collect();
        let mut erased = BTreeSet::new();
        // A body is blanked after its erasure is committed, and this folder may be at neither yet.
        for entry in entries.iter().filter(|entry| entry.is_erased()) {
            erased.insert(line_of(entry)?.n);
        }
        self.files.extend(&entries)?;
        let mut outcomes = Variant::ALL.map(|_| Vec::new());
        for event in events() {
            match event {
                Event::Outcome {
                    variant, outcome, ..
                } => outcomes[*variant as usize].push(&**outcome),
                Event::Erased(numbers) => erased.extend(numbers),
                _ => {}
            }
        }
        for (file, outcomes) in head.outcomes.iter_mut().zip(outcomes) {
            if !outcomes.is_empty() {
                file.append_all(&outcomes)?;
            }
        }
        if !erased.is_empty() {
            let folder = self.folder.join(LOG_FOLDER);
            log::mark_for_erasure(&folder, &erased)?;
            log::overwrite(&folder)?;
        }
        for commit in commits {
            head.tip = commit.tip;
            if let Some(listener) = self.listener.get() {
                self.show(listener, commit);
            }
            self.position.fetch_add(1, Ordering::Release);
        }
        Ok(())
    }

    /// Passes a stored commit on to the running server.
    fn show(&self, listener: &Listener, commit: Commit) {
        let Some(proofs) = listener.proofs.upgrade() else {
            return;
        };
        if commit.tip.prover != Some(self.process) && proofs.is_prover() {
            tracing::info!("this server stops proving");
            proofs.step_down();
        }
        for event in commit.events {
            match event {
                Event::Answer(stored) => {
                    let Ok(line) = line_of(&stored) else { continue };
                    let (number, hash) = (line.n, leaf(&stored.line));
                    proofs.on_logged(&line, Entry { number, hash }, &stored.body);
                }
                Event::Outcome {
                    variant,
                    ids,
                    outcome,
                } => {
                    ids.iter().for_each(|id| self.recall(&proofs, *id));
                    proofs.on_outcome(variant, &ids, *outcome);
                }
                Event::Erased(_) => listener
                    .responses
                    .upgrade()
                    .iter()
                    .for_each(|it| it.clear()),
                Event::Generating(answer) => proofs.on_generating(&answer),
                Event::Request(request) => {
                    self.recall(&proofs, request.id);
                    proofs.on_request(request);
                }
                Event::Record(record) => {
                    self.recall(&proofs, record.id);
                    proofs.on_record(*record);
                }
            }
        }
    }

    /// Brings an archived answer's record back into memory.
    pub(crate) fn recall(&self, proofs: &Proofs, id: ProofId) {
        let entry = proofs.archived_number(id);
        if let Some(entry) = entry.and_then(|number| self.files.entry(number)) {
            proofs.recall(entry);
        }
    }
}

fn line_of(entry: &StoredEntry) -> io::Result<Line> {
    Ok(serde_json::from_str(&entry.line)?)
}

impl Appender for Replica {
    fn append(&self, answers: &[Record]) -> io::Result<Vec<Entry>> {
        let mut first = 0;
        self.commit(|tip| {
            first = tip.size;
            let entries = self.files.encode(answers)?;
            let events = entries.into_iter().map(Event::Answer).collect();
            Commit::new(tip.size, tip.prover, events).map(Some)
        })?;
        let numbers = (first..).take(answers.len());
        Ok(numbers.filter_map(|it| self.files.entry(it)).collect())
    }

    fn has_recovered(&self) -> bool {
        // A bucket may refuse only writes.
        self.files.has_recovered() && self.store.put("probe", &[]).is_ok()
    }
}
