//! A write-ahead journal of a session's signed transactions and their outcomes. A session is an
//! ordered series of steps, each of which needs one successful transaction. The journal is an
//! append-only file of JSON lines, and each line is synced to disk before anything is sent.
//!
//! The journal prevents duplicate sends after a crash. Opening it therefore fails if another
//! process has it open, if it belongs to another session, or if a line is missing. It contains no
//! key; signatures are recomputed from its entries.

pub mod replication;

use crate::ChainError;
use crate::chain::LandedTransaction;
use crate::fee::Bounds;
use crate::paymaster::Offer;
use serde::{Deserialize, Serialize};
use starknet_rust_core::types::Felt;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{BufRead as _, BufReader, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

/// Version of the journal format.
const VERSION: u32 = 1;
/// Maximum size of a journal. A session has a few hundred lines, including events.
const MAX_BYTES: u64 = 64 << 20;

/// Maximum length of the header line, in bytes.
const MAX_HEADER_BYTES: u64 = 1 << 16;

/// The first line of a journal, which identifies its session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    /// Version of the journal format.
    pub version: u32,
    /// Chain ID.
    pub chain: Felt,
    /// The sender.
    pub account: Felt,
    /// Number of transactions in the session.
    pub steps: usize,
    /// Digest of the calls of all the transactions.
    pub digest: Felt,
}

impl Header {
    /// Creates a header in the current format.
    pub fn new(chain: Felt, account: Felt, steps: usize, digest: Felt) -> Self {
        Self {
            version: VERSION,
            chain,
            account,
            steps,
            digest,
        }
    }

    /// Returns whether the journal at `path` starts with this header.
    pub(crate) fn matches_file(&self, path: &Path) -> bool {
        let line = File::open(path).ok().and_then(|file| {
            BufReader::new(file.take(MAX_HEADER_BYTES))
                .lines()
                .next()?
                .ok()
        });
        line.and_then(|line| serde_json::from_str(&line).ok())
            .is_some_and(|entry| matches!(entry, Entry::Begin(stored) if stored == *self))
    }
}

/// One signed transaction for a step, recorded just before it is sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// Transaction hash.
    pub hash: Felt,
    /// Transaction nonce.
    pub nonce: Felt,
    /// Resource bounds. Together with the step's calls, they allow the transaction to be rebuilt
    /// byte for byte.
    pub bounds: Bounds,
    /// Tip per unit of L2 gas, in fri.
    #[serde(default)]
    pub tip: u64,
    /// Number of the latest block at the time of signing.
    pub block: u64,
    /// The paymaster's offer, if a paymaster submits this step. In that case `hash` and `nonce`
    /// belong to the outside execution message, and `bounds` is unused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offer: Option<Offer>,
}

/// One line of the journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Entry {
    Begin(Header),
    Signed {
        step: usize,
        attempt: Attempt,
    },
    Refused {
        step: usize,
        hash: Felt,
        reason: String,
    },
    /// The attempt can never be executed: the unrelated transaction `by` used its nonce, or it
    /// expired (`by` is zero).
    Displaced {
        step: usize,
        hash: Felt,
        by: Felt,
    },
    Landed {
        step: usize,
        landed: LandedTransaction,
    },
    /// An outside execution message was executed inside a paymaster's transaction.
    Carried {
        step: usize,
        message: Felt,
        landed: LandedTransaction,
    },
}

/// The status of an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptStatus {
    /// The outcome is unknown: the transaction may have been sent.
    Open,
    /// The node rejected the transaction.
    Refused,
    /// The transaction can never be executed: its nonce was used by another transaction, or it
    /// expired.
    Displaced,
    /// The transaction was included in a block but reverted.
    Reverted,
    /// The transaction succeeded.
    Done,
}

/// The history of one step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The step's attempts, oldest first.
    pub attempts: Vec<(Attempt, AttemptStatus)>,
    /// The successful transaction, if there is one.
    pub(crate) done: Option<LandedTransaction>,
    /// The transactions that reverted.
    pub reverted: Vec<LandedTransaction>,
}

/// An open journal. It holds an exclusive lock on the file.
#[derive(Debug)]
pub(crate) struct Journal {
    path: PathBuf,
    file: File,
    records: Vec<Record>,
}

/// Unlocks explicitly, because closing the file is not enough: a child process that another thread
/// is spawning has a copy of every open file, and so of the lock, until it calls `exec`.
impl Drop for Journal {
    fn drop(&mut self) {
        let _ = self.file.unlock();
    }
}

impl Journal {
    /// Opens the journal at `path`, or creates it.
    ///
    /// # Errors
    /// Fails if another process has the journal open, if it belongs to another session or chain, or
    /// if any line but the last is unreadable. A last line that a crash cut short is removed,
    /// because the transaction that it describes had not been sent yet.
    pub fn open(path: &Path, header: &Header) -> Result<Self, ChainError> {
        let journal_error = |reason: String| ChainError::Journal {
            path: path.to_owned(),
            reason,
        };
        let io_error =
            |e: std::io::Error| journal_error(format!("{e}: check the folder and its permissions"));
        if let Some(folder) = path
            .parent()
            .filter(|folder| !folder.as_os_str().is_empty())
        {
            std::fs::create_dir_all(folder).map_err(io_error)?;
        }
        let mut file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .open(path)
            .map_err(io_error)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(journal_error(
                    "another process is running this session: wait for it to finish".to_owned(),
                ));
            }
            Err(TryLockError::Error(e)) => return Err(io_error(e)),
        }
        if file.metadata().map_err(io_error)?.len() > MAX_BYTES {
            return Err(journal_error(format!(
                "longer than {MAX_BYTES} bytes, so it cannot be a journal"
            )));
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(io_error)?;
        let complete_len = bytes
            .iter()
            .rposition(|b| *b == b'\n')
            .map_or(0, |at| at + 1);
        if complete_len < bytes.len() {
            file.set_len(complete_len as u64).map_err(io_error)?;
            file.seek(SeekFrom::End(0)).map_err(io_error)?;
        }
        let mut journal = Self {
            path: path.to_owned(),
            file,
            records: vec![Record::default(); header.steps],
        };
        let lines: Vec<&[u8]> = bytes[..complete_len]
            .split(|b| *b == b'\n')
            .filter(|line| !line.is_empty())
            .collect();
        if lines.is_empty() {
            journal.write(&Entry::Begin(header.clone()))?;
            sync_folder(path).map_err(io_error)?;
            return Ok(journal);
        }
        for (i, line) in lines.iter().enumerate() {
            let corrupt = || {
                journal_error(format!(
                    "line {} cannot be read: restore the file, or look up its transactions and \
                     then move it away",
                    i + 1
                ))
            };
            match serde_json::from_slice(line).map_err(|_| corrupt())? {
                Entry::Begin(stored) if i == 0 && stored == *header => {}
                Entry::Begin(_) if i == 0 => {
                    return Err(journal_error(
                        "it belongs to another session, account or chain: use another path, or \
                         move it away"
                            .to_owned(),
                    ));
                }
                entry => journal
                    .apply(entry)
                    .then_some(())
                    .filter(|()| i > 0)
                    .ok_or_else(corrupt)?,
            }
        }
        Ok(journal)
    }

    /// Returns the history of each step.
    pub fn records(&self) -> &[Record] {
        &self.records
    }

    /// Returns the path of the journal file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Appends an entry and syncs it to disk, and only then applies it to the in-memory records.
    pub(crate) fn push(&mut self, entry: Entry) -> Result<(), ChainError> {
        self.write(&entry)?;
        if self.apply(entry) {
            return Ok(());
        }
        Err(self.error("an entry does not refer to any earlier entry".to_owned()))
    }

    fn write(&mut self, entry: &Entry) -> Result<(), ChainError> {
        let mut line = serde_json::to_vec(entry).map_err(|e| self.error(e.to_string()))?;
        line.push(b'\n');
        let written = self
            .file
            .write_all(&line)
            .and_then(|()| self.file.sync_data());
        written.map_err(|e| {
            self.error(format!(
                "{e}: nothing was sent; free some disk space and repeat the command"
            ))
        })
    }

    /// Applies an entry to the records. Returns false if it is inconsistent with the earlier
    /// entries.
    fn apply(&mut self, entry: Entry) -> bool {
        match entry {
            Entry::Begin(_) => false,
            Entry::Signed { step, attempt } => self.records.get_mut(step).is_some_and(|record| {
                record.attempts.push((attempt, AttemptStatus::Open));
                true
            }),
            Entry::Refused { step, hash, .. } => {
                self.set_status(step, hash, AttemptStatus::Refused)
            }
            Entry::Displaced { step, hash, .. } => {
                self.set_status(step, hash, AttemptStatus::Displaced)
            }
            Entry::Carried {
                step,
                message,
                landed,
            } => {
                let matched = self.set_status(step, message, AttemptStatus::Done);
                if let Some(record) = self.records.get_mut(step).filter(|_| matched) {
                    record.done = Some(landed);
                }
                matched
            }
            Entry::Landed { step, landed } => {
                let status = if landed.reverted.is_some() {
                    AttemptStatus::Reverted
                } else {
                    AttemptStatus::Done
                };
                let matched = self.set_status(step, landed.hash, status.clone());
                if let Some(record) = self.records.get_mut(step).filter(|_| matched) {
                    if status == AttemptStatus::Done {
                        record.done = Some(landed)
                    } else {
                        record.reverted.push(landed)
                    }
                }
                matched
            }
        }
    }

    fn set_status(&mut self, step: usize, hash: Felt, status: AttemptStatus) -> bool {
        let attempts = self
            .records
            .get_mut(step)
            .map(|record| &mut record.attempts);
        let Some((_, current)) = attempts.and_then(|attempts| {
            attempts
                .iter_mut()
                .rev()
                .find(|(attempt, _)| attempt.hash == hash)
        }) else {
            return false;
        };
        *current = status;
        true
    }

    fn error(&self, reason: String) -> ChainError {
        ChainError::Journal {
            path: self.path.clone(),
            reason,
        }
    }
}

/// Syncs the parent folder, because a new file survives a crash only if its directory entry is also
/// on disk.
fn sync_folder(path: &Path) -> std::io::Result<()> {
    match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => File::open(folder)?.sync_all(),
        _ => File::open(".")?.sync_all(),
    }
}

#[cfg(test)]
mod tests;
