//! The durable log of a single coordinator. An entry is applied and acknowledged only after it has
//! been synced to disk, and one sync covers all waiting proposals (group commit).
//!
//! Opening fails if another process has locked the folder, or if the log is damaged anywhere other
//! than in a final, uncommitted write.

mod file;

use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use obelysk_net::identity::{FolderLock, IdentityError, read_private, write_private};
use tokio::sync::{oneshot, watch};

use super::memory::validate_proposal;
use super::watchdog::{Watchdog, publish_role, wait_for_reply};
use super::{Consensus, Machine, Proposal, ProposeError, Role};
use file::{Log, RecoveredLog};

/// Maximum number of proposals waiting for the disk. Beyond it, the proposer blocks. The
/// scheduler's own limit is lower.
const MAX_PENDING_PROPOSALS: usize = 4096;
/// Maximum number of bytes combined into one batch, unless a single proposal is larger.
const GROUP_COMMIT_BYTES: usize = 4 << 20;
/// A log larger than this is compacted into a snapshot. Replaying this much at start-up takes well
/// under a second.
const SNAPSHOT_AFTER_BYTES: u64 = 16 << 20;
/// The log stops if one commit takes this long. No other coordinator could take over, so a disk
/// that is only slow must not reach it.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum size of the file `term`.
const MAX_TERM_FILE_BYTES: u64 = 32;

/// An error from opening or writing the log.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SoloError {
    /// The folder cannot be locked or accessed by this process.
    #[error(transparent)]
    Folder(#[from] IdentityError),
    /// The disk failed or is full.
    #[error("{path}: {cause}; free or replace the disk, then start again")]
    Disk {
        /// Path of the file.
        path: String,
        /// The operating system's error message.
        cause: String,
    },
    /// Committed data can no longer be read.
    #[error(
        "{path} is damaged: {cause}; restore the folder from a backup, or move it away to begin \
         with no jobs and no members"
    )]
    Damaged {
        /// Path of the file.
        path: String,
        /// Description of the damage.
        cause: &'static str,
    },
    /// The state machine cannot read the snapshot or an entry, for example because another release
    /// wrote it.
    #[error("{0}")]
    Machine(String),
}

/// A single-member log stored in a folder.
#[derive(Debug)]
pub struct Solo {
    term: u64,
    /// `None` only during drop.
    proposals: Option<SyncSender<PendingProposal>>,
    role: watch::Receiver<Role>,
    writer: Option<JoinHandle<()>>,
    watchdog: Watchdog,
}

impl Drop for Solo {
    /// Waits for the writer thread, so that the folder is unlocked on return. A coordinator that
    /// continues as one of several relies on this.
    fn drop(&mut self) {
        self.proposals = None;
        if let Some(writer) = self.writer.take() {
            self.watchdog.join(writer);
        }
    }
}

struct PendingProposal {
    entries: Vec<Vec<u8>>,
    reply: oneshot::Sender<Result<(), ProposeError>>,
}

struct Writer {
    log: Log,
    machine: Box<dyn Machine>,
    role: watch::Sender<Role>,
    watchdog: Watchdog,
    snapshot_after_bytes: u64,
    /// Keeps the folder locked for as long as this thread may write to it.
    _lock: FolderLock,
}

impl Solo {
    /// Opens the folder, creating it if necessary, replays the committed state into `machine`, and
    /// becomes leader in a new term. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`SoloError`] if the folder is in use, not writable, or damaged.
    pub fn open(folder: &Path, machine: Box<dyn Machine>) -> Result<Self, SoloError> {
        Self::open_with(folder, machine, SNAPSHOT_AFTER_BYTES)
    }

    /// Writes a log into a new folder. It begins with the state of `machine`, and its terms follow
    /// `last_term`.
    ///
    /// # Errors
    /// [`SoloError`] if the folder is in use or not writable.
    pub fn create(folder: &Path, last_term: u64, machine: &dyn Machine) -> Result<(), SoloError> {
        let _lock = FolderLock::take(folder)?;
        write_private(&folder.join("term"), format!("{last_term}\n").as_bytes())?;
        Log::open(folder)?.log.compact(&machine.snapshot())
    }

    /// Like [`Solo::open`], with a custom log size in bytes after which a snapshot is taken.
    ///
    /// # Errors
    /// Same as [`Solo::open`].
    pub(crate) fn open_with(
        folder: &Path,
        mut machine: Box<dyn Machine>,
        snapshot_after: u64,
    ) -> Result<Self, SoloError> {
        let lock = FolderLock::take(folder)?;
        let term = next_term(folder)?;
        let RecoveredLog {
            snapshot,
            entries,
            log,
        } = Log::open(folder)?;
        if let Some((_, bytes)) = snapshot {
            machine.restore(&bytes).map_err(SoloError::Machine)?;
        }
        for (index, entry) in &entries {
            machine.reads(entry).map_err(SoloError::Machine)?;
            machine.apply(*index, entry);
        }
        tracing::info!(
            term,
            entries = entries.len(),
            "loaded the cluster's state from the log"
        );
        let (sender, inbox) = sync_channel(MAX_PENDING_PROPOSALS);
        let (role, role_receiver) = watch::channel(Role::Leader { term });
        let thread_error = |error: std::io::Error| SoloError::Disk {
            path: folder.display().to_string(),
            cause: error.to_string(),
        };
        let watchdog = Watchdog::start(role.clone(), STALL_TIMEOUT).map_err(thread_error)?;
        let writer = Writer {
            log,
            machine,
            role,
            watchdog: watchdog.clone(),
            snapshot_after_bytes: snapshot_after,
            _lock: lock,
        };
        let thread = std::thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || writer.run(&inbox))
            .map_err(thread_error)?;
        Ok(Self {
            term,
            proposals: Some(sender),
            role: role_receiver,
            writer: Some(thread),
            watchdog,
        })
    }
}

/// Increments the term and persists it before it is used.
fn next_term(folder: &Path) -> Result<u64, SoloError> {
    let path = folder.join("term");
    let damaged = || SoloError::Damaged {
        path: path.display().to_string(),
        cause: "it does not contain a valid term number",
    };
    let previous_term = match read_private(&path, MAX_TERM_FILE_BYTES)? {
        Some(bytes) => std::str::from_utf8(&bytes)
            .ok()
            .and_then(|text| text.trim().parse().ok())
            .ok_or_else(damaged)?,
        None if folder.join("log").exists() => {
            return Err(SoloError::Damaged {
                path: path.display().to_string(),
                cause: "it is missing although the log exists",
            });
        }
        None => 0_u64,
    };
    let term = previous_term
        .checked_add(1)
        .filter(|term| *term <= crate::MAX_TERM)
        .ok_or_else(damaged)?;
    write_private(&path, format!("{term}\n").as_bytes())?;
    Ok(term)
}

impl Consensus for Solo {
    fn propose(&self, term: u64, entries: Vec<Vec<u8>>) -> Proposal {
        if let Err(error) = validate_proposal(term, self.term, &entries) {
            return Box::pin(std::future::ready(Err(error)));
        }
        let (reply, response) = oneshot::channel();
        // If the writer thread has stopped, the send fails and the future reports the reason.
        let _ = self
            .proposals
            .as_ref()
            .map(|sender| sender.send(PendingProposal { entries, reply }));
        let reply = wait_for_reply(response, self.role.clone());
        Box::pin(async move { reply.await.map_err(ProposeError::Failed)? })
    }

    fn role(&self) -> watch::Receiver<Role> {
        self.role.clone()
    }
}

impl Writer {
    fn run(mut self, inbox: &Receiver<PendingProposal>) {
        let watchdog = self.watchdog.clone();
        let mut carried_over = None;
        while let Some(first) = carried_over.take().or_else(|| inbox.recv().ok()) {
            let mut batch = Vec::new();
            let mut replies = Vec::new();
            let mut bytes = 0;
            let mut next_proposal = Some(first);
            while let Some(PendingProposal { entries, reply }) = next_proposal.take() {
                let size: usize = entries.iter().map(Vec::len).sum();
                if bytes > 0 && bytes + size > GROUP_COMMIT_BYTES {
                    carried_over = Some(PendingProposal { entries, reply });
                    break;
                }
                bytes += size;
                batch.extend(entries);
                replies.push(reply);
                next_proposal = inbox.try_recv().ok();
            }
            let Some(outcome) = watchdog.step(|| self.commit(&batch)) else {
                return;
            };
            let result = outcome
                .as_ref()
                .copied()
                .map_err(|e| ProposeError::Failed(e.to_string()));
            if let Err(error) = &outcome {
                tracing::error!(%error, "the log failed");
                publish_role(
                    &self.role,
                    Role::Stopped {
                        reason: error.to_string(),
                    },
                );
            }
            for sender in replies {
                let _ = sender.send(result.clone());
            }
            if outcome.is_err() {
                return;
            }
        }
    }

    fn commit(&mut self, batch: &[Vec<u8>]) -> Result<(), SoloError> {
        let first_index = self.log.next_index;
        if !batch.is_empty() {
            self.log.append(batch)?;
        }
        (first_index..)
            .zip(batch)
            .for_each(|(index, entry)| self.machine.apply(index, entry));
        if self.log.bytes > self.snapshot_after_bytes {
            self.log.compact(&self.machine.snapshot())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
