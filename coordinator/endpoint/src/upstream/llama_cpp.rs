//! Speaks the `/completion` route of llama.cpp's server.

use super::client::Events;
use super::completion::Progress;
use super::{Connection, UpstreamError};
use serde::Deserialize;
use serde_json::{Value, json};

/// The route that takes and returns token ids.
pub(super) const ROUTE: &str = "/completion";
/// A parser that reads nothing. llama.cpp parses every output as a chat message, and its default
/// parser fails the request if the output starts inside a character, as a continued one may.
const EMPTY_PARSER: &str = r#"{"parsers":[{"type":"epsilon"}],"rules":{},"root":0}"#;

/// An event of a stream, or a whole response.
#[derive(Deserialize)]
pub(super) struct Output {
    /// The new ids. The last event of a stream has none.
    tokens: Vec<u32>,
    tokens_evaluated: usize,
    tokens_predicted: usize,
    stop: bool,
}

impl Output {
    pub(super) fn progress(self) -> Progress {
        Progress {
            ids: self.tokens,
            prompt_tokens: self.tokens_evaluated,
            completion_tokens: self.tokens_predicted,
            is_final: self.stop,
        }
    }
}

/// Builds a request for greedy decoding. A list of samplers with only `top_k` turns off all
/// penalties and cuts that the server was started with.
pub(super) fn request(upstream: &Connection, ids: &[u32], max_tokens: usize) -> Value {
    json!({
        "model": upstream.model_name,
        "prompt": ids,
        "n_predict": max_tokens,
        "return_tokens": true,
        "cache_prompt": true,
        "samplers": ["top_k"],
        "top_k": 1,
        "temperature": 0,
        "mirostat": 0,
        "logit_bias": [],
        "ignore_eos": false,
        "grammar": "",
        "chat_parser": EMPTY_PARSER,
        "n_probs": 0,
        "stream": false,
    })
}

/// Starts streaming up to `max_tokens` tokens.
pub(super) async fn stream(
    upstream: &Connection,
    ids: &[u32],
    max_tokens: usize,
) -> Result<Events, UpstreamError> {
    let mut body = request(upstream, ids, max_tokens);
    body["stream"] = json!(true);
    upstream.client.stream(ROUTE, &body).await
}

/// Generates up to `max_tokens` tokens in one response, which unlike a stream has all their ids.
pub(super) async fn complete(
    upstream: &Connection,
    ids: &[u32],
    max_tokens: usize,
) -> Result<Progress, UpstreamError> {
    let body = request(upstream, ids, max_tokens);
    let output: Output = upstream.client.post(ROUTE, &body).await?;
    Ok(output.progress())
}
