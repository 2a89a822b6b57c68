//! The append-only, hash-chained log of answers. Changing, reordering or removing an entry in the
//! middle is detectable.
//!
//! | File | Content |
//! |---|---|
//! | `meta.json` | format and creation time; the wrapped [`DataKey`] if bodies are encrypted |
//! | `log.jsonl` | a [`Line`] for each answer |
//! | `bodies/NNNNNN.jsonl` | 1,024 of their [`Body`]s each: token ids and texts |
//! | `erased.jsonl` | the numbers of the answers whose bodies were erased |
//! | `checkpoint`, `key.pub`, `signing.key` | its length and root, signed ([`crate::checkpoint`]) |
//! | `shared.json` | in place of `signing.key`, if this is a replica of a [shared](crate::shared) log |
//!
//! An answer is committed once its line is on disk, and the client does not see it finish before
//! that. The chain alone cannot reveal entries removed from the end.

mod bill;
mod decoding;
mod encryption;
mod erased;
pub mod excerpt;
mod files;
mod line;
mod reader;
mod requester;
mod signed;
mod writer;

pub use bill::Bill;
pub(crate) use decoding::decoding_of;
pub use decoding::given_completion;
pub(crate) use encryption::require_key;
pub use encryption::{DataKey, create_encrypted, wrapped_key};
use erased::erased_line;
pub(crate) use erased::mark_for_erasure;
pub use erased::{erased, overwrite};
pub(crate) use files::{Appender, LogFiles};
pub(crate) use line::body_hash;
pub use line::{Answer, Body, Kind, Line, leaf};
pub(crate) use line::{BodyExtension, VERSION, VERSION_DECODING, VERSION_DERIVED_SEED};
pub use obelysk_response::reply::AnswerDecoding;
pub(crate) use reader::complete_lines;
pub(crate) use reader::{WholeBody, for_each_stored, line_of, texts_with_key, whole_bodies};
pub use reader::{bodies, texts};
pub use signed::{Inclusion, key, read as checkpoint, read_verified as signed};
pub(crate) use signed::{SIGNING_KEY_FILE, load_or_create_signer};
pub use writer::Entry;
pub(crate) use writer::{Record, StoredEntry};

use crate::checkpoint::Signer;
use crate::scope::Requester;
use crate::seed::Derivation;
use obelysk_net::identity::{private_folder, unix_now};
use obelysk_protocol::transcript::Digest;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;
use tokio::sync::oneshot;

/// File that holds the hash chain.
const CHAIN_FILE: &str = "log.jsonl";
/// The file in which a log that several servers share says where.
pub(crate) const SHARED_FILE: &str = "shared.json";
/// Folder of the bodies.
const BODIES_FOLDER: &str = "bodies";
/// Number of bodies per file.
const BODIES_PER_FILE: u64 = 1024;
/// File that identifies the folder's format.
pub(crate) const META_FILE: &str = "meta.json";
const FORMAT: &str = "obelysk.log/1";
/// Format of a log whose bodies and proofs are encrypted.
const ENCRYPTED_FORMAT: &str = "obelysk.log/2";
/// Maximum number of answers per group commit. A group consists of the answers that arrived during
/// the previous sync.
const MAX_GROUP_SIZE: usize = 256;
/// Seconds to wait before retrying after a failed write, such as on a full disk.
const RETRY_INTERVAL_S: u64 = 10;

/// An error while opening, reading or verifying the log.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// A log file cannot be read or written.
    #[error("cannot read or write {}: {source}; check owner and free space", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The folder has another format.
    #[error("{} is not a log that this release can read: choose another folder with --state, or use the release that made it", .0.display())]
    Format(PathBuf),
    /// A complete line is damaged.
    #[error(
        "{}, line {number} (from 0): {what}. The log cannot be extended after a damaged line: restore the file, or use another folder with --state",
        path.display()
    )]
    Line {
        /// The damaged file.
        path: PathBuf,
        /// The line number, starting at 0.
        number: u64,
        /// A description of the problem.
        what: &'static str,
    },
    /// A body that is still needed for a proof is missing or changed.
    #[error(
        "the token ids of answer {number} are gone or changed, and it has no proof yet: restore \
         `bodies` in the log's folder from a backup"
    )]
    Body {
        /// The entry number.
        number: u64,
    },
    /// A body does not match the hash in its line.
    #[error(
        "the text of answer {number} is gone or was changed: it does not match the hash in the log"
    )]
    Changed {
        /// The entry number.
        number: u64,
    },
    /// The log has fewer answers than requested.
    #[error("the log has {found} answers and not {size}: give a number within the log, or omit it")]
    Short {
        /// The requested number of answers.
        size: u64,
        /// The actual number of answers.
        found: u64,
    },
    /// The log does not match its own signed checkpoint.
    #[error(
        "{}: the log signed that it had {signed} answers, but they are now missing or changed: restore `log.jsonl`, or use another folder with --state", path.display()
    )]
    Signed {
        /// The checkpoint file.
        path: PathBuf,
        /// Number of answers in the checkpoint.
        signed: u64,
    },
    /// The log has a checkpoint, but a key file is missing.
    #[error("{} is gone, and this log's checkpoints depend on that key: restore it, or use another folder with --state", .0.display())]
    Key(PathBuf),
    /// The checkpoint is invalid.
    #[error("{}: {reason}", path.display())]
    Checkpoint {
        /// The file.
        path: PathBuf,
        /// The reason why it is invalid.
        reason: crate::checkpoint::CheckpointError,
    },
    /// The folder or a private file in it cannot be accessed.
    #[error(transparent)]
    Folder(#[from] obelysk_net::identity::IdentityError),
}

/// The answers of one request, with the channel that reports when they are on disk.
struct PendingAppend {
    records: Vec<Record>,
    reply: oneshot::Sender<std::io::Result<Vec<Entry>>>,
}

/// A handle for appending answers to the log. It can be cloned and used concurrently.
#[derive(Clone)]
pub struct Log {
    /// Queue to the writer thread.
    answers: SyncSender<PendingAppend>,
    /// Unix time in seconds of the last failed write; 0 if the latest write succeeded.
    last_failure: Arc<AtomicU64>,
    files: Arc<LogFiles>,
}

impl Log {
    /// Opens or creates the log in a folder, and returns it with all its lines.
    ///
    /// # Errors
    /// A file cannot be read or written, has another format or is damaged, or the log does not
    /// match its signed checkpoint.
    pub fn open(folder: &Path) -> Result<(Self, Vec<(Line, Digest)>), LogError> {
        Self::open_with_key(folder, None)
    }

    /// As [`Self::open`], with the key if the log is encrypted.
    ///
    /// # Errors
    /// As [`Self::open`], or the log is encrypted with another key.
    pub(crate) fn open_with_key(
        folder: &Path,
        key: Option<&DataKey>,
    ) -> Result<(Self, Vec<(Line, Digest)>), LogError> {
        // Another server may sign another root for the same size.
        if folder.join(SHARED_FILE).exists() {
            return Err(encryption::folder_error(
                folder,
                "is a replica of a log that several servers share: start `obelysk serve` with \
                 --shared, or use another folder",
            ));
        }
        private_folder(folder)?;
        let key = require_key(folder, key)?.cloned();
        check_or_create_meta(&folder.join(META_FILE))?;
        let (files, lines) = LogFiles::open(folder, key, load_or_create_signer(folder)?.0)?;
        let files = Arc::new(files);
        Ok((Self::start(files.clone(), files), lines))
    }

    /// Starts the thread that passes answers to `appender`, which must add them to `files`.
    pub(crate) fn start(files: Arc<LogFiles>, appender: Arc<dyn Appender>) -> Self {
        let (answers, pending) = sync_channel(MAX_GROUP_SIZE);
        let log = Self {
            answers,
            last_failure: Arc::default(),
            files: files.clone(),
        };
        let last_failure = log.last_failure.clone();
        std::thread::spawn(move || run_writer(&files, &*appender, &pending, &last_failure));
        log
    }

    /// Returns an answer's inclusion proof for the latest checkpoint, or `None` if that does not
    /// cover it yet.
    #[must_use]
    pub fn inclusion(&self, number: u64) -> Option<Inclusion> {
        self.files.history.inclusion(number)
    }

    /// Returns the entry with this number.
    pub(crate) fn entry(&self, number: u64) -> Option<Entry> {
        self.files.entry(number)
    }

    /// Returns the root of the log that ends with this answer.
    pub(crate) fn root_after(&self, number: u64) -> Option<Digest> {
        self.files.history.root_after(number)
    }

    /// Returns the key that signs checkpoints and receipts.
    pub(crate) fn signer(&self) -> &Signer {
        &self.files.signer
    }

    /// Whether the latest write succeeded.
    #[must_use]
    pub(crate) fn is_healthy(&self) -> bool {
        self.last_failure.load(Ordering::Relaxed) == 0
    }

    /// Whether an append is worth trying, because no write has failed recently.
    #[must_use]
    pub(crate) fn can_try_append(&self) -> bool {
        unix_now().saturating_sub(self.last_failure.load(Ordering::Relaxed)) > RETRY_INTERVAL_S
    }

    /// Appends an answer and waits until it is on disk.
    ///
    /// # Errors
    /// An I/O error. In that case no part of the answer is in the log.
    pub async fn append(&self, answer: Answer) -> std::io::Result<Entry> {
        self.append_with(answer, None).await
    }

    /// As [`Self::append`], with the derivation of the answer's seed if it has one.
    ///
    /// # Errors
    /// As [`Self::append`].
    pub(crate) async fn append_with(
        &self,
        answer: Answer,
        derivation: Option<Derivation>,
    ) -> std::io::Result<Entry> {
        let requester = Requester::of_user(&answer.key, &answer.user);
        let record = Record {
            derivation,
            ..Record::new(answer, requester)
        };
        let mut entries = self.append_all(vec![record]).await?;
        (entries.pop()).ok_or_else(|| std::io::Error::other("the answer got no entry"))
    }

    /// Appends the answers of one request in this order, and waits until all are on disk.
    ///
    /// # Errors
    /// An I/O error. The last answer is then not in the log, although earlier ones may be.
    pub(crate) async fn append_all(&self, records: Vec<Record>) -> std::io::Result<Vec<Entry>> {
        let (reply, receiver) = oneshot::channel();
        let answers = self.answers.clone();
        let closed = || std::io::Error::other("the log has been closed");
        // The send can block: the channel fills up during a slow sync.
        let send = move || answers.send(PendingAppend { records, reply }).is_ok();
        let sent = tokio::task::spawn_blocking(send).await;
        if !sent.unwrap_or(false) {
            return Err(closed());
        }
        receiver.await.map_err(|_| closed())?
    }
}

/// Verifies the hash chain and returns all lines. Does not modify the log.
///
/// # Errors
/// The first invalid line.
pub fn chain(folder: &Path) -> Result<Vec<(Line, Digest)>, LogError> {
    let path = folder.join(META_FILE);
    if !path.is_file() {
        return Err(LogError::Format(path));
    }
    check_or_create_meta(&path)?;
    Ok(reader::read(folder, 0)?.lines)
}

/// Like [`chain`], but also verifies every body that has not been erased.
///
/// # Errors
/// The first invalid line or body.
pub fn check(folder: &Path) -> Result<Vec<(Line, Digest)>, LogError> {
    check_with_key(folder, None)
}

/// As [`check`], with the key if the log is encrypted.
///
/// # Errors
/// As [`check`], or the log is encrypted with another key.
pub fn check_with_key(
    folder: &Path,
    key: Option<&DataKey>,
) -> Result<Vec<(Line, Digest)>, LogError> {
    let lines = chain(folder)?;
    check_bodies(folder, key, &lines).map(|()| lines)
}

fn check_bodies(
    folder: &Path,
    key: Option<&DataKey>,
    lines: &[(Line, Digest)],
) -> Result<(), LogError> {
    let erased = erased(folder)?;
    match reader::for_each_body(
        folder,
        key,
        lines
            .iter()
            .map(|(line, _)| line)
            .filter(|line| !erased.contains(&line.n)),
        |_, _| (),
    ) {
        Err(LogError::Body { number }) => Err(LogError::Changed { number }),
        result => result,
    }
}

/// Runs the writer thread until every [`Log`] handle has been dropped.
fn run_writer(
    files: &LogFiles,
    appender: &dyn Appender,
    pending: &Receiver<PendingAppend>,
    last_failure: &AtomicU64,
) {
    loop {
        // After a failed write, probe periodically, so that health checks recover and
        // traffic returns.
        let is_healthy = last_failure.load(Ordering::Relaxed) == 0;
        let retry_after = (!is_healthy).then_some(Duration::from_secs(RETRY_INTERVAL_S));
        let wait = retry_after
            .into_iter()
            .chain(files.time_to_next_checkpoint())
            .min()
            .unwrap_or(Duration::MAX);
        let first = match pending.recv_timeout(wait) {
            Ok(first) => first,
            Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => {
                if !is_healthy && appender.has_recovered() {
                    last_failure.store(0, Ordering::Relaxed);
                }
                files.sign_if_due();
                continue;
            }
        };
        let group = std::iter::once(first).chain(pending.try_iter().take(MAX_GROUP_SIZE - 1));
        let mut records = Vec::new();
        let mut replies = Vec::new();
        for request in group {
            let start = records.len();
            records.extend(request.records);
            replies.push((start..records.len(), request.reply));
        }
        let entries = &mut Vec::new();
        let failure = append_in_order(files, appender, &records, entries).err();
        let failed_at = failure.as_ref().map_or(0, |_| unix_now());
        last_failure.store(failed_at, Ordering::Relaxed);
        if let Some(error) = &failure {
            tracing::error!(%error, "answers cannot be written to the log");
        }
        for (range, reply) in replies {
            let written = entries.get(range).map(<[Entry]>::to_vec);
            let cause = || {
                failure
                    .as_ref()
                    .map(ToString::to_string)
                    .unwrap_or_default()
            };
            // The answers stay in the log even if their caller has stopped waiting.
            let _ = reply.send(written.ok_or_else(|| std::io::Error::other(cause())));
        }
        files.sign_if_due();
    }
}

/// Commits answers in as few steps as possible, up to the first failure, and adds their `entries`.
fn append_in_order(
    files: &LogFiles,
    appender: &dyn Appender,
    mut records: &[Record],
    entries: &mut Vec<Entry>,
) -> std::io::Result<()> {
    while !records.is_empty() {
        let count = files.remaining_in_file().min(MAX_GROUP_SIZE);
        let (commit, rest) = records.split_at(count.min(records.len()));
        entries.extend(appender.append(commit)?);
        records = rest;
    }
    Ok(())
}

/// Returns the path of the file that holds the body of entry `number`.
fn body_file(folder: &Path, number: u64) -> PathBuf {
    folder
        .join(BODIES_FOLDER)
        .join(format!("{:06}.jsonl", number / BODIES_PER_FILE))
}

/// Checks the format in `meta.json`, or creates the file if it is missing.
pub(crate) fn check_or_create_meta(path: &Path) -> Result<(), LogError> {
    let file_error = |source| LogError::File {
        path: path.to_owned(),
        source,
    };
    match std::fs::read(path) {
        Ok(bytes) => {
            let meta: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
            if meta["format"] == FORMAT || meta["format"] == ENCRYPTED_FORMAT {
                Ok(())
            } else {
                Err(LogError::Format(path.to_owned()))
            }
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let text =
                serde_json::json!({ "format": FORMAT, "created_unix_s": unix_now() }).to_string();
            Ok(obelysk_net::identity::write_private(path, text.as_bytes())?)
        }
        Err(error) => Err(file_error(error)),
    }
}

#[cfg(test)]
mod tests;
