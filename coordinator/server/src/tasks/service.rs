//! Serves a client's stream of [`obelysk_net::service::task_jobs`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_coordinator_core::{JobId, TaskRequest};
use obelysk_coordinator_identity::AdmissionError;
use obelysk_net::error::TransportError;
use obelysk_net::service::jobs::JobState;
use obelysk_net::service::task_jobs::{Outcome, Progress, Request, Response, Step};
use obelysk_net::service::tasks::{MAX_ACCESS_BYTES, MAX_INPUTS, MAX_PAYLOAD_BYTES};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};

use super::error::RequestError;
use super::opening::{Cursor, Opening, blob_inputs};
use super::state::OpeningGuard;
use super::{compression, jobs, registration, store};
use crate::accounts::{JobEnd, Owner, Slot};
use crate::large_specs::upload_timeout;
use crate::limits::REQUEST_TIMEOUT;
use crate::shared::Shared;

/// Maximum time that a poll waits for the end of a graph, and the interval at which it looks.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of missing inputs in one response.
const MAX_LISTED_BLOBS: usize = 256;
/// Maximum number of specifications in memory, of which a credential has one at a time.
const MAX_UPLOADS: usize = 8;
/// Time for which a specification waits for its turn, after which its client tries again.
const UPLOAD_WAIT: Duration = Duration::from_secs(60);

/// A response and its payload, or the reason why the request failed.
type Answer = Result<(Response, Vec<u8>), RequestError>;

/// One client of one job.
struct Session<'a> {
    shared: &'a Shared,
    job: JobId,
    run_name: String,
    /// The registration that this client directs.
    registration: Option<OpeningGuard<'a>>,
    /// The opening whose news the client has had, and how many of them.
    seen: Option<(Arc<Opening>, Cursor)>,
    _waiter: Slot<JobId>,
}

/// Serves the stream until the client leaves. It ends early when this coordinator stops leading; the client
/// then opens the job again.
pub(crate) async fn serve(
    shared: &Shared,
    caller: Owner,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    let header = tokio::time::timeout(REQUEST_TIMEOUT, service::receive_header(recv)).await;
    let header = header.map_err(|_| TransportError::Timeout(REQUEST_TIMEOUT.as_secs()))??;
    let Some((request, bytes)) = header else {
        return Ok(());
    };
    let limit = MAX_PAYLOAD_BYTES.min(shared.config.max_blob_bytes);
    if bytes > limit {
        // Otherwise the client would go on sending, and never read the response.
        let _ = recv.stop(0_u32.into());
        let reason =
            format!("the job has {bytes} bytes, and this coordinator takes at most {limit}");
        return service::send(send, &Response::Failed(reason), &[]).await;
    }
    let Ok(upload_slot) = tokio::time::timeout(UPLOAD_WAIT, take_turn(shared, caller)).await else {
        return Ok(());
    };
    let timeout = upload_timeout(bytes);
    let payload = tokio::time::timeout(timeout, service::receive_payload(recv, bytes)).await;
    let payload = payload.map_err(|_| TransportError::Timeout(timeout.as_secs()))??;
    let (mut session, mut answer) = match open(shared, caller, request, payload).await {
        Ok((session, response)) => (Some(session), Ok((response, Vec::new()))),
        Err(error) => (None, Err(error)),
    };
    drop(upload_slot);
    while shared.scheduler_queue().await.is_ok() {
        let is_temporary = matches!(answer, Err(RequestError::Stopping | RequestError::Log(_)));
        if is_temporary || answer.is_err() && shared.is_stepping_down().await {
            break;
        }
        let (response, payload) =
            answer.unwrap_or_else(|it| (Response::Failed(it.to_string()), Vec::new()));
        service::send(send, &response, &payload).await?;
        let Some(session) = &mut session else { break };
        let max_bytes = MAX_PAYLOAD_BYTES * u64::from(session.registration.is_some());
        let Some((request, payload)) = service::receive(recv, max_bytes).await? else {
            break;
        };
        answer = session.answer(request, payload).await;
    }
    Ok(())
}

/// Waits until a credential may have a specification in memory. That also orders the openings of its jobs.
async fn take_turn(shared: &Shared, caller: Owner) -> Slot<Owner> {
    loop {
        if let Some(slot) = shared.tasks.uploads.take_only(caller, MAX_UPLOADS) {
            return slot;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn open(
    shared: &Shared,
    caller: Owner,
    request: Request,
    payload: Vec<u8>,
) -> Result<(Session<'_>, Response), RequestError> {
    let (accepted, registration) = match request {
        Request::Compress(it) => (compression::open(shared, caller, it, payload).await?, None),
        _ if caller != Owner::Administrator => return Err(AdmissionError::NotAdmin.into()),
        Request::Register(it) => {
            let (accepted, opening) = registration::open(shared, it).await?;
            (accepted, Some(opening))
        }
        Request::Detach(name) => (registration::detach(shared, &name, payload).await?, None),
        _ => return Err(RequestError::Unexpected),
    };
    let job = JobId(accepted.job.0);
    let record = shared.accounts.task_job(job);
    let session = Session {
        shared,
        job,
        run_name: record.ok_or(RequestError::Stopping)?.run,
        registration,
        seen: None,
        _waiter: shared.job_waiters.take(job),
    };
    Ok((session, Response::Accepted(accepted)))
}

impl Session<'_> {
    async fn answer(&mut self, request: Request, payload: Vec<u8>) -> Answer {
        let shared = self.shared;
        if let Some(opening) = self.registration.as_ref().filter(|it| !it.is_current()) {
            jobs::require_alive(shared, self.job)?;
            if opening.news().is_displaced {
                let reason = "another command has taken this registration over";
                return Err(RequestError::Job(reason.to_owned()));
            }
            // The term has ended, and this coordinator leads again.
            return Err(RequestError::Stopping);
        }
        let opening = match (&request, &self.registration) {
            (Request::Poll, _) => {
                return Ok((Response::Done, serde_json::to_vec(&self.poll().await?)?));
            }
            (_, Some(opening)) => opening,
            (_, None) => return Err(RequestError::Unexpected),
        };
        match request {
            Request::Run => {
                let steps: Vec<Step> = serde_json::from_slice(&payload)?;
                if steps.iter().any(|step| step.inputs.len() > MAX_INPUTS) {
                    return Err(RequestError::TooManyFiles);
                }
                let missing = store::missing_blobs(shared, blob_inputs(&steps)).await?;
                if !missing.is_empty() {
                    // A header has room for a few hundred, and the client asks again.
                    let first = missing.into_iter().take(MAX_LISTED_BLOBS).collect();
                    return Ok((Response::Missing(first), Vec::new()));
                }
                opening.set_steps(steps).await?;
            }
            Request::SetAccess if payload.len() as u64 > MAX_ACCESS_BYTES => {
                return Err(RequestError::TooManyFiles);
            }
            Request::SetAccess => {
                opening.news().access = payload;
                opening.send(TaskRequest::AccessRenewed).await?;
            }
            Request::Store(request) => {
                let stored = store::execute(shared, &self.run_name, self.job, request, payload);
                return Ok((Response::Done, stored.await?));
            }
            Request::Fail(reason) => jobs::end(shared, self.job, JobEnd::Failed(reason)).await?,
            _ => return Err(RequestError::Unexpected),
        }
        Ok((Response::Done, Vec::new()))
    }

    /// Waits briefly for the graph's end, and returns the job's news.
    async fn poll(&mut self) -> Result<Progress, RequestError> {
        let started = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let opening = self.shared.tasks.opening(self.job);
            if let Some(opening) = &opening
                && self
                    .seen
                    .as_ref()
                    .is_none_or(|(seen, _)| seen.number != opening.number)
            {
                self.seen = Some((opening.clone(), Cursor::default()));
            }
            if started.elapsed() > POLL_TIMEOUT
                || opening.is_some_and(|it| it.news().outcome.is_some())
            {
                break;
            }
        }
        let seen = self.seen.as_mut();
        let mut progress = seen
            .map(|(opening, cursor)| opening.news().since(cursor))
            .unwrap_or_default();
        if self.registration.is_none() {
            // A compression has ended only once its record says so.
            let job = self.shared.accounts.task_job(self.job);
            let status = job.ok_or(RequestError::Stopping)?.status;
            progress.outcome = match status.state {
                JobState::Done => Some(Outcome::Done {
                    outputs: Vec::new(),
                    single_machine_steps: 0,
                }),
                state => state.has_ended().then_some(Outcome::Failed(status.reason)),
            };
            if progress.outcome.is_some() {
                self.shared.records.commit().await?;
            }
        }
        Ok(progress)
    }
}
