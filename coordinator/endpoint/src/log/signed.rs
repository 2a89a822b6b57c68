//! Periodically signs a checkpoint: the log's size and Merkle root. The file `checkpoint` holds the
//! latest checkpoint, `key.pub` the public key, and `signing.key` the private key.
//!
//! A checkpoint is signed only if the log extends the previous checkpoint.

use super::{Line, LogError};
use crate::checkpoint::{Checkpoint, LogKey, Signer};
use crate::tree::Tree;
use obelysk_net::identity::{read_private, unix_now, write_private};
use obelysk_protocol::transcript::Digest;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// File that holds the latest checkpoint.
const CHECKPOINT_FILE: &str = "checkpoint";
pub(crate) const SIGNING_KEY_FILE: &str = "signing.key";
const PUBLIC_KEY_FILE: &str = "key.pub";
/// Size limit, far above any of these files.
const MAX_BYTES: u64 = 64 << 10;
/// A checkpoint is signed after this many answers, or when an answer has waited for
/// `CHECKPOINT_DELAY`.
const ANSWERS_PER_CHECKPOINT: u64 = 256;
const CHECKPOINT_DELAY: Duration = Duration::from_secs(60);

/// The log's Merkle tree, and the latest checkpoint with its size.
pub struct History(Mutex<(Tree, Option<(String, u64)>)>);

/// A proof that an answer is included in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inclusion {
    /// The signed size and root.
    pub checkpoint: String,
    /// Merkle path from the answer's hash to that root, as in RFC 6962.
    pub path: Vec<Digest>,
}

/// A consistent view of the log's tree.
struct TreeState {
    size: u64,
    root: Option<Digest>,
    /// Number of answers that no checkpoint covers yet.
    unsigned_count: u64,
}

impl History {
    fn lock(&self) -> MutexGuard<'_, (Tree, Option<(String, u64)>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> TreeState {
        let (tree, signed) = &*self.lock();
        TreeState {
            size: tree.size(),
            root: tree.root(),
            unsigned_count: tree.size() - signed.as_ref().map_or(0, |(_, size)| *size),
        }
    }

    pub fn size(&self) -> u64 {
        self.lock().0.size()
    }

    /// Returns the hash of this answer's line.
    pub fn leaf(&self, number: u64) -> Option<Digest> {
        self.lock().0.leaf(number.try_into().ok()?)
    }

    /// Returns the root of the log that ends with this answer.
    pub(crate) fn root_after(&self, number: u64) -> Option<Digest> {
        self.lock().0.root_after(number.try_into().ok()?)
    }

    /// Returns the inclusion proof of this answer, if a checkpoint covers it.
    pub fn inclusion(&self, number: u64) -> Option<Inclusion> {
        let (tree, signed) = &*self.lock();
        let (checkpoint, size) = signed.clone().filter(|(_, size)| number < *size)?;
        Some(Inclusion {
            checkpoint,
            path: tree.path_within(number.try_into().ok()?, size.try_into().ok()?)?,
        })
    }
}

/// Tracks the log's growth and signs checkpoints.
pub(crate) struct Checkpointer {
    folder: PathBuf,
    /// Shared with the issuers of receipts.
    pub signer: Arc<Signer>,
    /// Shared with the readers of inclusion proofs.
    pub history: Arc<History>,
    /// Arrival time of the oldest answer that no checkpoint covers.
    unsigned_since: Option<Instant>,
}

impl Checkpointer {
    /// Resumes signing at the log's current size.
    ///
    /// # Errors
    /// The key is different, or the log does not extend its last checkpoint.
    pub(crate) fn open(
        folder: &Path,
        signer: Signer,
        leaves: impl Iterator<Item = Digest>,
    ) -> Result<Self, LogError> {
        write_public_key(folder, &signer)?;
        let signer = Arc::new(signer);
        let (text, previous) = read(folder)?.unzip();
        let mut tree = Tree::default();
        let mut consistent = previous.is_none();
        for leaf in leaves {
            tree.push(leaf);
            consistent |= previous.is_some_and(|before| {
                before.size == tree.size() && Some(before.root) == tree.root()
            });
        }
        if !consistent {
            return Err(LogError::Signed {
                path: folder.join(CHECKPOINT_FILE),
                signed: previous.map_or(0, |before| before.size),
            });
        }
        let history = Arc::new(History(Mutex::new((
            tree,
            text.zip(previous.map(|before| before.size)),
        ))));
        let mut checkpointer = Self {
            folder: folder.to_owned(),
            signer,
            history,
            unsigned_since: None,
        };
        checkpointer.sign();
        Ok(checkpointer)
    }

    /// Adds the leaf of a newly logged answer.
    pub(crate) fn push(&mut self, leaf: Digest) {
        self.history.lock().0.push(leaf);
        self.unsigned_since.get_or_insert_with(Instant::now);
    }

    /// Signs a checkpoint if enough answers wait for one, or one has waited long enough.
    pub(crate) fn sign_if_due(&mut self) {
        if self.history.state().unsigned_count >= ANSWERS_PER_CHECKPOINT
            || self.time_to_next_checkpoint() == Some(Duration::ZERO)
        {
            self.sign();
        }
    }

    /// Returns the time until the next checkpoint, or `None` if there is nothing to sign.
    pub(crate) fn time_to_next_checkpoint(&self) -> Option<Duration> {
        self.unsigned_since
            .map(|since| CHECKPOINT_DELAY.saturating_sub(since.elapsed()))
    }

    /// Signs a checkpoint if there are unsigned answers.
    pub(crate) fn sign(&mut self) {
        let TreeState {
            size,
            root,
            unsigned_count: unsigned,
        } = self.history.state();
        let Some(root) = root.filter(|_| unsigned > 0) else {
            return;
        };
        let text = self.signer.sign(size, &root, unix_now());
        match write_private(&self.folder.join(CHECKPOINT_FILE), text.as_bytes()) {
            Ok(()) => (self.history.lock().1, self.unsigned_since) = (Some((text, size)), None),
            Err(error) => {
                tracing::warn!(%error, "cannot write the log's checkpoint; will retry");
                self.unsigned_since = Some(Instant::now());
            }
        }
    }
}

/// Loads the log's signing key with its PKCS#8 encoding, or generates it on first use.
pub(crate) fn load_or_create_signer(folder: &Path) -> Result<(Signer, Vec<u8>), LogError> {
    let path = folder.join(SIGNING_KEY_FILE);
    let damaged = || LogError::Format(path.clone());
    match read_private(&path, MAX_BYTES)? {
        Some(pkcs8) => Ok((Signer::open(&pkcs8).ok_or_else(damaged)?, pkcs8.to_vec())),
        // With a new key, the earlier checkpoints would be indistinguishable from forgeries.
        None if folder.join(CHECKPOINT_FILE).exists() => Err(LogError::Key(path)),
        None => {
            let (signer, pkcs8) = Signer::generate().ok_or_else(damaged)?;
            write_private(&path, &pkcs8)?;
            Ok((signer, pkcs8))
        }
    }
}

fn write_public_key(folder: &Path, signer: &Signer) -> Result<(), LogError> {
    let path = folder.join(PUBLIC_KEY_FILE);
    let text = format!("{}\n", signer.key());
    if std::fs::read_to_string(&path).ok().as_ref() != Some(&text) {
        write_private(&path, text.as_bytes())?;
    }
    Ok(())
}

/// Reads the log's public key, if it has one.
///
/// # Errors
/// The file does not contain a valid key.
pub fn key(folder: &Path) -> Result<Option<LogKey>, LogError> {
    let path = folder.join(PUBLIC_KEY_FILE);
    let text = read_optional(&path)?;
    text.map(|text| text.parse().map_err(|_| LogError::Format(path)))
        .transpose()
}

/// Reads the log's latest checkpoint, both as text and parsed. Returns `None` if there is none.
///
/// # Errors
/// The checkpoint is not signed by the log's own key.
pub fn read(folder: &Path) -> Result<Option<(String, Checkpoint)>, LogError> {
    let path = folder.join(CHECKPOINT_FILE);
    let Some(text) = read_optional(&path)? else {
        return Ok(None);
    };
    let key = key(folder)?.ok_or_else(|| LogError::Key(folder.join(PUBLIC_KEY_FILE)))?;
    let checkpoint = key
        .read(&text)
        .map_err(|reason| LogError::Checkpoint { path, reason })?;
    Ok(Some((text, checkpoint)))
}

/// Like `read`, but also checks that the log's lines match the checkpoint.
///
/// # Errors
/// The log has been truncated or replaced.
pub fn read_verified(
    folder: &Path,
    lines: &[(Line, Digest)],
) -> Result<Option<(String, Checkpoint)>, LogError> {
    let Some((text, checkpoint)) = read(folder)? else {
        return Ok(None);
    };
    // A running server may have logged and signed further answers since the caller read `lines`.
    let reread_lines = if checkpoint.size > lines.len() as u64 {
        Some(super::reader::read(folder, 0)?.lines)
    } else {
        None
    };
    let lines = reread_lines
        .as_deref()
        .filter(|longer| longer.starts_with(lines))
        .unwrap_or(lines);
    let signed_lines = usize::try_from(checkpoint.size)
        .ok()
        .and_then(|size| lines.get(..size));
    let root = signed_lines
        .and_then(|part| Tree::new(part.iter().map(|(_, hash)| *hash).collect()).root());
    if root != Some(checkpoint.root) {
        return Err(LogError::Signed {
            path: folder.join(CHECKPOINT_FILE),
            signed: checkpoint.size,
        });
    }
    Ok(Some((text, checkpoint)))
}

fn read_optional(path: &Path) -> Result<Option<String>, LogError> {
    match obelysk_files::read_text(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(LogError::File {
            path: path.to_owned(),
            source,
        }),
    }
}
