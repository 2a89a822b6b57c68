//! Sends requests to the server, and reads its responses within limits.
//!
//! The API key goes to that address only: no redirect is followed, and the key is removed from every
//! message that is quoted.

use crate::args::ProxyArgs;
use crate::error::{ClientError, StartError};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, RETRY_AFTER};
use obelysk_net::address::is_loopback_url;
use obelysk_response::receipt::ProofStatement;
use obelysk_response::verify::Download;
use reqwest::{Method, Response, Url};
use serde_json::Value;
use std::time::Duration;

const KEY_VARIABLE: &str = "OBELYSK_API_KEY";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A server may close an older connection just as it is reused.
const POOL_TIMEOUT: Duration = Duration::from_secs(3);
/// The limits on the body of an error response.
const MAX_ERROR_BYTES: u64 = 64 << 10;
const ERROR_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest messages of `serve` have about half as many characters.
const MAX_QUOTED_CHARS: usize = 800;
/// The server's error codes on which clients act, each with the message that they get for it.
const KNOWN_ERRORS: [(&str, &str); 7] = [
    // Agents recognise this one by its words, and then shorten their history.
    (
        "context_length_exceeded",
        "This model's maximum context length is too small for the request (context length exceeded)",
    ),
    ("insufficient_quota", "the API key's quota is used up"),
    ("invalid_api_key", "the server refuses the API key"),
    ("model_not_found", "the server lacks the model"),
    ("proof_queue_full", "the server is behind with its proofs"),
    (
        "rate_limit_exceeded",
        "the API key has reached a rate limit",
    ),
    ("server_busy", "the server is busy"),
];
const OTHER_ERROR: (&str, &str) = ("upstream_error", "the server did not answer the request");
/// The longest `Retry-After` that is passed on.
const MAX_RETRY_AFTER_S: u32 = 300;

/// The connection to the server.
pub struct Upstream {
    http: reqwest::Client,
    /// The base URL, which ends with `/v1`.
    pub base: String,
    key: Option<String>,
}

fn read_key(args: &ProxyArgs) -> Result<Option<String>, StartError> {
    let key = match &args.key_file {
        Some(path) => Some(obelysk_files::read_text(path).map_err(StartError::file(path))?),
        None => std::env::var(KEY_VARIABLE).ok().filter(|it| !it.is_empty()),
    };
    let key = key.map(|key| key.trim().to_owned());
    let is_valid = |key: &str| !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_graphic());
    if key.as_deref().is_none_or(is_valid) {
        return Ok(key);
    }
    let text = "the API key must be one word of printable ASCII characters";
    Err(StartError::Input(text.to_owned()))
}

fn read_url(text: &str) -> Result<Url, StartError> {
    let invalid = |problem| StartError::Input(format!("the server's URL {problem}"));
    let url = Url::parse(text.trim()).ok();
    let url = url.filter(|url| ["http", "https"].contains(&url.scheme()));
    let url = url.ok_or_else(|| invalid("must begin with http:// or https://"))?;
    if !url.username().is_empty() || url.password().is_some() {
        return Err(invalid("has credentials: give the key with --key-file"));
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err(invalid("must have no query and no fragment"));
    }
    Ok(url)
}

impl Upstream {
    /// Checks the URL and reads the key, without connecting.
    pub fn new(args: &ProxyArgs) -> Result<Self, StartError> {
        let url = read_url(&args.url)?;
        obelysk_net::crypto::install_provider();
        let mut builder = reqwest::Client::builder()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(POOL_TIMEOUT);
        if is_loopback_url(url.as_str()) {
            builder = builder.no_proxy();
        }
        if url.scheme() == "http" {
            // Loading the system's certificates fails in containers that have none.
            builder = builder.tls_certs_only([]);
        }
        let root = url.as_str().trim_end_matches('/');
        Ok(Self {
            http: (builder.build()).map_err(|error| StartError::Input(root_cause(&error)))?,
            base: format!("{}/v1", root.strip_suffix("/v1").unwrap_or(root)),
            key: read_key(args)?,
        })
    }

    /// Whether the key crosses a network without encryption.
    pub fn exposes_key(&self) -> bool {
        self.key.is_some() && self.base.starts_with("http:") && !is_loopback_url(&self.base)
    }

    /// Sends a request, and returns its response if that has the status 200. The caller limits the time.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Response, ClientError> {
        let mut request = (self.http.request(method, format!("{}/{path}", self.base)))
            .header(CONTENT_TYPE, "application/json")
            .body(body);
        if let Some(key) = &self.key {
            request = request.bearer_auth(key);
        }
        let response = request.send().await.map_err(|error| self.lost(&error))?;
        if response.status() == StatusCode::OK {
            Ok(response)
        } else {
            Err(self.read_refusal(response).await)
        }
    }

    /// Returns the body of a response to a request that has none.
    pub async fn fetch(
        &self,
        method: Method,
        path: &str,
        max_bytes: u64,
        timeout: Duration,
    ) -> Result<Vec<u8>, ClientError> {
        let fetch = async {
            let response = self.send(method, path, Vec::new()).await?;
            self.read_body(response, max_bytes).await
        };
        let outcome = tokio::time::timeout(timeout, fetch).await;
        outcome.map_err(|_| ClientError::timeout(timeout.as_secs()))?
    }

    /// Performs one of the verifier's downloads.
    pub async fn download(&self, download: &Download) -> Result<Vec<u8>, ClientError> {
        tokio::time::sleep(Duration::from_secs(download.delay_s)).await;
        let method = download.method.parse().map_err(ClientError::internal)?;
        let timeout = Duration::from_secs(download.timeout_s);
        self.fetch(method, &download.path, download.max_bytes, timeout)
            .await
    }

    async fn read_body(&self, mut response: Response, limit: u64) -> Result<Vec<u8>, ClientError> {
        let too_large = || {
            let text = format!("the server's response is larger than the limit of {limit} bytes");
            ClientError::upstream("response_too_large", text)
        };
        if response.content_length() > Some(limit) {
            return Err(too_large());
        }
        let mut body = Vec::new();
        while let Some(bytes) = response.chunk().await.map_err(|error| self.lost(&error))? {
            if (body.len() + bytes.len()) as u64 > limit {
                return Err(too_large());
            }
            body.extend_from_slice(&bytes);
        }
        Ok(body)
    }

    async fn read_refusal(&self, response: Response) -> ClientError {
        let status = response.status();
        if !status.is_client_error() && !status.is_server_error() {
            let text = format!(
                "the server responded with the status {}, and the proxy follows no redirect: give it \
                 the server's final URL",
                status.as_u16()
            );
            return ClientError::upstream("unexpected_status", text);
        }
        let retry_after = response.headers().get(RETRY_AFTER);
        let retry_after_s = retry_after.and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
        let body = tokio::time::timeout(ERROR_TIMEOUT, self.read_body(response, MAX_ERROR_BYTES));
        let body = body.await.ok().and_then(Result::ok).unwrap_or_default();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let mut error = self.quote_error(status, &body["error"]);
        if status == StatusCode::UNAUTHORIZED {
            error.message += &format!(" (the proxy's key comes from --key-file or {KEY_VARIABLE})");
        }
        error.statement = statement_in(&body).map(Box::new);
        error.retry_after_s = retry_after_s.map(|seconds| seconds.min(MAX_RETRY_AFTER_S));
        error
    }

    /// Converts the `error` of a response or a chunk.
    pub fn quote_error(&self, status: StatusCode, error: &Value) -> ClientError {
        let mut known = KNOWN_ERRORS.into_iter();
        let (code, text) = (known.find(|(code, _)| error["code"] == *code)).unwrap_or(OTHER_ERROR);
        let message = error["message"].as_str().map(|text| self.quote(text));
        let message = message.unwrap_or_else(|| format!("status {}", status.as_u16()));
        let mut error =
            ClientError::new(status, code, text).with_detail(format!("it says: {message}"));
        error.may_retry = status.is_server_error() || matches!(status.as_u16(), 408 | 409 | 429);
        error
    }

    /// Removes the key from a text that the server has influenced.
    pub fn without_key(&self, text: &str) -> String {
        match &self.key {
            Some(key) => text.replace(key, "[key]"),
            None => text.to_owned(),
        }
    }

    /// Makes a server's text fit for a message: short, printable and without the key.
    fn quote(&self, text: &str) -> String {
        let shown = |letter: char| match letter {
            ' '..='~' => letter,
            _ => '?',
        };
        let text = self.without_key(text);
        text.chars().take(MAX_QUOTED_CHARS).map(shown).collect()
    }

    /// Returns the error for a connection that has failed.
    pub fn lost(&self, error: &reqwest::Error) -> ClientError {
        let cause = self.quote(&root_cause(error));
        let text = format!("the connection to {} failed", self.base);
        ClientError::upstream("upstream_unreachable", text)
            .with_detail(cause)
            .retryable()
    }
}

/// Reads the statement in a proof's state, or in the error that refuses a demand.
pub fn statement_in(body: &Value) -> Option<ProofStatement> {
    ProofStatement::read(body["statement"].as_str()?)
}

fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
