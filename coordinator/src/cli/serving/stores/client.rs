//! The HTTP client of all web stores. Redirects are not followed, because they lead to destinations
//! that the user did not name.

use super::backend::StoreError;
use super::credentials::Credential;
use super::store_url::StoreUrl;
use crate::cli::common::output::escape;
use obelysk_model::fetch::client_config;
use serde_json::Value;
use std::io::Read;
use std::time::Duration;
use ureq::http::{Response, StatusCode};
use ureq::typestate::WithBody;
use ureq::{Agent, Body, Error, RequestBuilder, SendBody};
use zeroize::Zeroizing;

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for each read and write, and for the response after the request has been sent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a response that comes only after the server has hashed a large upload.
const FINISH_TIMEOUT: Duration = Duration::from_secs(600);
/// Size limit for a JSON response, above that of a relay's list of 4,096 files.
const MAX_JSON_BYTES: u64 = 4 << 20;
/// Number of characters of a server's error message that are shown.
const MAX_QUOTED_CHARS: usize = 300;
/// Content type of uploaded files.
pub(crate) const BINARY: &str = "application/octet-stream";

/// An HTTP client for one host, with that host's token.
pub(crate) struct Client {
    agent: Agent,
    token: Option<Zeroizing<String>>,
    /// Name of the token's environment variable, for error messages.
    token_variable: String,
    /// Whether the token goes into `X-API-Key` instead of `Authorization`.
    is_api_key: bool,
}

/// A response whose body has been parsed.
pub(crate) struct JsonResponse {
    pub status: StatusCode,
    /// Null if the body is not JSON.
    pub body: Value,
}

impl Client {
    /// Creates a client with a token that must not be sent to any other host.
    pub(crate) fn new(url: &StoreUrl, token: Credential) -> Self {
        let mut config = client_config()
            .http_status_as_error(false)
            .max_redirects(0)
            .max_redirects_will_error(false)
            .user_agent(concat!("obelysk/", env!("CARGO_PKG_VERSION")))
            // Disable compression, so that a response can be compared by its length.
            .accept_encoding("identity")
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_recv_response(Some(IDLE_TIMEOUT))
            .timeout_per_read(Some(IDLE_TIMEOUT))
            .timeout_per_write(Some(IDLE_TIMEOUT));
        // Loopback requests never go through a proxy.
        if url.is_loopback() {
            config = config.proxy(None);
        }
        Self {
            agent: config.build().new_agent(),
            token: token.value,
            token_variable: token.variable,
            is_api_key: false,
        }
    }

    /// Creates a client that sends its token as `X-API-Key`.
    pub(crate) fn with_api_key(url: &StoreUrl, key: Credential) -> Self {
        Self {
            is_api_key: true,
            ..Self::new(url, key)
        }
    }

    fn with_token<Any>(&self, request: RequestBuilder<Any>) -> RequestBuilder<Any> {
        match &self.token {
            Some(token) if self.is_api_key => request.header("x-api-key", token.trim()),
            Some(token) => request.header("authorization", format!("Bearer {}", token.trim())),
            None => request,
        }
    }

    /// Sends a GET request.
    pub(crate) fn get(&self, url: &str) -> Result<Response<Body>, StoreError> {
        self.get_with(url, &[])
    }

    /// Sends a GET request with these headers.
    pub(crate) fn get_with(
        &self,
        url: &str,
        headers: &[(&str, &str)],
    ) -> Result<Response<Body>, StoreError> {
        let request = self.with_token(self.agent.get(url));
        let add_header =
            |request: RequestBuilder<_>, &(name, value): &(&str, &str)| request.header(name, value);
        headers
            .iter()
            .fold(request, add_header)
            .call()
            .map_err(|error| transport_error(&error))
    }

    /// Sends a GET request, and parses the response.
    pub(crate) fn get_json(&self, url: &str) -> Result<JsonResponse, StoreError> {
        read_json(self.get(url)?)
    }

    /// Begins a PUT request, for [`send_stream`].
    pub(crate) fn put(&self, url: &str) -> RequestBuilder<WithBody> {
        self.with_token(self.agent.put(url))
    }

    /// Begins a POST request, for [`send_stream`] or [`send_bytes`].
    pub(crate) fn post(&self, url: &str) -> RequestBuilder<WithBody> {
        self.with_token(self.agent.post(url))
    }

    /// Begins a POST request that completes an upload, which may take the server minutes.
    pub(crate) fn post_finish(&self, url: &str) -> RequestBuilder<WithBody> {
        self.post(url)
            .config()
            .timeout_recv_response(Some(FINISH_TIMEOUT))
            .timeout_per_read(Some(FINISH_TIMEOUT))
            .build()
    }

    /// Makes a server's message safe to print: short, without control characters, and without the
    /// token if the server repeats it.
    pub(crate) fn quote(&self, message: &str) -> String {
        let message = match self.token.as_ref().map(|token| token.trim()) {
            Some(token) if !token.is_empty() => message.replace(token, "…"),
            _ => message.to_owned(),
        };
        escape::one_line(message.chars().take(MAX_QUOTED_CHARS).collect::<String>())
    }

    /// Converts an unexpected HTTP status into an error.
    pub(crate) fn status_error(&self, status: StatusCode) -> StoreError {
        let code = status.as_u16();
        let unauthorised_error = || {
            let required_token = if self.token.is_some() {
                "a valid token"
            } else {
                "a token"
            };
            StoreError::Refused(format!(
                "denied access ({code}): put {required_token} into {}",
                self.token_variable
            ))
        };
        match code {
            401 | 403 => unauthorised_error(),
            402 => {
                StoreError::NoCapacity("requires payment (402): fund your account there".to_owned())
            }
            429 => StoreError::Unavailable(
                "limits the rate of requests (429): wait a while".to_owned(),
            ),
            408 | 500..=599 => {
                StoreError::Unavailable(format!("is temporarily unavailable ({code})"))
            }
            300..=399 => StoreError::Refused(format!(
                "redirects to another address ({code}): if you trust that address, pass it to \
                 --store"
            )),
            413 => StoreError::Refused(
                "rejects files of this size (413): raise its upload size limit".to_owned(),
            ),
            _ => StoreError::Refused(format!(
                "responded with status {code}: does this URL accept file uploads?"
            )),
        }
    }
}

/// Sends a request whose body is small.
pub(crate) fn send_bytes(
    request: RequestBuilder<WithBody>,
    body: &[u8],
) -> Result<Response<Body>, StoreError> {
    request.send(body).map_err(|error| transport_error(&error))
}

/// Sends the next `length` bytes of a stream, with `Expect: 100-continue`. Otherwise, a server that
/// rejects the token closes the connection during the upload, which looks like a network failure.
pub(crate) fn send_stream(
    request: RequestBuilder<WithBody>,
    body: impl Read,
    length: u64,
) -> Result<Response<Body>, StoreError> {
    request
        .header("expect", "100-continue")
        .header("content-length", length)
        .send(SendBody::from_reader(&mut body.take(length)))
        .map_err(|error| transport_error(&error))
}

/// Reads the body of a response that should be small.
pub(crate) fn read_small_body(response: Response<Body>) -> Result<Vec<u8>, StoreError> {
    let mut bytes = Vec::new();
    let mut reader = response.into_body().into_reader().take(MAX_JSON_BYTES);
    reader
        .read_to_end(&mut bytes)
        .map_err(incomplete_response)?;
    Ok(bytes)
}

/// Reads a response that should be JSON.
pub(crate) fn read_json(response: Response<Body>) -> Result<JsonResponse, StoreError> {
    Ok(JsonResponse {
        status: response.status(),
        body: serde_json::from_slice(&read_small_body(response)?).unwrap_or_default(),
    })
}

/// Describes a response whose body broke off.
pub(crate) fn incomplete_response(error: std::io::Error) -> StoreError {
    StoreError::Unavailable(format!("sent an incomplete response: {error}"))
}

/// Classifies a transport error. A bad certificate is not treated as a transient failure, because
/// the server may be an impostor.
fn transport_error(error: &Error) -> StoreError {
    match error {
        Error::Io(cause) if cause.kind() == std::io::ErrorKind::InvalidData => {
            StoreError::Refused(format!(
                "has a TLS certificate that cannot be verified ({cause}): check the URL, and that \
                 its certificate authority is in SSL_CERT_FILE"
            ))
        }
        Error::Tls(_) | Error::Rustls(_) | Error::Pem(_) => {
            StoreError::Refused(format!("failed to establish a TLS connection: {error}"))
        }
        Error::Http(_) => StoreError::Refused(
            "cannot be sent a valid request: does its token contain a line break?".to_owned(),
        ),
        _ => StoreError::Unavailable(format!("cannot be reached: {error}")),
    }
}
