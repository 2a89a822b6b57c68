//! Refuses the requests of web pages, which could otherwise spend the proxy's API key.

use crate::error::ClientError;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HOST, HeaderMap, HeaderName, ORIGIN};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode, Version};
use obelysk_net::address::is_loopback_host;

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

/// Checks a request before its body is read.
pub fn check(request: &Parts) -> Result<(), ClientError> {
    let headers = &request.headers;
    // A page can have its own name resolve to this machine, but it still sends that name.
    if !is_loopback_host(header(headers, HOST)) {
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
