//! Sends HTTP requests to one upstream and reads its JSON responses and server-sent events.
//!
//! The key goes to that address only: redirects are not followed, proxy settings in the
//! environment are ignored, and the key is removed from every message that is quoted.

use super::UpstreamError;
use hyper::body::Bytes;
use obelysk_net::address::is_loopback_url;
use reqwest::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use reqwest::{RequestBuilder, Response, StatusCode, Url};
use serde::de::DeserializeOwned;
use serde_json::Value;
use sse_core::{SseDecoder, SseEvent};
use std::num::NonZeroUsize;
use std::time::Duration;

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for each read. It is long because a request may wait in the upstream's queue.
const READ_TIMEOUT: Duration = Duration::from_secs(300);
/// All three engines close idle connections after five seconds, so older ones are not reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a response or an event. Some repeat the prompt, which has at most 1 MiB.
const MAX_MESSAGE_BYTES: NonZeroUsize = NonZeroUsize::new(16 << 20).unwrap();
/// Number of characters of an upstream's message that are quoted.
const MAX_QUOTED_CHARS: usize = 300;
/// The longest `Retry-After` that is passed on.
const MAX_RETRY_AFTER_S: u32 = 300;

/// An HTTP client for one upstream.
#[derive(Clone)]
pub(super) struct Client {
    http: reqwest::Client,
    /// The address without a trailing slash or `/v1`.
    base: String,
    key: Option<String>,
    /// Whether requests cross a network without encryption.
    is_exposed: bool,
}

impl Client {
    /// Checks the address and the key, without connecting.
    pub(super) fn new(address: &str, key: Option<&str>) -> Result<Self, UpstreamError> {
        let url = Url::parse(address.trim())
            .ok()
            .filter(|url| ["http", "https"].contains(&url.scheme()))
            .ok_or(UpstreamError::Address("is not an http:// or https:// URL"))?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err(UpstreamError::Address(
                "contains credentials, which belong in --upstream-key-file",
            ));
        }
        if url.query().is_some() || url.fragment().is_some() {
            return Err(UpstreamError::Address("has a query or a fragment"));
        }
        if key.is_some_and(|key| key.is_empty() || !key.bytes().all(|b| b.is_ascii_graphic())) {
            return Err(UpstreamError::MalformedKey);
        }
        obelysk_net::crypto::install_provider();
        let mut builder = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .pool_idle_timeout(IDLE_TIMEOUT);
        let is_plain = url.scheme() == "http";
        if is_plain {
            // Loading the system's certificates fails in containers that have none.
            builder = builder.tls_certs_only([]);
        }
        let path = url.as_str().trim_end_matches('/');
        Ok(Self {
            http: builder
                .build()
                .map_err(|error| UpstreamError::Unreachable(root_cause(&error)))?,
            base: path.strip_suffix("/v1").unwrap_or(path).to_owned(),
            key: key.map(str::to_owned),
            is_exposed: is_plain && !is_loopback_url(url.as_str()),
        })
    }

    /// Whether the key crosses a network without encryption.
    pub(super) const fn exposes_key(&self) -> bool {
        self.is_exposed && self.key.is_some()
    }

    /// Gets a JSON document.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, UpstreamError> {
        let response = self.send(self.http.get(self.url(path))).await?;
        self.parse(&read_body(response).await?)
    }

    /// Posts a JSON document and reads the one that comes back.
    pub(super) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &Value,
    ) -> Result<T, UpstreamError> {
        let response = self.send(self.post_request(path, body)).await?;
        self.parse(&read_body(response).await?)
    }

    /// Posts a JSON document whose response is a stream of events.
    pub(super) async fn stream(&self, path: &str, body: &Value) -> Result<Events, UpstreamError> {
        // llama.cpp closes the connection after a stream without saying so, which would fail the
        // next request on it.
        let request = self.post_request(path, body).header(CONNECTION, "close");
        Ok(Events {
            response: self.send(request).await?,
            decoder: SseDecoder::with_limit(MAX_MESSAGE_BYTES),
            unread: Bytes::new(),
        })
    }

    /// Parses a response or an event. All three engines report a failure in the middle of a stream
    /// as an object with the key `error`.
    pub(super) fn parse<T: DeserializeOwned>(&self, json: &[u8]) -> Result<T, UpstreamError> {
        let malformed =
            |error: serde_json::Error| UpstreamError::Malformed(self.quote(&error.to_string()));
        let value: Value = serde_json::from_slice(json).map_err(malformed)?;
        let Some(error) = value.get("error").filter(|error| !error.is_null()) else {
            return serde_json::from_value(value).map_err(malformed);
        };
        Err(match error["code"].as_u64() {
            Some(status @ (429 | 503)) => UpstreamError::Busy {
                status: status as u16,
                retry_after_s: None,
            },
            _ => UpstreamError::Interrupted(self.quote_error(json)),
        })
    }

    /// Makes an upstream's text fit for a message: short, on one line, and without the key.
    pub(super) fn quote(&self, text: &str) -> String {
        let text = match &self.key {
            Some(key) => text.replace(key, "[key]"),
            None => text.to_owned(),
        };
        text.chars()
            .map(|c| if c.is_control() { ' ' } else { c })
            .take(MAX_QUOTED_CHARS)
            .collect()
    }

    /// Quotes the message of an error response.
    fn quote_error(&self, body: &[u8]) -> String {
        let value: Value = serde_json::from_slice(body).unwrap_or_default();
        let message = ["/error/message", "/error", "/message", "/detail"]
            .iter()
            .find_map(|pointer| value.pointer(pointer)?.as_str());
        self.quote(message.unwrap_or(&String::from_utf8_lossy(body)))
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }

    fn post_request(&self, path: &str, body: &Value) -> RequestBuilder {
        self.http
            .post(self.url(path))
            .header(CONTENT_TYPE, "application/json")
            .body(body.to_string())
    }

    /// Sends a request with the key, and turns every status but success into an error.
    async fn send(&self, mut request: RequestBuilder) -> Result<Response, UpstreamError> {
        if let Some(key) = &self.key {
            let mut value = HeaderValue::from_str(&format!("Bearer {key}"))
                .map_err(|_| UpstreamError::MalformedKey)?;
            value.set_sensitive(true);
            request = request.header(AUTHORIZATION, value);
        }
        let response = request
            .send()
            .await
            .map_err(|error| UpstreamError::Unreachable(root_cause(&error)))?;
        let status = response.status().as_u16();
        match response.status() {
            code if code.is_success() => Ok(response),
            code if code.is_redirection() => Err(UpstreamError::Redirect),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                Err(UpstreamError::Unauthorized(status))
            }
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                let retry_after_s = response
                    .headers()
                    .get(RETRY_AFTER)
                    .and_then(|value| value.to_str().ok()?.parse::<u32>().ok())
                    .map(|seconds| seconds.min(MAX_RETRY_AFTER_S));
                Err(UpstreamError::Busy {
                    status,
                    retry_after_s,
                })
            }
            _ => Err(UpstreamError::Refused {
                status,
                message: self.quote_error(&read_body(response).await.unwrap_or_default()),
            }),
        }
    }
}

/// A stream of server-sent events.
pub(super) struct Events {
    response: Response,
    decoder: SseDecoder,
    /// The part of the last chunk that the decoder has not read yet.
    unread: Bytes,
}

impl Events {
    /// Returns the data of the next event, or `None` at the end of the stream.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<u8>>, UpstreamError> {
        loop {
            match self.decoder.next(&mut self.unread) {
                Some(Ok(SseEvent::Message(event))) => {
                    return Ok((event.data.trim() != "[DONE]").then(|| event.data.into_bytes()));
                }
                Some(Ok(SseEvent::Retry(_))) => {}
                Some(Err(_)) => return Err(too_large_error()),
                None => match read_chunk(&mut self.response).await? {
                    Some(chunk) => self.unread = chunk,
                    None => return Ok(None),
                },
            }
        }
    }
}

async fn read_chunk(response: &mut Response) -> Result<Option<Bytes>, UpstreamError> {
    let chunk = response.chunk().await;
    chunk.map_err(|error| UpstreamError::Interrupted(root_cause(&error)))
}

async fn read_body(mut response: Response) -> Result<Vec<u8>, UpstreamError> {
    let mut body = Vec::new();
    while let Some(chunk) = read_chunk(&mut response).await? {
        if body.len() + chunk.len() > MAX_MESSAGE_BYTES.get() {
            return Err(too_large_error());
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

fn too_large_error() -> UpstreamError {
    UpstreamError::Malformed(format!("it has more than {MAX_MESSAGE_BYTES} bytes"))
}

/// Returns the innermost error, such as "Connection refused". The outer ones add nothing.
fn root_cause(error: &reqwest::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_test_support::http::{self, MockServer};

    async fn read_events(body: String) -> Result<Vec<String>, UpstreamError> {
        let server = MockServer::start(move |_| http::Response::new(200, body.clone()));
        let client = Client::new(&server.url(), None)?;
        let mut events = client.stream("/events", &Value::Null).await?;
        let mut texts = Vec::new();
        while let Some(data) = events.next().await? {
            texts.push(String::from_utf8(data).unwrap());
        }
        Ok(texts)
    }

    #[tokio::test]
    async fn events_may_have_any_line_ending_and_several_lines() {
        let body =
            ": ping\n\nretry: 5\ndata:1\r\n\r\ndata: [2,\rdata: 3]\r\rdata: [DONE]\n\ndata: 4\n\n";
        assert_eq!(
            read_events(body.to_owned()).await.unwrap(),
            ["1", "[2,\n3]"]
        );
    }

    #[tokio::test]
    async fn an_event_beyond_the_limit_is_refused_before_it_ends() {
        let body = format!("data: {}", "x".repeat(MAX_MESSAGE_BYTES.get() + 1));
        let error = read_events(body).await.unwrap_err().to_string();
        assert!(error.contains("more than 16777216 bytes"), "{error}");
    }
}
