//! A JSON-RPC client over HTTP. Reads are retried when the connection fails, but sends never are.
//! Responses are limited in size and time.
//!
//! URLs of public nodes often contain an access key in the path or query, so only the host and port
//! are ever shown.

use crate::ChainError;
use crate::error::{revert_reason, shorten};
use crate::terminal::note;
use backon::{BackoffBuilder, ExponentialBuilder};
use reqwest::header::{HeaderMap, HeaderValue, RETRY_AFTER};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::time::Duration;
use url::{Host, Url};

/// Maximum size of a response. A class is at most 4 MB, but several times that as JSON.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Timeout of one request. It is long because a fee estimate executes whole transactions.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a read is retried outside a session, so that a wrong URL fails at once.
const READ_TIMEOUT: Duration = Duration::from_millis(600);
/// Number of retries that fit into [`READ_TIMEOUT`].
const MIN_RETRIES: usize = 2;
/// The longest delay between two attempts.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// The delays after failed reads.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(200))
    .with_max_delay(MAX_BACKOFF)
    .without_max_times();
/// Maximum number of times that a request waits for a rate limit. The waits start at one second and
/// double, adding up to a minute, which is the window that most providers use.
const MAX_RATE_LIMIT_WAITS: u32 = 6;
/// Longest rate-limit wait that is honoured, in seconds. A provider that requests more has an
/// exhausted quota.
const MAX_RATE_LIMIT_WAIT_S: u64 = 60;

tokio::task_local! {
    /// Replaces [`READ_TIMEOUT`], if it is longer, during work that a short outage should not end.
    pub(crate) static OUTAGE_TIMEOUT: Duration;
}

/// The future of a request. It is boxed because every crate that awaits a plain `async fn` would
/// compile its whole body again.
pub type RpcFuture<'a, T> =
    std::pin::Pin<Box<dyn Future<Output = Result<T, ChainError>> + Send + 'a>>;

/// A JSON-RPC client for a Starknet node or a similar service, such as a paymaster.
#[derive(Clone)]
pub struct Rpc {
    http: reqwest::Client,
    url: Url,
    node: String,
    headers: HeaderMap,
}

impl std::fmt::Debug for Rpc {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rpc")
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

impl Rpc {
    /// Creates a client for an HTTP(S) URL. Sends no request.
    pub(crate) fn new(url: &str) -> Result<Self, ChainError> {
        Self::with_proxy(url, None)
    }

    /// Creates a client that sends every request through `proxy`, if one is given.
    ///
    /// # Errors
    /// Fails if a URL is invalid, or if the proxy type would resolve host names on this machine.
    pub fn with_proxy(url: &str, proxy: Option<&str>) -> Result<Self, ChainError> {
        // Do not echo the input: even a mistyped URL may contain an access key.
        let invalid_url = || ChainError::Url("the given value".to_owned());
        let url: Url = url.parse().map_err(|_| invalid_url())?;
        let host = url
            .host_str()
            .filter(|_| matches!(url.scheme(), "http" | "https"))
            .ok_or_else(invalid_url)?;
        let node = url
            .port()
            .map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
        // If the application has already installed a crypto provider, that provider stays.
        #[expect(deprecated, reason = "the same provider as in `obelysk_net::crypto`")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut http = reqwest::Client::builder();
        if let Some(proxy) = proxy {
            let is_supported = ["socks5h://", "http://", "https://"]
                .iter()
                .any(|scheme| proxy.starts_with(scheme));
            let invalid_proxy = || {
                ChainError::Input("--proxy is not a valid proxy URL: write it like socks5h://127.0.0.1:9050 or http://host:port".to_owned())
            };
            http = http.proxy(
                reqwest::Proxy::all(proxy)
                    .ok()
                    .filter(|_| is_supported)
                    .ok_or_else(invalid_proxy)?,
            );
        } else if is_loopback(&url) {
            // A proxy from the environment would see the keys in the URL and the headers, and could
            // not reach this machine.
            http = http.no_proxy();
        }
        let http = http
            .timeout(REQUEST_TIMEOUT)
            .connect_timeout(CONNECT_TIMEOUT)
            // Following a redirect would send signed transactions to a different server.
            .redirect(reqwest::redirect::Policy::none())
            .build()
            .map_err(|e| ChainError::Unreachable {
                node: node.clone(),
                reason: format_with_causes(&e.without_url()),
            })?;
        Ok(Self {
            http,
            url,
            node,
            headers: HeaderMap::new(),
        })
    }

    /// Adds a secret header to every request. `source` names the origin of the value, for error
    /// messages.
    pub(crate) fn with_header(
        mut self,
        name: &'static str,
        value: &str,
        source: &str,
    ) -> Result<Self, ChainError> {
        let mut value = HeaderValue::from_str(value).map_err(|_| ChainError::Account {
            what: source.to_owned(),
            reason: "it is not a valid key: it contains line breaks".to_owned(),
        })?;
        value.set_sensitive(true);
        self.headers.insert(name, value);
        Ok(self)
    }

    /// Returns the host and port.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Sends a read-only request, retrying if the connection fails.
    pub(crate) async fn read<T: DeserializeOwned>(
        &self,
        method: &'static str,
        params: Value,
    ) -> Result<T, ChainError> {
        let timeout = OUTAGE_TIMEOUT
            .try_get()
            .unwrap_or_default()
            .max(READ_TIMEOUT);
        parse_result(
            method,
            self.request_with_retries(method, &params, timeout).await?,
        )
    }

    /// Sends a request without retrying. If the connection fails, the node may or may not have
    /// received it.
    pub(crate) async fn request_once<T: DeserializeOwned>(
        &self,
        method: &'static str,
        params: &Value,
    ) -> Result<T, ChainError> {
        parse_result(
            method,
            self.request_with_retries(method, params, Duration::ZERO)
                .await?,
        )
    }

    /// Sends a request without retrying, and returns the raw JSON result.
    ///
    /// # Errors
    /// Fails if the server is unreachable or returns an error.
    pub fn request<'a>(&'a self, method: &'static str, params: &'a Value) -> RpcFuture<'a, Value> {
        Box::pin(self.request_with_retries(method, params, Duration::ZERO))
    }

    /// Sends a request until it is answered or `timeout` has passed. A rate-limited request has not
    /// failed, because the provider did not forward it.
    async fn request_with_retries(
        &self,
        method: &'static str,
        params: &Value,
        timeout: Duration,
    ) -> Result<Value, ChainError> {
        let started = std::time::Instant::now();
        let mut delays = BACKOFF.build();
        let mut retries = 0;
        let mut waits = 0;
        loop {
            let pause = match self.post(method, params, 1 << waits).await {
                // A read has its first retries even if a single attempt takes longer than `timeout`.
                Err(ChainError::Unreachable { node, reason })
                    if (retries < MIN_RETRIES && !timeout.is_zero())
                        || started.elapsed() < timeout =>
                {
                    if retries == MIN_RETRIES {
                        let seconds = timeout.as_secs();
                        note(&format!(
                            "{node} does not answer ({reason}): retrying for {seconds} s"
                        ));
                    }
                    retries += 1;
                    delays.next().unwrap_or(MAX_BACKOFF)
                }
                Err(ChainError::Throttled { wait_s, .. })
                    if waits < MAX_RATE_LIMIT_WAITS && wait_s <= MAX_RATE_LIMIT_WAIT_S =>
                {
                    waits += 1;
                    note(&format!(
                        "{} is rate-limiting requests: waiting {wait_s} s",
                        self.node
                    ));
                    Duration::from_secs(wait_s)
                }
                result => return result,
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Makes one HTTP request and returns the raw JSON result. `wait_s` is the delay to report if a
    /// rate-limit response has no `Retry-After` header.
    async fn post(
        &self,
        method: &'static str,
        params: &Value,
        wait_s: u64,
    ) -> Result<Value, ChainError> {
        let body =
            json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params }).to_string();
        let request = self
            .http
            .post(self.url.clone())
            .headers(self.headers.clone());
        let size = body.len();
        let request = request
            .header("content-type", "application/json")
            .body(body);
        let mut response = request
            .send()
            .await
            .map_err(|e| self.unreachable_error(e))?;
        let status = response.status();
        let node = self.node.clone();
        match status.as_u16() {
            413 => {
                return Err(ChainError::RequestTooLarge {
                    node,
                    method,
                    bytes: size,
                });
            }
            429 => {
                let retry_after = response
                    .headers()
                    .get(RETRY_AFTER)
                    .and_then(|value| value.to_str().ok()?.trim().parse().ok());
                return Err(ChainError::Throttled {
                    node,
                    wait_s: retry_after.unwrap_or(wait_s),
                });
            }
            status @ 401..=403 => return Err(ChainError::Denied { node, status }),
            // An overloaded or restarting node responds through its reverse proxy, which does not
            // speak JSON-RPC.
            500.. => {
                return Err(ChainError::Unreachable {
                    node,
                    reason: format!("HTTP status {status}"),
                });
            }
            _ => {}
        }
        let mut bytes = Vec::new();
        while let Some(chunk) = response
            .chunk()
            .await
            .map_err(|e| self.unreachable_error(e))?
        {
            if bytes.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(ChainError::Answer {
                    method,
                    reason: format!("more than {MAX_RESPONSE_BYTES} bytes"),
                });
            }
            bytes.extend_from_slice(&chunk);
        }
        let malformed = |reason: String| ChainError::Answer { method, reason };
        let body_kind = match bytes.trim_ascii_start().first() {
            _ if status.is_redirection() => "a redirect, which is not followed",
            Some(b'<') => "a web page; node URLs usually end in /rpc/v0_10",
            _ => "no JSON",
        };
        let mut response: Value = serde_json::from_slice(&bytes)
            .map_err(|_| malformed(format!("HTTP status {status} and {body_kind}")))?;
        if let Some(error) = response.get("error").filter(|e| !e.is_null()) {
            return Err(parse_error(method, error));
        }
        response
            .get_mut("result")
            .map(Value::take)
            .ok_or_else(|| malformed("no result".to_owned()))
    }

    fn unreachable_error(&self, error: reqwest::Error) -> ChainError {
        ChainError::Unreachable {
            node: self.node.clone(),
            reason: format_with_causes(&error.without_url()),
        }
    }
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        host => host == Some(Host::Domain("localhost")),
    }
}

pub(crate) fn parse_result<T: DeserializeOwned>(
    method: &'static str,
    result: Value,
) -> Result<T, ChainError> {
    serde_json::from_value(result).map_err(|e| ChainError::Answer {
        method,
        reason: shorten(&e.to_string()),
    })
}

/// The JSON-RPC error codes that the client distinguishes.
pub(crate) mod code {
    pub(crate) const NO_METHOD: i64 = -32601;
    pub(crate) const CONTRACT_NOT_FOUND: i64 = 20;
    pub(crate) const BLOCK_NOT_FOUND: i64 = 24;
    pub(crate) const CLASS_NOT_FOUND: i64 = 28;
    pub(crate) const TRANSACTION_NOT_FOUND: i64 = 29;
    pub(crate) const CONTRACT_ERROR: i64 = 40;
    pub(crate) const EXECUTION_ERROR: i64 = 41;
    pub(crate) const ALREADY_DECLARED: i64 = 51;
    pub(crate) const BAD_NONCE: i64 = 52;
    pub(crate) const DUPLICATE: i64 = 59;
    const VALIDATION_FAILURE: i64 = 55;
    /// Codes for a simulated transaction that failed, either in the account or in a contract that
    /// it calls.
    pub(crate) const SIMULATION_FAILURES: [i64; 3] =
        [CONTRACT_ERROR, EXECUTION_ERROR, VALIDATION_FAILURE];
    // These are JSON-RPC's "invalid params" and "method not found", and the Starknet API's
    // transaction errors other than `DUPLICATE` (59) and "unexpected error" (63).
    /// Codes that mean that the node definitely did not accept the transaction.
    pub(crate) const REJECTIONS: [i64; 16] = [
        -32602, NO_METHOD, 51, 52, 53, 54, 55, 56, 57, 58, 60, 61, 62, 64, 65, 66,
    ];
}

fn parse_error(method: &'static str, error: &Value) -> ChainError {
    let code = error["code"].as_i64().unwrap_or_default();
    let message = error["message"].as_str().unwrap_or("no message");
    let message = match innermost_message(&error["data"]) {
        Some(data) => format!("{message}: {data}"),
        None => message.to_owned(),
    };
    let index = error["data"]["transaction_index"]
        .as_u64()
        .and_then(|i| usize::try_from(i).ok());
    ChainError::Rpc {
        method,
        code,
        message: revert_reason(&message),
        index,
    }
}

/// Returns the innermost message of the nested errors in a JSON-RPC error's `data` field.
fn innermost_message(data: &Value) -> Option<String> {
    match data {
        Value::String(text) => Some(text.clone()),
        Value::Object(fields) => {
            let inner = ["error", "execution_error", "revert_error", "reason"]
                .iter()
                .find_map(|key| fields.get(*key));
            inner
                .and_then(innermost_message)
                .or_else(|| (!fields.is_empty()).then(|| data.to_string()))
        }
        Value::Null => None,
        other => Some(other.to_string()),
    }
}

/// Formats an error with all its causes. For connection errors, only the causes are informative.
fn format_with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    if ["certificate expired", "certificate not valid yet"]
        .iter()
        .any(|phrase| text.contains(phrase))
    {
        text += "; if this machine's clock is wrong, correct it, for example with NTP";
    }
    shorten(&text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_test_support::http::{MockServer, Response};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    #[test]
    fn full_urls_are_never_shown() {
        let rpc =
            Rpc::new("https://user:pass@node.example/v3/SECRET?key=SECRET").expect("an address");
        assert_eq!(rpc.node(), "node.example");
        assert!(!format!("{rpc:?}").contains("SECRET"));
        for bad in ["SECRET", "ftp://host/SECRET", "file:///SECRET"] {
            let error = Rpc::new(bad).map(|_| ()).expect_err("no node");
            assert!(!error.to_string().contains("SECRET"), "{error}");
        }
    }

    #[test]
    fn the_innermost_nested_error_is_shown() {
        let data = json!({ "code": 41, "message": "Transaction execution error", "data": { "transaction_index": 0, "execution_error":
            { "contract_address": "0x1", "error": { "contract_address": "0x2", "error": "('not your session')" } } } });
        let error = parse_error("starknet_estimateFee", &data);
        assert!(
            error
                .to_string()
                .contains("starknet_estimateFee: not your session (code 41)"),
            "{error}"
        );
    }

    #[test]
    fn certificate_validity_errors_suggest_checking_the_clock() {
        use rustls::CertificateError::{ExpiredContext, NotValidYetContext, UnknownIssuer};
        let [time, other] =
            [5, 9].map(|s| rustls::pki_types::UnixTime::since_unix_epoch(Duration::from_secs(s)));
        let errors = [
            ExpiredContext {
                time: other,
                not_after: time,
            },
            NotValidYetContext {
                time,
                not_before: other,
            },
            UnknownIssuer,
        ];
        assert_eq!(
            errors.map(
                |e| format_with_causes(&rustls::Error::InvalidCertificate(e)).contains("clock")
            ),
            [true, true, false]
        );
    }

    /// Starts a server that answers every request with this status and body.
    fn serve(status: u16, body: &'static str) -> MockServer {
        MockServer::start(move |_| Response::new(status, body))
    }

    #[tokio::test]
    async fn slow_failures_count_towards_the_outage_timeout() {
        let attempts = Arc::new(AtomicUsize::new(0));
        let counter = attempts.clone();
        let server = MockServer::start(move |_| {
            counter.fetch_add(1, Relaxed);
            std::thread::sleep(Duration::from_millis(300));
            Response::new(503, "")
        });
        let rpc = Rpc::new(&server.url()).expect("an address");
        let read = rpc.read::<Value>("starknet_chainId", json!([]));
        let result = OUTAGE_TIMEOUT
            .scope(Duration::from_millis(1500), read)
            .await;
        assert!(
            matches!(result, Err(ChainError::Unreachable { .. })),
            "{result:?}"
        );
        // The pauses alone would reach the timeout only before the fifth attempt.
        assert_eq!(attempts.load(Relaxed), 3);
    }

    #[tokio::test]
    async fn http_413_is_reported_as_request_too_large() {
        let server = serve(413, "<html>");
        let result = Rpc::new(&server.url())
            .expect("an address")
            .request_once::<Value>("starknet_estimateFee", &json!([1]))
            .await;
        assert!(
            matches!(result, Err(ChainError::RequestTooLarge { bytes, .. }) if bytes > 20),
            "{result:?}"
        );
    }

    #[tokio::test]
    async fn a_url_of_the_wrong_service_gives_a_helpful_error() {
        let unknown = r#"{"error": {"code": -32601, "message": "Method not found"}}"#;
        for (body, hint) in [
            (unknown, "is this a Starknet node"),
            (r#"{"result": "0.8.1"}"#, "/rpc/v0_10"),
        ] {
            let server = serve(200, body);
            let error = crate::Chain::connect(&server.url(), &crate::chain::Network::LOCAL)
                .await
                .expect_err("no node")
                .to_string();
            assert!(error.contains(hint), "{error}");
        }
        for body in [unknown, "<html>"] {
            let server = serve(200, body);
            let service =
                crate::paymaster::Paymaster::with_key(&server.url(), None).expect("an address");
            let error = service
                .request_offer(crate::Felt::ONE, &[], crate::Felt::ONE, 1)
                .await
                .expect_err("no service")
                .to_string();
            assert!(
                error.contains("--paymaster") && !error.contains("/rpc"),
                "{error}"
            );
        }
    }
}
