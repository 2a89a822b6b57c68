//! Transfers blobs in chunks between the store and a peer: resumable downloads by nodes, and
//! uploads of results and model files. A result upload names its lease by the epoch, the lease's
//! unique number. A *transient* result is kept only in memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use obelysk_coordinator_blobs::BlobError;
use obelysk_coordinator_core::{Input, JobId, NodeId};
use obelysk_net::error::TransportError;
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_net::transport::{
    BlobSource, CompleteBlob, MemorySource, answer_fetch, answer_offer, answer_offer_with_progress,
    write_message,
};
use obelysk_wire::{BlobAt, BlobFetch, BlobOffer, BlobRef, BlobStored, MAX_TEXT_BYTES, Message};

use crate::commands::Command;
use crate::models::NodeGrants;
use crate::replies::refuse;
use crate::shared::Shared;
use crate::store::{StoreError, UploadGuard};

/// Time for which the coordinator retries storing a result that it has received. The node waits
/// longer than this for the response.
const STORE_TIMEOUT: Duration = Duration::from_secs(300);

/// Records the blobs that an outgoing message allows a node to fetch. If the job has secrets, the
/// specification is replaced with its *share*, the part that this group needs, so the node can
/// never fetch the full specification.
pub(super) async fn grant_access(
    shared: &Shared,
    grants: &NodeGrants,
    message: &mut Message,
) -> Result<(), TransportError> {
    if let Message::Assign(assign) = message {
        // A new leader may not have read the registration yet. Without it, the node would get
        // no weights, and all of the job's secrets.
        shared
            .models
            .load_registration(&shared.checker, assign.model)
            .await
            .map_err(temporarily_unavailable)?;
        if shared.checker.lacks(&assign.model) {
            // The registration is lost, so a retry cannot help. An empty share fails the item.
            assign.spec = grants.store_share(Vec::new());
            grants.record_assignment(message);
            return Ok(());
        }
        if let Some(segments) = super::groups::weights_of(shared, assign) {
            grants.grant_segments(assign.model, segments);
        }
    }
    // `divides` is true for a model whose weights are hidden, or that is not known yet.
    if let Message::Assign(assign) = message
        && shared.checker.divides(&assign.model)
    {
        let full_spec = shared
            .store
            .fetch(assign.spec)
            .await
            .map_err(temporarily_unavailable)?;
        // If the specification is lost, the job fails anyway.
        if let Some(share) = full_spec.map_or(Some(Vec::new()), |full_spec| {
            let job = shared.checker.job(&full_spec);
            job.map_or(Some(Vec::new()), |job| job.share(assign.group))
        }) {
            assign.spec = grants.store_share(share);
        }
    }
    grants.record_assignment(message);
    Ok(())
}

/// Serves a node's request for a blob, or for the rest of a blob.
pub(super) async fn serve_fetch(
    shared: &Shared,
    fetch: &BlobFetch,
    grants: &NodeGrants,
    send: &mut SendStream,
) -> Result<(), TransportError> {
    if grants.share(fetch.blob).is_none()
        && let Some(job) = grants.job_of_input(fetch.blob)
    {
        super::groups::recover_input(shared, job, fetch.blob).await;
    }
    let source = match open_source(shared, fetch.blob, grants).await? {
        Ok(source) => source,
        Err(refusal) => return refuse(send, false, &refusal.to_string()).await,
    };
    let outcome = answer_fetch(send, &*source, fetch).await;
    if matches!(outcome, Err(TransportError::Refused { .. })) && grants.has_input(fetch.blob) {
        // A chunk could not be read. If the blob is lost, a full read records the loss, and the
        // scheduler has it recomputed.
        let _ = shared.store.fetch(fetch.blob).await;
    }
    outcome?;
    let _ = send.finish();
    Ok(())
}

/// The reason why a node does not get a blob.
#[derive(Debug, thiserror::Error)]
enum FetchRefusal {
    #[error(
        "no such blob: its job has ended, or it belongs to work that this node was not assigned"
    )]
    NotGranted,
    #[error(transparent)]
    Unreadable(#[from] BlobError),
}

/// Opens a blob that this node may read: an input of one of its items, or a file of a published
/// model that it has access to.
async fn open_source(
    shared: &Shared,
    blob: BlobRef,
    grants: &NodeGrants,
) -> Result<Result<Box<dyn BlobSource>, FetchRefusal>, TransportError> {
    let job_blob = match grants.share(blob) {
        None if grants.has_input(blob) => shared
            .store
            .source(blob)
            .await
            .map_err(temporarily_unavailable)?,
        share => share.map(|bytes| Box::new(MemorySource { blob, bytes }) as Box<dyn BlobSource>),
    };
    Ok(match job_blob {
        Some(source) => Ok(source),
        None if shared.models.may_fetch(blob, grants).await => {
            shared.blobs.source(blob).await.map_err(FetchRefusal::from)
        }
        None => Err(FetchRefusal::NotGranted),
    })
}

/// Replies with a URL from which a model file can be downloaded without going through the
/// coordinator, if there is one and the node has access to the file.
pub(super) async fn serve_location(
    shared: &Shared,
    blob: BlobRef,
    grants: &NodeGrants,
    send: &mut SendStream,
) -> Result<(), TransportError> {
    let url = if shared.models.may_fetch(blob, grants).await {
        shared.blobs.presigned_url(blob).await
    } else {
        Ok(None)
    };
    match url {
        Ok(Some(url)) if url.len() <= MAX_TEXT_BYTES => {
            write_message(send, &Message::BlobAt(BlobAt { blob, url })).await?
        }
        Ok(_) => {
            return refuse(
                send,
                false,
                "this blob has no direct URL; if it is available, fetch it from this coordinator",
            )
            .await;
        }
        Err(error) => return refuse(send, true, &error.to_string()).await,
    }
    let _ = send.finish();
    Ok(())
}

/// Converts a temporary store failure into a transport error. A refusal would count as a failure of
/// the work item, so the stream ends without a response instead, and the node reconnects and
/// retries.
pub(super) fn temporarily_unavailable(error: BlobError) -> TransportError {
    TransportError::Lost(error.to_string())
}

/// Receives a node's result, resuming from any part that has already arrived.
pub(super) async fn receive_result(
    shared: &Arc<Shared>,
    node: NodeId,
    offer: BlobOffer,
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<(), TransportError> {
    let BlobOffer { epoch, blob } = offer;
    let limit = shared.config.max_blob_bytes;
    if blob.length > limit {
        return refuse(
            &mut send,
            false,
            &TransportError::BlobTooLarge {
                length: blob.length,
                limit,
            }
            .to_string(),
        )
        .await;
    }
    // The node reconnected before it received the confirmation that the whole result had arrived.
    if let Some(job) = shared.store.bind_result(epoch, node, blob)
        && shared.store.has_result(job, blob)
    {
        return confirm_stored(&mut send, blob).await;
    }
    let Some(mut upload) = shared.store.begin_upload(epoch) else {
        return refuse(
            &mut send,
            true,
            "this result is arriving over other connections",
        )
        .await;
    };
    let outcome =
        match receive_chunks(shared, node, epoch, blob, &mut upload, &mut send, &mut recv).await? {
            Ok((received, job)) => {
                with_lease_keepalive(
                    shared,
                    node,
                    epoch,
                    || true,
                    store_result(shared, job, epoch, blob, received),
                )
                .await
            }
            Err(refusal) => Err(refusal),
        };
    let Err(Refusal { retry, reason }) = outcome else {
        return confirm_stored(&mut send, blob).await;
    };
    if retry {
        // The node offers the result again shortly, and its lease must not expire until then.
        let _ = shared
            .send_command(Command::Core(Input::Delivering { node, epoch }))
            .await;
    }
    refuse(&mut send, retry, &reason).await
}

/// The reason that a result is refused, and whether the node should offer it again.
struct Refusal {
    retry: bool,
    reason: String,
}

/// Awaits a slow operation, and renews the node's lease as long as `has_advanced` is true.
async fn with_lease_keepalive<T>(
    shared: &Shared,
    node: NodeId,
    epoch: u64,
    mut has_advanced: impl FnMut() -> bool,
    work: impl Future<Output = T>,
) -> T {
    // Report four times per lease period. The extra millisecond keeps the interval above zero.
    let interval = Duration::from_millis(shared.config.lease_ms / 4 + 1);
    tokio::pin!(work);
    loop {
        match tokio::time::timeout(interval, &mut work).await {
            Ok(done) => return done,
            Err(_) if !has_advanced() => {}
            Err(_) => drop(
                shared
                    .send_command(Command::Core(Input::Delivering { node, epoch }))
                    .await,
            ),
        }
    }
}

/// Receives a complete result, and returns it with its job.
async fn receive_chunks(
    shared: &Arc<Shared>,
    node: NodeId,
    epoch: u64,
    blob: BlobRef,
    upload: &mut UploadGuard,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<Result<(CompleteBlob, JobId), Refusal>, TransportError> {
    let mut job = None;
    let mut is_out_of_space = false;
    let admit = |received_bytes| {
        job = shared.store.bind_result(epoch, node, blob);
        if job.is_none() {
            let reason = "this lease is over, or has already delivered a different result: this \
                          result is not needed"
                .to_owned();
            return Err(TransportError::Refused {
                reason,
                retry: false,
            });
        }
        let missing_bytes = blob.length.saturating_sub(received_bytes);
        let fits = upload.reserve_space(
            &shared.store,
            missing_bytes,
            shared.partial_blobs.free_bytes_for(blob),
        );
        is_out_of_space = fits.is_err();
        fits.map_err(|error| TransportError::Refused {
            reason: error.to_string(),
            retry: true,
        })
    };
    let received_bytes = AtomicU64::new(0);
    let on_progress = |bytes| {
        received_bytes.store(bytes, Ordering::Relaxed);
        true
    };
    let mut counted_bytes = 0;
    let has_advanced = || {
        let bytes = received_bytes.load(Ordering::Relaxed);
        std::mem::replace(&mut counted_bytes, bytes) < bytes
    };
    let transfer =
        answer_offer_with_progress(send, recv, &shared.partial_blobs, blob, admit, &on_progress);
    let outcome = with_lease_keepalive(shared, node, epoch, has_advanced, transfer).await;
    if is_out_of_space {
        // Drop other partial uploads, which may never be resumed, so that there is space when this
        // result is offered again.
        let parts = shared.partial_blobs.clone();
        tokio::task::spawn_blocking(move || parts.discard_except(blob));
    }
    match (outcome, job) {
        (Ok(received), Some(job)) => Ok(Ok((received, job))),
        (Ok(_), None) => Err(TransportError::Truncated("before a lease")),
        (Err(TransportError::Refused { reason, retry }), _) => Ok(Err(Refusal { retry, reason })),
        (Err(error @ TransportError::Disk { .. }), _) => {
            shared.store.write_health.record_refusal(error.to_string());
            Ok(Err(Refusal {
                retry: true,
                reason: error.to_string(),
            }))
        }
        (Err(error), _) => Err(error),
    }
}

/// Puts a result into the job's store.
async fn store_result(
    shared: &Arc<Shared>,
    job: JobId,
    epoch: u64,
    blob: BlobRef,
    received: CompleteBlob,
) -> Result<(), Refusal> {
    let store = &shared.store;
    let to_refusal = |error: StoreError| Refusal {
        retry: store.can_retry(),
        reason: error.to_string(),
    };
    // Wait for space here, so that the node need not upload the result again.
    let started = Instant::now();
    let is_leased = || store.is_leased(epoch);
    // Reserve space before the file is read into memory.
    let reservation = loop {
        match store.reserve_memory(blob).await {
            Ok(reservation) if is_leased() => break reservation,
            // The lease ended in the meantime, perhaps to free space.
            Ok(_) => return Err(to_refusal(StoreError::Over)),
            Err(_) if started.elapsed() < STORE_TIMEOUT && is_leased() => {}
            Err(error) => return Err(to_refusal(error)),
        }
    };
    if let CompleteBlob::File(file) = &received
        && store.save_file(job, blob, file.path()).await
    {
        return Ok(());
    }
    let read = move || {
        let bytes = received.into_bytes().map_err(|e| Refusal {
            retry: true,
            reason: e.to_string(),
        })?;
        // The chunks were verified on arrival, but the file may have changed since.
        if BlobRef::of(&bytes) == blob {
            Ok(bytes)
        } else {
            Err(Refusal {
                retry: true,
                reason: "the result was damaged in the coordinator's folder; send it again"
                    .to_owned(),
            })
        }
    };
    let read = tokio::task::spawn_blocking(read).await;
    let panicked = || Refusal {
        retry: false,
        reason: "the coordinator failed; see its log".to_owned(),
    };
    let bytes = read.unwrap_or_else(|_| Err(panicked()))?;
    store
        .save_with_retry(
            job,
            blob,
            bytes,
            reservation,
            STORE_TIMEOUT.saturating_sub(started.elapsed()),
            &is_leased,
        )
        .await
        .map_err(to_refusal)
}

/// Confirms to the peer that the whole blob is stored.
pub(super) async fn confirm_stored(
    send: &mut SendStream,
    blob: BlobRef,
) -> Result<(), TransportError> {
    write_message(send, &Message::BlobStored(BlobStored { blob })).await?;
    let _ = send.finish();
    Ok(())
}

/// Receives a model file from an administrator or a team. No model references the file until the model is
/// published.
pub(super) async fn receive_model_file(
    shared: &Arc<Shared>,
    team: Option<obelysk_net::identity::NodeKeyId>,
    blob: BlobRef,
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<(), TransportError> {
    let limit = shared.config.max_blob_bytes;
    // The size limit applies only if the blob is received into memory.
    if (!shared.blobs.is_durable() || shared.partial_blobs.is_in_memory()) && blob.length > limit {
        return refuse(
            &mut send,
            false,
            &TransportError::BlobTooLarge {
                length: blob.length,
                limit,
            }
            .to_string(),
        )
        .await;
    }
    // Refresh the blob's age before checking for it, so that it is not garbage-collected before its
    // model is published.
    shared.blobs.touch(blob).await;
    match shared.blobs.has(blob).await {
        Ok(true) if team.is_none_or(|team| shared.team_uploads.has_sent(team, blob)) => {
            return confirm_stored(&mut send, blob).await;
        }
        Ok(_) => {}
        Err(error) => return refuse(&mut send, true, &error.to_string()).await,
    }
    let received = match answer_offer(
        &mut send,
        &mut recv,
        &shared.partial_blobs,
        blob,
        |_| Ok(()),
    )
    .await
    {
        Ok(received) => received,
        Err(error @ TransportError::Disk { .. }) => {
            return refuse(&mut send, true, &error.to_string()).await;
        }
        Err(error) => return Err(error),
    };
    let put_result = match received {
        // Other coordinators fetch the blob when they learn that it belongs to a model.
        CompleteBlob::Memory(bytes) => shared.blobs.put_local(blob, Arc::new(bytes)).await,
        CompleteBlob::File(file) => shared.blobs.move_file(blob, file.path()).await,
    };
    match put_result {
        Ok(()) => {
            shared.blobs.touch(blob).await;
            team.inspect(|team| shared.team_uploads.note_arrival(*team, blob));
            confirm_stored(&mut send, blob).await
        }
        Err(error) => refuse(&mut send, true, &error.to_string()).await,
    }
}
