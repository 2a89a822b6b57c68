//! Classifies failed hub requests as transient (worth retrying) or permanent (the user must act).

use super::error::FetchError;
use std::time::Duration;
use ureq::Body;
use ureq::http::{HeaderMap, Response};

/// Longest wait before a retry. If the hub demands a longer wait, the request fails and the error
/// reports the wait. The hub counts requests in windows of 300 s, to which a second is added.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(301);
/// The hub's error message for an unknown token, which it sends for public models too.
const BAD_TOKEN_MESSAGE: &str = "Invalid credentials in Authorization header";
/// The hub's error message for a model that was taken down.
const DISABLED_MESSAGE: &str = "Access to this resource is disabled";
/// Advice at the rate limit for a user who has no access token.
const SET_TOKEN_HINT: &str = "set HF_TOKEN to an access token for a higher rate limit";

/// The reason a request failed.
#[derive(Debug)]
pub(crate) enum RequestFailure {
    /// A retry may succeed.
    Transient(TransientFailure),
    /// A retry cannot succeed.
    Permanent(FetchError),
}

/// A failure that may go away on a retry.
#[derive(Debug)]
pub(crate) struct TransientFailure {
    /// Description of the failure.
    pub reason: String,
    /// Whether the server responded, as opposed to a failed connection.
    pub server_responded: bool,
    /// Delay that the server requests before a retry.
    pub retry_after: Option<Duration>,
}

impl RequestFailure {
    /// Creates a transient failure for a broken connection.
    pub(crate) fn connection(reason: impl ToString) -> Self {
        Self::Transient(TransientFailure {
            reason: reason.to_string(),
            server_responded: false,
            retry_after: None,
        })
    }
}

/// Details of a request that are needed to explain its failure.
pub(crate) struct RequestContext<'a> {
    pub endpoint: &'a str,
    pub model: &'a str,
    pub revision: &'a str,
    /// The variable or file that the access token came from, if a token is in use.
    pub token_origin: Option<&'a str>,
}

impl RequestContext<'_> {
    /// Classifies an error response from the hub itself, as opposed to its storage server.
    pub(crate) fn classify(&self, response: &Response<Body>) -> RequestFailure {
        let status = response.status();
        let header = |name: &str| {
            response
                .headers()
                .get(name)
                .and_then(|v| v.to_str().ok())
                .unwrap_or_default()
        };
        let code = header("x-error-code");
        let message = header("x-error-message");
        let token_hint = self.token_origin.is_none().then_some(SET_TOKEN_HINT);
        if let Some(failure) = transient_failure(response, token_hint) {
            return RequestFailure::Transient(failure);
        }
        let model = self.model.to_owned();
        let page = format!("{}/{}", self.endpoint, self.model);
        RequestFailure::Permanent(match (status.as_u16(), self.token_origin) {
            (401, Some(origin)) if message.starts_with(BAD_TOKEN_MESSAGE) => FetchError::Token {
                place: origin.to_owned(),
                page: format!("{}/settings/tokens", self.endpoint),
            },
            _ if message.starts_with(DISABLED_MESSAGE) => FetchError::Disabled { model },
            (status, token) if code == "GatedRepo" => FetchError::Gated {
                model,
                page,
                status,
                token: token.is_some(),
            },
            (403, Some(_)) if !message.is_empty() => FetchError::Forbidden {
                model,
                said: message.to_owned(),
            },
            (status @ 403, token) => FetchError::Gated {
                model,
                page,
                status,
                token: token.is_some(),
            },
            // The hub returns 401 both for private models and for names that do not exist.
            (401 | 404, _) => FetchError::Unknown {
                model,
                revision: self.revision.to_owned(),
            },
            _ => FetchError::Hub {
                model,
                reason: format!("HTTP {status} {code} {message}")
                    .trim_end()
                    .to_owned(),
            },
        })
    }
}

/// Returns a transient failure if the response's status is worth retrying (408, 429 or 5xx).
/// `token_hint` says how to get a higher rate limit, if the hub itself got a request without an
/// access token.
pub(crate) fn transient_failure(
    response: &Response<Body>,
    token_hint: Option<&str>,
) -> Option<TransientFailure> {
    let status = response.status();
    if !matches!(status.as_u16(), 408 | 429 | 500..) {
        return None;
    }
    let wait = retry_delay(response.headers());
    let mut reason = format!("HTTP {status}");
    if status.as_u16() == 429 {
        let wait_hint = wait.map_or_else(
            || "try again later".to_owned(),
            |wait| format!("wait {} s", wait.as_secs()),
        );
        let token_hint = token_hint.map_or_else(String::new, |hint| format!(", or {hint}"));
        reason += &format!(" ({wait_hint}{token_hint})");
    }
    Some(TransientFailure {
        reason,
        server_responded: true,
        retry_after: wait,
    })
}

/// Returns the requested delay: from `Retry-After: SECONDS`, or from
/// `RateLimit: "KIND";r=LEFT;t=SECONDS` once the quota is used up.
fn retry_delay(headers: &HeaderMap) -> Option<Duration> {
    let header = |name: &str| headers.get(name).and_then(|v| v.to_str().ok());
    let field = |text: &str, name: &str| {
        let value = text.split(';').find_map(|part| {
            part.trim()
                .strip_prefix(name)?
                .trim_start()
                .strip_prefix('=')
        });
        value.and_then(|value| value.trim().parse::<u64>().ok())
    };
    let limit = header("ratelimit")
        .filter(|text| field(text, "r") == Some(0))
        .and_then(|text| field(text, "t"));
    // Add a second, because the values are rounded.
    let seconds = limit
        .map(|t| t.saturating_add(1))
        .or_else(|| header("retry-after")?.trim().parse().ok());
    seconds.map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_advised_only_if_none_was_sent() {
        let body = Body::builder().data("");
        let response = Response::builder().status(429).body(body).unwrap();
        for lacks_token in [false, true] {
            let hint = lacks_token.then_some(SET_TOKEN_HINT);
            let reason = transient_failure(&response, hint).unwrap().reason;
            assert_eq!(reason.contains("HF_TOKEN"), lacks_token, "{reason}");
        }
    }

    #[test]
    fn retry_delay_is_read_from_headers() {
        let wait = |name: &'static str, value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            super::retry_delay(&headers).map(|wait| wait.as_secs())
        };
        assert_eq!(wait("ratelimit", r#""api";r=0;t=55"#), Some(56));
        assert_eq!(wait("ratelimit", r#""resolvers"; r = 0; t = 7"#), Some(8));
        // These headers are on every response. They only explain the failure when the quota is used
        // up.
        assert_eq!(wait("ratelimit", r#""api";r=499;t=55"#), None);
        let whole_window = wait("ratelimit", r#""api";r=0;t=300"#);
        assert!(whole_window.is_some_and(|seconds| seconds <= MAX_WAIT.as_secs()));
        assert_eq!(wait("retry-after", "3"), Some(3));
        assert_eq!(wait("retry-after", "Wed, 21 Oct 2026 07:28:00 GMT"), None);
    }
}
