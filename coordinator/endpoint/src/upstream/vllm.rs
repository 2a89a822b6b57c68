//! Speaks the `/v1/completions` route of vLLM, with its extensions for token ids.

use super::client::Events;
use super::completion::Progress;
use super::{Connection, UpstreamError};
use obelysk_protocol::circuit::sampling::Noise;
use serde::Deserialize;
use serde_json::{Value, json};

const ROUTE: &str = "/v1/completions";
/// The request argument that the logits processor in `deploy/vllm` reads.
const NOISE_ARGUMENT: &str = "obelysk_noise";
/// The format of that argument.
const NOISE_FORMAT: u32 = 1;
/// The words with which that processor refuses an argument of another form.
const NOISE_REFUSAL: &str = "is not Obelysk's noise in format 1";

/// An event of a stream.
#[derive(Deserialize)]
pub(super) struct Chunk {
    choices: Vec<Choice>,
    usage: Usage,
}

#[derive(Deserialize)]
struct Choice {
    /// The new ids. Versions before 0.10.2 do not send them.
    token_ids: Vec<u32>,
    finish_reason: Option<String>,
}

#[derive(Deserialize)]
struct Usage {
    prompt_tokens: usize,
    completion_tokens: usize,
}

impl Chunk {
    pub(super) fn progress(mut self) -> Result<Progress, UpstreamError> {
        let (ids, finish_reason) = match self.choices.pop() {
            Some(choice) => (choice.token_ids, choice.finish_reason),
            None => (Vec::new(), None),
        };
        if matches!(finish_reason.as_deref(), Some("abort" | "error")) {
            return Err(UpstreamError::Interrupted(
                "it aborted the request".to_owned(),
            ));
        }
        Ok(Progress {
            ids,
            prompt_tokens: self.usage.prompt_tokens,
            completion_tokens: self.usage.completion_tokens,
            is_final: finish_reason.is_some(),
        })
    }
}

/// Builds a request for greedy decoding. vLLM takes each parameter that is left out from the
/// model's `generation_config.json`, which may have penalties.
fn request(upstream: &Connection, ids: &[u32], max_tokens: usize) -> Value {
    json!({
        "model": upstream.model_name,
        "prompt": ids,
        "max_tokens": max_tokens,
        "return_token_ids": true,
        "add_special_tokens": false,
        "stop_token_ids": upstream.model.end_tokens,
        "n": 1,
        "temperature": 0,
        "top_p": 1,
        "top_k": -1,
        "min_p": 0,
        "repetition_penalty": 1,
        "presence_penalty": 0,
        "frequency_penalty": 0,
        "min_tokens": 0,
        "watermarking": false,
    })
}

/// Starts streaming up to `max_tokens` tokens. With `noise`, the logits processor adds it, and that
/// of all later positions, before vLLM takes the largest logit.
pub(super) async fn stream(
    upstream: &Connection,
    ids: &[u32],
    max_tokens: usize,
    noise: Option<Noise>,
    cache_salt: Option<&str>,
) -> Result<Events, UpstreamError> {
    let mut body = request(upstream, ids, max_tokens);
    body["stream"] = json!(true);
    body["stream_options"] = json!({ "include_usage": true, "continuous_usage_stats": true });
    if let Some(salt) = cache_salt {
        body["cache_salt"] = json!(salt);
    }
    if let Some((noise, fraction)) = noise.zip(upstream.model.logit_fraction) {
        body["vllm_xargs"] = json!({ NOISE_ARGUMENT: noise_argument(noise, fraction) });
    }
    upstream.client.stream(ROUTE, &body).await
}

/// Writes all that determines a completion's noise, as numbers with commas between them.
pub(super) fn noise_argument(noise: Noise, fraction: u8) -> String {
    let [scale, key_low, key_high, _position, hash_low, hash_high] = noise.parameters();
    format!("{NOISE_FORMAT},{fraction},{scale},{key_low},{key_high},{hash_low},{hash_high}")
}

/// Finds out whether vLLM has loaded the logits processor. Only the processor refuses an empty
/// argument; vLLM itself ignores arguments that it does not know.
pub(super) async fn has_noise_processor(upstream: &Connection) -> Result<bool, UpstreamError> {
    let mut body = request(upstream, &[upstream.plain_token], 1);
    body["vllm_xargs"] = json!({ NOISE_ARGUMENT: "" });
    match upstream.client.post::<Value>(ROUTE, &body).await {
        Err(UpstreamError::Refused { message, .. }) if message.contains(NOISE_ARGUMENT) => {
            Ok(message.contains(NOISE_REFUSAL))
        }
        response => response.map(|_| false),
    }
}
