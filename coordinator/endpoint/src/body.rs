//! Reads a request's body, within limits on its size and time.

use crate::error::ApiError;
use axum::body::{Body, Bytes};
use obelysk_net::http;
use obelysk_response::reply::MAX_BODY_BYTES;

pub(crate) async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    let body = http::read_body(body, MAX_BODY_BYTES).await;
    body.map_err(|refusal| ApiError::new(refusal.status, refusal.code, refusal.text))
}
