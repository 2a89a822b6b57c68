//! Input blobs cached between work items, bounded in bytes. Holds no result of this node.

use std::sync::Arc;

use obelysk_model::recent::Recent;
use obelysk_protocol::wire::BlobRef;

/// Cached blobs at most.
const MAX_BLOBS: u64 = 4096;

/// The cache.
#[derive(Debug)]
pub(super) struct Cache {
    limit: u64,
    blobs: Recent<Vec<u8>, BlobRef>,
}

impl Cache {
    /// An empty cache of at most `limit` bytes.
    pub(super) fn new(limit: u64) -> Self {
        Self { limit, blobs: Recent::new(usize::try_from(limit).unwrap_or(usize::MAX)) }
    }

    /// The blob, when it is here.
    pub(super) fn get(&mut self, blob: BlobRef) -> Option<Arc<Vec<u8>>> {
        self.blobs.get(&blob)
    }

    /// Keeps a blob, dropping others to make room; one larger than the whole cache is not kept.
    pub(super) fn put(&mut self, blob: BlobRef, bytes: Arc<Vec<u8>>) {
        if blob.length <= self.limit {
            // The cache searches its entries one by one, so tiny blobs must not fill it by the million.
            let weight = bytes.len().max(usize::try_from(self.limit / MAX_BLOBS).unwrap_or(usize::MAX));
            self.blobs.insert(blob, bytes, weight);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_the_least_recently_used_and_keeps_its_bound() {
        let mut cache = Cache::new(10);
        let blobs: Vec<_> = (0_u8..4).map(|i| vec![i; 4]).collect();
        let refs: Vec<_> = blobs.iter().map(|b| BlobRef::of(b)).collect();
        for i in [0, 1] {
            cache.put(refs[i], Arc::new(blobs[i].clone()));
        }
        assert!(cache.get(refs[0]).is_some());
        cache.put(refs[2], Arc::new(blobs[2].clone()));
        assert!(cache.get(refs[1]).is_none());
        assert!(cache.get(refs[0]).is_some() && cache.get(refs[2]).is_some());
        let big = vec![9; 11];
        cache.put(BlobRef::of(&big), Arc::new(big.clone()));
        assert!(cache.get(BlobRef::of(&big)).is_none() && cache.blobs.all().len() == 2);
    }
}
