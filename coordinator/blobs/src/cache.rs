//! A least-recently-used cache with a byte limit. Values are reference-counted, so callers can keep
//! using a value after it is evicted.

use std::sync::Arc;

use lru::LruCache;
use obelysk_wire::BlobRef;

/// An LRU cache keyed by blob.
#[derive(Debug)]
pub(super) struct Cache<T> {
    /// Upper bound on `limit`, fixed at construction.
    max_limit: u64,
    limit: u64,
    used_bytes: u64,
    values: LruCache<BlobRef, Cached<T>>,
}

#[derive(Debug)]
struct Cached<T> {
    value: Arc<T>,
    bytes: u64,
    /// Whether the value has not been used since the last [`Cache::remove_idle`].
    is_idle: bool,
}

impl<T> Cache<T> {
    pub(super) fn new(limit: u64) -> Self {
        Self {
            max_limit: limit,
            limit,
            used_bytes: 0,
            values: LruCache::unbounded(),
        }
    }

    /// Returns the total size of the cached values in bytes.
    pub(super) const fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// Sets the byte limit, capped at the limit given at construction, and evicts values until they
    /// fit.
    pub(super) fn shrink_to(&mut self, limit: u64) {
        self.limit = limit.min(self.max_limit);
        while self.used_bytes > self.limit
            && let Some((_, cached)) = self.values.pop_lru()
        {
            self.used_bytes -= cached.bytes;
        }
    }

    /// Returns the cached value, if any, and marks it as recently used.
    pub(super) fn get(&mut self, blob: BlobRef) -> Option<Arc<T>> {
        let cached = self.values.get_mut(&blob)?;
        cached.is_idle = false;
        Some(cached.value.clone())
    }

    /// Inserts a value of size `bytes`, evicting others as needed. A value larger than the whole
    /// cache is not inserted.
    pub(super) fn put(&mut self, blob: BlobRef, value: Arc<T>, bytes: u64) {
        self.remove(blob);
        if bytes <= self.limit {
            let cached = Cached {
                value,
                bytes,
                is_idle: false,
            };
            self.values.put(blob, cached);
            self.used_bytes += bytes;
            self.shrink_to(self.limit);
        }
    }

    pub(super) fn remove(&mut self, blob: BlobRef) {
        if let Some(cached) = self.values.pop(&blob) {
            self.used_bytes -= cached.bytes;
        }
    }

    /// Removes the values that were not used since the last call, except those that are needed.
    pub(super) fn remove_idle(&mut self, is_needed: impl Fn(&BlobRef) -> bool) {
        let mut idle = Vec::new();
        for (blob, cached) in self.values.iter_mut() {
            if std::mem::replace(&mut cached.is_idle, true) && !is_needed(blob) {
                idle.push(*blob);
            }
        }
        idle.into_iter().for_each(|blob| self.remove(blob));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_is_neither_used_nor_needed_leaves_at_the_second_sweep() {
        let mut cache = Cache::new(100);
        let [used, needed, idle] = [1, 2, 3].map(|byte| BlobRef::of(&[byte]));
        for (blob, bytes) in [(used, 1), (needed, 2), (idle, 4)] {
            cache.put(blob, Arc::new(()), bytes);
        }
        cache.remove_idle(|blob| *blob == needed);
        assert_eq!(cache.used_bytes(), 7);
        assert!(cache.get(used).is_some());
        cache.remove_idle(|blob| *blob == needed);
        assert_eq!(cache.used_bytes(), 3);
        cache.remove_idle(|_| false);
        assert_eq!(cache.used_bytes(), 0);
    }

    #[test]
    fn evicts_the_least_recently_used_and_respects_its_limit() {
        let mut cache = Cache::new(10);
        let blobs: Vec<_> = (0_u8..5).map(|i| BlobRef::of(&[i])).collect();
        for blob in &blobs[..2] {
            cache.put(*blob, Arc::new(*blob), 4);
        }
        assert!(cache.get(blobs[0]).is_some());
        cache.put(blobs[2], Arc::new(blobs[2]), 4);
        assert!(
            cache.get(blobs[1]).is_none()
                && cache.get(blobs[0]).is_some()
                && cache.get(blobs[2]).is_some()
        );
        cache.put(blobs[3], Arc::new(blobs[3]), 11);
        assert!(cache.get(blobs[3]).is_none() && cache.used_bytes == 8);
        cache.put(blobs[0], Arc::new(blobs[4]), 2);
        assert_eq!(
            (cache.used_bytes, cache.get(blobs[0]).as_deref()),
            (6, Some(&blobs[4]))
        );
        cache.shrink_to(3);
        assert_eq!(
            (cache.used_bytes, cache.get(blobs[0]).is_some()),
            (2, true),
            "the most recently used value stays"
        );
        cache.shrink_to(100);
        cache.put(blobs[3], Arc::new(blobs[3]), 11);
        assert!(
            cache.get(blobs[3]).is_none(),
            "the limit never exceeds its initial value"
        );
        cache.remove(blobs[0]);
        cache.remove(blobs[2]);
        assert!(cache.used_bytes == 0 && cache.values.is_empty());
    }
}
