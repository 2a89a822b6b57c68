//! Admits HTTP requests: checks API keys, rate limits and CORS origins. Without API keys, only
//! local clients are admitted, and foreign web pages open in a local browser are blocked.

use crate::error::ApiError;
use crate::keys::{KeyEntry, KeyFile, Quotas, hash};
use crate::service::Service;
use axum::extract::{Request, State};
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue, ORIGIN, VARY,
};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use obelysk_net::address::{is_loopback_host, parse_origin};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

/// Interval between checks of the key file, and so the longest time for which a revoked key is
/// still accepted.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The header in which Anthropic's clients send their key.
const API_KEY: &str = "x-api-key";

/// The client of a request, identified by its API key if the server has keys.
#[derive(Clone, Debug)]
pub struct Caller(Option<Arc<KeyEntry>>);

impl Caller {
    /// Returns the key id that the log and the proof index record; empty without a key.
    #[must_use]
    pub fn id(&self) -> &str {
        self.0.as_ref().map_or("", |key| &key.id)
    }

    /// Whether the client has an operator's key.
    pub(crate) fn is_operator(&self) -> bool {
        self.0.as_ref().is_some_and(|key| key.operator)
    }

    /// Whether this client may use the model.
    #[must_use]
    pub fn may_use(&self, model: &str) -> bool {
        self.0
            .as_ref()
            .is_none_or(|key| key.models.is_empty() || key.models.iter().any(|name| name == model))
    }
}

#[derive(Default)]
struct KeyCache {
    keys: BTreeMap<String, Arc<KeyEntry>>,
    /// The quotas, by key id.
    quotas: BTreeMap<String, Quotas>,
    /// Whether keys have ever been loaded. It stays set, so that deleting the key file does not
    /// disable authentication.
    auth_required: bool,
    /// Time of the last check of the key file, and the file's modification time then.
    last_check: Option<(Instant, Option<SystemTime>)>,
    /// Per key: the start of its current one-minute window, and the number of requests in that
    /// window.
    request_counts: BTreeMap<String, (Instant, u32)>,
}

impl KeyCache {
    /// Counts a request in its key's window, or refuses it.
    fn count_request(&mut self, key: &KeyEntry) -> Result<(), ApiError> {
        if key.per_minute == 0 {
            return Ok(());
        }
        let (window_start, count) = self
            .request_counts
            .entry(key.id.clone())
            .or_insert((Instant::now(), 0));
        if window_start.elapsed() >= Duration::from_secs(60) {
            *window_start = Instant::now();
            *count = 0;
        }
        if *count >= key.per_minute {
            let retry_after_s = 60u64
                .saturating_sub(window_start.elapsed().as_secs())
                .max(1) as u32;
            let text = format!(
                "Rate limit reached: this key allows {} requests a minute.",
                key.per_minute
            );
            return Err(ApiError::too_many_requests(
                "rate_limit_exceeded",
                retry_after_s,
                text,
            ));
        }
        *count += 1;
        Ok(())
    }
}

/// Authenticates requests against the key file, which is reloaded when it changes.
pub struct Authenticator {
    file: KeyFile,
    cache: Mutex<KeyCache>,
}

impl Authenticator {
    /// Creates an authenticator for this key file.
    #[must_use]
    pub fn new(file: KeyFile) -> Self {
        Self {
            file,
            cache: Mutex::default(),
        }
    }

    /// Returns the entry of an active key that is no operator's. It checks the file for changes first, so a key works as
    /// soon as it is created, and no longer once it is revoked.
    ///
    /// # Errors
    /// The key file cannot be read.
    pub fn active_key(&self, key: &str) -> Result<Option<Arc<KeyEntry>>, ApiError> {
        let cache = self.refreshed_cache(Duration::ZERO)?;
        Ok(cache
            .keys
            .get(&hash(key))
            .filter(|key| key.is_active() && !key.operator)
            .cloned())
    }

    fn cache(&self) -> MutexGuard<'_, KeyCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the next request read the key file, which this process has changed.
    pub(crate) fn expire_cache(&self) {
        self.cache().last_check = None;
    }

    fn refreshed_cache(&self, max_age: Duration) -> Result<MutexGuard<'_, KeyCache>, ApiError> {
        let mut cache = self.cache();
        if cache
            .last_check
            .is_none_or(|(checked_at, _)| checked_at.elapsed() >= max_age)
        {
            let modified = std::fs::metadata(self.file.path())
                .and_then(|metadata| metadata.modified())
                .ok();
            if cache
                .last_check
                .is_none_or(|(_, last_modified)| last_modified != modified)
            {
                // Fail closed: a damaged key file must not disable authentication.
                let unreadable_error = |error| {
                    tracing::error!(%error, "cannot read the API key file; rejecting all requests");
                    ApiError::internal("the server cannot read its keys: its log says why")
                };
                let keys = self.file.read_with_quotas().map_err(unreadable_error)?;
                cache.quotas = (keys.iter())
                    .map(|(key, quotas)| (key.id.clone(), *quotas))
                    .collect();
                cache.keys = keys
                    .into_iter()
                    .map(|(key, _)| (key.sha256.clone(), Arc::new(key)))
                    .collect();
                cache.auth_required |= !cache.keys.is_empty();
            }
            cache.last_check = Some((Instant::now(), modified));
        }
        Ok(cache)
    }

    /// Identifies the client from its API key. `rate_limited` is set for inference requests;
    /// demanding and fetching proofs does not count against the limit.
    fn authenticate(&self, headers: &HeaderMap, rate_limited: bool) -> Result<Caller, ApiError> {
        let unauthorised = |text: &str| {
            Err(ApiError::new(
                StatusCode::UNAUTHORIZED,
                "invalid_api_key",
                text,
            ))
        };
        let mut cache = self.refreshed_cache(RELOAD_INTERVAL)?;
        if !cache.auth_required {
            return Ok(Caller(None));
        }
        // Anthropic's clients may send both headers, of which only one has a key of this server.
        let api_key = headers.get(API_KEY).and_then(|key| key.to_str().ok());
        let tokens = [bearer(headers), api_key];
        if tokens == [None, None] {
            return unauthorised(
                "No key was given: send the header `Authorization: Bearer obk-…`.",
            );
        }
        let active_key = |token| cache.keys.get(&hash(token)).filter(|key| key.is_active());
        let Some(key) = tokens.into_iter().flatten().find_map(active_key).cloned() else {
            return unauthorised(
                "Incorrect API key provided: it is unknown here, revoked, or has expired.",
            );
        };
        if rate_limited {
            cache.count_request(&key)?;
        }
        Ok(Caller(Some(key)))
    }

    /// Counts a request against its key's limit, although its route is one that is free.
    pub(crate) fn count_request(&self, caller: &Caller) -> Result<(), ApiError> {
        let mut cache = self.cache();
        (caller.0.as_ref()).map_or(Ok(()), |key| cache.count_request(key))
    }

    /// Returns the quotas of a key that has just been authenticated.
    pub(crate) fn quotas(&self, key_id: &str) -> Quotas {
        self.cache().quotas.get(key_id).copied().unwrap_or_default()
    }

    /// Returns the number of keys that can ask for answers.
    pub(crate) fn buyer_count(&self) -> usize {
        let cache = self.cache();
        let keys = cache.keys.values();
        keys.filter(|key| key.is_active() && !key.operator).count()
    }

    /// Returns the name of every key, by its id.
    pub(crate) fn key_names(&self) -> BTreeMap<String, String> {
        let cache = self.cache();
        let keys = cache.keys.values();
        keys.map(|key| (key.id.clone(), key.name.clone())).collect()
    }

    /// Whether clients need an API key.
    pub(crate) fn is_auth_required(&self) -> bool {
        self.refreshed_cache(RELOAD_INTERVAL)
            .is_ok_and(|cache| cache.auth_required)
    }
}

/// Middleware that attaches the [`Caller`] to an admitted request, and responds directly to CORS
/// preflights and rejected requests.
pub async fn admit(
    State(service): State<Arc<Service>>,
    mut request: Request,
    next: Next,
) -> Response {
    let origin = request.headers().get(ORIGIN).cloned();
    let origin_allowed = origin
        .as_ref()
        .is_none_or(|origin| is_origin_allowed(&service, request.headers(), origin));
    if request.method() == Method::OPTIONS && origin_allowed {
        return with_cors_headers(StatusCode::NO_CONTENT.into_response(), origin);
    }
    let admission = if origin_allowed {
        reject_cross_site(&service, &request).and_then(|()| {
            // The answer of a demand was given, and a buyer at its limit could otherwise never check it.
            let is_demand = request.uri().path().starts_with("/v1/proofs/");
            let is_counted = request.method() == Method::POST && !is_demand;
            service
                .authenticator
                .authenticate(request.headers(), is_counted)
        })
    } else {
        let text =
            "requests from this origin are not allowed: start the server with --origin to allow it";
        Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "origin_not_allowed",
            text,
        ))
    };
    let response = match admission {
        Ok(caller) => {
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(error) => error.into_response(),
    };
    if origin_allowed {
        with_cors_headers(response, origin)
    } else {
        response
    }
}

/// Whether a browser origin is allowed: it must be this server or one of the configured origins.
fn is_origin_allowed(service: &Service, headers: &HeaderMap, origin: &HeaderValue) -> bool {
    let Ok(origin) = origin.to_str() else {
        return false;
    };
    let host_header = headers.get(HOST).and_then(|host| host.to_str().ok());
    host_header.is_some_and(|host| is_same_host(origin, host))
        || service
            .config
            .origins
            .iter()
            .any(|allowed_origin| allowed_origin.trim_end_matches('/') == origin)
}

/// Whether an origin has the host and port of a `Host` header. Its scheme may be either, because a
/// proxy in front of this server may end TLS.
fn is_same_host(origin: &str, host: &str) -> bool {
    parse_origin(origin).is_some_and(|origin| {
        parse_origin(&format!("{}://{host}", origin.scheme())) == Some(origin)
    })
}

/// Blocks DNS rebinding and cross-site form posts, which could reach a server without API keys. The
/// former has a foreign `Host` header, the latter a content type other than JSON.
fn reject_cross_site(service: &Service, request: &Request) -> Result<(), ApiError> {
    let headers = request.headers();
    if request.method() == Method::POST {
        let content_type = headers
            .get(CONTENT_TYPE)
            .and_then(|content_type| content_type.to_str().ok())
            .unwrap_or_default();
        if content_type.split(';').next().map(str::trim) != Some("application/json") {
            let text = "send the header `Content-Type: application/json`";
            return Err(ApiError::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "unsupported_media_type",
                text,
            ));
        }
    }
    let host = headers
        .get(HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    if service.authenticator.is_auth_required() || is_loopback_host(host) {
        return Ok(());
    }
    let text = "without keys this server answers at localhost and 127.0.0.1 only: make a key with \
                `obelysk key create NAME`";
    Err(ApiError::new(
        StatusCode::FORBIDDEN,
        "host_not_allowed",
        text,
    ))
}

/// Returns the bearer token from the `Authorization` header.
pub fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn with_cors_headers(mut response: Response, origin: Option<HeaderValue>) -> Response {
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(
            ACCESS_CONTROL_ALLOW_METHODS,
            HeaderValue::from_static("GET, POST, OPTIONS"),
        );
        // The headers that the clients of OpenAI and Anthropic send from a browser.
        headers.insert(
            ACCESS_CONTROL_ALLOW_HEADERS,
            HeaderValue::from_static(
                "authorization, content-type, openai-organization, openai-project, \
                 x-stainless-arch, x-stainless-lang, x-stainless-os, x-stainless-package-version, \
                 x-stainless-retry-count, x-stainless-runtime, x-stainless-runtime-version, \
                 x-stainless-timeout, x-stainless-helper-method, x-stainless-helper, \
                 x-api-key, anthropic-version, anthropic-beta, \
                 anthropic-dangerous-direct-browser-access, x-request-id",
            ),
        );
        headers.insert(
            ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static("x-obelysk-proof-id, x-request-id, request-id"),
        );
        headers.append(VARY, HeaderValue::from_static("origin"));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_matches_only_its_own_host_and_port() {
        for (origin, host, is_same) in [
            ("http://localhost:8000", "localhost:8000", true),
            ("https://api.example", "API.example:443", true),
            ("http://[::1]:8000", "[::1]:8000", true),
            ("http://localhost:8001", "localhost:8000", false),
            ("https://other.example", "api.example", false),
            ("https://api.example", "other.example@api.example", false),
            ("null", "null", false),
        ] {
            assert_eq!(is_same_host(origin, host), is_same, "{origin} at {host}");
        }
    }
}
