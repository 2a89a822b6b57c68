//! Speaks the `/generate` route of SGLang.

use super::client::Events;
use super::completion::Progress;
use super::{Connection, UpstreamError};
use serde::Deserialize;
use serde_json::json;

/// An event of a stream.
#[derive(Deserialize)]
pub(super) struct Chunk {
    /// All generated ids so far, or with `--incremental-streaming-output` only the new ones.
    output_ids: Vec<u32>,
    meta_info: MetaInfo,
}

#[derive(Deserialize)]
struct MetaInfo {
    /// Missing if the request was aborted in the queue.
    #[serde(default)]
    prompt_tokens: usize,
    #[serde(default)]
    completion_tokens: usize,
    finish_reason: Option<FinishReason>,
}

#[derive(Deserialize)]
struct FinishReason {
    r#type: String,
    status_code: Option<u16>,
}

impl Chunk {
    /// Interprets the event, given the ids that earlier events of its stream had.
    pub(super) fn progress(mut self, earlier: &[u32]) -> Result<Progress, UpstreamError> {
        let meta = self.meta_info;
        let finish = meta.finish_reason.as_ref();
        if let Some(abort) = finish.filter(|reason| reason.r#type == "abort") {
            return Err(match abort.status_code {
                Some(status @ (429 | 503)) => UpstreamError::Busy {
                    status,
                    retry_after_s: None,
                },
                _ => UpstreamError::Interrupted("it aborted the request".to_owned()),
            });
        }
        // Only the count tells the two forms apart, because new ids may repeat the earlier ones.
        if self.output_ids.len() == meta.completion_tokens && self.output_ids.starts_with(earlier) {
            self.output_ids.drain(..earlier.len());
        }
        Ok(Progress {
            ids: self.output_ids,
            prompt_tokens: meta.prompt_tokens,
            completion_tokens: meta.completion_tokens,
            is_final: finish.is_some(),
        })
    }
}

/// Starts streaming up to `max_tokens` greedy tokens. Every parameter is given, because the server
/// may have been started with preferred ones.
pub(super) async fn stream(
    upstream: &Connection,
    ids: &[u32],
    max_tokens: usize,
    cache_salt: Option<&str>,
) -> Result<Events, UpstreamError> {
    let mut body = json!({
        "input_ids": ids,
        "stream": true,
        "sampling_params": {
            "max_new_tokens": max_tokens,
            "stop_token_ids": upstream.model.end_tokens,
            "n": 1,
            "temperature": 0.0,
            "top_p": 1.0,
            "top_k": 1,
            "min_p": 0.0,
            "repetition_penalty": 1.0,
            "presence_penalty": 0.0,
            "frequency_penalty": 0.0,
            "min_new_tokens": 0,
            "ignore_eos": false,
        },
    });
    if let Some(salt) = cache_salt {
        body["extra_key"] = json!(salt);
    }
    upstream.client.stream("/generate", &body).await
}
