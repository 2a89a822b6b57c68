//! Defines the proxy's HTTP routes.

use crate::delivery::{self, STORE_KEY};
use crate::error::{ClientError, json_response};
use crate::guard;
use crate::prepare::Prepared;
use crate::proxy::Proxy;
use crate::turn::Turn;
use axum::body::{Body, Bytes};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode};
use obelysk_net::http::read_body;
use obelysk_response::reply::{Api, ApiWriter, Kind, MAX_BODY_BYTES, translate};
use obelysk_response::verify::printable;
use serde_json::{Value, json};
use std::sync::Arc;

const COUNT_TOKENS: &str = "/v1/messages/count_tokens";
const HEALTH: &str = "/health";
const SAMPLE: &str = "/v1/sample";

/// Responds to any request.
pub async fn respond(proxy: Arc<Proxy>, request: Request<Incoming>) -> Response<Body> {
    // A probe has no key, and names the proxy by any address.
    if request.uri().path() == HEALTH && [Method::GET, Method::HEAD].contains(request.method()) {
        return health(&proxy);
    }
    let api = Api::of_route(request.uri().path());
    let response = route(proxy, api, request).await;
    response.unwrap_or_else(|error| error.response(api.unwrap_or(Api::Chat)))
}

fn health(proxy: &Proxy) -> Response<Body> {
    let (status, code) = match proxy.check_ready() {
        Ok(()) => (StatusCode::OK, "ok".to_owned()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.code),
    };
    let mut response = json_response(json!({ "status": code }).to_string());
    *response.status_mut() = status;
    response
}

async fn route(
    proxy: Arc<Proxy>,
    api: Option<Api>,
    request: Request<Incoming>,
) -> Result<Response<Body>, ClientError> {
    let (head, body) = request.into_parts();
    guard::check(&head, proxy.client_key.as_ref())?;
    let body = (read_body(body, MAX_BODY_BYTES).await)
        .map_err(|refusal| ClientError::new(refusal.status, refusal.code, refusal.text));
    let not_found = |text| Err(ClientError::new(StatusCode::NOT_FOUND, "unknown_url", text));
    let json = |value: Value| Ok(json_response(value.to_string()));
    if head.method == Method::GET && head.uri.path() == SAMPLE {
        return match &proxy.sample {
            Some(sample) => json(sample.report()),
            None => not_found("the proxy proves every turn, because it has no --sample"),
        };
    }
    proxy.check_not_rejected()?;
    match (head.method, head.uri.path(), api) {
        (Method::GET, "/v1/models", _) => {
            json(json!({ "object": "list", "data": [model_json(&proxy)], "has_more": false }))
        }
        // Every name stands for the one model.
        (Method::GET, path, _) if path.starts_with("/v1/models/") => json(model_json(&proxy)),
        (_, _, Some(api)) if api.kind() == Kind::Embedding => not_found(
            "the proxy serves one decoder: send this request to the server, and verify its \
             response with a package",
        ),
        (Method::POST, COUNT_TOKENS, Some(api)) => {
            let (prepared, _) = prepare(&proxy, api, body?).await?;
            json(json!({ "input_tokens": prepared.prompt_tokens() }))
        }
        (Method::POST, _, Some(api)) => answer(proxy, api, body?).await,
        _ => not_found(
            "unknown route or method: the base URL ends with /v1 for OpenAI's clients, and without \
             it for Anthropic's",
        ),
    }
}

fn model_json(proxy: &Proxy) -> Value {
    let name = &proxy.args.model;
    json!({
        "id": name, "object": "model", "created": 0, "owned_by": "obelysk",
        "type": "model", "display_name": name, "created_at": "1970-01-01T00:00:00Z",
        "max_model_len": proxy.model.context_tokens(),
        "obelysk": { "model_id": hex::encode(proxy.model.id) },
    })
}

/// Translates and prepares a request, on a thread that may block.
async fn prepare(
    proxy: &Arc<Proxy>,
    api: Api,
    body: Bytes,
) -> Result<(Prepared, ApiWriter), ClientError> {
    let proxy = proxy.clone();
    let prepare = move || {
        let lookup = |id: &str| proxy.responses.get(STORE_KEY, id);
        let (body, translation) = translate(api, &body, &lookup)?;
        for name in translation.left_out() {
            proxy.notice_removal(name);
        }
        let prepared = proxy.prepare(api.kind(), &translation.without_left_out(&body))?;
        Ok((prepared, translation.writer()))
    };
    let outcome = tokio::task::spawn_blocking(prepare).await;
    outcome.map_err(ClientError::internal)?
}

async fn answer(proxy: Arc<Proxy>, api: Api, body: Bytes) -> Result<Response<Body>, ClientError> {
    proxy.check_ready()?;
    let slot = proxy.slots.clone().try_acquire_owned().map_err(|_| {
        let text = "the proxy has too many requests in progress: retry in a moment";
        ClientError::new(StatusCode::TOO_MANY_REQUESTS, "proxy_busy", text).retryable()
    })?;
    let number = proxy.next_number();
    let (prepared, writer) = prepare(&proxy, api, body).await.inspect_err(|error| {
        // The message can quote the request.
        proxy.progress(number, &format!("refused: {}", printable(&error.message)));
    })?;
    let turn = Turn {
        proxy,
        number,
        prepared: Arc::new(prepared),
        _slot: slot,
    };
    delivery::respond(turn, api, writer).await
}
