//! Tracks the blobs of jobs: which jobs own each blob, and the leases under which nodes may upload
//! results. A lease assigns one work item to a node and is identified by its epoch, a unique
//! number. A term is one period of this coordinator's leadership.
//!
//! The bytes are in the cluster's blob store. They are in bounded memory instead if there is no
//! durable store, or if the blob is transient and need not outlive the process.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use obelysk_coordinator_blobs::{BlobError, Blobs};
use obelysk_coordinator_core::ledger::SharedLedger;
use obelysk_coordinator_core::{JobId, NodeId};
use obelysk_net::backoff::Backoff;
use obelysk_net::transport::{BlobSource, MemorySource};
use obelysk_net::watch::WatchExt as _;
use obelysk_wire::BlobRef;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::memory_budget::{self, BlobMemory, CheckMemory, MemoryReservation};
use super::models::referenced_blobs;
use super::write_health::WriteHealth;

/// The blobs of jobs, shared by the scheduler, the sessions and the checks.
#[derive(Debug, Clone)]
pub(super) struct Store {
    inner: Arc<Mutex<Inner>>,
    backing: Option<Backing>,
    /// Incremented whenever a term begins or ends. A wait for a blob is cancelled when it changes.
    term_counter: Arc<watch::Sender<u64>>,
    /// The term that this handle is bound to. A blob that it fails to find after that term does not
    /// count as lost.
    term: Option<u64>,
    /// Recent failures to store blobs.
    pub(super) write_health: WriteHealth,
    /// Limits the memory that concurrent checks load from this store.
    pub(super) check_memory: CheckMemory,
}

/// The durable storage behind a [`Store`]. Synchronous calls block on it, so they must run on
/// blocking threads.
#[derive(Debug, Clone)]
struct Backing {
    blobs: Blobs,
    runtime: Handle,
    /// Shows which blobs are also referenced by something other than a job.
    ledger: SharedLedger,
    memory: BlobMemory,
}

impl Backing {
    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }
}

#[derive(Debug)]
struct Inner {
    /// Maximum number of bytes in memory.
    memory_limit: u64,
    /// Bytes in memory.
    memory_bytes: u64,
    blobs: BTreeMap<BlobRef, BlobEntry>,
    /// Blobs that are being written, with one entry per writer.
    writing: Vec<BlobRef>,
    /// Upload permissions, by lease epoch.
    leases: BTreeMap<u64, UploadPermission>,
    /// Total size of the results that are being uploaded.
    incoming_bytes: u64,
    /// Blobs whose bytes are missing although a job needs them.
    lost: BTreeSet<BlobRef>,
}

/// A blob that at least one job owns.
#[derive(Debug, Default)]
struct BlobEntry {
    /// The bytes if they are in memory. With `None`, they are in the blob store.
    bytes: Option<Arc<Vec<u8>>>,
    /// The reservation for those bytes, if there is a durable store.
    reservation: Option<MemoryReservation>,
    owners: BTreeSet<JobId>,
}

/// The reason why a blob's bytes are unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BlobUnavailable {
    /// No job owns the blob, or its bytes are lost. It is recomputed where possible.
    Missing,
    /// The term ended first. The next leader repeats the work.
    TermEnded,
}

/// A node's permission to upload under a lease: exactly one result, however often its connection
/// breaks. Otherwise one node could fill the store.
#[derive(Debug)]
struct UploadPermission {
    node: NodeId,
    job: JobId,
    /// The one result that may be uploaded, once the node has offered it.
    result: Option<BlobRef>,
    /// Number of streams on which the result is currently being uploaded.
    upload_streams: u8,
}

/// Guard for an upload in progress. Dropping it ends the upload's accounting.
pub(super) struct UploadGuard {
    inner: Arc<Mutex<Inner>>,
    epoch: u64,
    /// Bytes reserved for this upload.
    reserved_bytes: u64,
}

impl UploadGuard {
    /// Checks that `bytes` fit together with all other uploads in progress, so that a result that
    /// cannot be stored is refused before it is transferred.
    ///
    /// `staging_free` is the free space in the folder that receives the upload, or `None` if it is
    /// received in memory. Without a durable store, the size is checked only after the bytes have
    /// arrived.
    pub(super) fn reserve_space(
        &mut self,
        store: &Store,
        bytes: u64,
        staging_free: Option<u64>,
    ) -> Result<(), StoreError> {
        let Some(backing) = &store.backing else {
            return Ok(());
        };
        let total = self.set_reserved(bytes);
        let location = || "the folder in which results arrive".to_owned();
        let staging_fits = staging_free
            .filter(|free| *free < total)
            .map_or(Ok(()), |free| {
                Err(BlobError::NoRoom {
                    bytes,
                    place: location(),
                    free,
                })
            });
        let Err(error) = staging_fits.and_then(|()| backing.blobs.check_space(total)) else {
            return Ok(());
        };
        self.set_reserved(0);
        match &error {
            BlobError::NoRoom { free, .. } if *free < MIN_FREE_BYTES => store
                .write_health
                .record_failure(error.to_string(), Duration::ZERO),
            error => store.write_health.record_refusal(error.to_string()),
        }
        Err(error.into())
    }

    /// Sets the size that this upload counts for, and returns the total over all uploads.
    fn set_reserved(&mut self, bytes: u64) -> u64 {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        let other_uploads_bytes = inner
            .incoming_bytes
            .saturating_sub(std::mem::replace(&mut self.reserved_bytes, bytes));
        inner.incoming_bytes = other_uploads_bytes.saturating_add(bytes);
        inner.incoming_bytes
    }
}

impl Drop for UploadGuard {
    fn drop(&mut self) {
        self.set_reserved(0);
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(grant) = inner.leases.get_mut(&self.epoch) {
            grant.upload_streams = grant.upload_streams.saturating_sub(1);
        }
    }
}

/// Time for which a node's request for a blob waits while the blob store is unavailable. Checks
/// wait for as long as this coordinator is the leader.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Initial and maximum delay between two attempts, and the interval between warnings about them.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(4);
const WARN_INTERVAL: Duration = Duration::from_secs(30);
/// A larger blob is sent from the durable store in chunks, instead of being read into memory.
const MAX_BUFFERED_BYTES: u64 = 1 << 20;

/// A disk with less free space than this counts as full, whatever the size of the blob.
pub(super) const MIN_FREE_BYTES: u64 = 16 << 20;

/// The reason why a blob could not be stored.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// The memory limit was reached.
    #[error(
        "blob store is full ({limit} bytes); raise `max_store_bytes`, or submit when another job \
         is done"
    )]
    Full {
        /// The limit, in bytes.
        limit: u64,
    },
    /// The blob store returned an error.
    #[error(transparent)]
    Blobs(#[from] BlobError),
    /// The term ended first.
    #[error("this coordinator does not lead any more")]
    Over,
}

impl Store {
    /// Creates a store that writes to `blobs` if that is durable, and otherwise holds blobs in
    /// memory. Must be called within a tokio runtime.
    ///
    /// At most `limit` bytes are in memory, including blobs in transit and the blob store's cache.
    /// With a durable store the limit is [`memory_budget::blob_bytes`].
    pub(super) fn new(limit: u64, blobs: Option<Blobs>, ledger: SharedLedger) -> Self {
        let slots = BTreeMap::new();
        let writing = Vec::new();
        let leases = BTreeMap::new();
        let lost = BTreeSet::new();
        let inner = Inner {
            memory_limit: limit,
            memory_bytes: 0,
            blobs: slots,
            writing,
            leases,
            incoming_bytes: 0,
            lost,
        };
        let backing = blobs.filter(Blobs::is_durable).map(|blobs| {
            let memory = BlobMemory::new(memory_budget::blob_bytes(limit), blobs.clone());
            Backing {
                blobs,
                runtime: Handle::current(),
                ledger,
                memory,
            }
        });
        Self {
            inner: Arc::new(Mutex::new(inner)),
            backing,
            term_counter: Arc::new(watch::Sender::new(0)),
            term: None,
            write_health: WriteHealth::default(),
            check_memory: CheckMemory::new(limit),
        }
    }

    /// Returns a handle to the same store that is bound to the current term.
    pub(super) fn in_this_term(&self) -> Self {
        let term = Some(self.term_counter.subscribe().get());
        Self {
            term,
            ..self.clone()
        }
    }

    fn term_ended(&self) -> bool {
        self.term
            .is_some_and(|term| term != self.term_counter.subscribe().get())
    }

    /// Waits for memory for a result before it arrives. Returns `None` without a durable store,
    /// where stored bytes are counted instead.
    pub(super) async fn reserve_memory(
        &self,
        blob: BlobRef,
    ) -> Result<Option<MemoryReservation>, StoreError> {
        let Some(backing) = &self.backing else {
            return Ok(None);
        };
        let limit = self.inner().memory_limit;
        backing
            .memory
            .reserve(blob)
            .await
            .map(Some)
            .ok_or(StoreError::Full { limit })
    }

    /// Registers an upload under this lease. Returns `None` if two are already in progress, which
    /// allows for one broken connection and one live one.
    pub(super) fn begin_upload(&self, epoch: u64) -> Option<UploadGuard> {
        if let Some(grant) = self.inner().leases.get_mut(&epoch) {
            if grant.upload_streams >= 2 {
                return None;
            }
            grant.upload_streams += 1;
        }
        Some(UploadGuard {
            inner: self.inner.clone(),
            epoch,
            reserved_bytes: 0,
        })
    }

    /// Returns whether a result may be uploaded under this lease.
    pub(super) fn is_leased(&self, epoch: u64) -> bool {
        self.inner().leases.contains_key(&epoch)
    }

    /// Returns whether there is a durable store, in which case a failed write may succeed on a
    /// retry.
    pub(super) const fn can_retry(&self) -> bool {
        self.backing.is_some()
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of bytes in memory, including the blob store's cache.
    pub(super) fn memory_bytes(&self) -> u64 {
        let cached = self
            .backing
            .as_ref()
            .map_or(0, |backing| backing.blobs.cached_bytes());
        self.inner().memory_bytes + cached
    }

    /// Stores bytes for a job. On return they are as durable as the blob store makes them. Until
    /// then they use the reservation from [`Store::reserve_memory`].
    pub(super) async fn save(
        &self,
        job: JobId,
        blob: BlobRef,
        bytes: impl Into<Arc<Vec<u8>>>,
        _reservation: Option<MemoryReservation>,
    ) -> Result<(), StoreError> {
        let Some(backing) = self.backing.as_ref().filter(|_| blob.length > 0) else {
            return self.put_in_memory(job, blob, bytes);
        };
        self.write(backing, job, blob, backing.blobs.put_as(blob, bytes.into()))
            .await
    }

    /// Like [`Store::save`], but moves a received file into the durable store. Returns whether
    /// there is one, and it took the file.
    pub(super) async fn save_file(&self, job: JobId, blob: BlobRef, path: &Path) -> bool {
        let Some(backing) = &self.backing else {
            return false;
        };
        let put = async {
            backing.blobs.move_file(blob, path).await?;
            backing.blobs.replicate(blob).await
        };
        self.write(backing, job, blob, put).await.is_ok()
    }

    /// Awaits a write to the durable store, and makes the job an owner of the blob.
    async fn write(
        &self,
        backing: &Backing,
        job: JobId,
        blob: BlobRef,
        put: impl Future<Output = Result<(), BlobError>>,
    ) -> Result<(), StoreError> {
        let started = Instant::now();
        self.inner().writing.push(blob);
        let written = put.await;
        match &written {
            Ok(()) => self.write_health.record_success(),
            // The local write succeeded, but the other coordinators are full or unreachable, so
            // none of them would be a better leader.
            Err(error @ BlobError::Unreached { .. }) if !backing.blobs.is_shared() => {
                self.write_health.record_refusal(error.to_string())
            }
            Err(error) => self
                .write_health
                .record_failure(error.to_string(), started.elapsed()),
        }
        let mut inner = self.inner();
        if let Some(at) = inner.writing.iter().position(|other| *other == blob) {
            inner.writing.swap_remove(at);
        }
        written?;
        let slot = inner.blobs.entry(blob).or_default();
        slot.owners.insert(job);
        slot.reservation = None;
        if slot.bytes.take().is_some() {
            inner.memory_bytes -= blob.length;
        }
        Ok(())
    }

    /// Like [`Store::save`], but retries until the timeout while the blob is still needed, because
    /// the disk may be full or the bucket unreachable.
    pub(super) async fn save_with_retry(
        &self,
        job: JobId,
        blob: BlobRef,
        bytes: Vec<u8>,
        _reservation: Option<MemoryReservation>,
        timeout: Duration,
        still_needed: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), StoreError> {
        let started = Instant::now();
        let bytes = Arc::new(bytes);
        let mut terms = self.term_counter.subscribe();
        let mut backoff = Backoff::new(RETRY_DELAY, MAX_RETRY_DELAY);
        loop {
            let Err(error) = self.save(job, blob, bytes.clone(), None).await else {
                return Ok(());
            };
            if !self.can_retry() || started.elapsed() >= timeout {
                return Err(error);
            }
            if self.term_ended() {
                return Err(StoreError::Over);
            }
            tokio::select! {
                () = tokio::time::sleep(backoff.next_delay()) => {}
                _ = terms.changed() => return Err(StoreError::Over),
            }
            // The job may have been cancelled to free space.
            if !still_needed() {
                return Err(StoreError::Over);
            }
        }
    }

    /// Like [`Store::save`], for checks, which are few. Blocks its thread and retries until the job
    /// or the term ends. It does not wait for memory, because the bytes are already allocated.
    pub(super) fn put(&self, job: JobId, blob: BlobRef, bytes: Vec<u8>) -> Result<(), StoreError> {
        let Some(backing) = &self.backing else {
            return self.put_in_memory(job, blob, bytes);
        };
        let is_job_open = || backing.ledger.lock().open_jobs().any(|(id, _)| id == job);
        backing.block_on(self.save_with_retry(
            job,
            blob,
            bytes,
            backing.memory.try_reserve(blob),
            Duration::MAX,
            &is_job_open,
        ))
    }

    /// Holds bytes in memory until the job or the process ends. It is for empty blobs, and for a
    /// coordinator without a durable store.
    fn put_in_memory(
        &self,
        job: JobId,
        blob: BlobRef,
        bytes: impl Into<Arc<Vec<u8>>>,
    ) -> Result<(), StoreError> {
        let mut inner = self.inner();
        if let Some(slot) = inner.blobs.get_mut(&blob) {
            slot.owners.insert(job);
            return Ok(());
        }
        if inner.memory_bytes.saturating_add(blob.length) > inner.memory_limit {
            return Err(StoreError::Full {
                limit: inner.memory_limit,
            });
        }
        inner.memory_bytes += blob.length;
        inner.blobs.insert(
            blob,
            BlobEntry {
                bytes: Some(bytes.into()),
                reservation: None,
                owners: BTreeSet::from([job]),
            },
        );
        Ok(())
    }

    /// Returns whether some job owns the blob.
    pub(super) fn has(&self, blob: BlobRef) -> bool {
        blob.length == 0 || self.inner().blobs.contains_key(&blob)
    }

    /// Returns whether some job owns the blob, or is about to.
    pub(super) fn is_needed(&self, blob: BlobRef) -> bool {
        let inner = self.inner();
        inner.blobs.contains_key(&blob) || inner.writing.contains(&blob)
    }

    /// Returns the bytes if they are in memory.
    pub(super) fn get_cached(&self, blob: BlobRef) -> Option<Arc<Vec<u8>>> {
        let resident = self.inner().blobs.get(&blob)?.bytes.clone();
        resident.or_else(|| self.backing.as_ref()?.blobs.cached(blob))
    }

    /// Returns the bytes of a blob that some job owns, to serve to a node. A missing blob is
    /// recorded for [`Store::take_lost`].
    ///
    /// # Errors
    /// [`BlobError`]: the blob store cannot provide the blob now, but it is not known to be missing.
    pub(super) async fn fetch(&self, blob: BlobRef) -> Result<Option<Arc<Vec<u8>>>, BlobError> {
        match self.wait_for(blob, UNAVAILABLE_TIMEOUT).await? {
            Ok(bytes) => Ok(Some(bytes)),
            Err(BlobUnavailable::Missing | BlobUnavailable::TermEnded) => Ok(None),
        }
    }

    /// Like [`Store::fetch`], but a large blob is read from the durable store while it is sent.
    ///
    /// # Errors
    /// As for [`Store::fetch`].
    pub(super) async fn source(
        &self,
        blob: BlobRef,
    ) -> Result<Option<Box<dyn BlobSource>>, BlobError> {
        if let Some(backing) = self
            .backing
            .as_ref()
            .filter(|_| blob.length > MAX_BUFFERED_BYTES && self.in_memory(blob).is_none())
            && let Ok(source) = backing.blobs.source(blob).await
        {
            return Ok(Some(source));
        }
        // This also runs after a failure above, because `fetch` waits for an unreachable store and
        // records a lost blob.
        Ok(self
            .fetch(blob)
            .await?
            .map(|bytes| Box::new(MemorySource { blob, bytes }) as Box<dyn BlobSource>))
    }

    /// Like [`Store::fetch`], for checks, which are few. Blocks its thread, at most until the term
    /// ends.
    pub(super) fn get(&self, blob: BlobRef) -> Result<Arc<Vec<u8>>, BlobUnavailable> {
        let result = match &self.backing {
            Some(backing) => backing
                .block_on(self.wait_for(blob, Duration::MAX))
                .unwrap_or(Err(BlobUnavailable::TermEnded)),
            None => self
                .in_memory(blob)
                .unwrap_or_else(|| self.mark_lost(blob, None)),
        };
        // No job owns anything between two terms, so the blob is not really lost.
        result.map_err(|reason| {
            if self.term_ended() {
                BlobUnavailable::TermEnded
            } else {
                reason
            }
        })
    }

    /// Like [`Store::get`], but does not leave the proof in the cache, because it is rarely read twice.
    pub(super) fn get_proof(&self, proof: BlobRef) -> Result<Arc<Vec<u8>>, BlobUnavailable> {
        let bytes = self.get(proof)?;
        if let Some(backing) = &self.backing {
            backing.blobs.uncache(proof);
        }
        Ok(bytes)
    }

    /// Retries a read until the blob store gives a definite answer: the bytes, or that they are
    /// missing or damaged.
    async fn wait_for(
        &self,
        blob: BlobRef,
        timeout: Duration,
    ) -> Result<Result<Arc<Vec<u8>>, BlobUnavailable>, BlobError> {
        let started = Instant::now();
        let mut warned_at = None::<Instant>;
        let mut terms = self.term_counter.subscribe();
        loop {
            // The job may have ended since the last attempt.
            if let Some(result) = self.in_memory(blob) {
                return Ok(result);
            }
            let Some(backing) = &self.backing else {
                return Ok(self.mark_lost(blob, None));
            };
            let response = tokio::select! {
                response = backing.blobs.get(blob) => response,
                _ = terms.changed() => return Ok(Err(BlobUnavailable::TermEnded)),
            };
            let error = match response {
                Ok(bytes) => return Ok(Ok(bytes)),
                Err(error @ (BlobError::Missing { .. } | BlobError::Damaged { .. })) => {
                    return Ok(self.mark_lost(blob, Some(&error)));
                }
                Err(error) => error,
            };
            if matches!(error, BlobError::NoRoom { .. }) {
                self.write_health
                    .record_failure(error.to_string(), Duration::ZERO);
            }
            if started.elapsed() >= timeout {
                return Err(error);
            }
            if warned_at.is_none_or(|at| at.elapsed() > WARN_INTERVAL) {
                warned_at = Some(Instant::now());
                tracing::warn!(%error, "a blob is unavailable; waiting for it");
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY_DELAY) => {}
                _ = terms.changed() => return Ok(Err(BlobUnavailable::TermEnded)),
            }
        }
    }

    /// Answers without the blob store where possible: returns the bytes if they are in memory, or
    /// an error if no job owns the blob.
    fn in_memory(&self, blob: BlobRef) -> Option<Result<Arc<Vec<u8>>, BlobUnavailable>> {
        if blob.length == 0 {
            return Some(Ok(Arc::default()));
        }
        match self.inner().blobs.get(&blob) {
            None => Some(Err(BlobUnavailable::Missing)),
            Some(slot) => slot.bytes.clone().map(Ok),
        }
    }

    fn mark_lost(
        &self,
        blob: BlobRef,
        error: Option<&BlobError>,
    ) -> Result<Arc<Vec<u8>>, BlobUnavailable> {
        let error = error.map(ToString::to_string);
        tracing::error!(digest = %obelysk_net::identity::Id(blob.digest), error, "a blob is gone or damaged");
        let mut inner = self.inner();
        inner.blobs.remove(&blob);
        inner.lost.insert(blob);
        Err(BlobUnavailable::Missing)
    }

    /// Adopts for a job a blob that an earlier process stored. Returns whether the blob exists.
    pub(super) fn adopt(&self, job: JobId, blob: BlobRef) -> bool {
        // Do not hold the lock, because the blob may have to be fetched from another coordinator.
        let found = self.backing.as_ref().map_or(Ok(false), |backing| {
            backing.block_on(backing.blobs.find(blob))
        });
        let mut inner = self.inner();
        // If the lookup failed, assume that the blob exists; it is fetched when it is needed.
        let exists = inner.blobs.contains_key(&blob) || found.unwrap_or(true);
        if exists {
            inner.blobs.entry(blob).or_default().owners.insert(job);
        } else {
            inner.lost.insert(blob);
        }
        exists
    }

    /// Returns the blobs found missing since the last call.
    pub(super) fn take_lost(&self) -> BTreeSet<BlobRef> {
        std::mem::take(&mut self.inner().lost)
    }

    /// Records that a blob is missing.
    pub(super) fn note_lost(&self, blob: BlobRef) {
        self.inner().lost.insert(blob);
    }

    /// Drops a job's leases and every blob that only this job needed, except `keep`, which leaves
    /// memory if it is stored elsewhere.
    pub(super) fn release(&self, job: JobId, keep: Option<BlobRef>) {
        let mut unowned = Vec::new();
        let mut freed_bytes = 0;
        let mut inner = self.inner();
        inner.blobs.retain(|blob, slot| {
            if keep == Some(*blob) {
                return true;
            }
            slot.owners.remove(&job);
            if !slot.owners.is_empty() {
                return true;
            }
            if slot.bytes.is_some() {
                freed_bytes += blob.length;
            } else {
                unowned.push(*blob);
            }
            false
        });
        inner.memory_bytes -= freed_bytes;
        inner.leases.retain(|_, grant| grant.job != job);
        drop(inner);
        let Some(backing) = &self.backing else {
            return;
        };
        for blob in unowned.iter().copied().chain(keep) {
            backing.blobs.uncache(blob);
        }
        if !unowned.is_empty() {
            let store = self.clone();
            let blobs = backing.blobs.clone();
            let ledger = backing.ledger.clone();
            backing.runtime.spawn(async move {
                // A node can upload arbitrary bytes, even the file of a model that was pushed long
                // ago, so referenced blobs must not be deleted.
                let referenced = referenced_blobs(&ledger, &blobs).await;
                if !referenced.is_complete() {
                    return;
                }
                unowned.retain(|blob| !referenced.blobs.contains(blob));
                if let Err(error) = blobs.discard(&unowned, |blob| store.is_needed(*blob)).await {
                    tracing::debug!(%error, "blobs of a job that has ended stay until the next collection");
                }
            });
        }
    }

    /// Allows a node to upload a result under this lease. Repeating the call, as when the node
    /// reconnects with the lease, changes nothing.
    pub(super) fn grant_lease(&self, epoch: u64, node: NodeId, job: JobId) {
        self.inner()
            .leases
            .entry(epoch)
            .or_insert(UploadPermission {
                node,
                job,
                result: None,
                upload_streams: 0,
            });
    }

    pub(super) fn end_lease(&self, epoch: u64) {
        self.inner().leases.remove(&epoch);
    }

    /// Ends all leases, because they belong to one leader's term, and cancels all waits for blobs.
    /// With a durable store, also clears blob ownership, because another leader may have ended
    /// those jobs. Called at both the start and the end of a term.
    pub(super) fn reset_for_term_change(&self) {
        self.term_counter.send_modify(|terms| *terms += 1);
        let mut inner = self.inner();
        inner.leases.clear();
        if self.backing.is_some() {
            inner.memory_bytes = 0;
            inner.blobs.clear();
            inner.lost.clear();
        }
    }

    /// Binds a lease to this result and returns the lease's job. Returns `None` if the lease is not
    /// this node's, or is bound to a different result.
    pub(super) fn bind_result(&self, epoch: u64, node: NodeId, result: BlobRef) -> Option<JobId> {
        let mut inner = self.inner();
        let grant = inner
            .leases
            .get_mut(&epoch)
            .filter(|grant| grant.node == node)?;
        (*grant.result.get_or_insert(result) == result).then_some(grant.job)
    }

    /// Returns whether the job already has this result, as durably as the store can make it.
    pub(super) fn has_result(&self, job: JobId, result: BlobRef) -> bool {
        let inner = self.inner();
        let durable_enough = |slot: &BlobEntry| {
            slot.owners.contains(&job) && (self.backing.is_none() || slot.bytes.is_none())
        };
        inner.blobs.get(&result).is_some_and(durable_enough)
    }
}

#[cfg(test)]
mod tests;
