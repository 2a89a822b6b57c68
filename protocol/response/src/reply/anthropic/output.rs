//! Translates a chat response, or the chunks of its stream, to a message of Anthropic's API and its
//! events. The content has any reasoning, then any text, then any calls.

use super::arguments::to_input;
use crate::reply::output::CHAT_PREFIX;
use crate::reply::tools::CallPiece;
use serde_json::{Value, json};

/// Prefix of a message's id.
pub const MESSAGE_PREFIX: &str = "msg_";
/// The signature of all reasoning: `unsigned` in base64. Clients drop reasoning that has none, and
/// any other would be the server's choice.
const SIGNATURE: &str = "dW5zaWduZWQ=";

/// The error code on which Anthropic's SDK stops sending `thread`, and repeats its request.
pub(crate) const NO_THREADS: &str = "thread_unsupported_request";

/// Builds one message.
#[derive(Default)]
pub(crate) struct MessageWriter {
    /// The message without its content; null before the first chunk.
    message: Value,
    /// The blocks so far, of which the last is open.
    blocks: Vec<Block>,
    /// The field `obelysk`.
    extension: Value,
    events: Vec<Value>,
}

struct Block {
    /// The block as it is announced.
    start: Value,
    /// The reasoning, the text or the arguments so far.
    text: String,
}

impl Block {
    fn kind(&self) -> &str {
        self.start["type"].as_str().unwrap_or_default()
    }

    fn delta(&self, text: &str) -> Value {
        match self.kind() {
            "thinking" => json!({ "type": "thinking_delta", "thinking": text }),
            "text" => json!({ "type": "text_delta", "text": text }),
            _ => json!({ "type": "input_json_delta", "partial_json": text }),
        }
    }

    fn whole(&self) -> Value {
        let mut block = self.start.clone();
        match self.kind() {
            "thinking" => {
                block["thinking"] = json!(self.text);
                block["signature"] = json!(SIGNATURE);
            }
            "text" => block["text"] = json!(self.text),
            _ => block["input"] = to_input(&self.text).into(),
        }
        block
    }
}

impl MessageWriter {
    /// Translates a chat response that is not streamed. The `input` of each call is the text of its
    /// JSON, which [`print_message`] inserts.
    pub(crate) fn response(&mut self, chat: &Value) -> Value {
        self.events(chat);
        let mut message = self.message.take();
        message["content"] = self.blocks.iter().map(Block::whole).collect();
        message["obelysk"] = self.extension.take();
        message
    }

    /// Translates the next chunk to events. The chunk with `usage` ends the message.
    pub(crate) fn events(&mut self, chunk: &Value) -> Vec<Value> {
        if let Some(extension) = chunk.get("obelysk") {
            self.extension = extension.clone();
        }
        if let Some(error) = chunk.get("error") {
            // The status of a stream has been sent, so a failure is the server's.
            let mut event = error_body(500, error);
            if let Some(extension) = chunk.get("obelysk") {
                event["obelysk"] = extension.clone();
            }
            return vec![event];
        }
        if self.message.is_null() {
            self.start(chunk);
        }
        let choice = &chunk["choices"][0];
        let message = choice.get("delta").unwrap_or(&choice["message"]);
        let thinking = json!({ "type": "thinking", "thinking": "", "signature": "" });
        self.write_text(thinking, &message["reasoning"]);
        self.write_text(text_block(), &message["content"]);
        for call in message["tool_calls"].as_array().into_iter().flatten() {
            let piece = CallPiece::of(call);
            if piece.is_first {
                self.open(
                    json!({ "type": "tool_use", "id": piece.id, "name": piece.name, "input": {} }),
                );
            }
            self.append(piece.arguments);
        }
        if let Some(finish) = choice["finish_reason"].as_str() {
            let stop = choice["stop_reason"].as_str().filter(|_| finish == "stop");
            self.message["stop_sequence"] = json!(stop);
            self.message["stop_reason"] = json!(match finish {
                "length" => "max_tokens",
                "tool_calls" => "tool_use",
                _ if stop.is_some() => "stop_sequence",
                _ => "end_turn",
            });
        }
        if chunk["usage"].is_object() {
            self.finish(&chunk["usage"]);
        }
        std::mem::take(&mut self.events)
    }

    /// Announces the message. Its `created` is an addition, since a template may print the time.
    /// The counts of tokens follow at the end, as in a chat.
    fn start(&mut self, chunk: &Value) {
        let digits = chunk["id"]
            .as_str()
            .unwrap_or_default()
            .trim_start_matches(CHAT_PREFIX);
        self.message = json!({
            "id": format!("{MESSAGE_PREFIX}{digits}"), "type": "message", "role": "assistant", "model": chunk["model"],
            "created": chunk["created"], "content": [], "stop_reason": null, "stop_sequence": null,
            "usage": usage(&json!({ "prompt_tokens": 0, "completion_tokens": 0 })),
        });
        self.events
            .push(json!({ "type": "message_start", "message": self.message }));
    }

    /// Adds any text to the open block if that began as `start`, and else to a new one.
    fn write_text(&mut self, start: Value, text: &Value) {
        let Some(text) = text.as_str().filter(|text| !text.is_empty()) else {
            return;
        };
        if self.blocks.last().is_none_or(|block| block.start != start) {
            self.open(start);
        }
        self.append(text);
    }

    /// Emits an event about the open block.
    fn emit(&mut self, stage: &str, mut event: Value) {
        event["type"] = format!("content_block_{stage}").into();
        event["index"] = self.blocks.len().saturating_sub(1).into();
        self.events.push(event);
    }

    fn open(&mut self, start: Value) {
        self.close();
        let event = json!({ "content_block": start });
        self.blocks.push(Block {
            start,
            text: String::new(),
        });
        self.emit("start", event);
    }

    fn append(&mut self, text: &str) {
        if let Some(block) = self.blocks.last_mut().filter(|_| !text.is_empty()) {
            block.text += text;
            let delta = block.delta(text);
            self.emit("delta", json!({ "delta": delta }));
        }
    }

    fn close(&mut self) {
        let Some(block) = self.blocks.last() else {
            return;
        };
        if block.kind() == "thinking" {
            let delta = json!({ "type": "signature_delta", "signature": SIGNATURE });
            self.emit("delta", json!({ "delta": delta }));
        }
        self.emit("stop", json!({}));
    }

    fn finish(&mut self, counts: &Value) {
        // Many programs read the first block without looking.
        if self.blocks.is_empty() {
            self.open(text_block());
        }
        self.close();
        let message = &mut self.message;
        message["usage"] = usage(counts);
        let delta = json!({ "stop_reason": message["stop_reason"], "stop_sequence": message["stop_sequence"] });
        self.events.extend([
            json!({ "type": "message_delta", "delta": delta, "usage": message["usage"] }),
            json!({ "type": "message_stop", "obelysk": self.extension }),
        ]);
    }
}

fn text_block() -> Value {
    json!({ "type": "text", "text": "" })
}

/// Translates a chat's `usage`. In this API, the input tokens exclude the cached ones.
fn usage(counts: &Value) -> Value {
    let cached = counts["prompt_tokens_details"]["cached_tokens"]
        .as_u64()
        .unwrap_or(0);
    let uncached = (counts["prompt_tokens"].as_u64()).map(|all| all.saturating_sub(cached));
    json!({
        "input_tokens": uncached, "output_tokens": counts["completion_tokens"],
        "cache_creation_input_tokens": 0, "cache_read_input_tokens": cached,
    })
}

/// Prints what [`MessageWriter::response`] returns, with each input as the model wrote it.
pub(crate) fn print_message(message: &Value) -> String {
    let print_block = |block: &Value| match block["input"].as_str() {
        Some(input) => print_with(block, "input", input.trim_ascii()),
        None => block.to_string(),
    };
    let blocks = message["content"].as_array().into_iter().flatten();
    let blocks: Vec<String> = blocks.map(print_block).collect();
    print_with(message, "content", &format!("[{}]", blocks.join(",")))
}

/// Prints an object whose member `name` is replaced by a text of JSON.
fn print_with(object: &Value, name: &str, json: &str) -> String {
    let members = object.as_object().into_iter().flatten();
    let print = |(key, value): (&String, &Value)| match json!(key) {
        key if key == name => format!("{key}:{json}"),
        key => format!("{key}:{value}"),
    };
    format!("{{{}}}", members.map(print).collect::<Vec<_>>().join(","))
}

/// Translates the `error` of Chat Completions, which has this HTTP status. Its `code` goes into `details`.
pub fn error_body(status: u16, error: &Value) -> Value {
    let kind = match status {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        503 => "overloaded_error",
        504 => "timeout_error",
        500.. => "api_error",
        _ => "invalid_request_error",
    };
    let details = json!({ "error_code": error["code"] });
    json!({ "type": "error", "error": { "type": kind, "message": error["message"], "details": details } })
}
