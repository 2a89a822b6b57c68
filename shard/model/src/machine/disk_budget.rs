//! Limits the disk space of cached codewords and spilled matrix products. The models in one folder
//! share a budget, which is a third of the space that would be free without these caches.
//!
//! Products save more time, so they may take all of it, and evict the least recently used codewords.
//! Codewords take at most three quarters, so that they are not written again after every proof.
//!
//! Codewords are counted on disk, whichever process wrote them. Another process's products have no
//! names, and only lower the free space.

use crate::fetch::space;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

/// The environment variable that sets the budget, in megabytes.
const LIMIT_VARIABLE: &str = "OBELYSK_DISK_CACHE_MB";
/// By default, the budget is the disk's space divided by this number.
const DISK_DIVISOR: u64 = 3;
/// The folder of a model's codewords, within the model's folder.
pub const CODEWORD_FOLDER: &str = "codewords";
/// The start of the name of a file with codewords. Its modification time is that of its last use.
pub const CODEWORD_PREFIX: &str = "group-";
/// Codewords evict another model's only after this time without use. Otherwise two busy models would
/// rewrite theirs in turn.
const MIN_IDLE_TIME: Duration = Duration::from_secs(3600);
/// Maximum number of a folder's entries that are searched for codewords.
const MAX_ENTRIES: usize = 1024;

/// The bytes that this process has claimed, by folder.
static CLAIMED: Mutex<BTreeMap<PathBuf, u64>> = Mutex::new(BTreeMap::new());

fn claimed() -> MutexGuard<'static, BTreeMap<PathBuf, u64>> {
    CLAIMED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The disk space for the caches of the models in one folder.
#[derive(Clone, Debug)]
pub struct DiskBudget {
    folder: PathBuf,
    /// The model that is being proved.
    model: Option<PathBuf>,
    limit: Option<u64>,
}

struct CodewordFile {
    last_use: SystemTime,
    path: PathBuf,
    bytes: u64,
}

impl DiskBudget {
    /// Returns the budget of a folder of models. An invalid `OBELYSK_DISK_CACHE_MB` counts as 0.
    #[must_use]
    pub fn new(folder: &Path) -> Self {
        let parse = |text: String| {
            text.parse().unwrap_or_else(|_| {
                tracing::warn!("nothing is cached on disk; set {LIMIT_VARIABLE} to a whole number");
                0u64
            })
        };
        let megabytes = std::env::var(LIMIT_VARIABLE).ok().map(parse);
        Self {
            folder: resolve(folder),
            model: None,
            limit: megabytes.map(|megabytes| megabytes.saturating_mul(1_000_000)),
        }
    }

    /// Returns the budget of the folder that contains this model's.
    #[must_use]
    pub fn for_model(model: &Path) -> Self {
        let model = resolve(model);
        let budget = Self::new(model.parent().unwrap_or(&model));
        Self {
            model: Some(model),
            ..budget
        }
    }

    /// Sets the budget's size. It never takes the disk's reserve.
    #[must_use]
    pub fn with_limit(self, bytes: u64) -> Self {
        Self {
            limit: Some(bytes),
            ..self
        }
    }

    /// Returns a folder on the budget's disk: the model's, if there is one.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.model.as_deref().unwrap_or(&self.folder)
    }

    /// Returns the most bytes of codewords that are cached by default on a disk with this much
    /// free space.
    #[must_use]
    pub const fn default_codeword_limit(disk_bytes: u64) -> u64 {
        codeword_share(disk_bytes.saturating_sub(space::RESERVE_BYTES) / DISK_DIVISOR)
    }

    /// Claims space for products that are about to be written. Returns `None`, and evicts nothing,
    /// if they do not fit.
    #[must_use]
    pub fn claim(&self, bytes: u64) -> Option<DiskClaim> {
        self.claim_evicting(bytes, |_| true)
    }

    /// Like [`Self::claim`], but evicts no codewords.
    #[must_use]
    pub(crate) fn claim_unused(&self, bytes: u64) -> Option<DiskClaim> {
        self.claim_evicting(bytes, |_| false)
    }

    fn claim_evicting(
        &self,
        bytes: u64,
        is_evictable: fn(&CodewordFile) -> bool,
    ) -> Option<DiskClaim> {
        let mut claimed = claimed();
        let files = self.codeword_files();
        let spilled = claimed.get(&self.folder).copied().unwrap_or(0);
        let limit = self.limit(spilled + total_bytes(&files));
        let rest = limit.checked_sub(spilled.saturating_add(bytes))?;
        evict(&files, rest, is_evictable).then(|| {
            claimed.insert(self.folder.clone(), spilled + bytes);
            DiskClaim {
                folder: self.folder.clone(),
                bytes,
            }
        })
    }

    /// Makes room for `bytes` more of the model's codewords, and returns whether they fit. It evicts
    /// only those of other models, because a proof reads its own in a cycle.
    #[must_use]
    pub fn make_room_for_codewords(&self, bytes: u64) -> bool {
        let spilled = claimed().get(&self.folder).copied().unwrap_or(0);
        let files = self.codeword_files();
        let limit = self.limit(spilled + total_bytes(&files));
        let limit = codeword_share(limit).min(limit.saturating_sub(spilled));
        let is_stale = |file: &CodewordFile| {
            let is_own = (self.model.as_ref()).is_some_and(|model| file.path.starts_with(model));
            !is_own && (file.last_use.elapsed()).is_ok_and(|idle| idle >= MIN_IDLE_TIME)
        };
        (limit.checked_sub(bytes)).is_some_and(|rest| evict(&files, rest, is_stale))
    }

    /// Returns the size of all models' codewords.
    #[must_use]
    pub fn codeword_bytes(&self) -> u64 {
        total_bytes(&self.codeword_files())
    }

    /// Evicts codewords until at most `bytes` remain.
    pub fn shrink_codewords_to(&self, bytes: u64) {
        evict(&self.codeword_files(), bytes, |_| true);
    }

    /// Returns the budget's size, given the bytes that its caches have on disk.
    fn limit(&self, cached_bytes: u64) -> u64 {
        let free = space::free(self.folder()).unwrap_or(0);
        let disk_bytes = (free.saturating_add(cached_bytes)).saturating_sub(space::RESERVE_BYTES);
        (self.limit.unwrap_or(disk_bytes / DISK_DIVISOR)).min(disk_bytes)
    }

    /// Lists all models' codewords, least recently used first.
    fn codeword_files(&self) -> Vec<CodewordFile> {
        // A link may lead to another disk, or to a model that is listed already.
        let others = entries(&self.folder)
            .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
            .map(|entry| entry.path())
            .filter(|path| Some(path) != self.model.as_ref());
        let mut files: Vec<_> = (others.chain(self.model.clone()))
            .flat_map(|model| entries(&model.join(CODEWORD_FOLDER)))
            .filter(|entry| (entry.file_name().to_string_lossy()).starts_with(CODEWORD_PREFIX))
            .filter_map(|entry| {
                let metadata = entry.metadata().ok()?;
                Some(CodewordFile {
                    last_use: metadata.modified().ok()?,
                    path: entry.path(),
                    bytes: metadata.len(),
                })
            })
            .collect();
        files.sort_by_key(|file| file.last_use);
        files
    }
}

const fn codeword_share(budget_bytes: u64) -> u64 {
    budget_bytes / 4 * 3
}

fn resolve(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

fn entries(folder: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    (fs::read_dir(folder).into_iter().flatten().flatten()).take(MAX_ENTRIES)
}

fn total_bytes<'a>(files: impl IntoIterator<Item = &'a CodewordFile>) -> u64 {
    files.into_iter().map(|file| file.bytes).sum()
}

/// Deletes the first evictable files until at most `limit` bytes remain, and returns whether that
/// has succeeded. It deletes nothing if the others exceed the limit.
fn evict(files: &[CodewordFile], limit: u64, is_evictable: impl Fn(&CodewordFile) -> bool) -> bool {
    if total_bytes(files.iter().filter(|file| !is_evictable(file))) > limit {
        return false;
    }
    let mut bytes = total_bytes(files);
    for file in files.iter().filter(|file| is_evictable(file)) {
        if bytes > limit && fs::remove_file(&file.path).is_ok() {
            tracing::info!(path = %file.path.display(), "evicted cached codewords");
            bytes -= file.bytes;
        }
    }
    bytes <= limit
}

/// Bytes of a [`DiskBudget`], which return to it when this is dropped.
#[derive(Debug)]
pub struct DiskClaim {
    folder: PathBuf,
    bytes: u64,
}

impl Drop for DiskClaim {
    fn drop(&mut self) {
        let mut claimed = claimed();
        let rest = claimed.remove(&self.folder).unwrap_or(0) - self.bytes;
        if rest > 0 {
            claimed.insert(self.folder.clone(), rest);
        }
    }
}
