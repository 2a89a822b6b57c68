//! A mock server with the model of `tests/golden/response-1`. `recorded` has what release 0.2.1 streamed
//! for [`crate::client::chat`], and the proof of that answer.

use obelysk_test_support::http::{MockServer, Request, Response};
use serde_json::{Value, json};
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

pub const MODEL_ID: &str = "9a05a4d683ac6a58c46de6babc9db9c2800938c44506e14af46cc13f95bd19e8";
pub const PROOF: &[u8] = include_bytes!("recorded/proof.obk");
const STREAM: &str = include_str!("recorded/stream.txt");
const RECORDED_AT: &str = "1799041488";
pub const SEED_KEY: &str = "b2418351398deb0068b23c135cc7a44d9126fffc4ac87e8f43352e1f325de536dc65cc941253b05709aeab6a0eae07e2\
                        0a0b3ec9c1827edc86dc8e6cecee07058f2db4c3a019fe3300e73ed02cc6ec02bb1f51fb565334d6ad59ed0106d35825";
pub const STREAM_HEAD: &str =
    "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-type: text/event-stream\r\n\r\n";

/// Returns the recorded stream, as if it were sent now. Its prompt has no date.
pub fn honest_stream() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    stream_at(now.as_secs())
}

pub fn stream_at(unix_s: u64) -> String {
    STREAM.replace(RECORDED_AT, &unix_s.to_string())
}

pub fn event(delta: &Value) -> String {
    let chunk = json!({ "choices": [{ "index": 0, "delta": delta }] });
    format!("data: {chunk}\n\n")
}

pub fn send_stream(connection: &mut TcpStream, stream: &str) -> io::Result<()> {
    connection.write_all(format!("{STREAM_HEAD}{stream}").as_bytes())
}

pub fn send(connection: &mut TcpStream, response: &Response) -> io::Result<()> {
    connection.write_all(&response.to_bytes())
}

pub fn is_chat(request: &Request) -> bool {
    request.target.starts_with("/v1/chat/completions")
}

pub fn is_about_proof(request: &Request) -> bool {
    request.target.starts_with("/v1/proofs/")
}

pub fn proof_response(request: &Request, proof: &[u8]) -> Response {
    if request.target.contains("/proof.obk") {
        return Response::new(200, proof);
    }
    let digest = blake3::hash(proof).to_string();
    let state = json!({ "state": "proved", "file_blake3": digest, "file_bytes": proof.len() });
    Response::new(200, state.to_string())
}

pub fn respond_honestly(request: &Request, connection: &mut TcpStream) -> io::Result<()> {
    let response = if is_chat(request) {
        return send_stream(connection, &honest_stream());
    } else if is_about_proof(request) {
        proof_response(request, PROOF)
    } else if request.target == "/v1/models" {
        let about = json!({ "model_id": MODEL_ID, "max_tokens": 100, "seed_key": SEED_KEY });
        let list = json!({ "data": [{ "id": "scripted", "obelysk": about }] });
        Response::new(200, list.to_string())
    } else {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/response-1");
        let name = request.target.rsplit('/').next().unwrap();
        Response::new(200, std::fs::read(folder.join(name))?)
    };
    send(connection, &response)
}

pub fn honest() -> MockServer {
    MockServer::start_raw(respond_honestly)
}

/// Starts a server that is honest, except in the requests that `selects`.
pub fn except(
    selects: fn(&Request) -> bool,
    respond: impl Fn(&Request, &mut TcpStream) -> io::Result<()> + Send + Sync + 'static,
) -> MockServer {
    MockServer::start_raw(move |request, connection| match selects(request) {
        true => respond(request, connection),
        false => respond_honestly(request, connection),
    })
}

/// Returns the bodies of the chat requests that a server has received.
pub fn chats(server: &MockServer) -> Vec<String> {
    let chats = server.requests().into_iter().filter(is_chat);
    chats
        .map(|it| String::from_utf8(it.body).unwrap())
        .collect()
}

/// Waits until the proxy closes a connection.
pub fn stall(connection: &mut TcpStream) -> io::Result<()> {
    io::copy(connection, &mut io::sink()).map(drop)
}
