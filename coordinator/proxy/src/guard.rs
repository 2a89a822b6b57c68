//! Refuses the requests of web pages and of strangers, which could otherwise spend the proxy's API key.

use crate::error::{ClientError, StartError};
use hyper::header::{
    AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, HOST, HeaderMap, HeaderName, ORIGIN,
};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode, Version};
use obelysk_net::address::is_loopback_host;

/// Anthropic's clients send their key in this header.
const API_KEY: HeaderName = HeaderName::from_static("x-api-key");
/// Nothing limits the rate of guesses, so the key must be long.
const MIN_KEY_BYTES: usize = 16;
/// Browsers name the relation between a page and a request's target in this header.
const FETCH_SITE: &str = "sec-fetch-site";

fn header(headers: &HeaderMap, name: HeaderName) -> &str {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}

/// Whether a message's `Content-Type` is this one, and names no charset but UTF-8.
pub(crate) fn has_content_type(headers: &HeaderMap, expected: &str) -> bool {
    let value = header(headers, CONTENT_TYPE).to_ascii_lowercase();
    let mut parts = value.split(';').map(str::trim);
    parts.next() == Some(expected)
        && (parts.filter_map(|part| part.strip_prefix("charset=")))
            .all(|charset| charset.trim_matches('"') == "utf-8")
}

/// The digest of the key that clients must send. Digests are compared in constant time.
pub struct ClientKey(blake3::Hash);

impl ClientKey {
    pub fn read(path: &std::path::Path) -> Result<Self, StartError> {
        let text = obelysk_files::read_text(path).map_err(StartError::file(path))?;
        let key = text.trim();
        if key.len() < MIN_KEY_BYTES || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(StartError::Input(format!(
                "--client-key-file must have one word of at least {MIN_KEY_BYTES} printable ASCII \
                 characters, such as the output of `openssl rand -hex 16`"
            )));
        }
        Ok(Self(blake3::hash(key.as_bytes())))
    }

    fn check(&self, headers: &HeaderMap) -> Result<(), ClientError> {
        let bearer = header(headers, AUTHORIZATION).split_once(' ');
        let bearer = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let keys = [bearer.map_or("", |(_, key)| key), header(headers, API_KEY)];
        if (keys.iter()).any(|key| blake3::hash(key.trim().as_bytes()) == self.0) {
            return Ok(());
        }
        let text = "send the key of the proxy's --client-key-file as the API key";
        Err(ClientError::new(
            StatusCode::UNAUTHORIZED,
            "invalid_api_key",
            text,
        ))
    }
}

/// Checks a request before its body is read.
pub fn check(request: &Parts, key: Option<&ClientKey>) -> Result<(), ClientError> {
    let headers = &request.headers;
    key.map_or(Ok(()), |key| key.check(headers))?;
    // A page can have its own name resolve to this machine, but it still sends that name.
    if key.is_none() && !is_loopback_host(header(headers, HOST)) {
        let text = "the proxy must be addressed as localhost, or by a loopback address";
        return Err(ClientError::new(
            StatusCode::FORBIDDEN,
            "invalid_host",
            text,
        ));
    }
    if headers.contains_key(ORIGIN) || headers.get(FETCH_SITE).is_some_and(|site| site != "none") {
        let text = "web pages cannot use the proxy";
        return Err(ClientError::new(
            StatusCode::FORBIDDEN,
            "invalid_origin",
            text,
        ));
    }
    if request.version != Version::HTTP_11 {
        let text = "use HTTP/1.1: with 1.0, a failed response looks like a finished one";
        let status = StatusCode::HTTP_VERSION_NOT_SUPPORTED;
        return Err(ClientError::new(status, "unsupported_version", text));
    }
    // A page cannot send this type without a permission that the proxy never gives.
    let is_json = has_content_type(headers, "application/json");
    if request.method == Method::POST && (!is_json || headers.contains_key(CONTENT_ENCODING)) {
        let text = "send uncompressed JSON, with the header `Content-Type: application/json`";
        let status = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        return Err(ClientError::new(status, "unsupported_media_type", text));
    }
    Ok(())
}
