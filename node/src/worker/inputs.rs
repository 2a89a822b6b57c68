//! Gathers the inputs of an assignment from the blob cache or from the coordinator. A blob is a
//! byte string that is identified by its digest and length.

use std::sync::{Arc, Mutex, PoisonError};

use obelysk_wire::{Assign, BlobRef, MessageId, WorkKind};
use quinn::Connection;

use super::cache::BlobCache;
use super::device::Task;
use obelysk_net::engine::WorkRequest;
use obelysk_net::error::TransportError;
use obelysk_net::transport::{PartialBlobs, fetch_part};

/// Builds the work item of an assignment, fetching its inputs, each of at most `max_blob_bytes`.
///
/// # Errors
/// [`TransportError`] for the first input that cannot be fetched.
pub(super) async fn gather_inputs(
    connection: &Connection,
    cache: &Mutex<BlobCache>,
    partial_downloads: &Arc<PartialBlobs>,
    max_blob_bytes: u64,
    assignment: Assign,
) -> Result<Task, TransportError> {
    let mut inputs = Vec::with_capacity(assignment.inputs.len());
    for blob in assignment.inputs {
        inputs.push(
            get_or_fetch(connection, cache, partial_downloads, max_blob_bytes, blob)
                .await?
                .to_vec(),
        );
    }
    let unknown_kind = TransportError::Unexpected {
        expected: "a known kind of work",
        got: MessageId::Assign,
    };
    let request = WorkRequest {
        job: assignment.job,
        model: assignment.model,
        kind: WorkKind::from_code(assignment.kind).ok_or(unknown_kind)?,
        group: assignment.group,
        spec: get_or_fetch(
            connection,
            cache,
            partial_downloads,
            max_blob_bytes,
            assignment.spec,
        )
        .await?
        .to_vec(),
        extra: get_or_fetch(
            connection,
            cache,
            partial_downloads,
            max_blob_bytes,
            assignment.extra,
        )
        .await?
        .to_vec(),
    };
    Ok(Task {
        epoch: assignment.epoch,
        request,
        inputs,
        pinned_segments: Vec::new(),
    })
}

async fn get_or_fetch(
    connection: &Connection,
    cache: &Mutex<BlobCache>,
    partial_downloads: &Arc<PartialBlobs>,
    max_blob_bytes: u64,
    blob: BlobRef,
) -> Result<Arc<Vec<u8>>, TransportError> {
    let cached_bytes = cache
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .get(blob);
    if let Some(bytes) = cached_bytes {
        return Ok(bytes);
    }
    let bytes = Arc::new(
        fetch_part(connection, partial_downloads, blob, max_blob_bytes)
            .await?
            .into_bytes()?,
    );
    cache
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .put(blob, bytes.clone());
    Ok(bytes)
}
