//! Keeps an in-memory copy of the on-disk Raft log for the raft crate to read.
//!
//! Reads cannot fail, which matters because the raft crate panics on a failed read. Compaction
//! (`core.rs`) bounds the size.

use std::cell::Cell;
use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

/// The data that one step of a member must persist atomically before the step's messages may be
/// sent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Writes {
    /// The new term, vote and commit index.
    pub hard: Option<HardState>,
    /// A snapshot that replaces the previous snapshot.
    pub snapshot: Option<Snapshot>,
    /// Whether the snapshot came from the leader, in which case it also replaces all entries.
    pub replaced: bool,
    /// Entries up to this (index, term) are discarded.
    pub compacted: Option<(u64, u64)>,
    /// New entries, which replace all existing entries from the first new index onwards.
    pub entries: Vec<Entry>,
}

impl Writes {
    /// Returns whether there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.hard.is_none()
            && self.snapshot.is_none()
            && self.compacted.is_none()
            && self.entries.is_empty()
    }
}

/// One member's log: hard state, snapshot and entries.
#[derive(Debug, Clone, Default)]
pub struct Log {
    hard_state: HardState,
    snapshot: Snapshot,
    /// Index and term of the last entry removed by compaction.
    compacted: (u64, u64),
    entries: VecDeque<Entry>,
    entry_bytes: usize,
    /// Whether a peer needs a snapshot whose configuration includes it. Set while the raft crate
    /// reads, and cleared by the driver.
    snapshot_requested: Cell<bool>,
}

/// The reason that data read from disk does not form a valid log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidLog(pub &'static str);

impl Log {
    /// Builds a log from the parts stored on disk.
    ///
    /// # Errors
    /// [`InvalidLog`]: the parts are inconsistent.
    pub fn assemble(
        hard_state: HardState,
        snapshot: Snapshot,
        compacted: (u64, u64),
        entries: Vec<Entry>,
    ) -> Result<Self, InvalidLog> {
        let snapshot_index = snapshot.get_metadata().index;
        let mut previous = compacted;
        for entry in &entries {
            if entry.index != previous.0 + 1 || entry.term < previous.1 {
                return Err(InvalidLog("its entries have gaps or decreasing terms"));
            }
            previous = (entry.index, entry.term);
        }
        if snapshot_index == 0 && (compacted.0 > 0 || !entries.is_empty() || hard_state.commit > 0)
        {
            return Err(InvalidLog(
                "it has entries and no snapshot to apply them to",
            ));
        }
        if compacted.0 > snapshot_index
            || previous.0 < snapshot_index
            || hard_state.commit < snapshot_index
            || hard_state.commit > previous.0
            || hard_state.term < previous.1
        {
            return Err(InvalidLog(
                "its snapshot, entries and hard state contradict each other",
            ));
        }
        let entry_bytes = entries.iter().map(entry_size).sum();
        Ok(Self {
            hard_state,
            snapshot,
            compacted,
            entries: entries.into(),
            entry_bytes,
            snapshot_requested: Cell::new(false),
        })
    }

    /// Returns the writes that store this whole log on disk.
    #[must_use]
    pub fn to_writes(&self) -> Writes {
        let entries = self.entries.iter().cloned().collect();
        let snapshot = (self.snapshot.get_metadata().index > 0).then(|| self.snapshot.clone());
        Writes {
            hard: Some(self.hard_state.clone()),
            snapshot,
            replaced: true,
            compacted: Some(self.compacted),
            entries,
        }
    }

    /// Applies writes that have been persisted.
    pub fn apply(&mut self, writes: &Writes) {
        if let Some(hard_state) = &writes.hard {
            self.hard_state = hard_state.clone();
        }
        if let Some(snapshot) = &writes.snapshot {
            self.snapshot = snapshot.clone();
        }
        if let Some(compacted) = writes.compacted {
            self.compacted = compacted;
            while self.entries.front().is_some_and(|e| e.index <= compacted.0) {
                self.entry_bytes -= self.entries.pop_front().map_or(0, |e| entry_size(&e));
            }
            // Entries after the leader's snapshot may belong to a history that was never committed.
            if writes.replaced {
                self.entries.clear();
                self.entry_bytes = 0;
            }
        }
        if let Some(first) = writes.entries.first() {
            while self.entries.back().is_some_and(|e| e.index >= first.index) {
                self.entry_bytes -= self.entries.pop_back().map_or(0, |e| entry_size(&e));
            }
            self.entry_bytes += writes.entries.iter().map(entry_size).sum::<usize>();
            self.entries.extend(writes.entries.iter().cloned());
        }
    }

    /// Returns the snapshot. Its index is 0 if the member has none yet.
    #[must_use]
    pub const fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns the hard state.
    #[must_use]
    pub(crate) const fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Returns the number of entries and their size in bytes.
    #[must_use]
    pub fn size(&self) -> (usize, usize) {
        (self.entries.len(), self.entry_bytes)
    }

    /// Returns the index and term of the last entry removed by compaction.
    #[must_use]
    pub(crate) const fn compacted(&self) -> (u64, u64) {
        self.compacted
    }

    /// Returns the index of the last entry.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.entries.back().map_or(self.compacted.0, |e| e.index)
    }

    /// Returns the term of the last entry.
    #[must_use]
    pub fn last_term(&self) -> u64 {
        self.entries.back().map_or(self.compacted.1, |e| e.term)
    }

    /// Returns the entry at `index`.
    #[must_use]
    pub fn entry(&self, index: u64) -> Option<&Entry> {
        let offset = index.checked_sub(self.compacted.0 + 1)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    /// Returns whether a peer is waiting for a newer snapshot, and clears the flag.
    pub(crate) fn take_snapshot_request(&self) -> bool {
        self.snapshot_requested.take()
    }
}

/// Returns the approximate memory size of an entry.
pub(super) fn entry_size(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + size_of::<Entry>()
}

/// Builds a snapshot's metadata.
pub(super) fn metadata(index: u64, term: u64, conf: ConfState) -> SnapshotMetadata {
    let mut meta = SnapshotMetadata {
        index,
        term,
        ..SnapshotMetadata::default()
    };
    meta.set_conf_state(conf);
    meta
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(
            self.hard_state.clone(),
            self.snapshot.get_metadata().get_conf_state().clone(),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.compacted.0 {
            return Err(StorageError::Compacted.into());
        }
        let budget = max.into().unwrap_or(u64::MAX);
        let mut entries = Vec::new();
        let mut used_bytes = 0_u64;
        for entry in (low..high).map_while(|index| self.entry(index)) {
            used_bytes = used_bytes.saturating_add(entry_size(entry) as u64);
            // Always return at least one entry, or a large entry would stall replication.
            if used_bytes > budget && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.compacted.0 {
            return Ok(self.compacted.1);
        }
        if index < self.compacted.0 {
            return Err(StorageError::Compacted.into());
        }
        self.entry(index)
            .map(|e| e.term)
            .ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.compacted.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let conf = self.snapshot.get_metadata().get_conf_state();
        // A member ignores a snapshot whose configuration does not include it.
        if conf.voters.contains(&to) || conf.learners.contains(&to) {
            return Ok(self.snapshot.clone());
        }
        self.snapshot_requested.set(true);
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}
