//! Detects and quarantines damaged blobs. A blob whose digest does not match is read again before
//! it counts as damaged. It is then retained as evidence and treated as missing. A blob that a
//! concurrent write may have repaired is never moved.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use obelysk_wire::{BlobRef, CHUNK_BYTES, Outline, OutlineBuilder};

use super::location::{QUARANTINE_FOLDER, key_of};
use super::{BlobError, PersistentStore, READ_BYTES, locked};

/// Number of reads that must fail the digest check before a blob counts as damaged, since data can
/// also be corrupted in transit.
const READ_ATTEMPTS: usize = 2;
/// Maximum number of blobs remembered as damaged and not rewritten since. A disk that exceeds this
/// has a more serious problem.
const MAX_DAMAGED: usize = 4096;

impl PersistentStore {
    /// Returns the blob's bytes, or `None` if they do not match its digest. Reads twice before
    /// giving up, because the network may have corrupted the data.
    pub(super) async fn read_verified(
        &self,
        blob: BlobRef,
    ) -> Result<Option<Arc<Vec<u8>>>, BlobError> {
        for _ in 0..READ_ATTEMPTS {
            let bytes = Arc::new(
                self.backend
                    .get(key_of(blob))
                    .await
                    .map_err(|e| self.read_error(e, blob))?,
            );
            let bytes_to_hash = bytes.clone();
            let matches_digest =
                tokio::task::spawn_blocking(move || BlobRef::of(&bytes_to_hash) == blob).await;
            if matches_digest.unwrap_or(false) {
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }

    /// Returns the blob's outline (its chunk digests), or `None` if the stored object fails the
    /// digest check twice. Never loads the whole blob into memory.
    pub(super) async fn read_outline(
        &self,
        blob: BlobRef,
    ) -> Result<Option<Arc<Outline>>, BlobError> {
        for _ in 0..READ_ATTEMPTS {
            if let Some(outline) = self.read_outline_once(blob).await? {
                return Ok(Some(outline));
            }
        }
        Ok(None)
    }

    pub(super) async fn read_outline_once(
        &self,
        blob: BlobRef,
    ) -> Result<Option<Arc<Outline>>, BlobError> {
        let to_error = |fault| self.read_error(fault, blob);
        // Check the length first: a longer object could start with the blob's bytes.
        if self.backend.length(key_of(blob)).await.map_err(to_error)? != blob.length {
            return Ok(None);
        }
        let mut builder = OutlineBuilder::new(blob.length);
        let mut offset = 0;
        while offset < blob.length {
            let end = (offset + READ_BYTES).min(blob.length);
            let range_bytes = self
                .backend
                .get_range(key_of(blob), offset..end)
                .await
                .map_err(to_error)?;
            range_bytes
                .chunks(CHUNK_BYTES as usize)
                .for_each(|chunk| builder.push(chunk));
            offset = end;
        }
        let outline = Arc::new(builder.finish());
        Ok((outline.blob() == blob).then_some(outline))
    }

    /// Retains a damaged object as evidence and treats the blob as missing.
    ///
    /// If only this process writes to the store, the object is moved, unless it is being repaired
    /// right now. In a shared store it is copied and stays in place until it is overwritten,
    /// because another coordinator may write a correct copy at any moment.
    pub(super) async fn quarantine(&self, blob: BlobRef) -> BlobError {
        locked(&self.cache).remove(blob);
        locked(&self.outlines).remove(blob);
        let _exclusive = self.deletion_lock.write().await;
        if !self.backend.is_shared() {
            let is_being_written = locked(&self.active_puts).contains_key(&blob);
            if is_being_written || !matches!(self.read_outline_once(blob).await, Ok(None)) {
                let cause = "a damaged blob was read, but it is being rewritten or the damage \
                             could not be confirmed"
                    .to_owned();
                return BlobError::Unreached {
                    place: self.location.clone(),
                    cause,
                };
            }
        }
        self.mark_damaged(blob);
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or(Duration::ZERO)
            .as_millis();
        let key = key_of(blob);
        let quarantine_key = format!(
            "{QUARANTINE_FOLDER}/{}-{now}",
            key.rsplit('/').next().unwrap_or("blob")
        );
        let aside = match self
            .backend
            .quarantine(key.clone(), quarantine_key.clone())
            .await
        {
            Ok(()) => format!("was quarantined as {quarantine_key}"),
            Err(fault) => format!("could not be quarantined ({})", self.store_error(fault, 0)),
        };
        tracing::error!(key, place = self.location, aside, "a blob is damaged");
        BlobError::Damaged {
            key,
            place: self.location.clone(),
            aside,
        }
    }

    fn mark_damaged(&self, blob: BlobRef) {
        let mut damaged = locked(&self.damaged);
        if damaged.len() >= MAX_DAMAGED {
            damaged.pop_first();
        }
        damaged.insert(blob);
    }
}
