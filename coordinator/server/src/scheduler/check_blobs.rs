//! Loads and stores the blobs of a check, and names the ways in which one ends without a result.

use std::sync::Arc;

use obelysk_coordinator_core::JobId;
use obelysk_wire::BlobRef;

use crate::store::{BlobUnavailable, Store, StoreError};

/// The reason that a check produced no result.
pub(super) enum CheckFailure {
    /// A blob is missing. The store records the loss, and the scheduler recomputes the results that
    /// depend on it.
    BlobLost,
    /// The leadership term ended, so the result is no longer needed.
    TermEnded,
    /// This layer group's piece does not continue from the one before it.
    Contested { group: u32, reason: String },
    /// Any other error; the job fails.
    Failed(String),
}

impl From<String> for CheckFailure {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

pub(super) fn load_blob(store: &Store, blob: BlobRef) -> Result<Arc<Vec<u8>>, CheckFailure> {
    store.get(blob).map_err(|error| match error {
        BlobUnavailable::Missing => {
            store.note_lost(blob);
            CheckFailure::BlobLost
        }
        BlobUnavailable::TermEnded => CheckFailure::TermEnded,
    })
}

pub(super) fn load_blobs<'a>(
    store: &Store,
    blobs: impl Iterator<Item = &'a BlobRef>,
) -> Result<Vec<Arc<Vec<u8>>>, CheckFailure> {
    blobs.map(|blob| load_blob(store, *blob)).collect()
}

pub(super) fn total_bytes<'a>(blobs: impl Iterator<Item = &'a BlobRef>) -> u64 {
    blobs.map(|blob| blob.length).fold(0, u64::saturating_add)
}

/// Stores bytes durably, waiting until the store has space.
pub(super) fn store_durably(
    store: &Store,
    job: JobId,
    bytes: Vec<u8>,
) -> Result<BlobRef, CheckFailure> {
    let blob = BlobRef::of(&bytes);
    match store.put(job, blob, bytes) {
        Ok(()) => Ok(blob),
        Err(StoreError::Over) => Err(CheckFailure::TermEnded),
        Err(error) => Err(CheckFailure::Failed(error.to_string())),
    }
}

pub(super) fn slices(blobs: &[Arc<Vec<u8>>]) -> Vec<&[u8]> {
    blobs.iter().map(|blob| blob.as_slice()).collect()
}
