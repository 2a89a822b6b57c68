//! Serves the web UI, whose static files are embedded in the binary. They contain no secrets and
//! need no API key, unlike the API calls that they make.

use crate::error::ApiError;
use crate::gzip::{self, GzipCache};
use axum::body::Body;
use axum::extract::Path;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, Response, StatusCode};

/// Content security policy: no external resources, and no code except our scripts and the
/// verifier's WebAssembly modules.
const POLICY: &str = "default-src 'none'; connect-src 'self'; img-src 'self'; script-src 'self' \
                      'wasm-unsafe-eval'; style-src 'self'; worker-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";

/// Content type of a page.
pub const HTML: &str = "text/html; charset=utf-8";
/// Content type of a script.
pub const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

macro_rules! file {
    ($name:literal, $kind:expr, $path:literal) => {
        ($name, $kind, include_bytes!($path).as_slice())
    };
}

const INDEX_PAGE: &[u8] = include_bytes!("../page/index.html");
const CLUSTER_PAGE: &[u8] = include_bytes!("../page/cluster.html");
/// Name, content type and bytes of each asset.
const FILES: [(&str, &str, &[u8]); 19] = [
    file!("answer.js", SCRIPT, "../page/answer.js"),
    file!("chat.js", SCRIPT, "../page/chat.js"),
    file!("cluster.css", STYLE, "../page/cluster.css"),
    file!("cluster.js", SCRIPT, "../page/cluster.js"),
    file!("dom.js", SCRIPT, "../page/dom.js"),
    file!("icon.svg", "image/svg+xml", "../page/icon.svg"),
    file!("markdown.js", SCRIPT, "../page/markdown.js"),
    file!("page.css", STYLE, "../page/page.css"),
    file!("page.js", SCRIPT, "../page/page.js"),
    file!("run.js", SCRIPT, "../page/run.js"),
    file!("server.js", SCRIPT, "../page/server.js"),
    file!("text.js", SCRIPT, "../page/text.js"),
    file!("timeline.js", SCRIPT, "../page/timeline.js"),
    file!("verdict.js", SCRIPT, "../page/verdict.js"),
    file!("verifier.js", SCRIPT, "../page/verifier.js"),
    file!("worker.js", SCRIPT, "../page/worker.js"),
    file!(
        "verify/index.js",
        SCRIPT,
        "../../../protocol/bindings/npm/index.js"
    ),
    file!(
        "verify/obelysk_text.wasm",
        "application/wasm",
        "../../../protocol/bindings/npm/obelysk_text.wasm"
    ),
    file!(
        "verify/obelysk_verify.wasm",
        "application/wasm",
        "../../../protocol/bindings/npm/obelysk_verify.wasm"
    ),
];

/// The assets, for clients that accept gzip.
static ENCODED_FILES: GzipCache = GzipCache::new();

/// Serves the main page.
pub async fn index() -> Response<Body> {
    static_response(HTML, INDEX_PAGE)
}

/// Serves the cluster dashboard.
pub async fn cluster() -> Response<Body> {
    static_response(HTML, CLUSTER_PAGE)
}

/// Serves a script, style sheet or other asset.
pub async fn asset(
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response<Body>, ApiError> {
    let file = FILES.iter().find(|(known, ..)| *known == name);
    let missing = || {
        ApiError::new(
            StatusCode::NOT_FOUND,
            "unknown_url",
            "the page has no such file",
        )
    };
    let &(_, content_type, bytes) = file.ok_or_else(missing)?;
    let response = gzip::vary(static_response(content_type, bytes));
    if !gzip::is_accepted(&headers) {
        return Ok(response);
    }
    (ENCODED_FILES.fill(response, name, || Ok(bytes.to_vec()))).await
}

/// Serves an embedded file under the content security policy.
pub fn static_response(content_type: &'static str, bytes: &'static [u8]) -> Response<Body> {
    let mut response = Response::new(Body::from(bytes));
    for (name, value) in [
        (CONTENT_TYPE, content_type),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        // The server may be restarted with another release at any time.
        (CACHE_CONTROL, "no-cache"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}
