//! Gives a registration's client the coordinator's store: its inputs, its small outputs, and the catalog.

use obelysk_coordinator_core::ledger::Run;
use obelysk_coordinator_core::{JobId, RunChange};
use obelysk_net::service::tasks::{Blob, MAX_PAYLOAD_BYTES, Request, TaskResult};

use super::error::RequestError;
use super::{jobs, runs};
use crate::accounts::JobEnd;
use crate::shared::Shared;
use crate::team_models;

/// Returns the blobs that the cluster does not have. The others are protected from garbage
/// collection for a while.
pub(super) async fn missing_blobs(
    shared: &Shared,
    blobs: impl IntoIterator<Item = Blob>,
) -> Result<Vec<Blob>, RequestError> {
    let store = &shared.blobs;
    let mut missing = Vec::new();
    for blob in blobs {
        store.touch(blob.into()).await;
        let found = if store.is_shared() {
            store.has(blob.into()).await
        } else {
            store.find(blob.into()).await
        };
        // If only an unreachable coordinator may have the blob, recomputing it is faster than
        // waiting.
        match found {
            Ok(true) => {}
            Err(error) if store.is_shared() => return Err(error.into()),
            Ok(false) | Err(_) => missing.push(blob),
        }
    }
    Ok(missing)
}

/// Returns the results whose outputs the store still has. The others are recomputed.
pub(super) async fn reusable(shared: &Shared, run: Run) -> Result<Vec<TaskResult>, RequestError> {
    let mut reusable = Vec::new();
    for stored in run.results.into_values() {
        if missing_blobs(shared, stored.result.outputs.clone())
            .await?
            .is_empty()
        {
            reusable.push(stored.result);
        }
    }
    Ok(reusable)
}

/// Serves a request of the run with this name, and returns the response's payload.
pub(super) async fn execute(
    shared: &Shared,
    run_name: &str,
    job: JobId,
    request: Request,
    payload: Vec<u8>,
) -> Result<Vec<u8>, RequestError> {
    let blobs = &shared.blobs;
    match request {
        Request::CheckSpace(bytes) => blobs.check_space(bytes)?,
        Request::Put => blobs.touch(blobs.put(payload).await?).await,
        Request::Get(blob) if blob.length > MAX_PAYLOAD_BYTES => {
            return Err(RequestError::ResultTooLarge(blob.length));
        }
        Request::Get(blob) => return Ok(blobs.get(blob.into()).await?.to_vec()),
        Request::Publish(model, manifest) => {
            let bytes = team_models::publish_as_admin(shared, model.0, manifest.into()).await?;
            shared.models.set_name(model.0, run_name).await?;
            tracing::info!(%model, name = run_name, bytes, "model published");
            jobs::end(shared, job, JobEnd::Published(model)).await?;
            runs::change(shared, job, RunChange::Forgotten).await?;
        }
    }
    Ok(Vec::new())
}
