//! Defines the relay's HTTP routes: limits, resumable uploads, listing, downloads and the page.

use crate::body::BodyReader;
use crate::error::RequestError;
use crate::marketplace;
use crate::report::{MAX_FILES, NewReport};
use crate::service::Service;
use axum::Router;
use axum::body::Body;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::map_response;
use axum::response::{Redirect, Response};
use axum::routing::{get, post};
use futures_util::{StreamExt as _, stream};
use obelysk_endpoint::web::{ApiError, HTML, SCRIPT, asset, json_response, static_response};
use serde::Deserialize;
use serde_json::json;
use std::sync::Arc;

/// Maximum size of one part, which is also the most that a client must hold in memory.
const MAX_PART_BYTES: u32 = 4 << 20;
/// Maximum size of an announcement: enough for the most files with the longest names.
const MAX_ANNOUNCEMENT_BYTES: u32 = 2 << 20;
/// A part is written to disk in pieces of about this size, as it arrives.
const WRITE_BYTES: usize = 256 << 10;

pub type Shared = State<Arc<Service>>;
type ReportPath = Result<Path<String>, PathRejection>;
type FilePath = Result<Path<(String, usize)>, PathRejection>;

pub fn router(service: Arc<Service>) -> Router {
    let page = || async { static_response(HTML, include_bytes!("../page/storage.html")) };
    let script = || async { static_response(SCRIPT, include_bytes!("../page/storage.js")) };
    Router::new()
        .route("/api/v1/pipeline/register", post(marketplace::register))
        .route("/api/v1/pipeline/upload", post(marketplace::upload))
        .route("/api/v1/relay/limits", get(limits))
        .route("/api/v1/relay/reports", get(list).post(begin))
        .route("/api/v1/relay/reports/{id}", get(show).delete(delete))
        .route("/api/v1/relay/reports/{id}/commit", post(commit))
        .route(
            "/api/v1/relay/reports/{id}/files/{index}",
            get(download).put(upload_part),
        )
        .layer(map_response(protect))
        .route("/", get(|| async { Redirect::temporary("/storage") }))
        .route("/storage", get(page))
        .route("/storage.js", get(script))
        .route("/assets/{*name}", get(asset))
        .fallback(unknown_route)
        .with_state(service)
}

/// Keeps owners' data out of shared caches, and keeps browsers from running any of it.
async fn protect(mut response: Response) -> Response {
    for (name, value) in [
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn unknown_route() -> ApiError {
    let message = "the relay has no such route: see docs/reference/relay.md";
    ApiError::new(StatusCode::NOT_FOUND, "unknown_url", message)
}

/// A path that cannot be parsed names nothing.
fn parsed<T>(path: Result<Path<T>, PathRejection>) -> Result<T, RequestError> {
    path.map(|path| path.0).map_err(|_| RequestError::NotFound)
}

async fn limits(State(service): Shared, headers: HeaderMap) -> Result<Response, ApiError> {
    let owner = service.authenticate(&headers).await?;
    let limits = service.run(move |service| {
        let storage = &service.storage;
        let remaining = storage.remaining(storage.index.usage(&owner)?);
        Ok(json!({
            "format": "obelysk.relay/1",
            "owner": owner,
            "max_report_bytes": storage.config.max_report_bytes,
            "max_files": MAX_FILES,
            "max_part_bytes": MAX_PART_BYTES,
            "remaining_bytes": remaining.bytes,
            "remaining_reports": remaining.reports,
            "forwards_to": service.forwards_to,
        }))
    });
    Ok(json_response(&limits.await?))
}

#[derive(Deserialize)]
struct ListQuery {
    before: Option<u64>,
}

async fn list(
    State(service): Shared,
    query: Result<Query<ListQuery>, QueryRejection>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let owner = service.authenticate(&headers).await?;
    let invalid = |_| RequestError::Invalid("`before` must be an earlier page's `next`".to_owned());
    let before = query.map_err(invalid)?.before.unwrap_or(u64::MAX);
    let page = service.run(move |Service { storage, .. }| {
        let page = storage.index.page(&owner, before)?;
        let reports: Vec<_> = page
            .reports
            .iter()
            .map(|report| storage.to_json(report))
            .collect();
        Ok(json!({ "reports": reports, "next": page.next }))
    });
    Ok(json_response(&page.await?))
}

async fn begin(
    State(service): Shared,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let mut body = BodyReader::new(body, MAX_ANNOUNCEMENT_BYTES);
    let result = async {
        let owner = service.authenticate(&headers).await?;
        let (announced, _permit) = body.json::<NewReport>(&service.body_budget).await?;
        service
            .run(move |Service { storage, .. }| {
                Ok(storage.to_json(&storage.begin(&owner, announced)?))
            })
            .await
    }
    .await;
    body.finish().await;
    Ok(json_response(&result?))
}

#[derive(Deserialize)]
struct PartQuery {
    offset: u64,
}

async fn upload_part(
    State(service): Shared,
    path: FilePath,
    query: Result<Query<PartQuery>, QueryRejection>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let mut body = BodyReader::new(body, MAX_PART_BYTES);
    let result = async {
        let owner = service.authenticate(&headers).await?;
        let (id, index) = parsed(path)?;
        let invalid = |_| RequestError::Invalid("give the part's position as ?offset=N".to_owned());
        let mut offset = query.map_err(invalid)?.offset;
        loop {
            let bytes = body.read(WRITE_BYTES).await?;
            let is_last = bytes.len() < WRITE_BYTES;
            let owner = owner.clone();
            let id = id.clone();
            offset = service
                .run(move |service| service.storage.append(&owner, &id, index, offset, &bytes))
                .await?;
            if is_last {
                return Ok::<_, RequestError>(offset);
            }
        }
    }
    .await;
    body.finish().await;
    Ok(json_response(&json!({ "received": result? })))
}

async fn commit(
    State(service): Shared,
    path: ReportPath,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let owner = service.authenticate(&headers).await?;
    let id = parsed(path)?;
    let report = service.run(move |service| {
        let report = service.storage.commit(&owner, &id)?;
        service.wake_forwarder();
        Ok(service.storage.to_json(&report))
    });
    Ok(json_response(&report.await?))
}

async fn show(
    State(service): Shared,
    path: ReportPath,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let owner = service.authenticate(&headers).await?;
    let id = parsed(path)?;
    let report = service.run(move |Service { storage, .. }| {
        Ok(storage.to_json(&storage.confirm(storage.report(&owner, &id)?)?))
    });
    Ok(json_response(&report.await?))
}

async fn delete(
    State(service): Shared,
    path: ReportPath,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let owner = service.authenticate(&headers).await?;
    let id = parsed(path)?;
    service
        .run(move |service| service.storage.delete(&owner, &id))
        .await?;
    Ok(json_response(&json!({ "deleted": true })))
}

async fn download(
    State(service): Shared,
    path: FilePath,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let owner = service.authenticate(&headers).await?;
    let (id, index) = parsed(path)?;
    let lookup = service.run(move |Service { storage, .. }| {
        let file = storage.report(&owner, &id)?.files.into_iter().nth(index);
        let file = file.ok_or(RequestError::NotFound)?;
        let blob = file.blob().ok_or(RequestError::NotFound)?;
        // The first read verifies the whole file, while an error can still be sent.
        if blob.length > 0 {
            storage.read_chunk(blob, 0)?;
        }
        Ok((file.name, blob))
    });
    let (name, blob) = lookup.await?;
    let chunks = stream::iter(0..blob.chunks()).then(move |chunk| {
        let service = service.clone();
        async move {
            service
                .run(move |service| service.storage.read_chunk(blob, chunk))
                .await
        }
    });
    let base_name = name.rsplit('/').next().unwrap_or_default();
    Response::builder()
        .header(CONTENT_TYPE, "application/octet-stream")
        .header(CONTENT_LENGTH, blob.length)
        .header(
            CONTENT_DISPOSITION,
            format!("attachment; filename=\"{base_name}\""),
        )
        .body(Body::from_stream(chunks))
        .map_err(ApiError::internal)
}
