//! An HTTP client for the Hugging Face hub: lists the files of a repository and downloads them from
//! any byte offset.
//!
//! This module follows redirects itself, because the access token must not be sent to other hosts
//! and only the first response carries the published digest.

use super::client::client_config;
use super::environment::HubEnvironment;
use super::error::FetchError;
use super::failure::{
    MAX_WAIT, RequestContext, RequestFailure, TransientFailure, transient_failure,
};
use super::hub_cache::{is_commit, is_sha256};
use crate::detect_wrong_format;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::mpsc::Sender;
use std::time::Duration;
use ureq::http::{Response, Uri, header};
use ureq::{Agent, Body};

/// Maximum size of a file list. Repositories with 10,000 files stay below 4 MiB.
const MAX_LIST_BYTES: u64 = 32 << 20;
/// Maximum number of pages of the `tree` listing. Each page has a few hundred files.
const MAX_PAGES: usize = 100;
/// Maximum number of consecutive requests without progress before an error is returned. The pauses
/// between them are 1, 2, 4 and 8 s.
pub(crate) const MAX_ATTEMPTS: u32 = 5;
/// Maximum number of redirects: first to a renamed repository, then to the storage server.
pub const MAX_REDIRECTS: usize = 6;
/// Connection timeout. It is short because another source may be tried after this one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for each response and each read, unless the environment overrides it.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a byte range. The hub's storage refuses to send more than 50 GB in one response.
/// Usual weights files fit in one range, so they count once against the rate limit, and a signed
/// link cannot expire halfway through them.
const MAX_RANGE_BYTES: u64 = 10 << 30;

/// A client for a Hugging Face hub.
#[derive(Clone, Debug)]
pub struct Hub {
    pub(super) endpoint: String,
    token: Option<Token>,
    /// Name of the variable that enables offline mode, if one does.
    offline: Option<&'static str>,
    pub(super) cache: Option<PathBuf>,
    first_retry_pause: Duration,
    pub(super) max_range_bytes: u64,
    /// Receives each wait that the hub demands.
    wait_notices: Option<Sender<Duration>>,
    pub(super) agent: Agent,
}

/// An access token. Only its origin (a variable or file) is ever printed, never the secret.
#[derive(Clone)]
struct Token {
    secret: String,
    origin: String,
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Token(.. of {})", self.origin)
    }
}

/// Files of a repository at a commit.
#[derive(Clone, Debug)]
pub struct Listing {
    /// Commit id.
    pub commit: String,
    /// Files by name.
    pub files: BTreeMap<String, FileMetadata>,
}

/// Metadata that the hub publishes for a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileMetadata {
    /// Size in bytes.
    pub size: Option<u64>,
    /// SHA-256, which the hub states for large files.
    pub sha256: Option<String>,
}

/// The hub's description of a repository: its commit (`sha`) and its files (`siblings`).
#[derive(Deserialize)]
struct ModelInfo {
    sha: String,
    siblings: Vec<Sibling>,
}

/// A file in a [`ModelInfo`]. `rfilename` is its path in the repository.
#[derive(Deserialize)]
struct Sibling {
    rfilename: String,
    size: Option<u64>,
    lfs: Option<Lfs>,
}

/// Digest and size of a file that is stored with Git LFS.
#[derive(Deserialize)]
struct Lfs {
    #[serde(alias = "oid")]
    sha256: Option<String>,
    size: Option<u64>,
}

/// An entry of the `tree` listing, which includes sizes.
#[derive(Deserialize)]
struct TreeEntry {
    path: String,
    size: Option<u64>,
    lfs: Option<Lfs>,
}

impl FileMetadata {
    fn new(size: Option<u64>, lfs: Option<Lfs>) -> Self {
        let (sha256, lfs_size) = lfs.map_or((None, None), |lfs| (lfs.sha256, lfs.size));
        Self {
            size: lfs_size.or(size),
            sha256: sha256
                .map(|s| s.to_ascii_lowercase())
                .filter(|s| is_sha256(s)),
        }
    }
}

impl Hub {
    /// Creates a client from the Hugging Face environment variables: endpoint, access token, cache
    /// folder and offline mode.
    #[must_use]
    pub fn from_env() -> Self {
        let environment = HubEnvironment::read(&|name| std::env::var(name).ok());
        let token = environment
            .token
            .map(|(secret, origin)| Token { secret, origin });
        Self::build(
            &environment.endpoint,
            environment.cache,
            environment.timeout.unwrap_or(READ_TIMEOUT),
        )
        .with_access(token, environment.offline)
    }

    /// Creates a client for the hub at `endpoint`, with an optional access token. Files already in
    /// `cache` are reused.
    #[must_use]
    pub fn new(endpoint: &str, token: Option<String>, cache: Option<PathBuf>) -> Self {
        let token = token.map(|secret| Token {
            secret,
            origin: "HF_TOKEN".to_owned(),
        });
        Self::build(endpoint, cache, READ_TIMEOUT).with_access(token, None)
    }

    fn with_access(self, token: Option<Token>, offline: Option<&'static str>) -> Self {
        Self {
            token,
            offline,
            ..self
        }
    }

    fn build(endpoint: &str, cache: Option<PathBuf>, timeout: Duration) -> Self {
        let config = client_config()
            .http_status_as_error(false)
            .max_redirects(0)
            .user_agent(concat!("obelysk/", env!("CARGO_PKG_VERSION")))
            // Compressed responses would not match the sizes and byte ranges.
            .accept_encoding("identity")
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_recv_response(Some(timeout))
            .timeout_per_read(Some(timeout))
            .build();
        Self {
            endpoint: endpoint.trim_end_matches('/').to_owned(),
            token: None,
            offline: None,
            cache,
            first_retry_pause: Duration::from_secs(1),
            max_range_bytes: MAX_RANGE_BYTES,
            wait_notices: None,
            agent: config.new_agent(),
        }
    }

    /// Sets the pause before the first retry of a request. The pause doubles for each further
    /// retry.
    #[must_use]
    pub fn with_pause(self, pause: Duration) -> Self {
        Self {
            first_retry_pause: pause,
            ..self
        }
    }

    /// Sets the maximum number of bytes that one request asks for. The default is 10 GiB, and 0
    /// counts as 1.
    #[must_use]
    pub fn with_max_range_bytes(self, bytes: u64) -> Self {
        Self {
            max_range_bytes: bytes.max(1),
            ..self
        }
    }

    /// Returns the first part of `range` that fits in one request.
    pub(super) fn limit_range(&self, range: &Range<u64>) -> Range<u64> {
        let limit = range.start.saturating_add(self.max_range_bytes);
        range.start..range.end.min(limit)
    }

    /// Announces on `notices` each wait that the hub demands, which can last minutes.
    #[must_use]
    pub fn with_wait_notices(self, notices: Sender<Duration>) -> Self {
        Self {
            wait_notices: Some(notices),
            ..self
        }
    }

    /// Waits before a retry, after `failures` consecutive requests made no progress. Returns false
    /// if the request should not be retried.
    pub(super) fn wait_before_retry(&self, failures: u32, last_failure: &TransientFailure) -> bool {
        let should_retry =
            failures < MAX_ATTEMPTS && last_failure.retry_after.is_none_or(|wait| wait <= MAX_WAIT);
        if should_retry && failures > 0 {
            if let (Some(notices), Some(wait)) = (&self.wait_notices, last_failure.retry_after) {
                // The retry does not depend on anybody listening.
                let _ = notices.send(wait);
            }
            std::thread::sleep(
                last_failure
                    .retry_after
                    .unwrap_or_default()
                    .max(self.first_retry_pause * (1 << (failures - 1))),
            );
        }
        should_retry
    }

    /// Returns whether anyone can download a repository, with neither a token nor its owner's consent.
    /// A hub that does not answer at the first attempt has not confirmed that.
    #[must_use]
    pub fn is_public(mut self, model: &str, revision: Option<&str>) -> bool {
        self.token = None;
        let revision = revision.unwrap_or("main");
        let name = revision.replace('/', "%2F");
        let url = format!("{}/api/models/{model}/revision/{name}", self.endpoint);
        let info = self.get_json::<serde_json::Value>(model, revision, &url);
        let is_restricted = |flag: &serde_json::Value| !flag.is_null() && *flag != false;
        info.is_ok_and(|(info, _)| {
            info["sha"].is_string()
                && !is_restricted(&info["private"])
                && !is_restricted(&info["gated"])
        })
    }

    /// Lists the files of a repository at a branch, tag or commit.
    pub(super) fn list(&self, model: &str, revision: &str) -> Result<Listing, FetchError> {
        let mut failures = 0;
        loop {
            let last_failure = match self.try_list(model, revision) {
                Ok(listing) => return Ok(listing),
                Err(RequestFailure::Permanent(error)) => return Err(error),
                // Do not retry without a connection: the caller can fall back to the cache or to
                // another source.
                Err(RequestFailure::Transient(TransientFailure {
                    reason,
                    server_responded: false,
                    ..
                })) => {
                    return Err(FetchError::Network {
                        endpoint: self.endpoint.clone(),
                        reason,
                    });
                }
                Err(RequestFailure::Transient(last_failure)) => last_failure,
            };
            failures += 1;
            if !self.wait_before_retry(failures, &last_failure) {
                let file = format!("the file list of {model}");
                return Err(FetchError::Interrupted {
                    file,
                    done: 0,
                    total: None,
                    reason: last_failure.reason,
                });
            }
        }
    }

    fn try_list(&self, model: &str, revision: &str) -> Result<Listing, RequestFailure> {
        let base = format!("{}/api/models/{model}", self.endpoint);
        let name = revision.replace('/', "%2F");
        let (info, _): (ModelInfo, _) = self.get_json(
            model,
            revision,
            &format!("{base}/revision/{name}?blobs=true"),
        )?;
        if !is_commit(&info.sha) {
            return Err(self.invalid_response(model, format!("`{}` is not a commit", info.sha)));
        }
        let files: BTreeMap<_, _> = info
            .siblings
            .into_iter()
            .map(|s| (s.rfilename, FileMetadata::new(s.size, s.lfs)))
            .collect();
        let mut listing = Listing {
            commit: info.sha,
            files,
        };
        // Mirrors and older hubs omit sizes from this list, but include them in the `tree` listing.
        if listing.files.values().all(|file| file.size.is_none()) {
            self.add_sizes(model, &base, &mut listing)?;
        }
        Ok(listing)
    }

    /// Adds sizes and digests from the hub's `tree` listing. It is not an error if that listing is
    /// unavailable.
    fn add_sizes(
        &self,
        model: &str,
        base: &str,
        listing: &mut Listing,
    ) -> Result<(), RequestFailure> {
        let mut url = format!("{base}/tree/{}?recursive=true&expand=false", listing.commit);
        for _ in 0..MAX_PAGES {
            let (page, next): (Vec<TreeEntry>, _) =
                match self.get_json(model, &listing.commit, &url) {
                    Err(RequestFailure::Permanent(_)) => return Ok(()),
                    answer => answer?,
                };
            for entry in page {
                if let Some(file) = listing.files.get_mut(&entry.path) {
                    *file = FileMetadata::new(entry.size, entry.lfs);
                }
            }
            match next.filter(|next| is_below(next, &self.endpoint)) {
                Some(next) => url = next,
                None => return Ok(()),
            }
        }
        Ok(())
    }

    /// Requests a JSON document and returns it with the URL of its next page, if any.
    fn get_json<T: DeserializeOwned>(
        &self,
        model: &str,
        revision: &str,
        url: &str,
    ) -> Result<(T, Option<String>), RequestFailure> {
        let (mut response, _) = self.get(model, revision, url, None)?;
        let next = response
            .headers()
            .get(header::LINK)
            .and_then(|v| v.to_str().ok())
            .and_then(next_page_url);
        let body = response
            .body_mut()
            .with_config()
            .limit(MAX_LIST_BYTES)
            .read_to_vec()
            .map_err(RequestFailure::connection)?;
        let parsed = serde_json::from_slice(&body).map_err(|e| match detect_wrong_format(&body) {
            Some(found) => self.invalid_response(model, format!("its file list is {found}")),
            None => self.invalid_response(model, format!("its file list cannot be parsed: {e}")),
        });
        Ok((parsed?, next))
    }

    /// Requests a non-empty `range` of a file, or else all of it. Also returns the file's SHA-256
    /// if the response states one.
    pub(super) fn open(
        &self,
        model: &str,
        commit: &str,
        file: &str,
        range: Option<&Range<u64>>,
    ) -> Result<(Response<Body>, Option<String>), RequestFailure> {
        self.get(model, commit, &self.file_url(model, commit, file), range)
    }

    /// Returns the URL of a file at a commit.
    pub(super) fn file_url(&self, model: &str, commit: &str, file: &str) -> String {
        format!("{}/{model}/resolve/{commit}/{file}", self.endpoint)
    }

    /// Returns the access token, if one is set.
    pub(super) fn token(&self) -> Option<&str> {
        self.token.as_ref().map(|token| token.secret.as_str())
    }

    /// Sends a GET request and follows redirects. Also returns the SHA-256 if the hub's own
    /// response states one.
    fn get(
        &self,
        model: &str,
        revision: &str,
        url: &str,
        range: Option<&Range<u64>>,
    ) -> Result<(Response<Body>, Option<String>), RequestFailure> {
        if let Some(variable) = self.offline {
            let reason = format!(
                "{variable} disables network access (unset it), and the local hub cache has no \
                 complete copy of {model}"
            );
            return Err(RequestFailure::Permanent(FetchError::Network {
                endpoint: self.endpoint.clone(),
                reason,
            }));
        }
        let mut url: Uri = url
            .parse()
            .map_err(|e| self.invalid_response(model, format!("{url}: {e}")))?;
        let hub_host = url.authority().cloned();
        let mut sha256 = None;
        for _ in 0..MAX_REDIRECTS {
            let is_hub_host = url.authority() == hub_host.as_ref();
            let mut request = self.agent.get(&url);
            if let Some(token) = self.token.as_ref().filter(|_| is_hub_host) {
                request = request.header(header::AUTHORIZATION, format!("Bearer {}", token.secret));
            }
            if let Some(range) = range {
                request = request.header(header::RANGE, range_header(range));
            }
            let response = request.call().map_err(RequestFailure::connection)?;
            if is_hub_host && sha256.is_none() {
                sha256 = sha256_from_etag(&response);
            }
            match (response.status().as_u16(), is_hub_host) {
                (200 | 206 | 416, _) => return Ok((response, sha256)),
                (301 | 302 | 303 | 307 | 308, _) => {
                    url = self.redirect_target(model, &url, &response)?
                }
                (_, true) => return Err(self.request_context(model, revision).classify(&response)),
                // Signed storage URLs expire. A retry gets a new one from the hub.
                (status, false) => {
                    let expired = || {
                        RequestFailure::connection(format!(
                            "the storage server returned HTTP {status}"
                        ))
                    };
                    return Err(transient_failure(&response, None)
                        .map_or_else(expired, RequestFailure::Transient));
                }
            }
        }
        Err(self.invalid_response(model, format!("more than {MAX_REDIRECTS} redirects")))
    }

    fn request_context<'a>(&'a self, model: &'a str, revision: &'a str) -> RequestContext<'a> {
        RequestContext {
            endpoint: &self.endpoint,
            model,
            revision,
            token_origin: self.token.as_ref().map(|token| token.origin.as_str()),
        }
    }

    /// Returns the URL that a redirect response points to. Fails if it is invalid or downgrades
    /// HTTPS to HTTP.
    pub(super) fn redirect_target(
        &self,
        model: &str,
        from: &Uri,
        response: &Response<Body>,
    ) -> Result<Uri, RequestFailure> {
        let location = response
            .headers()
            .get(header::LOCATION)
            .and_then(|v| v.to_str().ok())
            .unwrap_or_default();
        let next = match (from.scheme_str(), from.authority()) {
            (Some(scheme), Some(authority))
                if location.starts_with('/') && !location.starts_with("//") =>
            {
                format!("{scheme}://{authority}{location}")
            }
            _ => location.to_owned(),
        };
        let parsed: Option<Uri> = next
            .parse()
            .ok()
            .filter(|uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https")));
        match parsed {
            // Never follow a redirect from HTTPS to plain HTTP.
            Some(uri) if from.scheme_str() == Some("http") || uri.scheme_str() == Some("https") => {
                Ok(uri)
            }
            _ => Err(self.invalid_response(
                model,
                format!("invalid or insecure redirect to `{location}`"),
            )),
        }
    }

    fn invalid_response(&self, model: &str, reason: String) -> RequestFailure {
        RequestFailure::Permanent(FetchError::Hub {
            model: model.to_owned(),
            reason,
        })
    }
}

/// Returns the `Range` header for a non-empty range.
pub(super) fn range_header(range: &Range<u64>) -> String {
    format!("bytes={}-{}", range.start, range.end - 1)
}

/// Returns whether a URL is a path below `endpoint`, and so may be requested with its token. A
/// plain prefix match could accept another host or port.
pub(super) fn is_below(url: &str, endpoint: &str) -> bool {
    url.strip_prefix(endpoint)
        .is_some_and(|path| path.starts_with('/'))
}

/// Returns the URL marked `rel="next"` in a `Link` header.
fn next_page_url(links: &str) -> Option<String> {
    let next = links
        .split(',')
        .find(|link| link.contains(r#"rel="next""#))?;
    Some(next.split_once('<')?.1.split_once('>')?.0.to_owned())
}

/// Returns the SHA-256 in a response's `X-Linked-ETag` header, or else in its `ETag` header.
fn sha256_from_etag(response: &Response<Body>) -> Option<String> {
    let tag = |name: &str| response.headers().get(name).and_then(|v| v.to_str().ok());
    let tag = tag("x-linked-etag").or_else(|| tag("etag"))?;
    let tag = tag
        .trim_start_matches("W/")
        .trim_matches('"')
        .to_ascii_lowercase();
    is_sha256(&tag).then_some(tag)
}

/// Returns whether `name` is a revision name that is safe to use in a URL.
pub(super) fn is_revision(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    !name.is_empty()
        && !name.contains("..")
        && !name.starts_with(['-', '.', '/'])
        && name.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::is_below;

    #[test]
    fn a_next_page_on_another_host_or_port_is_not_below_the_endpoint() {
        assert!(is_below(
            "https://hub.test/api/models?cursor=2",
            "https://hub.test"
        ));
        for url in [
            "https://hub.test.other.test/api",
            "https://hub.test:8443/api",
            "https://hub.test@other.test/",
            "http://hub.test/",
        ] {
            assert!(!is_below(url, "https://hub.test"), "{url}");
        }
    }
}
