//! Defines the reasons why the proxy does not start, and the errors that its clients get.

use axum::body::Body;
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use hyper::{Response, StatusCode};
use obelysk_response::receipt::ProofStatement;
use obelysk_response::reply::{Api, RequestError, error_body};
use serde_json::{Value, json};
use std::fmt::{self, Display, Formatter};
use std::path::{Path, PathBuf};

/// The clients of OpenAI and Anthropic obey this header, whatever the status.
const SHOULD_RETRY: &str = "x-should-retry";

/// The reason why the proxy does not start, or cannot export.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// An argument is invalid.
    #[error("{0}")]
    Input(String),
    /// The server cannot be reached, or lacks the model.
    #[error("{0}")]
    Server(String),
    /// A file or folder cannot be used.
    #[error("{}: {source}", path.display())]
    File {
        /// Its path.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
}

impl StartError {
    pub(crate) fn file(path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_owned();
        |source| Self::File { path, source }
    }
}

/// The error with which a request ends.
#[derive(Clone, Debug)]
pub(crate) struct ClientError {
    pub status: StatusCode,
    pub code: String,
    /// The proxy's own words. An agent may put them into its next prompt.
    pub message: String,
    /// Text that the server has influenced, which only the log gets.
    detail: Option<String>,
    pub param: Option<String>,
    /// Whether the same request may succeed later.
    pub may_retry: bool,
    pub retry_after_s: Option<u32>,
    /// Whether the server has said that it will not send a proof.
    pub is_proof_refused: bool,
    /// The statement with which the server refuses a demand.
    pub statement: Option<Box<ProofStatement>>,
}

impl ClientError {
    pub fn new(status: StatusCode, code: &str, message: impl Into<String>) -> Self {
        Self {
            status,
            code: code.to_owned(),
            message: message.into(),
            detail: None,
            param: None,
            may_retry: false,
            retry_after_s: None,
            is_proof_refused: false,
            statement: None,
        }
    }

    /// Creates an error with the one status that no agent retries, or takes for an expired login.
    pub fn refusal(code: &str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    /// Creates an error about a server that failed, or whose response is of no use.
    pub fn upstream(code: &str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_GATEWAY, code, message)
    }

    pub fn timeout(seconds: u64) -> Self {
        let text = format!(
            "the server made no progress in {seconds} s: try again, or raise the proxy's --timeout"
        );
        Self::new(StatusCode::GATEWAY_TIMEOUT, "timeout", text).retryable()
    }

    pub fn internal(error: impl Display) -> Self {
        let text = format!("the proxy failed: {error}");
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "internal_error", text)
    }

    pub(crate) fn with_detail(mut self, detail: impl Display) -> Self {
        self.detail = Some(detail.to_string());
        self
    }

    pub const fn retryable(mut self) -> Self {
        self.may_retry = true;
        self
    }

    /// Returns the error in the format of Chat Completions.
    pub fn json(&self) -> Value {
        let kind = match self.status {
            StatusCode::UNAUTHORIZED => "authentication_error",
            StatusCode::FORBIDDEN => "permission_error",
            StatusCode::TOO_MANY_REQUESTS => "rate_limit_error",
            status if status.is_server_error() => "server_error",
            _ => "invalid_request_error",
        };
        let hint = (self.detail.as_ref()).map_or("", |_| ". The proxy's log has the details");
        let message = format!("{}{hint}", self.message);
        json!({ "error": { "message": message, "type": kind, "param": self.param, "code": self.code } })
    }

    pub fn body(&self, api: Api) -> String {
        error_body(api, self.status.as_u16(), &self.json()).to_string()
    }

    pub fn response(&self, api: Api) -> Response<Body> {
        let mut response = json_response(self.body(api));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        let may_retry = if self.may_retry { "true" } else { "false" };
        headers.insert(SHOULD_RETRY, HeaderValue::from_static(may_retry));
        if let Some(seconds) = self.retry_after_s {
            headers.insert(RETRY_AFTER, seconds.into());
        }
        response
    }
}

/// The error as the proxy's own user sees it.
impl Display for ClientError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.detail {
            Some(detail) => write!(f, "{}: {detail}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

impl From<RequestError> for ClientError {
    fn from(error: RequestError) -> Self {
        Self {
            param: Some(error.param),
            ..Self::refusal(error.code, error.message)
        }
    }
}

/// The reason why a turn has no verified answer.
#[derive(Debug)]
pub(crate) enum TurnError {
    /// The proofs contradict the response, or no honest server sends it.
    Rejected(String),
    /// Nothing shows that the server cheated.
    Failed(ClientError),
}

impl From<ClientError> for TurnError {
    fn from(error: ClientError) -> Self {
        Self::Failed(error)
    }
}

pub(crate) fn json_response(body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}
