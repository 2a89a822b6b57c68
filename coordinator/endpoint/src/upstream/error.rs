//! Defines the failures of an upstream, as its operator and as a client of this server see them.

use crate::error::ApiError;
use axum::http::StatusCode;

/// Seconds after which a client should retry, if the upstream does not say.
const DEFAULT_RETRY_AFTER_S: u32 = 2;

/// The reason why an upstream cannot be used. The messages are for the operator, and never contain
/// the key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpstreamError {
    /// The address is not acceptable. It is not quoted, because it may contain a password.
    #[error("the upstream's address {0}: give one such as http://127.0.0.1:8080")]
    Address(&'static str),
    /// The key cannot be sent in a header.
    #[error("the upstream's key must be one word of printable ASCII characters")]
    MalformedKey,
    /// No response arrived.
    #[error("cannot reach the upstream: {0}; check that it runs at this address")]
    Unreachable(String),
    /// The upstream wants another key.
    #[error(
        "the upstream answered {0}: give its API key with --upstream-key-file, or in \
         OBELYSK_UPSTREAM_KEY"
    )]
    Unauthorized(u16),
    /// The upstream points to another address.
    #[error(
        "the upstream answered with a redirect, which is not followed: give the address at which \
         it runs"
    )]
    Redirect,
    /// The upstream is overloaded or still loading.
    #[error("the upstream is busy or still loading its model (HTTP {status}): try again")]
    Busy {
        /// The HTTP status.
        status: u16,
        /// The upstream's `Retry-After`.
        retry_after_s: Option<u32>,
    },
    /// The upstream answered with another error status.
    #[error("the upstream answered {status}: {message}")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The start of its message.
        message: String,
    },
    /// The upstream stopped in the middle of a response.
    #[error("the upstream broke off its answer: {0}")]
    Interrupted(String),
    /// A response does not have the form that the engine uses.
    #[error(
        "the upstream's response is unusable: {0}; check --upstream-engine, or update the engine"
    )]
    Malformed(String),
    /// The upstream does not name a known engine.
    #[error(
        "the upstream does not identify itself as llama.cpp, vLLM or SGLang: if it is one of \
         them, name it with --upstream-engine"
    )]
    UnknownEngine,
    /// The upstream's list of models does not settle which one is meant.
    #[error("the upstream serves {0}: choose one with --upstream-model")]
    ModelChoice(String),
    /// The upstream's token ids have other texts.
    #[error(
        "the upstream has another tokenizer, so it does not run this model: {0}. Give the --model \
         that it runs"
    )]
    OtherTokenizer(String),
    /// The upstream changed the prompt.
    #[error("the upstream read {read} tokens of a prompt that has {sent}: turn off its truncation")]
    OtherPrompt {
        /// Number of ids that were sent.
        sent: usize,
        /// Number of tokens that the upstream counted.
        read: usize,
    },
    /// The upstream's ids do not add up to its own count.
    #[error(
        "the upstream generated {counted} tokens but sent the ids of {received}: update the \
         engine, and connect to it directly"
    )]
    MissingIds {
        /// Number of tokens that the upstream counted.
        counted: usize,
        /// Number of ids that it sent.
        received: usize,
    },
    /// Sampling was requested where no proof could cover it.
    #[error("this upstream cannot sample with the noise that proofs cover: remove the temperature")]
    CannotSample,
}

impl From<&UpstreamError> for ApiError {
    /// Clients learn the kind of failure, but neither the upstream's address nor its messages.
    fn from(error: &UpstreamError) -> Self {
        let failed = |code, what: &str| {
            let message = format!("The inference engine behind this server {what}.");
            Self::new(StatusCode::BAD_GATEWAY, code, message)
        };
        let retryable = |error: Self| Self {
            retry_after_s: Some(DEFAULT_RETRY_AFTER_S),
            ..error
        };
        match error {
            UpstreamError::Busy { retry_after_s, .. } => Self::too_many_requests(
                "upstream_busy",
                retry_after_s.unwrap_or(DEFAULT_RETRY_AFTER_S),
                "The inference engine behind this server is at capacity: retry in a moment.",
            ),
            UpstreamError::Unreachable(_) => {
                retryable(failed("upstream_unavailable", "cannot be reached"))
            }
            UpstreamError::Interrupted(_) => {
                retryable(failed("upstream_unavailable", "broke off the answer"))
            }
            UpstreamError::MissingIds { .. } => failed(
                "upstream_failed",
                "left out token ids, so the rest of the answer could not be proved",
            ),
            _ => failed("upstream_failed", "failed: the server's log has the cause"),
        }
    }
}
