//! Runs a relayer's HTTP server. Each connection serves one request, and the number of connections,
//! the request size and the duration are all bounded. Client addresses are neither stored nor
//! logged.

use super::admission::{Admission, AdmittedSpend};
use super::refusal::Refusal;
use super::sender::RelaySender;
use super::{RELAY_METHOD, TERMS_METHOD, parse_felt};
use crate::spend::MAX_FELTS;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Body as _, Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use obelysk_net::http::{self, BoundedListener};
use obelysk_starknet::Felt;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Maximum size of a request body: enough for the largest spend with each felt on its own line.
const MAX_BODY_BYTES: usize = 80 * MAX_FELTS + 1_024;
/// Maximum size of the request headers.
const MAX_HEAD_BYTES: usize = 16 << 10;
/// Maximum number of concurrent connections. Further connections wait in the operating system's
/// backlog.
const MAX_CONNECTIONS: usize = 128;
/// Maximum number of queued spends. Each takes one or two blocks, and wallets wait for a minute.
const MAX_QUEUED: usize = 12;
/// Timeout for reading the request headers, and again for the body. It is long enough for clients
/// that use Tor.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a whole connection. A queued spend is still relayed after its connection times out.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(120);
/// JSON-RPC error codes: two standard ones, and `REFUSED` for a spend that is not relayed.
const METHOD_NOT_FOUND: i32 = -32_601;
const INVALID_PARAMS: i32 = -32_602;
const REFUSED: i32 = 1;

/// A queued spend, with the channel that receives its transaction hash or refusal.
type QueuedSpend = (AdmittedSpend, oneshot::Sender<Result<Felt, Refusal>>);

struct RequestHandler {
    admission: Admission,
    queue: mpsc::Sender<QueuedSpend>,
}

/// Serves requests until the future is dropped.
pub async fn serve(listener: TcpListener, admission: Admission, mut relay_sender: RelaySender) {
    let (queue, mut jobs) = mpsc::channel::<QueuedSpend>(MAX_QUEUED);
    let handler = Arc::new(RequestHandler { admission, queue });
    let send_loop = async {
        while let Some((spend, reply)) = jobs.recv().await {
            let _ = reply.send(relay_sender.relay(spend).await.map(|landed| landed.hash));
        }
    };
    let accept_loop = async {
        let listener = BoundedListener::new(listener, MAX_CONNECTIONS);
        // The set owns the tasks, so that dropping the server also closes its connections.
        let mut connections = JoinSet::new();
        loop {
            let (stream, slot) = listener.accept().await;
            while connections.try_join_next().is_some() {}
            let handler = handler.clone();
            connections.spawn(async move {
                serve_connection(stream, handler).await;
                drop(slot);
            });
        }
    };
    tokio::select! { () = send_loop => {}, () = accept_loop => {} }
}

async fn serve_connection(stream: TcpStream, handler: Arc<RequestHandler>) {
    let service = hyper::service::service_fn(|request| {
        let handler = handler.clone();
        async move { Ok::<_, Infallible>(http_response(handler.handle(request).await)) }
    });
    let mut server = http::server(READ_TIMEOUT, MAX_HEAD_BYTES);
    server.keep_alive(false);
    // Connection errors affect only that client, so they are ignored.
    let _ = timeout(
        CONNECTION_TIMEOUT,
        server.serve_connection(TokioIo::new(stream), service),
    )
    .await;
}

fn http_response(result: Result<Value, StatusCode>) -> Response<Full<Bytes>> {
    let status = result.as_ref().err().copied().unwrap_or(StatusCode::OK);
    let body = result.unwrap_or_else(
        |status| json!({ "error": { "code": REFUSED, "message": status.to_string() } }),
    );
    let mut response = Response::new(Full::from(body.to_string()));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if status == StatusCode::TOO_MANY_REQUESTS {
        response
            .headers_mut()
            .insert(RETRY_AFTER, HeaderValue::from_static("5"));
    }
    response
}

impl RequestHandler {
    /// Admits and queues a spend, then waits for its transaction hash. The outer error is an HTTP
    /// failure; the inner one is a JSON-RPC refusal.
    async fn relay(&self, calldata: Vec<Felt>) -> Result<Result<Felt, Refusal>, StatusCode> {
        let spend = match self.admission.admit(calldata).await {
            Ok(spend) => spend,
            Err(reason) => return Ok(Err(reason)),
        };
        let (reply_tx, reply_rx) = oneshot::channel();
        self.queue
            .try_send((spend, reply_tx))
            .map_err(|_| StatusCode::TOO_MANY_REQUESTS)?;
        reply_rx.await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
    }

    async fn handle(&self, request: Request<Incoming>) -> Result<Value, StatusCode> {
        if request.method() != Method::POST {
            return Err(StatusCode::METHOD_NOT_ALLOWED);
        }
        if request.body().size_hint().lower() > MAX_BODY_BYTES as u64 {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }
        let body = timeout(
            READ_TIMEOUT,
            Limited::new(request.into_body(), MAX_BODY_BYTES).collect(),
        )
        .await;
        let body = body
            .map_err(|_| StatusCode::REQUEST_TIMEOUT)?
            .map_err(|_| StatusCode::PAYLOAD_TOO_LARGE)?;
        let rpc_request: Value =
            serde_json::from_slice(&body.to_bytes()).map_err(|_| StatusCode::BAD_REQUEST)?;
        let felts = rpc_request["params"]["calldata"]
            .as_array()
            .filter(|felts| felts.len() <= MAX_FELTS);
        let result = match (
            rpc_request["method"].as_str(),
            felts.and_then(|felts| felts.iter().map(parse_felt).collect()),
        ) {
            (Some(TERMS_METHOD), _) => Ok(self.admission.terms.json()),
            (Some(RELAY_METHOD), Some(calldata)) => {
                let relayed = self.relay(calldata).await?;
                relayed
                    .map(|hash| json!({ "transaction": hash }))
                    .map_err(|reason| (REFUSED, reason.to_string()))
            }
            (Some(RELAY_METHOD), None) => Err((
                INVALID_PARAMS,
                format!("calldata is a list of at most {MAX_FELTS} felts like 0x2a"),
            )),
            _ => Err((
                METHOD_NOT_FOUND,
                format!(
                    "unknown method: a relayer supports only {TERMS_METHOD} and {RELAY_METHOD}"
                ),
            )),
        };
        Ok(match result {
            Ok(result) => json!({ "jsonrpc": "2.0", "id": rpc_request["id"], "result": result }),
            Err((code, message)) => {
                json!({ "jsonrpc": "2.0", "id": rpc_request["id"], "error": { "code": code, "message": message } })
            }
        })
    }
}
