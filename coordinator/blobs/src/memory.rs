//! An in-memory blob store with a size limit. Its contents are lost when the process exits.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use obelysk_wire::BlobRef;

use super::{BlobError, locked};

#[derive(Debug)]
pub(super) struct MemoryStore {
    limit: u64,
    contents: Mutex<Contents>,
}

#[derive(Debug, Default)]
struct Contents {
    used_bytes: u64,
    blobs: BTreeMap<BlobRef, Arc<Vec<u8>>>,
}

impl MemoryStore {
    pub(super) fn new(limit: u64) -> Self {
        Self {
            limit,
            contents: Mutex::default(),
        }
    }

    pub(super) fn put(&self, blob: BlobRef, bytes: Arc<Vec<u8>>) -> Result<(), BlobError> {
        let mut contents = locked(&self.contents);
        if blob.length == 0 || contents.blobs.contains_key(&blob) {
            return Ok(());
        }
        if contents.used_bytes.saturating_add(blob.length) > self.limit {
            return Err(BlobError::Full { limit: self.limit });
        }
        contents.used_bytes += blob.length;
        contents.blobs.insert(blob, bytes);
        Ok(())
    }

    pub(super) fn get(&self, blob: BlobRef) -> Option<Arc<Vec<u8>>> {
        locked(&self.contents).blobs.get(&blob).cloned()
    }

    pub(super) fn remove(&self, blob: BlobRef) {
        let mut contents = locked(&self.contents);
        if contents.blobs.remove(&blob).is_some() {
            contents.used_bytes -= blob.length;
        }
    }

    /// Removes all blobs that are not `live`. Returns their number and their total size in bytes.
    pub(super) fn retain(&self, is_live: impl Fn(&BlobRef) -> bool) -> (u64, u64) {
        let garbage: Vec<BlobRef> = locked(&self.contents)
            .blobs
            .keys()
            .filter(|blob| !is_live(blob))
            .copied()
            .collect();
        garbage.iter().for_each(|blob| self.remove(*blob));
        (
            garbage.len() as u64,
            garbage.iter().map(|blob| blob.length).sum(),
        )
    }
}
