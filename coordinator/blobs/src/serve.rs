//! Serves stored blobs to peers. Data is verified before it is sent, so that local damage is never
//! blamed on the network or on the peer.

use std::sync::Arc;

use obelysk_net::error::TransportError;
use obelysk_net::transport::{BlobSource, MemorySource, TransferFuture};
use obelysk_wire::{BlobRef, CHUNK_BYTES, Outline};

use super::{BlobError, Blobs, Inner, READ_BYTES, locked};

/// Blobs up to this size are read and verified whole. Larger blobs are read chunk by
/// chunk, because every node may request a different one at the same time.
const MAX_BUFFERED_BYTES: u64 = 4 << 20;

/// A [`BlobSource`] that reads a blob from the store and verifies it chunk by chunk.
#[derive(Debug)]
pub(crate) struct StoredBlobSource {
    blobs: Blobs,
    /// The digests of the blob's chunks.
    outline: Arc<Outline>,
    /// Read-ahead buffer: the index of its first chunk, and the bytes.
    read_ahead: tokio::sync::Mutex<(u64, Vec<u8>)>,
}

impl Blobs {
    /// Like [`Blobs::source`], but never fetches from other coordinators.
    ///
    /// # Errors
    /// Same as [`Blobs::get`].
    pub async fn source_local(&self, blob: BlobRef) -> Result<Box<dyn BlobSource>, BlobError> {
        let from_memory = match &*self.0 {
            Inner::Memory(_) => true,
            Inner::Persistent(persistent) => {
                blob.length <= MAX_BUFFERED_BYTES || locked(&persistent.cache).get(blob).is_some()
            }
        };
        if from_memory {
            // The kernel already caches a folder's files, and a new coordinator that fetches them
            // all would fill this cache with old proofs.
            let bytes = self.read_local(blob, self.is_shared()).await?;
            return Ok(Box::new(MemorySource { blob, bytes }));
        }
        let outline = self.outline(blob).await?;
        Ok(Box::new(StoredBlobSource {
            blobs: self.clone(),
            outline,
            read_ahead: tokio::sync::Mutex::default(),
        }))
    }
}

impl BlobSource for StoredBlobSource {
    fn blob(&self) -> BlobRef {
        self.outline.blob()
    }

    fn outline(&self) -> TransferFuture<'_, Arc<Outline>> {
        Box::pin(std::future::ready(Ok(self.outline.clone())))
    }

    fn chunk(&self, index: u64) -> TransferFuture<'_, Vec<u8>> {
        Box::pin(async move {
            self.read_verified_chunk(index)
                .await
                .map_err(|e| TransportError::Refused {
                    reason: e.to_string(),
                    retry: true,
                })
        })
    }
}

impl StoredBlobSource {
    async fn read_verified_chunk(&self, index: u64) -> Result<Vec<u8>, BlobError> {
        let blob = self.outline.blob();
        let buffered_chunk = |(first_chunk, bytes): &(u64, Vec<u8>)| {
            let offset = usize::try_from(index.checked_sub(*first_chunk)? * CHUNK_BYTES).ok()?;
            let length = usize::try_from(blob.chunk_length(index)).ok()?;
            bytes.get(offset..offset + length).map(<[u8]>::to_vec)
        };
        let mut read_ahead = self.read_ahead.lock().await;
        let data = match buffered_chunk(&read_ahead) {
            Some(data) => data,
            None => {
                let offset = index * CHUNK_BYTES;
                // Reading ahead hides a bucket's latency. For a folder the kernel does it, outside
                // this process's memory.
                let length = if self.blobs.is_shared() {
                    READ_BYTES
                } else {
                    CHUNK_BYTES
                };
                let read_result = self
                    .blobs
                    .get_range(blob, offset..(offset + length).min(blob.length))
                    .await;
                // The blob existed when its outline was computed, so missing data is treated as
                // damage.
                *read_ahead = (
                    index,
                    if matches!(read_result, Err(BlobError::Missing { .. })) {
                        Vec::new()
                    } else {
                        read_result?
                    },
                );
                buffered_chunk(&read_ahead).unwrap_or_default()
            }
        };
        if self.outline.verify_chunk(index, &data) {
            return Ok(data);
        }
        match &*self.blobs.0 {
            // The chunk may have been corrupted in transit, so read the whole blob again. For an
            // unshared store, `quarantine` does this anyway.
            Inner::Persistent(persistent)
                if persistent.backend.is_shared()
                    && !matches!(persistent.read_outline_once(blob).await, Ok(None)) =>
            {
                Err(BlobError::Unreached {
                    place: persistent.location.clone(),
                    cause: "a chunk failed its digest check, but reading the blob again did not \
                            confirm the damage"
                        .to_owned(),
                })
            }
            Inner::Persistent(persistent) => Err(persistent.quarantine(blob).await),
            Inner::Memory(_) => Err(BlobError::missing(blob, "memory")),
        }
    }
}
