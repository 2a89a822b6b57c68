//! The jobs service lets a credential submit jobs without waiting, and list, follow, fetch and
//! cancel its own. An administrator can do that with everyone's. Each stream carries one request.

use std::time::{Duration, Instant};

use obelysk_wire as wire;
use serde::{Deserialize, Serialize};

use super::{Dialer, LeaderStream, ServiceError, receive, send};
use crate::backoff::Backoff;
use crate::error::TransportError;
use crate::identity::Id;

/// The service's name.
pub const SERVICE: &str = "jobs/1";
/// Maximum size of a specification that is admitted without waiting for memory.
pub const MAX_SMALL_SPEC_BYTES: u64 = 1 << 20;
/// Maximum size of a fetched proof.
const MAX_PROOF_BYTES: u64 = 16 << 30;
/// The time for which [`wait`] tolerates a cluster without a leader. A new machine takes minutes.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(600);

/// The state of a job in its lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum JobState {
    /// It is accepted, but no node can work on it now.
    Waiting,
    /// It is queued for nodes, or they are working on it.
    Running,
    /// The coordinator is assembling its proof.
    Finishing,
    /// Its proof can be fetched.
    Done,
    /// It ended without a proof.
    Failed,
    /// Its owner or an administrator cancelled it.
    Cancelled,
}

impl JobState {
    /// Returns the state's name in tables and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Finishing => "finishing",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }

    /// Returns whether the job is over.
    #[must_use]
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Cancelled)
    }
}

/// The work that a job does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum JobKind {
    /// It proves a text.
    #[default]
    Prove,
    /// It compresses a proof.
    Compress,
    /// It wraps a compressed proof for the contract.
    Wrap,
    /// It registers and publishes a model.
    Register,
}

impl JobKind {
    /// Returns the kind's name in tables and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Prove => "prove",
            Self::Compress => "compress",
            Self::Wrap => "wrap",
            Self::Register => "register",
        }
    }
}

/// The status of a job, as shown to its owner. The coordinator fills it in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobStatus {
    /// The job's id.
    pub id: Id<32>,
    /// The work that it does. Unless it proves, [`Self::groups`] counts its current steps, each entry of
    /// [`Self::accepted`] those that are done, and the third of [`Self::core_us`] all its time.
    #[serde(default)]
    pub kind: JobKind,
    /// The model's id. It is zero while the model is being registered.
    pub model: Id<32>,
    /// The name under which the model is published, if it has one.
    pub model_name: Option<String>,
    /// The id of the client that submitted it. `None` for an administrator or an anonymous client,
    /// and for a stored job that records no owner.
    pub owner: Option<Id<32>>,
    /// That credential's name: `administrator` or `anonymous` if it is no client, and empty if it
    /// is unknown.
    pub owner_name: String,
    /// The job's current state.
    pub state: JobState,
    /// Number of tokens that it proves; 0 if unknown.
    pub tokens: u64,
    /// Number of its layer groups, or of its segments if the model has no groups.
    pub groups: u32,
    /// Number of accepted results of each kind: forward, commit, prove and open.
    pub accepted: [u32; 4],
    /// When it was accepted, in Unix seconds.
    pub submitted_unix_s: u64,
    /// When it ended, in Unix seconds.
    pub ended_unix_s: Option<u64>,
    /// CPU time of its accepted results, in microseconds, by the same kinds.
    pub core_us: [u64; 4],
    /// The BLAKE3 digest of its proof.
    pub proof_digest: Option<Id<32>>,
    /// Size of its proof.
    pub proof_bytes: Option<u64>,
    /// The reason for the failure; empty unless the job failed.
    pub reason: String,
}

impl JobStatus {
    /// Returns the fields that wire version 1 has.
    #[must_use]
    pub fn entry(&self) -> wire::JobEntry {
        let state = match self.state {
            JobState::Waiting => wire::JobState::Waiting,
            JobState::Finishing => wire::JobState::Finishing,
            JobState::Done => wire::JobState::Done,
            state if state.has_ended() => wire::JobState::Failed,
            _ => wire::JobState::Running,
        };
        wire::JobEntry {
            job: self.id.0,
            model: self.model.0,
            groups: self.groups,
            state: state as u8,
            submitted_unix_s: self.submitted_unix_s,
            ended_unix_s: self.ended_unix_s.unwrap_or(0),
            accepted: self.accepted,
            core_us: self.core_us,
            left_ms: u64::MAX,
            proof: wire::BlobRef {
                digest: self
                    .proof_digest
                    .map_or(wire::BlobRef::of(&[]).digest, |digest| digest.0),
                length: self.proof_bytes.unwrap_or(0),
            },
            reason: self.reason.clone(),
        }
    }

    /// Creates the status of a job that was just accepted.
    #[must_use]
    pub const fn new(id: Id<32>, model: Id<32>) -> Self {
        Self {
            id,
            kind: JobKind::Prove,
            model,
            model_name: None,
            owner: None,
            owner_name: String::new(),
            state: JobState::Running,
            tokens: 0,
            groups: 0,
            accepted: [0; 4],
            submitted_unix_s: 0,
            ended_unix_s: None,
            core_us: [0; 4],
            proof_digest: None,
            proof_bytes: None,
            reason: String::new(),
        }
    }
}

/// A job to submit. Its specification is the frame's payload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Submission {
    /// The model's id.
    pub model: Id<32>,
    /// The idempotency key: with the same key and specification, it is the same job.
    pub key: Id<16>,
    /// Priority from 0 to 9.
    pub priority: u8,
    /// The submitting program, as in [`crate::submit::Submitter::name`].
    pub program: String,
}

impl Submission {
    /// Creates a submission.
    #[must_use]
    pub fn new(model: [u8; 32], key: [u8; 16], priority: u8, program: &str) -> Self {
        Self {
            model: Id(model),
            key: Id(key),
            priority,
            program: program.to_owned(),
        }
    }
}

/// A request about jobs. A job is named by its id, or a unique prefix of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Request {
    /// Looks for the caller's job with this model and the payload as its specification, which is
    /// in progress or whose proof nobody has received.
    FindUnclaimed(Id<32>),
    /// Opens a job that continues without a connection.
    Submit(Submission),
    /// Lists the retained jobs, oldest first.
    List,
    /// Requests a job's status once.
    Status(String),
    /// Requests a job's status now and after every change, until it has ended.
    Follow(String),
    /// Requests a finished job's proof.
    Fetch(String),
    /// Cancels a job in progress.
    Cancel(String),
}

/// A frame of the response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Response {
    /// The idempotency key of the job that was looked for.
    Key(Id<16>),
    /// Something that the submitter should read, such as that its priority was lowered.
    Notice(String),
    /// A job's status. After [`Request::Fetch`], the payload is its proof.
    Job(Box<JobStatus>),
    /// The request is complete.
    Done,
    /// The caller has no job with this id, or several with this prefix.
    NotFound(String),
    /// The request failed.
    Failed {
        /// Cause and remedy.
        reason: String,
        /// Whether the same request may succeed at the next leader.
        retry: bool,
    },
}

/// Sends a request, and passes each frame of the response to `on_frame`.
async fn exchange(
    mut stream: LeaderStream,
    request: &Request,
    payload: &[u8],
    on_frame: &mut impl FnMut(Response, Vec<u8>),
) -> Result<(), ServiceError> {
    // A coordinator that stopped reading has sent the reason, which is received below.
    let _ = send(&mut stream.send, request, payload).await;
    let outcome = loop {
        match receive(&mut stream.recv, MAX_PROOF_BYTES).await? {
            Some((Response::Done, _)) => break Ok(()),
            Some((Response::NotFound(reason), _)) => break Err(ServiceError::NotFound(reason)),
            Some((Response::Failed { reason, retry }, _)) => {
                break Err(TransportError::Refused { reason, retry }.into());
            }
            Some((response, payload)) => on_frame(response, payload),
            None => break Err(TransportError::Truncated("before the response ended").into()),
        }
    };
    stream.close().await;
    outcome
}

/// Sends a request to the leader, and again if the leader is lost. Every request is safe to repeat.
async fn call(
    dialer: &mut Dialer,
    request: &Request,
    payload: &[u8],
) -> Result<Vec<(Response, Vec<u8>)>, ServiceError> {
    let mut retries = 0..crate::leader::MAX_FAILOVER_RETRIES;
    loop {
        let mut frames = Vec::new();
        let mut collect = |response, payload| frames.push((response, payload));
        match exchange(dialer.open(SERVICE).await?, request, payload, &mut collect).await {
            Err(error) if error.is_temporary() && retries.next().is_some() => {}
            outcome => return outcome.map(|()| frames),
        }
    }
}

/// Returns the status in the last frame, with that frame's payload.
fn last_job(mut frames: Vec<(Response, Vec<u8>)>) -> Result<(JobStatus, Vec<u8>), ServiceError> {
    match frames.pop() {
        Some((Response::Job(status), payload)) => Ok((*status, payload)),
        _ => Err(ServiceError::Invalid("a job was expected".to_owned())),
    }
}

/// Returns the idempotency key of the caller's job with this specification, if that job is in
/// progress or nobody has received its proof. Submitting with that key joins the job.
///
/// # Errors
/// [`ServiceError`] if the coordinator cannot be reached, or refuses.
pub async fn find_unclaimed(
    dialer: &mut Dialer,
    model: [u8; 32],
    spec: &[u8],
) -> Result<Option<[u8; 16]>, ServiceError> {
    let frames = call(dialer, &Request::FindUnclaimed(Id(model)), spec).await?;
    Ok(frames.into_iter().find_map(|frame| match frame {
        (Response::Key(key), _) => Some(key.0),
        _ => None,
    }))
}

/// Opens a job that continues without a connection, and returns once it is durable. `on_notice`
/// receives what the coordinator tells the submitter.
///
/// # Errors
/// [`ServiceError`] if the coordinator cannot be reached, or refuses the job.
pub async fn submit_detached(
    dialer: &mut Dialer,
    submission: Submission,
    spec: &[u8],
    mut on_notice: impl FnMut(&str),
) -> Result<JobStatus, ServiceError> {
    let frames = call(dialer, &Request::Submit(submission), spec).await?;
    for (response, _) in &frames {
        if let Response::Notice(text) = response {
            on_notice(text);
        }
    }
    Ok(last_job(frames)?.0)
}

/// Lists the caller's jobs, oldest first.
///
/// # Errors
/// [`ServiceError`] if the coordinator cannot be reached, or the caller is anonymous.
pub async fn list(dialer: &mut Dialer) -> Result<Vec<JobStatus>, ServiceError> {
    let frames = call(dialer, &Request::List, &[]).await?;
    let status = |frame| match frame {
        (Response::Job(status), _) => Some(*status),
        _ => None,
    };
    Ok(frames.into_iter().filter_map(status).collect())
}

/// Returns a job's status.
///
/// # Errors
/// [`ServiceError`] if the coordinator cannot be reached, or the caller has no such job.
pub async fn status(dialer: &mut Dialer, job: &str) -> Result<JobStatus, ServiceError> {
    Ok(last_job(call(dialer, &Request::Status(job.to_owned()), &[]).await?)?.0)
}

/// Waits until a job has ended, across changes of leader, and returns its last status. `on_change`
/// receives every status.
///
/// # Errors
/// As [`status`]. Once the job is found, the cluster may be unreachable for ten minutes.
pub async fn wait(
    dialer: &mut Dialer,
    job: &str,
    mut on_change: impl FnMut(&JobStatus),
) -> Result<JobStatus, ServiceError> {
    let mut latest = status(dialer, job).await?;
    on_change(&latest);
    let request = Request::Follow(latest.id.to_string());
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
    let mut failing_since = None;
    while !latest.state.has_ended() {
        let mut on_frame = |response, _| {
            if let Response::Job(status) = response {
                failing_since = None;
                backoff.reset();
                latest = *status;
                on_change(&latest);
            }
        };
        let outcome = match dialer.open(SERVICE).await {
            Ok(stream) => exchange(stream, &request, &[], &mut on_frame).await,
            Err(error) => Err(error),
        };
        if let Err(error) = outcome {
            let since = failing_since.get_or_insert_with(Instant::now);
            if !error.is_temporary() || since.elapsed() > RECONNECT_TIMEOUT {
                return Err(error);
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
    Ok(latest)
}

/// Downloads a finished job's proof. The caller must verify it.
///
/// # Errors
/// As [`status`], and if the job has no proof.
pub async fn fetch(dialer: &mut Dialer, job: &str) -> Result<(JobStatus, Vec<u8>), ServiceError> {
    last_job(call(dialer, &Request::Fetch(job.to_owned()), &[]).await?)
}

/// Cancels a job, and returns its status afterwards.
///
/// # Errors
/// As [`status`], and if the job has ended.
pub async fn cancel(dialer: &mut Dialer, job: &str) -> Result<JobStatus, ServiceError> {
    // The coordinator accepts a repeated request, because the first answer may have been lost.
    if status(dialer, job).await?.state == JobState::Cancelled {
        let reason = "only a job in progress can be cancelled, and this one is cancelled already";
        return Err(ServiceError::refused(reason));
    }
    Ok(last_job(call(dialer, &Request::Cancel(job.to_owned()), &[]).await?)?.0)
}
