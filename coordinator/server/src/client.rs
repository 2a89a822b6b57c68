//! Serves a client's connection to the coordinator. A client that reconnects with the same job key
//! is attached to its existing job.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use obelysk_coordinator_core::JobId;
use obelysk_net::error::TransportError;
use obelysk_net::service::jobs::MAX_SMALL_SPEC_BYTES;
use obelysk_net::submit::JobResult;
use obelysk_net::transport::quinn::{
    Connection, ConnectionError, ReadError, RecvStream, SendStream,
};
use obelysk_net::transport::{
    answer_blob, connection_error, read_message, receive_blob, write_message,
};
use obelysk_wire::{
    BlobRef, BlobStored, ClientHello, Event, JobAccepted, JobDone, JobFailed, MAX_TEXT_BYTES,
    Message, PhaseTime,
};

use crate::accounts::Owner;
use crate::config::CoordinatorError;
use crate::jobs::JobRequest;
use crate::large_specs::{MAX_UPLOAD_TIME, SpecRefusal, SpecSlot, upload_timeout};
use crate::limits::REQUEST_TIMEOUT;
use crate::raft_membership;
use crate::replies::{clip, refuse};
use crate::shared::Shared;

/// Timeout for downloading a finished proof, enough for several attempts at 10 MiB over a slow
/// link.
const PROOF_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(1800);

/// An uploaded specification, with the right to hold it.
struct UploadedSpec {
    bytes: Vec<u8>,
    _slot: SpecSlot,
}

/// The blobs of one client connection, which are dropped with it.
#[derive(Default)]
struct ClientBlobs {
    /// The only specification that the client may upload, from when it announces that.
    spec_ref: OnceLock<BlobRef>,
    /// That specification, until its job takes it.
    spec: OnceLock<Mutex<Option<UploadedSpec>>>,
    /// The proof has its own slot, so that no upload can displace it.
    proof: OnceLock<(BlobRef, Arc<Vec<u8>>)>,
    proved_job: OnceLock<JobId>,
}

impl ClientBlobs {
    fn get_proof(&self, blob: BlobRef) -> Option<Arc<Vec<u8>>> {
        let proof = self.proof.get().filter(|(stored, _)| *stored == blob);
        proof.map(|(_, bytes)| bytes.clone())
    }

    /// Returns `false` if the client has already announced another specification.
    fn announce_spec(&self, blob: BlobRef) -> bool {
        *self.spec_ref.get_or_init(|| blob) == blob
    }

    /// Stores the announced specification. A repeated upload is dropped.
    fn set_spec(&self, spec: UploadedSpec) {
        self.spec.get_or_init(|| Mutex::new(Some(spec)));
    }

    fn take_spec(&self, blob: BlobRef) -> Option<UploadedSpec> {
        let spec = self
            .spec
            .get()
            .filter(|_| self.spec_ref.get() == Some(&blob))?;
        spec.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Drops the specification, and any that is uploaded later.
    fn discard_spec(&self) {
        let spec = self.spec.get_or_init(Mutex::default);
        *spec.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Stores the proof of the connection's only job, and returns the reference to it.
    fn set_proof(&self, bytes: Vec<u8>) -> BlobRef {
        self.proof
            .get_or_init(|| (BlobRef::of(&bytes), Arc::new(bytes)))
            .0
    }
}

/// Serves one job for a client. The job is cancelled if the client closes the connection early,
/// unless it is detached or another connection waits for it. It continues if the connection is lost.
pub(super) async fn serve(
    shared: &Arc<Shared>,
    connection: &Connection,
    mut send: SendStream,
    mut recv: RecvStream,
    hello: &ClientHello,
    owner: Owner,
) -> Result<(), TransportError> {
    let credential = shared.accounts.name(owner);
    tracing::info!(name = hello.name, credential, remote = %connection.remote_address(), "client");
    let blobs = Arc::new(ClientBlobs::default());
    let transfer_task = tokio::spawn(serve_blob_transfers(
        shared.clone(),
        connection.clone(),
        blobs.clone(),
        owner,
    ));
    let outcome = run_job(
        shared,
        connection,
        &mut send,
        &mut recv,
        &blobs,
        &hello.name,
        owner,
    )
    .await;
    if outcome.is_ok() {
        let _ = send.finish();
        // A refused client must not hold the memory of an unused specification while it lingers.
        blobs.discard_spec();
        // The client still has to download its proof.
        if confirms_download(&mut recv).await
            && let Some(job) = blobs.proved_job.get()
        {
            shared.accounts.mark_claimed(*job, owner);
        }
    }
    transfer_task.abort();
    outcome
}

/// Waits for a client that is downloading a proof. Returns whether it says goodbye, or closes the
/// connection as done. One that is killed or cut off does neither.
pub(super) async fn confirms_download(recv: &mut RecvStream) -> bool {
    let next = tokio::time::timeout(PROOF_DOWNLOAD_TIMEOUT, recv.read_chunk(1, true)).await;
    match next {
        Ok(Err(ReadError::ConnectionLost(ConnectionError::ApplicationClosed(close)))) => {
            close.reason == "done"
        }
        next => matches!(next, Ok(Ok(Some(_)))),
    }
}

async fn run_job(
    shared: &Arc<Shared>,
    connection: &Connection,
    send: &mut SendStream,
    recv: &mut RecvStream,
    blobs: &ClientBlobs,
    program: &str,
    owner: Owner,
) -> Result<(), TransportError> {
    let (spec_ref, model, key, priority) = match read_submission(recv, blobs).await? {
        Some(Message::SubmitOnce(submit)) => {
            (submit.spec, submit.model, submit.key, submit.priority)
        }
        Some(other) => {
            return Err(TransportError::Unexpected {
                expected: "a job",
                got: other.id(),
            });
        }
        None => return Ok(()),
    };
    let Some(spec) = blobs.take_spec(spec_ref) else {
        return refuse(
            send,
            false,
            "the specification was not uploaded before the job; send it first",
        )
        .await;
    };
    let submitted = async move {
        let UploadedSpec { bytes, _slot } = spec;
        let request = JobRequest {
            spec: bytes,
            model,
            priority,
            key,
            program,
            owner,
            is_detached: false,
        };
        shared.submit(request).await
    };
    let mut handle = match submitted.await {
        Ok(handle) => handle,
        Err(CoordinatorError::Job(reason)) => return refuse(send, false, &reason).await,
        Err(error) => return refuse(send, error.is_temporary(), &error.to_string()).await,
    };
    let job = handle.id();
    let waiter = shared.job_waiters.take(JobId(job));
    write_message(
        send,
        &Message::JobAccepted(JobAccepted {
            job,
            groups: handle.groups(),
        }),
    )
    .await?;
    for notice in std::mem::take(&mut handle.notices) {
        let event = Event {
            job,
            phase: "submission".to_owned(),
            done: 0,
            total: 0,
            node: 0,
            text: clip(notice, MAX_TEXT_BYTES),
        };
        write_message(send, &Message::Event(event)).await?;
    }
    let mut changes = shared.membership_changes();
    loop {
        tokio::select! {
            () = raft_membership::wait_for_change(&mut changes) => {
                write_message(send, &Message::Coordinators(shared.coordinators())).await?;
            }
            event = handle.next() => match event {
                Some(progress) => {
                    let text = clip(match &progress.node {
                        Some(node) if !progress.text.is_empty() => format!("{node}: {}", progress.text),
                        _ => progress.text,
                    }, MAX_TEXT_BYTES);
                    let event = Event { job, phase: progress.phase.to_owned(), done: progress.done, total: progress.total, node: 0, text };
                    write_message(send, &Message::Event(event)).await?;
                }
                None => break,
            },
            error = connection.closed() => {
                // A deliberate close cancels the job. After a lost connection the job continues.
                let is_deliberate = matches!(error, ConnectionError::ApplicationClosed(_));
                let is_detached = shared.accounts.job(JobId(job)).is_some_and(|record| record.is_detached);
                if is_deliberate && !is_detached && waiter.is_only() {
                    handle.cancel().await;
                }
                return Err(connection_error(&error));
            }
        }
    }
    let final_message = match handle.result().await {
        Ok(result) => job_done_message(result, blobs),
        Err(CoordinatorError::Stopped) => {
            return refuse(send, true, &CoordinatorError::Stopped.to_string()).await;
        }
        Err(error) => {
            // A lost proof must not be joined again.
            shared.accounts.mark_claimed(JobId(job), owner);
            let reason = match error {
                // The client adds "job failed" itself.
                CoordinatorError::Job(reason) => reason,
                error => error.to_string(),
            };
            let reason = clip(reason, MAX_TEXT_BYTES);
            Message::JobFailed(JobFailed { job, reason })
        }
    };
    write_message(send, &final_message).await
}

/// Reads the message that follows the upload of the specification, which takes longer if that is
/// large.
async fn read_submission(
    recv: &mut RecvStream,
    blobs: &ClientBlobs,
) -> Result<Option<Message>, TransportError> {
    let mut reading = std::pin::pin!(read_message(recv));
    let is_large = |spec: &BlobRef| spec.length > MAX_SMALL_SPEC_BYTES;
    match tokio::time::timeout(REQUEST_TIMEOUT, &mut reading).await {
        Ok(outcome) => outcome,
        Err(_) if blobs.spec_ref.get().is_some_and(is_large) => {
            with_timeout(MAX_UPLOAD_TIME, reading).await
        }
        Err(_) => Err(TransportError::Timeout(REQUEST_TIMEOUT.as_secs())),
    }
}

/// Applies a timeout to a read, so that an untrusted client that withholds a byte cannot hold its
/// connection slot, or the data buffered after that byte.
async fn with_timeout<T>(
    timeout: Duration,
    reading: impl Future<Output = Result<T, TransportError>>,
) -> Result<T, TransportError> {
    tokio::time::timeout(timeout, reading)
        .await
        .unwrap_or(Err(TransportError::Timeout(timeout.as_secs())))
}

fn job_done_message(result: JobResult, blobs: &ClientBlobs) -> Message {
    let _ = blobs.proved_job.set(JobId(result.job));
    let proof = blobs.set_proof(result.proof);
    let phases = result.phases.iter().map(|phase| PhaseTime {
        name: phase.name.clone(),
        wall_us: (phase.wall_s * 1e6) as u64,
        core_us: (phase.core_s * 1e6) as u64,
    });
    let phases = phases.collect();
    let nodes = u32::try_from(result.nodes.len()).unwrap_or(u32::MAX);
    Message::JobDone(JobDone {
        job: result.job,
        proof,
        phases,
        peak_bytes: result.peak_memory_bytes,
        nodes,
    })
}

async fn serve_blob_transfers(
    shared: Arc<Shared>,
    connection: Connection,
    blobs: Arc<ClientBlobs>,
    owner: Owner,
) {
    while let Ok((send, recv)) = connection.accept_bi().await {
        // Transfers run one at a time, because a client gains nothing from concurrency.
        if let Err(error) = transfer(&shared, &blobs, owner, send, recv).await {
            tracing::warn!(%error, "client transfer failed");
        }
    }
}

async fn transfer(
    shared: &Shared,
    blobs: &ClientBlobs,
    owner: Owner,
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<(), TransportError> {
    match with_timeout(REQUEST_TIMEOUT, read_message(&mut recv)).await? {
        Some(Message::BlobGet(get)) => match blobs.get_proof(get.blob) {
            Some(bytes) => answer_blob(&mut send, get.blob, &bytes).await?,
            None => return refuse(&mut send, false, "no such blob on this connection").await,
        },
        Some(Message::BlobPut(put)) => {
            let length = put.blob.length;
            let max_blob_bytes = shared.config.max_blob_bytes;
            let slot = match shared
                .large_specs
                .admit(owner, length, max_blob_bytes)
                .await
            {
                Ok(slot) => slot,
                Err(refusal) => {
                    let retry = refusal == SpecRefusal::Busy;
                    return refuse(&mut send, retry, &refusal.to_string()).await;
                }
            };
            if !blobs.announce_spec(put.blob) {
                let reason = "a client may upload only one specification per connection";
                return refuse(&mut send, false, reason).await;
            }
            let upload = receive_blob(&mut recv, put.blob, length);
            let bytes = with_timeout(upload_timeout(length), upload).await?;
            blobs.set_spec(UploadedSpec { bytes, _slot: slot });
            write_message(
                &mut send,
                &Message::BlobStored(BlobStored { blob: put.blob }),
            )
            .await?;
        }
        Some(other) => {
            return Err(TransportError::Unexpected {
                expected: "a blob request",
                got: other.id(),
            });
        }
        None => {}
    }
    let _ = send.finish();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::large_specs::LargeSpecs;

    #[tokio::test]
    async fn a_second_specification_is_refused_and_the_proof_can_be_fetched() {
        let blobs = ClientBlobs::default();
        let [first, second] = [b"first", b"other"].map(|bytes| BlobRef::of(bytes));
        assert!(blobs.announce_spec(first));
        assert!(!blobs.announce_spec(second));
        assert!(blobs.announce_spec(first), "an upload can be repeated");
        let slot = LargeSpecs::default().admit(Owner::Anonymous, 5, 5).await;
        blobs.set_spec(UploadedSpec {
            bytes: b"first".to_vec(),
            _slot: slot.unwrap(),
        });
        let proof = blobs.set_proof(b"proof".to_vec());
        assert_eq!(blobs.get_proof(proof), Some(Arc::new(b"proof".to_vec())));
        assert!(blobs.take_spec(second).is_none());
        assert_eq!(blobs.take_spec(first).unwrap().bytes, b"first");
        assert!(blobs.take_spec(first).is_none(), "the job has the memory");
    }
}
