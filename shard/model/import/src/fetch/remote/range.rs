//! Makes HTTP range requests for one version of a file. After a broken connection, the download
//! resumes at the byte where it stopped.

use super::RemoteError;
use crate::fetch::download::parse_content_range as content_range;
use crate::fetch::failure::{RequestFailure, TransientFailure, transient_failure};
use crate::fetch::hub::{Hub, MAX_REDIRECTS, is_below, range_header};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::Read as _;
use std::ops::Range;
use ureq::Body;
use ureq::http::{Response, Uri, header};

/// Bytes read from a connection at a time.
const BUFFER_BYTES: usize = 1 << 18;
/// Advice at the hub's rate limit for a link without a token. A node cannot know whether the user
/// has a token, and its own is not used, so the advice covers both cases.
const ANONYMOUS_LINK_HINT: &str = "register with an access token for a higher rate limit; if the \
                                   hub signs no links, that needs --share-hub-token";

/// The information needed to download one file. It may contain a signature or a token, so it is
/// never printed or stored.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    pub(super) url: String,
    /// An access token, which is sent to the URL's own host only.
    pub(super) bearer: Option<String>,
    /// The `ETag` or `Last-Modified` value that every response must have.
    pub(super) version: Option<String>,
}

/// Links by file name.
pub type Links = BTreeMap<String, Link>;

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Link")
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}

impl Link {
    pub(super) const fn public(url: String) -> Self {
        Self {
            url,
            bearer: None,
            version: None,
        }
    }
}

/// The reason a request failed.
enum AttemptFailure {
    /// Another attempt may succeed.
    Transient(TransientFailure),
    Permanent(RemoteError),
}

impl AttemptFailure {
    fn connection(reason: impl ToString) -> Self {
        Self::Transient(TransientFailure {
            reason: reason.to_string(),
            server_responded: false,
            retry_after: None,
        })
    }
}

/// The redirects that a request follows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Redirects {
    All,
    /// Only those to the link's own host.
    SameHost,
}

/// The result of requesting the first byte of a file.
pub(super) struct Probe {
    pub size: u64,
    pub version: Option<String>,
}

/// One file on a server.
pub(super) struct RemoteFile<'a> {
    /// Supplies the HTTP client and the pauses between attempts. Its own token is not used.
    pub hub: &'a Hub,
    pub name: &'a str,
    pub link: &'a Link,
}

impl RemoteFile<'_> {
    /// Returns the file's size and version, and checks that the server supports ranges.
    pub(crate) fn probe(&self) -> Result<Probe, RemoteError> {
        self.retry(|| {
            let (response, size) = self.open_range(&(0..1))?;
            Ok(Probe {
                size,
                version: version_of(&response),
            })
        })
    }

    /// Downloads a whole file of at most `limit` bytes.
    pub(crate) fn read_small(&self, limit: u64) -> Result<Vec<u8>, RemoteError> {
        self.retry(|| {
            self.get(None, Redirects::All)?
                .0
                .body_mut()
                .with_config()
                .limit(limit)
                .read_to_vec()
                .map_err(AttemptFailure::connection)
        })
    }

    /// Returns the URL to which the server redirects a request for the whole file. No range is
    /// requested, because a link that is signed for a range request may be valid for that range
    /// only. The storage server is not contacted, because it refuses to send very large files whole.
    pub(crate) fn redirect_target(&self) -> Result<String, RemoteError> {
        self.retry(|| Ok(self.get(None, Redirects::SameHost)?.1.to_string()))
    }

    /// Passes the bytes `range` of the file, which must have `size` bytes, to `sink` in order.
    pub(crate) fn read(
        &self,
        size: u64,
        mut range: Range<u64>,
        sink: &mut dyn FnMut(&[u8]) -> Result<(), RemoteError>,
    ) -> Result<(), RemoteError> {
        let mut buffer = vec![0u8; BUFFER_BYTES];
        while !range.is_empty() {
            // An attempt that receives some bytes counts as a success, so only consecutive failures
            // are limited.
            self.retry(|| {
                let part = self.hub.limit_range(&range);
                let (response, actual_size) = self.open_range(&part)?;
                if actual_size != size {
                    return Err(AttemptFailure::Permanent(self.changed_error(format!(
                        "it has {actual_size} bytes instead of {size}"
                    ))));
                }
                let start = range.start;
                let mut body = response.into_body().into_reader().take(part.end - start);
                loop {
                    match body.read(&mut buffer) {
                        Ok(0) | Err(_) if range.start > start => return Ok(()),
                        Ok(0) => {
                            return Err(AttemptFailure::connection("the connection was closed"));
                        }
                        Err(error) => return Err(AttemptFailure::connection(error)),
                        Ok(count) => {
                            sink(&buffer[..count]).map_err(AttemptFailure::Permanent)?;
                            range.start += count as u64;
                        }
                    }
                }
            })?;
        }
        Ok(())
    }

    /// Like [`Self::read`], but returns the bytes in memory.
    pub(crate) fn read_to_vec(&self, size: u64, range: Range<u64>) -> Result<Vec<u8>, RemoteError> {
        let mut bytes = Vec::new();
        self.read(size, range, &mut |part| {
            bytes.extend_from_slice(part);
            Ok(())
        })?;
        Ok(bytes)
    }

    /// Builds the error for a file that differs from its pinned version.
    pub(crate) fn changed_error(&self, evidence: String) -> RemoteError {
        RemoteError::Changed {
            file: self.name.to_owned(),
            evidence,
        }
    }

    /// Repeats `attempt` after transient failures, until the client's retry limit is reached.
    fn retry<T>(
        &self,
        mut attempt: impl FnMut() -> Result<T, AttemptFailure>,
    ) -> Result<T, RemoteError> {
        let mut failures = 0;
        loop {
            let last_failure = match attempt() {
                Ok(value) => return Ok(value),
                Err(AttemptFailure::Permanent(error)) => return Err(error),
                Err(AttemptFailure::Transient(last_failure)) => last_failure,
            };
            failures += 1;
            if !self.hub.wait_before_retry(failures, &last_failure) {
                return Err(RemoteError::Unreachable {
                    file: self.name.to_owned(),
                    reason: last_failure.reason,
                });
            }
        }
    }

    /// Requests the non-empty `range`. Returns a response that starts at its first byte, and the
    /// size of the whole file.
    fn open_range(&self, range: &Range<u64>) -> Result<(Response<Body>, u64), AttemptFailure> {
        let (response, _) = self.get(Some(range), Redirects::All)?;
        let version = version_of(&response);
        if self.link.version.is_some() && version != self.link.version {
            return Err(AttemptFailure::Permanent(
                self.changed_error("it has another ETag or date".to_owned()),
            ));
        }
        let returned_range = response
            .headers()
            .get(header::CONTENT_RANGE)
            .and_then(|value| value.to_str().ok())
            .and_then(content_range);
        match (response.status().as_u16(), returned_range) {
            (206, Some((first, Some(size)))) if first == range.start => Ok((response, size)),
            (416, _) => Err(AttemptFailure::Permanent(
                self.changed_error(format!("it ends before byte {}", range.start)),
            )),
            _ => Err(AttemptFailure::Permanent(RemoteError::NoRanges {
                file: self.name.to_owned(),
            })),
        }
    }

    /// Follows redirects, and returns the last response with its URL, or with its target if it is a
    /// redirect that is not followed.
    fn get(
        &self,
        range: Option<&Range<u64>>,
        redirects: Redirects,
    ) -> Result<(Response<Body>, Uri), AttemptFailure> {
        let unreachable_error = |reason: &str| {
            AttemptFailure::Permanent(RemoteError::Unreachable {
                file: self.name.to_owned(),
                reason: reason.to_owned(),
            })
        };
        let mut url: Uri = self
            .link
            .url
            .parse()
            .map_err(|_| unreachable_error("its URL is invalid"))?;
        let first_host = url.authority().cloned();
        for _ in 0..MAX_REDIRECTS {
            let mut request = self.hub.agent.get(&url);
            if let Some(token) = self
                .link
                .bearer
                .as_ref()
                .filter(|_| url.authority() == first_host.as_ref())
            {
                request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
            }
            if let Some(range) = range {
                request = request.header(header::RANGE, range_header(range));
            }
            let response = request.call().map_err(AttemptFailure::connection)?;
            match response.status().as_u16() {
                200 | 206 | 416 => return Ok((response, url)),
                301 | 302 | 303 | 307 | 308 => {
                    let next = self.hub.redirect_target(self.name, &url, &response);
                    url = next.map_err(|_: RequestFailure| {
                        unreachable_error("it redirects to an invalid or unencrypted URL")
                    })?;
                    if redirects == Redirects::SameHost && url.authority() != first_host.as_ref() {
                        return Ok((response, url));
                    }
                }
                status => {
                    let denied = AttemptFailure::Permanent(RemoteError::Denied {
                        file: self.name.to_owned(),
                        status,
                    });
                    let is_hub = is_below(&url.to_string(), &self.hub.endpoint);
                    let lacks_token = is_hub && self.link.bearer.is_none();
                    let token_hint = lacks_token.then_some(ANONYMOUS_LINK_HINT);
                    return Err(transient_failure(&response, token_hint)
                        .map_or(denied, AttemptFailure::Transient));
                }
            }
        }
        Err(unreachable_error("it redirects too often"))
    }
}

/// Returns the response's `ETag`, or else its `Last-Modified` date.
fn version_of(response: &Response<Body>) -> Option<String> {
    let value = response
        .headers()
        .get(header::ETAG)
        .or_else(|| response.headers().get(header::LAST_MODIFIED))?;
    value.to_str().ok().map(str::to_owned)
}

/// Returns the link to `file`, or an error if there is none.
pub(super) fn link_to<'a>(links: &'a Links, file: &str) -> Result<&'a Link, RemoteError> {
    links.get(file).ok_or_else(|| RemoteError::Link {
        file: file.to_owned(),
        reason: "the task contains no link for it".to_owned(),
    })
}
