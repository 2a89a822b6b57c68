//! Translates a chat response, or the chunks of its stream, to a response object and its events.
//! The output is one message, followed by the answer's tool calls.

use super::input::ResponseContext;
use super::store::ResponseStore;
use crate::id::{CHAT_PREFIX, RESPONSE_PREFIX};
use serde_json::{Value, json};

/// Builds one response.
pub struct ResponseWriter {
    /// The response object so far.
    response: Value,
    /// The conversation before this response.
    items: Vec<Value>,
    store: ResponseStore,
    /// The id of the caller's API key.
    key: String,
    /// The digits that the ids of the response, its items and its proof share; empty before the
    /// first chunk.
    digits: String,
    /// The message's text, once its item has been announced.
    text: Option<String>,
    logprobs: Vec<Value>,
    /// The tool calls, in the chat format.
    calls: Vec<Value>,
    token_ids: Vec<Value>,
    is_cut_off: bool,
    events: Vec<Value>,
    event_count: u64,
}

impl ResponseWriter {
    /// Starts the response to a request of the API key with the id `key`.
    pub fn new(context: ResponseContext, store: ResponseStore, key: &str) -> Self {
        Self {
            response: context.settings,
            items: context.items,
            store,
            key: key.to_owned(),
            digits: String::new(),
            text: None,
            logprobs: Vec::new(),
            calls: Vec::new(),
            token_ids: Vec::new(),
            is_cut_off: false,
            events: Vec::new(),
            event_count: 0,
        }
    }

    /// Translates a non-streaming chat response.
    pub fn response(mut self, chat: &Value) -> Value {
        self.events(chat);
        self.response
    }

    /// Translates the next chunk to events. The chunk with `usage` ends the response.
    pub fn events(&mut self, chunk: &Value) -> Vec<Value> {
        for name in ["obelysk", "prompt_token_ids"] {
            if let Some(value) = chunk.get(name) {
                self.response[name] = value.clone();
            }
        }
        if let Some(error) = chunk.get("error") {
            self.fail(error);
            return std::mem::take(&mut self.events);
        }
        if self.digits.is_empty() {
            self.start(chunk);
        }
        let choice = &chunk["choices"][0];
        let message = choice.get("delta").unwrap_or(&choice["message"]);
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let logprobs = list(&choice["logprobs"]["content"]);
        if let Some(text) = message["content"].as_str().filter(|text| !text.is_empty()) {
            self.open_message().push_str(text);
            self.emit_for_part(
                "output_text.delta",
                json!({ "delta": text, "logprobs": logprobs }),
            );
        }
        self.logprobs.extend(logprobs);
        self.calls.extend(list(&message["tool_calls"]));
        self.token_ids.extend(list(&choice["token_ids"]));
        self.is_cut_off |= choice["finish_reason"] == "length";
        if chunk["usage"].is_object() {
            self.finish(&chunk["usage"]);
        }
        std::mem::take(&mut self.events)
    }

    fn emit(&mut self, name: &str, mut event: Value) {
        event["type"] = json!(name);
        event["sequence_number"] = json!(self.event_count);
        self.event_count += 1;
        self.events.push(event);
    }

    /// Emits an event that carries the whole response object.
    fn emit_response(&mut self, name: &str) {
        self.emit(
            &format!("response.{name}"),
            json!({ "response": self.response }),
        );
    }

    /// Emits an event about the message's only part.
    fn emit_for_part(&mut self, name: &str, event: Value) {
        let place = json!({ "item_id": self.message_id(), "output_index": 0, "content_index": 0 });
        self.emit(&format!("response.{name}"), merged(event, place));
    }

    fn emit_item(&mut self, stage: &str, index: usize, item: &Value) {
        self.emit(
            &format!("response.output_item.{stage}"),
            json!({ "output_index": index, "item": item }),
        );
    }

    fn update(&mut self, fields: Value) {
        self.response = merged(self.response.take(), fields);
    }

    fn message_id(&self) -> String {
        format!("msg_{}", self.digits)
    }

    fn message(&self, status: &str, parts: &[Value]) -> Value {
        json!({ "id": self.message_id(), "type": "message", "role": "assistant", "status": status, "content": parts })
    }

    fn start(&mut self, chunk: &Value) {
        let chat_id = chunk["id"].as_str().unwrap_or_default();
        self.digits = chat_id.trim_start_matches(CHAT_PREFIX).to_owned();
        self.update(json!({
            "id": format!("{RESPONSE_PREFIX}{}", self.digits), "object": "response", "created_at": chunk["created"],
            "model": chunk["model"], "status": "in_progress", "output": [], "error": null, "incomplete_details": null, "usage": null,
        }));
        self.emit_response("created");
        self.emit_response("in_progress");
    }

    /// Announces the message if that has not happened yet, and returns its text.
    fn open_message(&mut self) -> &mut String {
        if self.text.is_none() {
            self.emit_item("added", 0, &self.message("in_progress", &[]));
            self.emit_for_part("content_part.added", json!({ "part": text_part("", &[]) }));
        }
        self.text.get_or_insert_default()
    }

    fn close_message(&mut self, status: &str) -> Value {
        let text = self.open_message().clone();
        let part = text_part(&text, &self.logprobs);
        self.emit_for_part(
            "output_text.done",
            json!({ "text": text, "logprobs": self.logprobs }),
        );
        self.emit_for_part("content_part.done", json!({ "part": part }));
        let item = self.message(status, &[part]);
        self.emit_item("done", 0, &item);
        item
    }

    fn write_call(&mut self, index: usize, call: &Value) -> Value {
        let id = format!("fc_{}_{index}", self.digits);
        let name = &call["function"]["name"];
        let arguments = &call["function"]["arguments"];
        let item = json!({
            "id": id, "type": "function_call", "call_id": call["id"], "name": name, "arguments": "", "status": "in_progress",
        });
        self.emit_item("added", index, &item);
        self.emit(
            "response.function_call_arguments.delta",
            json!({ "item_id": id, "output_index": index, "delta": arguments }),
        );
        self.emit(
            "response.function_call_arguments.done",
            json!({ "item_id": id, "output_index": index, "name": name, "arguments": arguments }),
        );
        let item = merged(
            item,
            json!({ "arguments": arguments, "status": "completed" }),
        );
        self.emit_item("done", index, &item);
        item
    }

    fn finish(&mut self, usage: &Value) {
        let status = if self.is_cut_off {
            "incomplete"
        } else {
            "completed"
        };
        let mut output = Vec::new();
        if self.text.is_some() || self.calls.is_empty() {
            output.push(self.close_message(status));
        }
        for call in std::mem::take(&mut self.calls) {
            output.push(self.write_call(output.len(), &call));
        }
        self.update(json!({
            "status": status, "output": output,
            "incomplete_details": self.is_cut_off.then(|| json!({ "reason": "max_output_tokens" })),
            "usage": {
                "input_tokens": usage["prompt_tokens"], "output_tokens": usage["completion_tokens"], "total_tokens": usage["total_tokens"],
                "input_tokens_details": { "cached_tokens": 0, "cache_write_tokens": 0 }, "output_tokens_details": { "reasoning_tokens": 0 },
            },
        }));
        if !self.token_ids.is_empty() {
            self.response["token_ids"] = json!(self.token_ids);
        }
        if self.response["store"] == true {
            self.store_output(output);
        }
        self.emit_response(status);
    }

    fn store_output(&mut self, output: Vec<Value>) {
        let insert = |owner: &Value, items: Value| {
            self.store.insert(
                &self.key,
                owner["id"].as_str().unwrap_or_default(),
                items.to_string(),
            );
        };
        output.iter().for_each(|item| insert(item, json!([item])));
        self.items.extend(output);
        insert(&self.response, json!(self.items));
    }

    /// Ends the stream with an error. OpenAI's schema has its fields at the top of the event, but
    /// clients look for them under `error`.
    fn fail(&mut self, error: &Value) {
        self.emit("error", merged(error.clone(), json!({ "error": error })));
        self.update(json!({ "status": "failed", "error": { "code": "server_error", "message": error["message"] } }));
        self.emit_response("failed");
    }
}

fn text_part(text: &str, logprobs: &[Value]) -> Value {
    json!({ "type": "output_text", "text": text, "annotations": [], "logprobs": logprobs })
}

/// Returns an object with the fields of another added.
fn merged(mut object: Value, fields: Value) -> Value {
    if let (Some(object), Value::Object(fields)) = (object.as_object_mut(), fields) {
        object.extend(fields);
    }
    object
}
