//! Caches input blobs between the work items of a process's nodes, within a size limit. Of their
//! results, only hidden states that another of them may need are stored here.

use std::sync::Arc;

use obelysk_model::bounded_cache::BoundedCache;
use obelysk_wire::BlobRef;

/// Maximum number of cached blobs.
const MAX_BLOBS: u64 = 4096;

/// A least-recently-used cache of blobs.
#[derive(Debug)]
pub(crate) struct BlobCache {
    limit: u64,
    blobs: BoundedCache<Vec<u8>, BlobRef>,
}

impl BlobCache {
    /// Creates an empty cache of at most `limit` bytes.
    pub(crate) fn new(limit: u64) -> Self {
        Self {
            limit,
            blobs: BoundedCache::new(usize::try_from(limit).unwrap_or(usize::MAX)),
        }
    }

    /// Returns the blob if it is cached.
    pub(crate) fn get(&mut self, blob: BlobRef) -> Option<Arc<Vec<u8>>> {
        self.blobs.get(&blob)
    }

    /// Caches a blob, evicting others if necessary. A blob larger than the whole cache is not
    /// stored.
    pub(crate) fn put(&mut self, blob: BlobRef, bytes: Arc<Vec<u8>>) {
        if blob.length <= self.limit {
            // Lookups scan all entries, so each blob is charged a minimum size, which bounds the
            // number of tiny blobs.
            let charged_bytes = bytes
                .len()
                .max(usize::try_from(self.limit / MAX_BLOBS).unwrap_or(usize::MAX));
            self.blobs.insert(blob, bytes, charged_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_the_least_recently_used_and_keeps_its_bound() {
        let mut cache = BlobCache::new(10);
        let blobs: Vec<_> = (0_u8..4).map(|i| vec![i; 4]).collect();
        let refs: Vec<_> = blobs.iter().map(|b| BlobRef::of(b)).collect();
        for i in [0, 1] {
            cache.put(refs[i], Arc::new(blobs[i].clone()));
        }
        assert!(cache.get(refs[0]).is_some());
        cache.put(refs[2], Arc::new(blobs[2].clone()));
        assert!(cache.get(refs[1]).is_none());
        assert!(cache.get(refs[0]).is_some() && cache.get(refs[2]).is_some());
        let oversized = vec![9; 11];
        cache.put(BlobRef::of(&oversized), Arc::new(oversized.clone()));
        assert!(cache.get(BlobRef::of(&oversized)).is_none() && cache.blobs.values().len() == 2);
    }
}
