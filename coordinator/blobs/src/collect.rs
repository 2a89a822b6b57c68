//! Garbage collection of blobs. A blob is never deleted while it is live (still referenced) or
//! younger than the grace period.
//!
//! A blob is written first and referenced afterwards. Until the reference reaches the log, only the
//! blob's age protects it. A collection can be interrupted at any point, because it deletes whole
//! objects independently of each other.
//!
//! In a bucket that several coordinators share, age alone is not enough: one coordinator could list
//! a blob as old and delete it after another has written it again. Therefore only one coordinator,
//! the *holder*, deletes, and it checks before each deletion that it is still the holder. A new
//! leader becomes the holder before it writes anything. If the previous holder has announced that
//! it is deleting, writes wait until none of its deletions can still be in flight, then check the
//! blob again and rewrite it if it is gone. Any blob that another coordinator wrote and references
//! was written while that coordinator led, so every later listing shows its correct age.

use std::time::{Duration, SystemTime};

use obelysk_wire::BlobRef;

use super::location::{BLOBS_FOLDER, QUARANTINE_FOLDER};
use super::objects::ObjectInfo;
use super::{BlobError, Blobs, Inner, PersistentStore, locked, parse_key};

/// Time for which damaged blobs are retained as evidence.
const QUARANTINE_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

/// Statistics of one garbage collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CollectionStats {
    /// Number of blobs retained because they are still referenced.
    pub live: u64,
    /// Number of blobs retained because they are younger than the grace period.
    pub young: u64,
    /// Number of blobs removed.
    pub removed: u64,
    /// Total size of the removed blobs in bytes.
    pub bytes: u64,
    /// Number of incomplete writes that were cleaned up.
    pub torn: u64,
}

impl Blobs {
    /// Removes every blob that is not `live` and was written more than `grace` ago.
    ///
    /// # Errors
    /// [`BlobError::Store`] if the store fails. Deletions made before the error are not undone.
    pub async fn collect(
        &self,
        is_live: impl Fn(&BlobRef) -> bool,
        grace: Duration,
    ) -> Result<CollectionStats, BlobError> {
        let persistent = match &*self.0 {
            Inner::Memory(memory) => {
                let (removed, bytes) = if grace.is_zero() {
                    memory.retain(is_live)
                } else {
                    (0, 0)
                };
                return Ok(CollectionStats {
                    removed,
                    bytes,
                    ..CollectionStats::default()
                });
            }
            Inner::Persistent(persistent) => persistent,
        };
        let result = match persistent
            .backend
            .begin_deleting()
            .await
            .map_err(|e| persistent.store_error(e, 0))?
        {
            true => persistent.collect(&is_live, grace).await,
            false => Ok(CollectionStats::default()),
        };
        persistent
            .backend
            .end_deleting()
            .await
            .map_err(|e| persistent.store_error(e, 0))?;
        result
    }
}

impl PersistentStore {
    async fn collect(
        &self,
        is_live: &impl Fn(&BlobRef) -> bool,
        grace: Duration,
    ) -> Result<CollectionStats, BlobError> {
        locked(&self.recent_puts).retain(|_, put| put.at.elapsed() < grace);
        let mut stats = CollectionStats::default();
        for object in self
            .backend
            .list(BLOBS_FOLDER.to_owned())
            .await
            .map_err(|e| self.store_error(e, 0))?
        {
            let Some(blob) = parse_key(&object.key, object.length) else {
                continue;
            };
            if is_live(&blob) {
                stats.live += 1;
                continue;
            }
            let deleted = if is_older(&object, grace) {
                self.remove(blob, is_live, grace).await?
            } else {
                Some(false)
            };
            match deleted {
                Some(true) => {
                    stats.removed += 1;
                    stats.bytes += blob.length;
                }
                Some(false) => stats.young += 1,
                // Another process has become the holder.
                None => return Ok(stats),
            }
        }
        if !self.may_delete().await? {
            return Ok(stats);
        }
        self.purge_quarantine().await?;
        if let Some(before) = SystemTime::now().checked_sub(grace) {
            stats.torn = self
                .backend
                .remove_incomplete_writes(before)
                .await
                .map_err(|e| self.store_error(e, 0))?;
        }
        Ok(stats)
    }

    async fn may_delete(&self) -> Result<bool, BlobError> {
        self.backend
            .may_delete()
            .await
            .map_err(|e| self.store_error(e, 0))
    }

    /// Deletes one blob, unless it was written again or became live since it was listed. No write
    /// can start during this check. Returns whether the blob was deleted, or `None` if another
    /// process has become the holder.
    async fn remove(
        &self,
        blob: BlobRef,
        is_live: &impl Fn(&BlobRef) -> bool,
        grace: Duration,
    ) -> Result<Option<bool>, BlobError> {
        let _exclusive = self.deletion_lock.write().await;
        let is_recent = locked(&self.recent_puts)
            .get(&blob)
            .is_some_and(|put| put.at.elapsed() < grace);
        if is_recent || is_live(&blob) {
            return Ok(Some(false));
        }
        // Check this last, so that the deletion finishes before the next holder relies on its own
        // writes.
        if !self.may_delete().await? {
            return Ok(None);
        }
        self.delete(blob).await.map(|()| Some(true))
    }

    async fn purge_quarantine(&self) -> Result<(), BlobError> {
        let objects = self
            .backend
            .list(QUARANTINE_FOLDER.to_owned())
            .await
            .map_err(|e| self.store_error(e, 0))?;
        for expired_object in objects
            .iter()
            .filter(|object| is_older(object, QUARANTINE_RETENTION))
        {
            self.backend
                .delete(expired_object.key.clone())
                .await
                .map_err(|e| self.store_error(e, 0))?;
        }
        Ok(())
    }
}

/// Returns whether the object is at least `age` old. If the clock went backwards, objects count as
/// young, which is safe.
fn is_older(object: &ObjectInfo, age: Duration) -> bool {
    object.modified.elapsed().is_ok_and(|since| since >= age)
}
