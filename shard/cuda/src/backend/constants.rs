//! Caches read-only kernel inputs, such as tables and parameters, on the device. Entries are keyed
//! by their content, so phases and layers that read the same data share one upload. Kernels must
//! never write to a buffer from this cache.

use super::CudaBackend;
use super::launch::Buffer;
use crate::device::{Device, QUEUED_BYTES};
use std::collections::BTreeMap;
use std::sync::PoisonError;

/// Minimum size of a cached constant. A smaller upload is no larger than a kernel launch's
/// arguments may be.
pub const MIN_CACHED_BYTES: usize = 4 << 10;
/// One cache generation may use `1 / BUDGET_DIVISOR` of the device's memory budget.
const BUDGET_DIVISOR: usize = 128;
/// Maximum size of one generation. The keys occupy the same amount of host memory.
const MAX_GENERATION_BYTES: usize = 128 << 20;

/// A two-generation cache. When the newer generation is full, the older one is dropped with every
/// entry that was not used in the meantime.
pub(super) struct ConstantCache<D: Device> {
    newer: BTreeMap<Vec<u8>, Buffer<D>>,
    older: BTreeMap<Vec<u8>, Buffer<D>>,
    /// Total size of the newer generation.
    bytes: usize,
}

impl<D: Device> Default for ConstantCache<D> {
    fn default() -> Self {
        Self {
            newer: BTreeMap::new(),
            older: BTreeMap::new(),
            bytes: 0,
        }
    }
}

impl<D: Device> CudaBackend<D> {
    /// Returns a read-only device buffer with these bytes, from the cache if possible.
    pub(super) fn constant(&self, bytes: &[u8]) -> Buffer<D> {
        let capacity = (self.memory.budget / BUDGET_DIVISOR).min(MAX_GENERATION_BYTES);
        if !(MIN_CACHED_BYTES..=capacity).contains(&bytes.len()) {
            return self.upload(bytes);
        }
        let lock = || {
            self.constants
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        if let Some(cached) = lock().newer.get(bytes) {
            return cached.clone();
        }
        // The lock is not held during the upload, because a device that runs out of memory clears
        // this cache.
        let older = lock().older.remove_entry(bytes);
        let (key, buffer) = older.unwrap_or_else(|| (bytes.to_vec(), self.upload_constant(bytes)));
        let mut cache = lock();
        if cache.bytes + key.len() > capacity {
            cache.older = std::mem::take(&mut cache.newer);
            cache.bytes = 0;
        }
        cache.bytes += key.len();
        cache.newer.insert(key, buffer.clone());
        buffer
    }

    /// Uploads a constant that is not cached yet. In a GPU group, it is uploaded only to the first
    /// GPU and copied from there, if this GPU has peer access and the upload is large enough to
    /// block anyway.
    fn upload_constant(&self, bytes: &[u8]) -> Buffer<D> {
        let first = self
            .first_gpu
            .as_ref()
            .filter(|first| bytes.len() > QUEUED_BYTES && self.device.reaches(&first.device));
        first.map_or_else(
            || self.upload(bytes),
            |first| self.to_local(&first.constant(bytes)),
        )
    }

    pub(super) fn clear_constants(&self) {
        *self
            .constants
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = ConstantCache::default();
    }
}
