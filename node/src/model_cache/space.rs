//! Keeps the cache within its limit while several nodes write to it. Writes go ahead side by side if
//! all of them fit. Otherwise a write waits for the others to end, and then evicts segments.
//!
//! Codewords and spilled products take only the space that models leave, and go before any segment.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use obelysk_model::fetch::space::RESERVE_BYTES;
use obelysk_runtime::inference::products;
use obelysk_wire::BlobRef;
use tokio::sync::{RwLock, RwLockReadGuard};

use super::files::{folder_bytes, model_folders};
use super::{ModelCache, PARTS_FOLDER, SegmentId};
use crate::resources::model_cache_limit;
use obelysk_net::error::TransportError;
use obelysk_net::trace::hex;
use obelysk_runtime::machine::DiskBudget;

/// The writes in progress.
#[derive(Default)]
pub(super) struct Reservations {
    /// Every write holds this for reading, and an eviction for writing.
    lock: RwLock<()>,
    bytes: AtomicU64,
}

/// Space that is set aside for a write. A task must drop one before it takes another.
pub(super) struct Reservation<'a> {
    reservations: &'a Reservations,
    bytes: u64,
    _guard: RwLockReadGuard<'a, ()>,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let reserved = &self.reservations.bytes;
        reserved.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

impl Reservations {
    fn add<'a>(&'a self, bytes: u64, guard: RwLockReadGuard<'a, ()>) -> Reservation<'a> {
        self.bytes.fetch_add(bytes, Ordering::SeqCst);
        Reservation {
            reservations: self,
            bytes,
            _guard: guard,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::SeqCst)
    }
}

fn model_bytes(cache: &Path) -> u64 {
    model_folders(cache).map(|model| folder_bytes(&model)).sum()
}

fn used_bytes(cache: &Path) -> u64 {
    model_bytes(cache) + folder_bytes(&cache.join(PARTS_FOLDER))
}

/// Returns the bytes of further codewords that the cache in this folder can hold within `limit`.
pub(crate) fn space_for_codewords(cache: &Path, limit: u64) -> u64 {
    limit.saturating_sub(used_bytes(cache) + DiskBudget::new(cache).codeword_bytes())
}

impl ModelCache {
    /// Sets aside `bytes` for `blob` or for the files computed from it.
    pub(super) async fn reserve(
        &self,
        bytes: u64,
        blob: BlobRef,
    ) -> Result<Reservation<'_>, TransportError> {
        let reservations = &self.shared.reservations;
        let limit = self.effective_limit();
        if bytes <= limit {
            let reservation = reservations.add(bytes, reservations.lock.read().await);
            // Reservations are read first, so that a write that ends meanwhile is not missed.
            let reserved_bytes = reservations.bytes();
            if let Some(rest) = limit.checked_sub(reserved_bytes.saturating_add(self.used_bytes()))
            {
                self.shared.disk_budget.shrink_codewords_to(rest);
                self.drop_products_for(reserved_bytes);
                return Ok(reservation);
            }
        }
        let exclusive = reservations.lock.write().await;
        self.make_room(bytes, blob)?;
        self.drop_products_for(bytes);
        Ok(reservations.add(bytes, exclusive.downgrade()))
    }

    /// Drops spilled products until the disk has room for `bytes`.
    fn drop_products_for(&self, bytes: u64) {
        let free_bytes = self.storage.free().unwrap_or(u64::MAX);
        let missing_bytes = (bytes.saturating_add(RESERVE_BYTES)).saturating_sub(free_bytes);
        if missing_bytes > 0 {
            products::drop_spilled(missing_bytes);
        }
    }

    /// Returns the size of all models' files.
    pub(super) fn model_bytes(&self) -> u64 {
        model_bytes(self.storage.folder())
    }

    fn used_bytes(&self) -> u64 {
        used_bytes(self.storage.folder())
    }

    /// Returns the bytes currently available for all models: the configured limit, or less if the
    /// disk is too full. The files that are already here always count as available.
    pub(super) fn effective_limit(&self) -> u64 {
        let configured = self.storage.limit();
        let Some(free_bytes) = self.storage.free() else {
            return configured;
        };
        let used_bytes = self.used_bytes();
        let cached_bytes = self.shared.disk_budget.codeword_bytes() + products::usage().disk_bytes;
        let free_bytes = free_bytes.saturating_add(cached_bytes);
        model_cache_limit(configured, used_bytes.saturating_add(free_bytes))
            .max(used_bytes.min(configured))
    }

    /// Evicts segments until `needed_bytes` more fit within the limit, for `blob` or for the files
    /// computed from it. No write may be in progress.
    pub(super) fn make_room(&self, needed_bytes: u64, blob: BlobRef) -> Result<(), TransportError> {
        let limit = self.effective_limit();
        let partial_downloads = &self.shared.partial_downloads;
        let total_bytes = || {
            (self.model_bytes() + partial_downloads.bytes_except(blob)).saturating_add(needed_bytes)
        };
        if total_bytes() > limit {
            partial_downloads.discard_except(blob);
        }
        let mut total = total_bytes();
        (self.shared.disk_budget).shrink_codewords_to(limit.saturating_sub(total));
        for (key, bytes) in self.segments_by_last_use() {
            if total <= limit {
                break;
            }
            if self.evict_segment(key) {
                tracing::info!(
                    model = hex(&key.0),
                    segment = key.1,
                    bytes,
                    "evicted the least recently used segment"
                );
                total = total.saturating_sub(bytes);
            }
        }
        if total <= limit {
            return Ok(());
        }
        let limit_description = if limit < self.storage.limit() {
            format!("this disk, which has {limit} bytes available for models; free some space")
        } else {
            format!("`fetch_models_bytes` ({limit}); raise it")
        };
        let cause = format!(
            "together with the segments in use, {needed_bytes} more bytes do not fit into \
             {limit_description}"
        );
        Err(TransportError::Disk {
            path: self.storage.folder().to_owned(),
            cause,
        })
    }

    /// Returns the segments that have files on disk with their sizes, least recently used first.
    fn segments_by_last_use(&self) -> Vec<(SegmentId, u64)> {
        let mut segments = Vec::new();
        for (model, cached_model) in &self.state().models {
            for file in &cached_model.manifest.files {
                let Some(segment) = file.segment() else {
                    continue;
                };
                let metadata: Vec<_> = cached_model
                    .segment_paths(file, segment)
                    .map(|path| std::fs::metadata(path).ok())
                    .collect();
                let bytes = metadata.iter().flatten().map(std::fs::Metadata::len).sum();
                let last_used = metadata[0]
                    .as_ref()
                    .and_then(|weights| weights.modified().ok())
                    .unwrap_or(SystemTime::UNIX_EPOCH);
                if metadata.iter().any(Option::is_some) {
                    segments.push((last_used, (*model, segment), bytes));
                }
            }
        }
        segments.sort_unstable();
        segments
            .into_iter()
            .map(|(_, key, bytes)| (key, bytes))
            .collect()
    }

    /// Deletes a segment's files unless it is in use. Returns whether it did.
    fn evict_segment(&self, key: SegmentId) -> bool {
        // The lock is held until the files are gone, or another node could verify them in between.
        let mut state = self.state();
        let Some(cached_model) = state
            .models
            .get(&key.0)
            .filter(|_| !state.pin_counts.contains_key(&key))
            .cloned()
        else {
            return false;
        };
        state.verified_segments.remove(&key);
        if let Some(file) = cached_model.manifest.weights(key.1) {
            cached_model
                .segment_paths(file, key.1)
                .for_each(|path| drop(std::fs::remove_file(path)));
        }
        drop(state);
        for storage in &self.shared.storages {
            storage.dropped(&key.0, key.1);
        }
        true
    }
}
