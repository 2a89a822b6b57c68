//! Holds the open files of a log, to which this server's answers are appended, and with shared state
//! those of the others.

use super::signed::{Checkpointer, History};
use super::writer::{CommittedLengths, Record, StoredEntry, Writer};
use super::{CHAIN_FILE, DataKey, Entry, Line, LogError, leaf, reader};
use crate::checkpoint::Signer;
use obelysk_protocol::transcript::Digest;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The place at which an answer is committed.
pub(crate) trait Appender: Send + Sync {
    /// Commits all of the answers, or none. Afterwards they are in the log's files.
    fn append(&self, answers: &[Record]) -> io::Result<Vec<Entry>>;

    /// Returns whether the cause of a failure seems to be gone.
    fn has_recovered(&self) -> bool;
}

struct OpenFiles {
    writer: Writer,
    checkpointer: Checkpointer,
}

pub(crate) struct LogFiles {
    open: Mutex<OpenFiles>,
    /// The Merkle tree and latest signed checkpoint, which are read without waiting for the disk.
    pub(super) history: Arc<History>,
    pub(super) signer: Arc<Signer>,
}

impl LogFiles {
    /// Opens the files, and returns them with all their lines. Only [`Self::encode`] needs the key.
    pub(crate) fn open(
        folder: &Path,
        key: Option<DataKey>,
        signer: Signer,
    ) -> Result<(Self, Vec<(Line, Digest)>), LogError> {
        let chain = reader::read(folder, 0)?;
        let next_number = chain.lines.len() as u64;
        let last_hash = chain.lines.last().map_or([0; 32], |(_, hash)| *hash);
        let lengths = CommittedLengths {
            lines: chain.length,
            bodies: reader::bodies_length(folder, next_number)?,
        };
        // Check against the checkpoint before the writer truncates anything, so that a shortened
        // log can still be restored.
        let leaves = chain.lines.iter().map(|(_, hash)| *hash);
        let checkpointer = Checkpointer::open(folder, signer, leaves)?;
        let writer = Writer::open(folder, next_number, last_hash, lengths, key);
        let writer = writer.map_err(|source| LogError::File {
            path: folder.join(CHAIN_FILE),
            source,
        })?;
        let files = Self {
            history: checkpointer.history.clone(),
            signer: checkpointer.signer.clone(),
            open: Mutex::new(OpenFiles {
                writer,
                checkpointer,
            }),
        };
        Ok((files, chain.lines))
    }

    fn lock(&self) -> MutexGuard<'_, OpenFiles> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of entries.
    pub(crate) fn size(&self) -> u64 {
        self.history.size()
    }

    pub(crate) fn entry(&self, number: u64) -> Option<Entry> {
        let hash = self.history.leaf(number)?;
        Some(Entry { number, hash })
    }

    /// Returns the entries with which these answers would continue the log now.
    pub(crate) fn encode(&self, answers: &[Record]) -> io::Result<Vec<StoredEntry>> {
        self.lock().writer.encode(answers)
    }

    /// Appends those of these consecutive entries that the log lacks.
    pub(crate) fn extend(&self, mut entries: &[StoredEntry]) -> io::Result<()> {
        let mut open = self.lock();
        while let Some(first) = entries.first() {
            let line: Line = serde_json::from_str(&first.line)?;
            let count = if open.writer.is_next(&line) {
                let count = open.writer.remaining_in_file().min(entries.len());
                open.append(&entries[..count])?.len()
            } else if self.history.leaf(line.n) == Some(leaf(&first.line)) {
                1
            } else {
                return Err(io::Error::other(format!(
                    "answer {} of the shared log does not fit this folder's log: use an empty folder \
                     with --state",
                    line.n
                )));
            };
            entries = &entries[count..];
        }
        Ok(())
    }

    pub(super) fn remaining_in_file(&self) -> usize {
        self.lock().writer.remaining_in_file()
    }

    pub(super) fn time_to_next_checkpoint(&self) -> Option<Duration> {
        self.lock().checkpointer.time_to_next_checkpoint()
    }

    /// Signs a checkpoint if enough answers wait for one, or one has waited long enough.
    pub(crate) fn sign_if_due(&self) {
        self.lock().checkpointer.sign_if_due();
    }

    /// Signs a checkpoint if any answer lacks one.
    pub(crate) fn sign(&self) {
        self.lock().checkpointer.sign();
    }
}

impl OpenFiles {
    fn append(&mut self, stored: &[StoredEntry]) -> io::Result<Vec<Entry>> {
        let entries = self.writer.append(stored)?;
        // A receipt needs the new root as soon as the append returns.
        for entry in &entries {
            self.checkpointer.push(entry.hash);
        }
        Ok(entries)
    }
}

impl Appender for LogFiles {
    fn append(&self, answers: &[Record]) -> io::Result<Vec<Entry>> {
        let mut open = self.lock();
        let stored = open.writer.encode(answers)?;
        open.append(&stored)
    }

    fn has_recovered(&self) -> bool {
        self.lock().writer.has_disk_space()
    }
}
