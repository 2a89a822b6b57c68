//! Encodes the files that never change while a server runs, for clients that accept gzip. A
//! registration shrinks to a hundredth, and a tokenizer or a WebAssembly module to a third.

use crate::error::ApiError;
use axum::body::{Body, Bytes};
use axum::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, HeaderValue, RANGE, VARY};
use axum::http::{HeaderMap, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::OnceCell;

/// Whether a request accepts gzip. A range counts the bytes of the file itself, so it gets those.
pub fn is_accepted(headers: &HeaderMap) -> bool {
    let values = headers.get_all(ACCEPT_ENCODING).into_iter();
    let mut codings = values.flat_map(|value| value.to_str().unwrap_or_default().split(','));
    let is_gzip = |coding: &str| {
        let (name, parameter) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = parameter.split_once('=').map(|(_, it)| it.trim().parse());
        name.trim().eq_ignore_ascii_case("gzip") && weight != Some(Ok(0.0_f32))
    };
    !headers.contains_key(RANGE) && codings.any(is_gzip)
}

/// Tells caches that a response depends on what its request accepts.
pub(crate) fn vary(mut response: Response<Body>) -> Response<Body> {
    let value = HeaderValue::from_static("accept-encoding");
    response.headers_mut().append(VARY, value);
    response
}

/// The encoded files, each of which is encoded once. Callers have a fixed set of names.
#[derive(Default)]
pub(crate) struct GzipCache(Mutex<BTreeMap<String, Arc<OnceCell<Bytes>>>>);

impl GzipCache {
    /// Creates an empty cache.
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Gives a response the encoded file with this name as its body.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(crate) async fn fill(
        &self,
        mut response: Response<Body>,
        name: String,
        read: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
    ) -> Result<Response<Body>, ApiError> {
        let cell = {
            let mut files = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            files.entry(name).or_default().clone()
        };
        let encode = move || {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
            encoder.write_all(&read()?)?;
            encoder.finish().map(Bytes::from)
        };
        let encoded = cell.get_or_try_init(|| async {
            let outcome = tokio::task::spawn_blocking(encode).await;
            let unreadable =
                |error| ApiError::internal(format!("the file cannot be read: {error}"));
            outcome.map_err(ApiError::internal)?.map_err(unreadable)
        });
        *response.body_mut() = Body::from(encoded.await?.clone());
        let gzip = HeaderValue::from_static("gzip");
        response.headers_mut().insert(CONTENT_ENCODING, gzip);
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read as _;

    #[test]
    fn only_a_request_for_a_whole_file_that_names_gzip_gets_it() {
        let mut headers = HeaderMap::new();
        assert!(!is_accepted(&headers));
        for (value, expected) in [
            ("identity", false),
            ("br, gzip;q=0", false),
            ("x-gzip2", false),
            ("br;q=1, GZIP ; q=0.5", true),
            ("gzip, deflate", true),
        ] {
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static(value));
            assert_eq!(is_accepted(&headers), expected, "{value}");
        }
        headers.insert(RANGE, HeaderValue::from_static("bytes=0-9"));
        assert!(!is_accepted(&headers));
    }

    #[tokio::test]
    async fn a_file_is_encoded_once_and_a_failure_is_not_cached() {
        let cache = GzipCache::new();
        let get = |content: io::Result<Vec<u8>>| {
            cache.fill(Response::default(), "name".to_owned(), || content)
        };
        assert!(get(Err(io::ErrorKind::NotFound.into())).await.is_err());
        for content in [vec![7; 1000], Vec::new()] {
            let body = get(Ok(content)).await.unwrap().into_body();
            let encoded = axum::body::to_bytes(body, 100).await.unwrap();
            let mut decoded = Vec::new();
            let mut decoder = flate2::read::GzDecoder::new(&encoded[..]);
            decoder.read_to_end(&mut decoded).unwrap();
            assert_eq!(decoded, [7; 1000]);
        }
    }
}
