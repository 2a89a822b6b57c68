//! A content-addressed blob store. A blob survives a power failure once `put` returns, and is
//! checked against its digest when it is read.
//!
//! Blobs are stored in a local folder owned by this process, in an S3 bucket that several
//! coordinators share, or in memory for clusters that need not outlive their process. Writes are
//! atomic: a partly written blob is never visible.
//!
//! The store does not track references; the caller tells [`Blobs::collect`] which blobs are live.
//! Only one process, the *holder*, may collect garbage at a time. In a bucket, that is the process
//! that last called [`Blobs::take_over`].
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

mod bucket;
mod bucket_config;
mod cache;
mod collect;
mod damage;
mod error;
mod file_bucket;
mod folder;
mod links;
mod location;
mod memory;
mod objects;
mod replication;
mod s3_error;
mod serve;
mod size;
mod upload;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use obelysk_wire::{BlobRef, CHUNK_BYTES, Outline};

use cache::Cache;
pub use collect::CollectionStats;
pub use error::BlobError;
pub use file_bucket::FileBucket;
pub use links::{BucketAccessError, BucketLinks};
pub use location::StoreSettings;
use location::{key_of, parse_key};
use memory::MemoryStore;
use objects::{Fault, ObjectBackend};
pub use replication::{Lookup, PeerFuture, PeerStores};
use size::StoreSize;

/// Size of one read from a large blob. It spans several chunks to amortise the object store's
/// latency.
const READ_BYTES: u64 = 8 * CHUNK_BYTES;
/// Size limit of the outline cache in bytes. An outline (a blob's chunk digests) takes 32 bytes per
/// MiB of the models and results in use.
const OUTLINE_CACHE_BYTES: u64 = 64 << 20;
/// A blob that was written within this period is not written again. The period is far shorter than
/// the time for which any store retains unreferenced blobs.
const REWRITE_AFTER: Duration = Duration::from_secs(300);

/// A handle to a blob store. Clones share the same store.
#[derive(Debug, Clone)]
pub struct Blobs(Arc<Inner>);

#[derive(Debug)]
enum Inner {
    Memory(MemoryStore),
    Persistent(Box<PersistentStore>),
}

/// A blob store backed by a folder or a bucket.
#[derive(Debug)]
struct PersistentStore {
    backend: Arc<dyn ObjectBackend>,
    /// The folder or bucket, for use in messages.
    location: String,
    cache: Mutex<Cache<Vec<u8>>>,
    outlines: Mutex<Cache<Outline>>,
    size: Mutex<StoreSize>,
    /// Recent writes by this process. Starting a write takes `deletion_lock` for reading, and
    /// deleting takes it for writing.
    recent_puts: Mutex<BTreeMap<BlobRef, RecentPut>>,
    deletion_lock: tokio::sync::RwLock<()>,
    /// Number of writes in progress for each blob. Each of them is also recorded in `recent_puts`
    /// when it starts.
    active_puts: Mutex<BTreeMap<BlobRef, usize>>,
    /// Blobs that were found damaged and have not been rewritten since. They count as missing even
    /// if the object could not be moved.
    damaged: Mutex<BTreeSet<BlobRef>>,
    /// Blobs that were fetched from peers but did not fit on disk, with the time of the failure.
    out_of_space: Mutex<BTreeMap<BlobRef, Instant>>,
    /// Time until which deletions by the previous holder may still be in flight.
    deletions_end_at: Mutex<Option<Instant>>,
    /// The Raft term in which this process took over.
    term: Mutex<Option<u64>>,
    /// The other coordinators' stores, if each coordinator has its own.
    peers: OnceLock<Arc<dyn PeerStores>>,
}

/// The most recent write of a blob.
#[derive(Debug, Clone, Copy)]
struct RecentPut {
    at: Instant,
    /// Time at which the blob was fully stored and replicated.
    completed_at: Option<Instant>,
    /// Set if the blob was written for something other than a job, or is about to be referenced.
    /// [`Blobs::discard`] skips such blobs.
    is_protected: bool,
}

/// Counts a write as in progress until it is dropped.
struct PutGuard<'a> {
    store: &'a PersistentStore,
    blob: BlobRef,
}

impl Drop for PutGuard<'_> {
    fn drop(&mut self) {
        locked(&self.store.size).has_new_writes = true;
        let mut active_puts = locked(&self.store.active_puts);
        if let Some(puts) = active_puts.get_mut(&self.blob) {
            *puts -= 1;
            if *puts == 0 {
                active_puts.remove(&self.blob);
            }
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Blobs {
    /// Creates an in-memory store of at most `limit` bytes. Its contents are lost when the process
    /// exits.
    #[must_use]
    pub fn in_memory(limit: u64) -> Self {
        Self(Arc::new(Inner::Memory(MemoryStore::new(limit))))
    }

    fn with_backend(store: Arc<dyn ObjectBackend>, location: String, cache_bytes: u64) -> Self {
        Self(Arc::new(Inner::Persistent(Box::new(PersistentStore {
            backend: store,
            location,
            cache: Mutex::new(Cache::new(cache_bytes)),
            outlines: Mutex::new(Cache::new(OUTLINE_CACHE_BYTES)),
            size: Mutex::default(),
            recent_puts: Mutex::default(),
            deletion_lock: tokio::sync::RwLock::new(()),
            active_puts: Mutex::default(),
            damaged: Mutex::default(),
            out_of_space: Mutex::default(),
            deletions_end_at: Mutex::default(),
            term: Mutex::default(),
            peers: OnceLock::new(),
        }))))
    }

    /// Returns whether blobs outlive the process.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        matches!(*self.0, Inner::Persistent(_))
    }

    /// Stores bytes under their digest.
    ///
    /// # Errors
    /// [`BlobError`] if the store is full or fails. No partial blob is left behind.
    pub async fn put(&self, bytes: Vec<u8>) -> Result<BlobRef, BlobError> {
        let blob = BlobRef::of(&bytes);
        self.put_as(blob, Arc::new(bytes)).await.map(|()| blob)
    }

    /// Claims the store for this cluster, so that two clusters cannot share a bucket prefix. Only
    /// the founding coordinator (`is_founder`) may claim an unowned store. A coordinator that joins
    /// a cluster, or restarts as one of several, expects the store to be claimed already.
    ///
    /// # Errors
    /// [`BlobError::Refused`] if the store belongs to another cluster or, when this coordinator is
    /// not the founder, if the store is unowned or its server ignores conditional writes.
    /// [`BlobError::Unreached`] or [`BlobError::Store`] if the store fails.
    pub async fn claim(&self, cluster: &str, is_founder: bool) -> Result<(), BlobError> {
        match &*self.0 {
            Inner::Memory(_) => Ok(()),
            Inner::Persistent(persistent) => persistent
                .backend
                .claim(cluster.to_owned(), is_founder)
                .await
                .map_err(|e| persistent.store_error(e, 0)),
        }
    }

    /// Makes this process the only one that deletes blobs, until another process takes over in a
    /// later term. Call this on becoming leader. For a few seconds afterwards, writes may wait
    /// until no deletion by the previous leader can still be in flight.
    ///
    /// # Errors
    /// [`BlobError::Refused`] if another process took over in this term or a later one. Another
    /// [`BlobError`] if the store fails.
    pub async fn take_over(&self, term: u64) -> Result<(), BlobError> {
        let Inner::Persistent(persistent) = &*self.0 else {
            return Ok(());
        };
        let drain_time = persistent
            .backend
            .take_over(term)
            .await
            .map_err(|e| persistent.store_error(e, 0))?;
        *locked(&persistent.deletions_end_at) = Some(Instant::now() + drain_time);
        *locked(&persistent.term) = Some(term);
        Ok(())
    }

    /// Returns the term of the last [`Blobs::take_over`].
    #[must_use]
    pub fn takeover_term(&self) -> Option<u64> {
        if let Inner::Persistent(persistent) = &*self.0 {
            *locked(&persistent.term)
        } else {
            None
        }
    }

    /// Like [`Blobs::put`], for bytes whose digest has already been checked. An existing blob is
    /// written again, which repairs any damage and resets its age.
    ///
    /// # Errors
    /// Same as [`Blobs::put`].
    pub async fn put_as(&self, blob: BlobRef, bytes: Arc<Vec<u8>>) -> Result<(), BlobError> {
        let persistent = match &*self.0 {
            Inner::Memory(memory) => return memory.put(blob, bytes),
            Inner::Persistent(persistent) => persistent,
        };
        if blob.length == 0 {
            return Ok(());
        }
        let (_guard, last_completed) = persistent.begin_put(blob).await;
        // The cache only contains blobs that this process wrote, or read and verified.
        if last_completed.is_some_and(|completed_at| completed_at.elapsed() < REWRITE_AFTER)
            && locked(&persistent.cache).get(blob).is_some()
            && persistent.has(blob).await?
        {
            persistent.mark_completed(blob);
            return Ok(());
        }
        loop {
            persistent
                .backend
                .put(key_of(blob), bytes.clone())
                .await
                .map_err(|e| persistent.store_error(e, blob.length))?;
            locked(&persistent.damaged).remove(&blob);
            if persistent.survived_deletions(blob).await? {
                break;
            }
        }
        persistent.replicate(blob, &bytes).await?;
        persistent.mark_completed(blob);
        locked(&persistent.cache).put(blob, bytes, blob.length);
        Ok(())
    }

    /// Like [`Blobs::put_local`], but streams a file of any size without loading it into memory.
    /// The digest is checked while the file is read.
    ///
    /// # Errors
    /// [`BlobError::File`] if the file cannot be read or does not match `blob`. Otherwise the same
    /// as [`Blobs::put`].
    pub async fn put_file(&self, blob: BlobRef, path: &Path) -> Result<(), BlobError> {
        let persistent = match &*self.0 {
            Inner::Memory(memory) => {
                let bytes = std::fs::read(path).map_err(|e| BlobError::file(path, &e))?;
                if BlobRef::of(&bytes) != blob {
                    return Err(BlobError::file(
                        path,
                        &"its contents do not match the expected digest",
                    ));
                }
                return memory.put(blob, Arc::new(bytes));
            }
            Inner::Persistent(persistent) => persistent,
        };
        let (_guard, _) = persistent.begin_put(blob).await;
        persistent.protect(blob);
        persistent.put_file_local(blob, path, false).await
    }

    /// Like [`Blobs::put_file`], for a file that the caller no longer needs. A folder on the same
    /// file system renames it, so that its bytes are not written again. Unless the blob is
    /// [touched](Blobs::touch), [`Blobs::discard`] can remove it.
    ///
    /// # Errors
    /// Same as [`Blobs::put_file`]. The file may be gone nevertheless.
    pub async fn move_file(&self, blob: BlobRef, path: &Path) -> Result<(), BlobError> {
        let Inner::Persistent(persistent) = &*self.0 else {
            return self.put_file(blob, path).await;
        };
        let (_guard, _) = persistent.begin_put(blob).await;
        persistent.put_file_local(blob, path, true).await
    }

    /// Returns a presigned URL from which the blob can be downloaded for some minutes, or `None` if
    /// the store has no such URLs. The downloader must verify the digest.
    ///
    /// # Errors
    /// [`BlobError`] if the URL cannot be signed.
    pub async fn presigned_url(&self, blob: BlobRef) -> Result<Option<String>, BlobError> {
        match &*self.0 {
            Inner::Memory(_) => Ok(None),
            Inner::Persistent(persistent) => persistent
                .backend
                .presigned_url(key_of(blob))
                .await
                .map_err(|e| persistent.store_error(e, 0)),
        }
    }

    /// Checks that the store has space for `bytes` bytes. Call this before transferring them.
    ///
    /// # Errors
    /// [`BlobError::NoRoom`] if fewer than `bytes` bytes are free.
    pub fn check_space(&self, bytes: u64) -> Result<(), BlobError> {
        match &*self.0 {
            Inner::Persistent(persistent)
                if persistent
                    .backend
                    .free_bytes()
                    .is_some_and(|free| free < bytes) =>
            {
                Err(persistent.store_error(Fault::Full, bytes))
            }
            Inner::Persistent(_) | Inner::Memory(_) => Ok(()),
        }
    }

    /// Returns whether the blob is in this store. Its contents are not verified.
    ///
    /// # Errors
    /// [`BlobError`] if the store fails or is unreachable.
    pub async fn has(&self, blob: BlobRef) -> Result<bool, BlobError> {
        match &*self.0 {
            _ if blob.length == 0 => Ok(true),
            Inner::Memory(memory) => Ok(memory.get(blob).is_some()),
            Inner::Persistent(persistent) => persistent.has(blob).await,
        }
    }

    /// Returns the blob's verified bytes, fetching them from other coordinators if this store does
    /// not have them.
    ///
    /// # Errors
    /// [`BlobError::Missing`] if no store has the blob. [`BlobError::Damaged`] if it is damaged; it
    /// is then quarantined and counts as missing. [`BlobError::Unreached`] if a store that may have
    /// it is unreachable. [`BlobError::Store`] if the store fails.
    pub async fn get(&self, blob: BlobRef) -> Result<Arc<Vec<u8>>, BlobError> {
        match self.get_local(blob).await {
            Err(error @ (BlobError::Missing { .. } | BlobError::Damaged { .. })) => {
                if self.fetch_from_peers(blob).await? {
                    self.get_local(blob).await
                } else {
                    Err(error)
                }
            }
            result => result,
        }
    }

    /// Returns the blob's bytes if they are in memory.
    #[must_use]
    pub fn cached(&self, blob: BlobRef) -> Option<Arc<Vec<u8>>> {
        match &*self.0 {
            Inner::Memory(memory) => memory.get(blob),
            Inner::Persistent(persistent) => locked(&persistent.cache).get(blob),
        }
    }

    /// Returns the number of bytes in the read cache.
    #[must_use]
    pub fn cached_bytes(&self) -> u64 {
        match &*self.0 {
            Inner::Memory(_) => 0,
            Inner::Persistent(persistent) => locked(&persistent.cache).used_bytes(),
        }
    }

    /// Limits the read cache to `bytes` bytes. The limit never exceeds the one given when the store
    /// was opened.
    pub fn shrink_cache(&self, bytes: u64) {
        if let Inner::Persistent(persistent) = &*self.0 {
            locked(&persistent.cache).shrink_to(bytes);
        }
    }

    /// Removes a blob from the read cache. It stays in the store.
    pub fn uncache(&self, blob: BlobRef) {
        if let Inner::Persistent(persistent) = &*self.0 {
            locked(&persistent.cache).remove(blob);
            locked(&persistent.outlines).remove(blob);
        }
    }

    /// Removes the blobs from the read cache that were not used since the last call, unless they
    /// are about to be needed.
    pub fn uncache_idle(&self, is_needed: impl Fn(&BlobRef) -> bool) {
        if let Inner::Persistent(persistent) = &*self.0 {
            locked(&persistent.cache).remove_idle(is_needed);
        }
    }

    /// Returns whether several coordinators share this store.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        matches!(&*self.0, Inner::Persistent(persistent) if persistent.backend.is_shared())
    }

    /// Like [`Blobs::get`], but never fetches from other coordinators.
    ///
    /// # Errors
    /// Same as [`Blobs::get`].
    pub async fn get_local(&self, blob: BlobRef) -> Result<Arc<Vec<u8>>, BlobError> {
        self.read_local(blob, true).await
    }

    /// Like [`Blobs::get_local`], but adds the blob to the cache only if `should_cache`.
    async fn read_local(
        &self,
        blob: BlobRef,
        should_cache: bool,
    ) -> Result<Arc<Vec<u8>>, BlobError> {
        let persistent = match &*self.0 {
            _ if blob.length == 0 => return Ok(Arc::default()),
            Inner::Memory(memory) => {
                return memory
                    .get(blob)
                    .ok_or_else(|| BlobError::missing(blob, "memory"));
            }
            Inner::Persistent(persistent) => persistent,
        };
        if let Some(bytes) = locked(&persistent.cache).get(blob) {
            return Ok(bytes);
        }
        let Some(bytes) = persistent.read_verified(blob).await? else {
            return Err(persistent.quarantine(blob).await);
        };
        locked(&persistent.damaged).remove(&blob);
        if should_cache {
            locked(&persistent.cache).put(blob, bytes.clone(), blob.length);
        }
        Ok(bytes)
    }

    /// Returns a byte range of the blob without verifying it. Check the bytes against
    /// [`Blobs::outline`].
    ///
    /// # Errors
    /// [`BlobError::Missing`] if the blob is missing or the range goes beyond its end.
    /// [`BlobError::Store`] if the store fails.
    pub async fn get_range(
        &self,
        blob: BlobRef,
        range: std::ops::Range<u64>,
    ) -> Result<Vec<u8>, BlobError> {
        let slice = |bytes: &[u8]| {
            let range = usize::try_from(range.start).ok()?..usize::try_from(range.end).ok()?;
            bytes.get(range).map(<[u8]>::to_vec)
        };
        let missing = || BlobError::missing(blob, self.location());
        match &*self.0 {
            Inner::Memory(memory) => memory
                .get(blob)
                .and_then(|bytes| slice(&bytes))
                .ok_or_else(missing),
            Inner::Persistent(persistent) => {
                if let Some(bytes) = locked(&persistent.cache).get(blob) {
                    return slice(&bytes).ok_or_else(missing);
                }
                if range.start > range.end || range.end > blob.length {
                    return Err(missing());
                }
                persistent
                    .backend
                    .get_range(key_of(blob), range)
                    .await
                    .map_err(|e| persistent.read_error(e, blob))
            }
        }
    }

    /// Returns the digests of the blob's chunks. The first call reads and verifies the whole blob.
    ///
    /// # Errors
    /// Same as [`Blobs::get`].
    pub async fn outline(&self, blob: BlobRef) -> Result<Arc<Outline>, BlobError> {
        let persistent = match &*self.0 {
            Inner::Memory(memory) => {
                let bytes = memory
                    .get(blob)
                    .ok_or_else(|| BlobError::missing(blob, "memory"))?;
                return Ok(Arc::new(Outline::of(&bytes)));
            }
            Inner::Persistent(persistent) => persistent,
        };
        if let Some(outline) = locked(&persistent.outlines).get(blob) {
            return Ok(outline);
        }
        let Some(outline) = persistent.read_outline(blob).await? else {
            return Err(persistent.quarantine(blob).await);
        };
        locked(&persistent.outlines).put(blob, outline.clone(), blob.outline_bytes().max(1));
        Ok(outline)
    }

    /// Resets the age of a blob that the caller is about to reference. If the blob is present after
    /// this call, it is not removed until the grace period has passed again.
    pub async fn touch(&self, blob: BlobRef) {
        if let Inner::Persistent(persistent) = &*self.0 {
            persistent.record_put(blob).await;
            persistent.protect(blob);
            persistent.wait_for_deletions().await;
        }
    }

    /// Returns the path of a blob in the local store at `folder`, without opening the store.
    #[must_use]
    pub fn path_in(folder: &Path, blob: BlobRef) -> std::path::PathBuf {
        folder.join(key_of(blob))
    }

    /// Returns the store's folder, if it is a local one.
    #[must_use]
    pub fn folder(&self) -> Option<std::path::PathBuf> {
        match &*self.0 {
            Inner::Memory(_) => None,
            Inner::Persistent(persistent) => persistent.backend.folder(),
        }
    }

    /// Returns the store's location for use in messages.
    #[must_use]
    pub fn location(&self) -> &str {
        match &*self.0 {
            Inner::Memory(_) => "memory",
            Inner::Persistent(persistent) => &persistent.location,
        }
    }
}

impl PersistentStore {
    /// Records the start of a write and returns the time at which the previous write completed. Any
    /// deletion already in progress finishes first, and the blob is protected from deletion
    /// afterwards.
    async fn record_put(&self, blob: BlobRef) -> Option<Instant> {
        let _shared = self.deletion_lock.read().await;
        let mut recent_puts = locked(&self.recent_puts);
        let previous = recent_puts.get(&blob).copied();
        let protected = previous.is_some_and(|previous| previous.is_protected);
        recent_puts.insert(
            blob,
            RecentPut {
                at: Instant::now(),
                completed_at: None,
                is_protected: protected,
            },
        );
        previous.and_then(|previous| previous.completed_at)
    }

    /// Like `record_put`, and also counts the write as in progress until the returned guard is
    /// dropped.
    async fn begin_put(&self, blob: BlobRef) -> (PutGuard<'_>, Option<Instant>) {
        // Count the write before taking `deletion_lock`: a lock holder that does not see the count
        // then finishes before the write starts.
        *locked(&self.active_puts).entry(blob).or_default() += 1;
        let guard = PutGuard { store: self, blob };
        (guard, self.record_put(blob).await)
    }

    fn mark_completed(&self, blob: BlobRef) {
        if let Some(put) = locked(&self.recent_puts).get_mut(&blob) {
            put.at = Instant::now();
            put.completed_at = Some(Instant::now());
        }
    }

    /// Exempts a recently written blob from [`Blobs::discard`].
    fn protect(&self, blob: BlobRef) {
        if let Some(put) = locked(&self.recent_puts).get_mut(&blob) {
            put.is_protected = true;
        }
    }

    /// Waits until no deletion by the previous holder can be in flight. Returns whether it had to
    /// wait.
    async fn wait_for_deletions(&self) -> bool {
        let deletions_end_at = *locked(&self.deletions_end_at);
        let Some(until) = deletions_end_at.filter(|until| *until > Instant::now()) else {
            return false;
        };
        tokio::time::sleep_until(until.into()).await;
        true
    }

    /// Waits until no deletion by the previous holder can be in flight, and returns whether the
    /// blob just written still exists.
    async fn survived_deletions(&self, blob: BlobRef) -> Result<bool, BlobError> {
        if self.wait_for_deletions().await {
            self.has(blob).await
        } else {
            Ok(true)
        }
    }

    async fn has(&self, blob: BlobRef) -> Result<bool, BlobError> {
        if locked(&self.damaged).contains(&blob) {
            return Ok(false);
        }
        match self.backend.length(key_of(blob)).await {
            Ok(length) => Ok(length == blob.length),
            Err(Fault::Missing) => Ok(false),
            Err(fault) => Err(self.store_error(fault, 0)),
        }
    }

    fn read_error(&self, fault: Fault, blob: BlobRef) -> BlobError {
        match fault {
            Fault::Missing => BlobError::missing(blob, &self.location),
            other => self.store_error(other, blob.length),
        }
    }

    /// Converts a backend fault. `bytes` is the space needed, and is reported only for a full
    /// store.
    fn store_error(&self, fault: Fault, bytes: u64) -> BlobError {
        let free = if fault == Fault::Full {
            self.backend.free_bytes().unwrap_or(0)
        } else {
            0
        };
        fault.into_error(&self.location, bytes, free)
    }
}
