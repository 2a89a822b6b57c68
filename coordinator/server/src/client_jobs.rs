//! Serves [`obelysk_net::service::jobs`]: a credential's own jobs, or all for an administrator.
//! Another credential's job looks exactly like one that does not exist.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use obelysk_coordinator_blobs::BlobError;
use obelysk_coordinator_core::ledger::{JobOutcome, Ledger};
use obelysk_coordinator_core::{Input, JobId};
use obelysk_net::engine::WorkKind;
use obelysk_net::error::TransportError;
use obelysk_net::identity::Id;
use obelysk_net::service::jobs::{
    JobKind, JobState, JobStatus, MAX_SMALL_SPEC_BYTES, Request, Response, Submission,
};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_wire::BlobRef;

use crate::accounts::{Owner, is_cancellation};
use crate::client::confirms_download;
use crate::commands::Command;
use crate::config::CoordinatorError;
use crate::jobs::JobRequest;
use crate::large_specs::{SpecRefusal, upload_timeout};
use crate::limits::REQUEST_TIMEOUT;
use crate::shared::Shared;
use crate::store::BlobUnavailable;
use crate::tasks;

/// Interval at which a job is looked at for a client that waits for it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(
        "no job has an id that begins with `{}`; see `obelysk cluster job list`",
        .0.escape_debug()
    )]
    NoSuchJob(String),
    #[error("several jobs have an id that begins with `{0}`; give more digits")]
    Ambiguous(String),
    #[error("anonymous clients need a job's whole id; pass --client FILE to list your jobs")]
    Anonymous,
    #[error("the job has no proof yet; wait for it with `obelysk cluster job wait`")]
    NotFinished,
    #[error("the job has no proof: {0}")]
    NoProof(String),
    #[error("only a job in progress can be cancelled, and this one is {0}")]
    Ended(&'static str),
    #[error("the proof was lost from the coordinator's store; submit again")]
    ProofLost,
    #[error("this coordinator does not know that request; upgrade it")]
    Unknown,
    #[error(transparent)]
    Coordinator(#[from] CoordinatorError),
    #[error(transparent)]
    Service(#[from] ServiceError),
}

/// Answers one request.
pub(crate) async fn serve(
    shared: &Arc<Shared>,
    caller: Owner,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    let header = tokio::time::timeout(REQUEST_TIMEOUT, service::receive_header(recv)).await;
    let Some((request, bytes)) =
        header.map_err(|_| TransportError::Timeout(REQUEST_TIMEOUT.as_secs()))??
    else {
        return Ok(());
    };
    // Other requests have no specification, and may last long enough to hold its slot for ever.
    let max_bytes = match request {
        Request::Submit(_) | Request::FindUnclaimed(_) => shared.config.max_blob_bytes,
        _ => MAX_SMALL_SPEC_BYTES,
    };
    let _slot = match shared.large_specs.admit(caller, bytes, max_bytes).await {
        Ok(slot) => slot,
        Err(refusal) => {
            // Otherwise the client would go on sending, and never read the response.
            let _ = recv.stop(0_u32.into());
            let response = Response::Failed {
                retry: refusal == SpecRefusal::Busy,
                reason: refusal.to_string(),
            };
            return service::send(send, &response, &[]).await;
        }
    };
    let timeout = upload_timeout(bytes);
    let spec = tokio::time::timeout(timeout, service::receive_payload(recv, bytes)).await;
    let spec = spec.map_err(|_| TransportError::Timeout(timeout.as_secs()))??;
    let is_fetch = matches!(request, Request::Fetch(_));
    let last = match answer(shared, caller, request, spec, send, recv).await {
        Ok(()) if is_fetch => return Ok(()),
        Ok(()) => Response::Done,
        Err(RequestError::Service(error)) => return Err(error),
        Err(error @ (RequestError::NoSuchJob(_) | RequestError::Ambiguous(_))) => {
            Response::NotFound(error.to_string())
        }
        Err(error) => Response::Failed {
            retry: matches!(&error, RequestError::Coordinator(error) if error.is_temporary()),
            reason: match error {
                RequestError::Coordinator(CoordinatorError::Job(reason)) => reason,
                error => error.to_string(),
            },
        },
    };
    service::send(send, &last, &[]).await
}

async fn answer(
    shared: &Arc<Shared>,
    caller: Owner,
    request: Request,
    spec: Vec<u8>,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), RequestError> {
    match request {
        Request::FindUnclaimed(model) => {
            if let Some(key) = find_unclaimed(shared, caller, model.0, BlobRef::of(&spec)) {
                service::send(send, &Response::Key(key), &[]).await?;
            }
            Ok(())
        }
        Request::Submit(submission) => submit(shared, caller, submission, spec, send).await,
        Request::List if caller == Owner::Anonymous => Err(RequestError::Anonymous),
        Request::List => {
            let states = job_states(shared).await?;
            let own = job_ids(shared).into_iter();
            for job in own.filter(|job| may_see(shared, caller, *job)) {
                if let Some(status) = status(shared, job, &states) {
                    send_status(send, status, &[]).await?;
                }
            }
            Ok(())
        }
        Request::Status(name) => {
            let status = current_status(shared, find(shared, caller, &name)?).await?;
            send_status(send, status, &[]).await
        }
        Request::Follow(name) => follow(shared, find(shared, caller, &name)?, send).await,
        Request::Fetch(name) => {
            fetch(shared, caller, find(shared, caller, &name)?, send, recv).await
        }
        Request::Cancel(name) => {
            let status = cancel(shared, caller, find(shared, caller, &name)?).await?;
            send_status(send, status, &[]).await
        }
        _ => Err(RequestError::Unknown),
    }
}

async fn send_status(
    send: &mut SendStream,
    status: JobStatus,
    proof: &[u8],
) -> Result<(), RequestError> {
    Ok(service::send(send, &Response::Job(Box::new(status)), proof).await?)
}

fn may_see(shared: &Shared, caller: Owner, job: JobId) -> bool {
    caller == Owner::Administrator || shared.accounts.owner_of(job) == Some(caller)
}

/// Returns the retained jobs, oldest first.
fn job_ids(shared: &Shared) -> Vec<JobId> {
    let task_jobs = shared.accounts.task_jobs().into_iter();
    let mut task_jobs: Vec<_> = task_jobs
        .map(|job| (job.status.submitted_unix_s, job.id()))
        .collect();
    task_jobs.sort_unstable();
    let ledger = shared.ledger.lock();
    let open = ledger
        .open_jobs()
        .map(|(id, job)| (job.number, job.opened_unix_s, id));
    let ended = ledger
        .ended_jobs()
        .map(|(id, job)| (job.number, job.opened_unix_s, id));
    let mut proofs: Vec<_> = open.chain(ended).collect();
    proofs.sort_unstable();
    // Only proofs have numbers, so the others are merged in by their times.
    let mut task_jobs = task_jobs.into_iter().peekable();
    let mut ids = Vec::new();
    for (_, opened_unix_s, id) in proofs {
        while let Some((_, earlier)) = task_jobs.next_if(|(unix_s, _)| *unix_s < opened_unix_s) {
            ids.push(earlier);
        }
        ids.push(id);
    }
    ids.extend(task_jobs.map(|(_, id)| id));
    ids
}

/// Finds the caller's job whose id begins with `name`.
fn find(shared: &Shared, caller: Owner, name: &str) -> Result<JobId, RequestError> {
    let prefix = name.trim().to_ascii_lowercase();
    if caller == Owner::Anonymous && prefix.parse::<Id<32>>().is_err() {
        return Err(RequestError::Anonymous);
    }
    let mut matching = job_ids(shared).into_iter().filter(|job| {
        let id = Id(job.0).to_string();
        !prefix.is_empty() && id.starts_with(&prefix) && may_see(shared, caller, *job)
    });
    match (matching.next(), matching.next()) {
        (Some(job), None) => Ok(job),
        (Some(_), Some(_)) => Err(RequestError::Ambiguous(prefix.clone())),
        (None, _) => Err(RequestError::NoSuchJob(prefix.chars().take(64).collect())),
    }
}

/// Returns the key of the caller's job with this specification, if it is in progress or has a proof
/// that its owner has not downloaded.
fn find_unclaimed(
    shared: &Shared,
    caller: Owner,
    model: [u8; 32],
    spec: BlobRef,
) -> Option<Id<16>> {
    let candidates: Vec<JobId> = {
        let ledger = shared.ledger.lock();
        let proved = ledger.ended_jobs().filter(|(_, job)| {
            (job.model, job.spec) == (model, spec) && matches!(job.end, JobOutcome::Proved { .. })
        });
        let open = (ledger.open_jobs()).filter(|(_, job)| (job.model, job.spec) == (model, spec));
        let proved = proved.map(|(id, _)| id);
        proved.chain(open.map(|(id, _)| id)).collect()
    };
    candidates
        .into_iter()
        .filter_map(|job| shared.accounts.job(job))
        .find(|record| record.owner == caller && !record.is_claimed)
        .map(|record| record.key)
}

async fn submit(
    shared: &Arc<Shared>,
    owner: Owner,
    submission: Submission,
    spec: Vec<u8>,
    send: &mut SendStream,
) -> Result<(), RequestError> {
    let request = JobRequest {
        spec,
        model: submission.model.0,
        priority: submission.priority,
        key: submission.key.0,
        program: &submission.program,
        owner,
        is_detached: true,
    };
    let handle = shared.submit(request).await?;
    for notice in &handle.notices {
        service::send(send, &Response::Notice(notice.clone()), &[]).await?;
    }
    let status = current_status(shared, JobId(handle.id())).await?;
    send_status(send, status, &[]).await
}

async fn follow(shared: &Shared, job: JobId, send: &mut SendStream) -> Result<(), RequestError> {
    let mut sent = None;
    loop {
        let status = current_status(shared, job).await?;
        let has_ended = status.state.has_ended();
        if sent.as_ref() != Some(&status) {
            send_status(send, status.clone(), &[]).await?;
            sent = Some(status);
        }
        if has_ended || (tokio::time::timeout(POLL_INTERVAL, send.stopped()).await).is_ok() {
            return Ok(());
        }
    }
}

/// Sends the proof and ends the response, after which the client confirms by hanging up.
async fn fetch(
    shared: &Shared,
    caller: Owner,
    job: JobId,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), RequestError> {
    let status = current_status(shared, job).await?;
    let proof = match status.proof_digest.zip(status.proof_bytes) {
        Some((Id(digest), length)) => BlobRef { digest, length },
        None if !status.state.has_ended() => return Err(RequestError::NotFinished),
        None if status.state == JobState::Done => {
            return Err(RequestError::NoProof(
                "it has registered a model".to_owned(),
            ));
        }
        None => return Err(RequestError::NoProof(status.reason)),
    };
    let store = shared.store.in_this_term();
    // The scheduler's store knows only the blobs of jobs that prove.
    let read = match status.kind {
        JobKind::Prove => tokio::task::spawn_blocking(move || store.get_proof(proof)).await,
        _ => Ok(shared.blobs.get(proof).await.map_err(|error| match error {
            BlobError::Missing { .. } | BlobError::Damaged { .. } => BlobUnavailable::Missing,
            _ => BlobUnavailable::TermEnded,
        })),
    };
    let proof = match read {
        Ok(Ok(proof)) => proof,
        Ok(Err(BlobUnavailable::TermEnded)) | Err(_) => {
            return Err(CoordinatorError::Stopped.into());
        }
        Ok(Err(_)) => {
            // Submitting again must make a new job.
            shared.accounts.mark_claimed(job, caller);
            return Err(RequestError::ProofLost);
        }
    };
    send_status(send, status, &proof).await?;
    drop(proof);
    service::send(send, &Response::Done, &[]).await?;
    if confirms_download(recv).await {
        shared.accounts.mark_claimed(job, caller);
    }
    Ok(())
}

/// Cancels a job, and returns its status once that is in the ledger.
async fn cancel(shared: &Shared, caller: Owner, job: JobId) -> Result<JobStatus, RequestError> {
    loop {
        let status = current_status(shared, job).await?;
        match status.state {
            JobState::Cancelled => return Ok(status),
            state if state.has_ended() => return Err(RequestError::Ended(state.name())),
            _ => tracing::info!(%job, %caller, "cancelling"),
        }
        request_cancellation(shared, job).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Asks for the end of a job of any kind.
pub(crate) async fn request_cancellation(
    shared: &Shared,
    job: JobId,
) -> Result<(), CoordinatorError> {
    if shared.accounts.task_job(job).is_some() {
        return tasks::jobs::cancel(shared, job).await;
    }
    let command = shared.send_command(Command::Core(Input::Cancel { job }));
    command.await.map_err(|()| CoordinatorError::Stopped)
}

async fn job_states(shared: &Shared) -> Result<BTreeMap<JobId, JobState>, CoordinatorError> {
    let states = shared.ask(|reply| Command::GetJobStates { reply });
    states.await.ok_or(CoordinatorError::Stopped)
}

async fn current_status(shared: &Shared, job: JobId) -> Result<JobStatus, RequestError> {
    status(shared, job, &job_states(shared).await?)
        .ok_or_else(|| RequestError::NoSuchJob(Id(job.0).to_string()))
}

/// Returns the status of all retained jobs, oldest first.
pub(crate) async fn statuses(shared: &Shared) -> Result<Vec<JobStatus>, CoordinatorError> {
    let states = job_states(shared).await?;
    let status = |job| status(shared, job, &states);
    Ok(job_ids(shared).into_iter().filter_map(status).collect())
}

/// Returns a job's status. `states` are the scheduler's, which may be ahead of the ledger.
fn status(shared: &Shared, job: JobId, states: &BTreeMap<JobId, JobState>) -> Option<JobStatus> {
    let in_ledger = status_in_ledger(&shared.ledger.lock(), job);
    let Some(mut status) = in_ledger else {
        return Some(tasks::jobs::status(shared, shared.accounts.task_job(job)?));
    };
    if !status.state.has_ended() {
        status.state = states.get(&job).copied().unwrap_or(status.state);
    }
    status.model_name = shared.models.names().remove(&status.model.0);
    if let Some(record) = shared.accounts.job(job) {
        status.owner = record.owner.client();
        status.owner_name = record.owner_name;
        status.tokens = record.tokens;
    }
    Some(status)
}

fn add_time(status: &mut JobStatus, kind: WorkKind, core_us: u64) {
    // The joint steps of a stored job count as openings.
    let total = &mut status.core_us[usize::from(kind.min(WorkKind::Open).code())];
    *total = total.saturating_add(core_us);
}

fn status_in_ledger(ledger: &Ledger, job: JobId) -> Option<JobStatus> {
    if let Some(open) = ledger.open(job) {
        let mut status = JobStatus::new(Id(job.0), Id(open.model));
        status.groups = open.groups;
        status.submitted_unix_s = open.opened_unix_s;
        for (work, result) in &open.accepted {
            add_time(&mut status, work.kind, result.core_us);
            if let Some(accepted) = status.accepted.get_mut(usize::from(work.kind.code())) {
                *accepted += 1;
            }
        }
        // A piece includes its group's opening.
        status.accepted[WorkKind::Open as usize] = status.accepted[WorkKind::Prove as usize];
        return Some(status);
    }
    let ended = ledger.ended(job)?;
    let mut status = JobStatus::new(Id(job.0), Id(ended.model));
    status.groups = ended.groups;
    status.submitted_unix_s = ended.opened_unix_s;
    status.ended_unix_s = Some(ended.ended_unix_s);
    status.state = match &ended.end {
        JobOutcome::Proved { proof, took } => {
            for (kind, _, core_us) in &took.phases {
                add_time(&mut status, *kind, *core_us);
            }
            status.accepted.fill(ended.groups);
            status.proof_digest = Some(Id(proof.digest));
            status.proof_bytes = Some(proof.length);
            JobState::Done
        }
        JobOutcome::Failed { reason } => {
            status.reason.clone_from(reason);
            if is_cancellation(reason) {
                JobState::Cancelled
            } else {
                JobState::Failed
            }
        }
    };
    Some(status)
}
