//! Replicates blobs between coordinators that each have their own store. A blob is stored on a
//! majority before it is relied on, and a missing blob is fetched from peers. The transport is left
//! to the implementation of [`PeerStores`].

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_net::transport::{BlobSource, CompleteBlob};
use obelysk_wire::BlobRef;

use super::objects::{Fault, HashingReader};
use super::{BlobError, Blobs, Inner, PersistentStore, key_of, locked};

/// Delay before a blob that was fetched but did not fit on disk is requested again.
const REFETCH_DELAY: Duration = Duration::from_secs(600);

/// The future returned by [`PeerStores`] methods.
pub type PeerFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The other coordinators' stores.
pub trait PeerStores: Debug + Send + Sync {
    /// Replicates a blob. Completes when enough peers have it that it survives the loss of any
    /// minority of coordinators.
    fn spread(&self, blob: BlobRef, bytes: Arc<Vec<u8>>) -> PeerFuture<'_, Result<(), String>>;

    /// Requests a blob from the peers.
    fn ask(&self, blob: BlobRef) -> PeerFuture<'_, Lookup>;
}

/// The result of requesting a blob from the other coordinators.
#[derive(Debug)]
pub enum Lookup {
    /// A peer sent the blob, and its digest was verified.
    Here(CompleteBlob),
    /// Every peer responded that it does not have the blob.
    Nowhere,
    /// Some peers could not be reached.
    Unknown,
}

impl Blobs {
    /// Replicates blobs to `peers` from now on, and fetches missing blobs from them. Only the first
    /// call has an effect, and it is ignored for a shared store.
    pub fn set_peers(&self, peers: Arc<dyn PeerStores>) {
        if let Inner::Persistent(persistent) = &*self.0
            && !persistent.backend.is_shared()
        {
            let _ = persistent.peers.set(peers);
        }
    }

    /// Stores bytes whose digest has already been checked, without replicating them.
    ///
    /// # Errors
    /// Same as [`Blobs::put`].
    pub async fn put_local(&self, blob: BlobRef, bytes: Arc<Vec<u8>>) -> Result<(), BlobError> {
        let persistent = match &*self.0 {
            Inner::Memory(memory) => return memory.put(blob, bytes),
            Inner::Persistent(persistent) => persistent,
        };
        if blob.length == 0 {
            return Ok(());
        }
        let (_guard, _) = persistent.begin_put(blob).await;
        loop {
            persistent
                .backend
                .put(key_of(blob), bytes.clone())
                .await
                .map_err(|e| persistent.store_error(e, blob.length))?;
            locked(&persistent.damaged).remove(&blob);
            if persistent.survived_deletions(blob).await? {
                return Ok(());
            }
        }
    }

    /// Replicates a blob that is stored here. It is read into memory only if there are peers.
    ///
    /// # Errors
    /// Same as [`Blobs::get`] and [`Blobs::put`].
    pub async fn replicate(&self, blob: BlobRef) -> Result<(), BlobError> {
        match &*self.0 {
            Inner::Persistent(persistent) if persistent.peers.get().is_some() => {
                persistent
                    .replicate(blob, &self.get_local(blob).await?)
                    .await
            }
            Inner::Persistent(_) | Inner::Memory(_) => Ok(()),
        }
    }

    /// Returns whether this store or any peer has the blob, and fetches it if only a peer does. For
    /// a shared store it returns `true` without a request; a missing blob is then detected when it
    /// is read.
    ///
    /// # Errors
    /// [`BlobError::Unreached`] if a peer that may have the blob is unreachable. Another
    /// [`BlobError`] if the store fails.
    pub async fn find(&self, blob: BlobRef) -> Result<bool, BlobError> {
        if let Inner::Persistent(persistent) = &*self.0
            && persistent.backend.is_shared()
        {
            return Ok(true);
        }
        Ok(self.has(blob).await? || self.fetch_from_peers(blob).await?)
    }

    /// Fetches a blob from the peers and stores it. Returns whether any peer had it.
    pub(super) async fn fetch_from_peers(&self, blob: BlobRef) -> Result<bool, BlobError> {
        let Inner::Persistent(persistent) = &*self.0 else {
            return Ok(false);
        };
        let Some(peers) = persistent.peers.get() else {
            return Ok(false);
        };
        // Check before the transfer, which could fill the remaining space. A large blob arrives in
        // a file and is then copied, so space can still run out later.
        self.check_space(blob.length)?;
        let failed_recently = |out_of_space: &BTreeMap<BlobRef, Instant>| {
            out_of_space
                .get(&blob)
                .is_some_and(|at| at.elapsed() < REFETCH_DELAY)
        };
        if failed_recently(&locked(&persistent.out_of_space)) {
            return Err(persistent.store_error(Fault::Full, blob.length));
        }
        match peers.ask(blob).await {
            Lookup::Here(CompleteBlob::Memory(bytes)) => {
                self.put_local(blob, Arc::new(bytes)).await.map(|()| true)
            }
            Lookup::Here(CompleteBlob::File(file)) => {
                let put_result = self.put_file(blob, file.path()).await;
                if matches!(put_result, Err(BlobError::NoRoom { .. })) {
                    let mut out_of_space = locked(&persistent.out_of_space);
                    out_of_space.retain(|_, at| at.elapsed() < REFETCH_DELAY);
                    out_of_space.insert(blob, Instant::now());
                }
                put_result.map(|()| true)
            }
            Lookup::Nowhere => Ok(false),
            Lookup::Unknown => Err(BlobError::Unreached {
                place: persistent.location.clone(),
                cause: "the blob is not stored here, and a coordinator that may have it is \
                        unreachable; bring the other coordinators back online"
                    .to_owned(),
            }),
        }
    }

    /// Returns a source from which the blob can be sent, fetching the blob from peers if this store
    /// does not have it.
    ///
    /// # Errors
    /// Same as [`Blobs::get`].
    pub async fn source(&self, blob: BlobRef) -> Result<Box<dyn BlobSource>, BlobError> {
        match self.source_local(blob).await {
            Err(error @ (BlobError::Missing { .. } | BlobError::Damaged { .. })) => {
                if self.fetch_from_peers(blob).await? {
                    self.source_local(blob).await
                } else {
                    Err(error)
                }
            }
            source => source,
        }
    }

    /// Removes blobs that are no longer needed right away, unless they were written in the meantime
    /// for another purpose. Shared and in-memory stores leave this to [`Blobs::collect`].
    ///
    /// # Errors
    /// [`BlobError::Store`] if the store fails. Deletions made before the error are not undone.
    pub async fn discard(
        &self,
        candidates: &[BlobRef],
        is_needed: impl Fn(&BlobRef) -> bool,
    ) -> Result<(), BlobError> {
        let Inner::Persistent(persistent) = &*self.0 else {
            return Ok(());
        };
        if persistent.backend.is_shared() {
            return Ok(());
        }
        for blob in candidates {
            let _exclusive = persistent.deletion_lock.write().await;
            if is_needed(blob)
                || locked(&persistent.recent_puts)
                    .get(blob)
                    .is_some_and(|put| put.is_protected)
            {
                continue;
            }
            persistent.delete(*blob).await?;
        }
        Ok(())
    }
}

impl PersistentStore {
    pub(super) async fn delete(&self, blob: BlobRef) -> Result<(), BlobError> {
        locked(&self.cache).remove(blob);
        locked(&self.outlines).remove(blob);
        locked(&self.recent_puts).remove(&blob);
        self.backend
            .delete(key_of(blob))
            .await
            .map_err(|e| self.store_error(e, 0))
    }

    /// Replicates the blob to the peers, if there are any.
    pub(super) async fn replicate(
        &self,
        blob: BlobRef,
        bytes: &Arc<Vec<u8>>,
    ) -> Result<(), BlobError> {
        let Some(peers) = self.peers.get() else {
            return Ok(());
        };
        let replication_result = peers.spread(blob, bytes.clone()).await;
        replication_result.map_err(|cause| BlobError::Unreached {
            place: self.location.clone(),
            cause,
        })
    }

    /// Stores a file locally. The blob is created only if the file matches it.
    pub(super) async fn put_file_local(
        &self,
        blob: BlobRef,
        path: &Path,
        may_move: bool,
    ) -> Result<(), BlobError> {
        let to_error = |fault| match fault {
            Fault::Source(cause) => BlobError::file(path, &cause),
            other => self.store_error(other, blob.length),
        };
        let outline = loop {
            let mut source = HashingReader::open(blob, path).map_err(to_error)?;
            source.movable = may_move.then(|| path.to_owned());
            let outline = self
                .backend
                .put_file(key_of(blob), source)
                .await
                .map_err(to_error)?;
            locked(&self.damaged).remove(&blob);
            if self.survived_deletions(blob).await? {
                break outline;
            }
        };
        locked(&self.outlines).put(blob, outline, blob.outline_bytes().max(1));
        Ok(())
    }
}
