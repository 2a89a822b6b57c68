//! The accounts service reads and sets the limits of credentials, and reports their usage. A client
//! can read only its own. Each stream carries one request.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Dialer, ServiceError, receive, send};
use crate::error::TransportError;
use crate::identity::Id;
use crate::leader::MAX_FAILOVER_RETRIES;

/// The service's name.
pub const SERVICE: &str = "accounts/1";
/// Largest weight of a credential.
pub const MAX_WEIGHT: u32 = 1000;
/// Largest number of jobs in progress that one credential can be allowed.
pub const MAX_JOBS: u32 = 192;
/// Maximum size of a response, which is the frame's payload.
const MAX_RESPONSE_BYTES: u64 = 256 << 20;

/// The usage limits of a credential. The default has no quotas, and allows every priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Limits {
    /// Its share of a busy cluster, relative to the others, from 1 to [`MAX_WEIGHT`].
    pub weight: u32,
    /// A higher priority is lowered to this one.
    pub max_priority: u8,
    /// Number of jobs that it may have in progress.
    pub max_jobs: u32,
    /// Quota of tokens per calendar month in UTC: prompt, generated, proved and compressed tokens together.
    pub monthly_tokens: Option<u64>,
    /// Quota of CPU time per month, in seconds.
    pub monthly_cpu_seconds: Option<u64>,
    /// Quota of GPU time per month, in seconds.
    pub monthly_gpu_seconds: Option<u64>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            weight: 1,
            max_priority: obelysk_wire::MAX_PRIORITY,
            max_jobs: 64,
            monthly_tokens: None,
            monthly_cpu_seconds: None,
            monthly_gpu_seconds: None,
        }
    }
}

/// The usage counters of a credential.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Usage {
    /// Jobs that ended with a proof.
    pub proved_jobs: u64,
    /// Jobs that failed.
    pub failed_jobs: u64,
    /// Jobs that were cancelled.
    pub cancelled_jobs: u64,
    /// Tokens in the proofs.
    pub proved_tokens: u64,
    /// Tokens that nodes read as prompts, or scored.
    pub prompt_tokens: u64,
    /// Tokens that nodes generated.
    pub generated_tokens: u64,
    /// CPU time of nodes, in microseconds.
    pub cpu_us: u64,
    /// Time for which GPUs were occupied, in microseconds.
    pub gpu_us: u64,
    /// Proofs that were compressed.
    #[serde(skip_serializing_if = "is_zero")]
    pub compressed_jobs: u64,
    /// Tokens in those proofs.
    #[serde(skip_serializing_if = "is_zero")]
    pub compressed_tokens: u64,
    /// Fees that the operator's account paid for verifying the proofs on chain, in units of 10⁻⁹ STRK.
    #[serde(skip_serializing_if = "is_zero")]
    pub fee_nano_strk: u64,
}

const fn is_zero(amount: &u64) -> bool {
    *amount == 0
}

impl Usage {
    /// Adds other usage to this.
    pub const fn add(&mut self, other: &Self) {
        self.proved_jobs = self.proved_jobs.saturating_add(other.proved_jobs);
        self.failed_jobs = self.failed_jobs.saturating_add(other.failed_jobs);
        self.cancelled_jobs = self.cancelled_jobs.saturating_add(other.cancelled_jobs);
        self.proved_tokens = self.proved_tokens.saturating_add(other.proved_tokens);
        self.prompt_tokens = self.prompt_tokens.saturating_add(other.prompt_tokens);
        self.generated_tokens = self.generated_tokens.saturating_add(other.generated_tokens);
        self.cpu_us = self.cpu_us.saturating_add(other.cpu_us);
        self.gpu_us = self.gpu_us.saturating_add(other.gpu_us);
        self.compressed_jobs = self.compressed_jobs.saturating_add(other.compressed_jobs);
        self.compressed_tokens = self
            .compressed_tokens
            .saturating_add(other.compressed_tokens);
        self.fee_nano_strk = self.fee_nano_strk.saturating_add(other.fee_nano_strk);
    }

    /// Removes a part of this usage.
    pub const fn subtract(&mut self, part: &Self) {
        self.proved_jobs = self.proved_jobs.saturating_sub(part.proved_jobs);
        self.failed_jobs = self.failed_jobs.saturating_sub(part.failed_jobs);
        self.cancelled_jobs = self.cancelled_jobs.saturating_sub(part.cancelled_jobs);
        self.proved_tokens = self.proved_tokens.saturating_sub(part.proved_tokens);
        self.prompt_tokens = self.prompt_tokens.saturating_sub(part.prompt_tokens);
        self.generated_tokens = self.generated_tokens.saturating_sub(part.generated_tokens);
        self.cpu_us = self.cpu_us.saturating_sub(part.cpu_us);
        self.gpu_us = self.gpu_us.saturating_sub(part.gpu_us);
        self.compressed_jobs = self.compressed_jobs.saturating_sub(part.compressed_jobs);
        self.compressed_tokens = self
            .compressed_tokens
            .saturating_sub(part.compressed_tokens);
        self.fee_nano_strk = self.fee_nano_strk.saturating_sub(part.fee_nano_strk);
    }

    /// Returns the tokens that count towards [`Limits::monthly_tokens`].
    #[must_use]
    pub const fn tokens(&self) -> u64 {
        self.proved_tokens
            .saturating_add(self.prompt_tokens)
            .saturating_add(self.generated_tokens)
            .saturating_add(self.compressed_tokens)
    }
}

/// One credential's usage on one day.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DailyUsage {
    /// The day in UTC, as `2027-01-31`.
    pub day: String,
    /// The client's id; `None` for administrators and anonymous clients.
    pub owner: Option<Id<32>>,
    /// The client's name, `administrator` or `anonymous`.
    pub owner_name: String,
    /// In a report by model: the model's id, or `None` for usage that names none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<Id<32>>,
    /// The name under which that model is published, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model_name: Option<String>,
    /// The client's usage on that day.
    pub usage: Usage,
}

/// A request about credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Request {
    /// Requests the limits that were set, by credential.
    Limits,
    /// Replaces a client's limits. Administrators only.
    SetLimits(Id<32>, Limits),
    /// Requests the usage from the first day to the last, both as `2027-01-31`.
    Usage(String, String),
    /// Like [`Self::Usage`], with an entry for each model.
    ModelUsage(String, String),
}

/// The response, which is sent as a payload because it can exceed the size of a header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Response {
    /// The limits that were set, by credential.
    Limits(BTreeMap<Id<32>, Limits>),
    /// The usage, ordered by day and credential.
    Usage(Vec<DailyUsage>),
    /// The request failed.
    Failed {
        /// Cause and remedy.
        reason: String,
        /// Whether the same request may succeed at the next leader.
        retry: bool,
    },
}

async fn exchange(dialer: &mut Dialer, request: &Request) -> Result<Response, ServiceError> {
    let mut stream = dialer.open(SERVICE).await?;
    send(&mut stream.send, request, &[]).await?;
    let frame = receive::<()>(&mut stream.recv, MAX_RESPONSE_BYTES).await?;
    stream.close().await;
    let ((), payload) = frame.ok_or(TransportError::Truncated("before the response"))?;
    match serde_json::from_slice(&payload) {
        Ok(Response::Failed { reason, retry }) => {
            Err(TransportError::Refused { reason, retry }.into())
        }
        decoded => decoded.map_err(|error| ServiceError::Invalid(error.to_string())),
    }
}

/// Sends a request to the leader, and again if the leader is lost. Every request is safe to repeat.
async fn call(dialer: &mut Dialer, request: &Request) -> Result<Response, ServiceError> {
    let mut retries = 0..MAX_FAILOVER_RETRIES;
    loop {
        match exchange(dialer, request).await {
            Err(error) if error.is_temporary() && retries.next().is_some() => {}
            outcome => return outcome,
        }
    }
}

/// Returns the limits that were set. Other credentials have the default.
///
/// # Errors
/// [`ServiceError`] if the coordinator cannot be reached, or refuses.
pub async fn limits(dialer: &mut Dialer) -> Result<BTreeMap<Id<32>, Limits>, ServiceError> {
    match call(dialer, &Request::Limits).await? {
        Response::Limits(limits) => Ok(limits),
        _ => Err(ServiceError::Invalid("limits were expected".to_owned())),
    }
}

/// Replaces a client's limits.
///
/// # Errors
/// As [`limits`]. The coordinator refuses anyone but an administrator, and values out of range.
pub async fn set_limits(
    dialer: &mut Dialer,
    client: Id<32>,
    limits: Limits,
) -> Result<(), ServiceError> {
    call(dialer, &Request::SetLimits(client, limits))
        .await
        .map(drop)
}

/// Returns the usage from the day `first` to the day `last`, both as `2027-01-31`.
///
/// # Errors
/// As [`limits`].
pub async fn usage(
    dialer: &mut Dialer,
    first: &str,
    last: &str,
) -> Result<Vec<DailyUsage>, ServiceError> {
    report(dialer, &Request::Usage(first.to_owned(), last.to_owned())).await
}

/// Returns the usage that a request asks for.
///
/// # Errors
/// As [`limits`].
pub async fn report(
    dialer: &mut Dialer,
    request: &Request,
) -> Result<Vec<DailyUsage>, ServiceError> {
    match call(dialer, request).await? {
        Response::Usage(usage) => Ok(usage),
        _ => Err(ServiceError::Invalid("usage was expected".to_owned())),
    }
}
