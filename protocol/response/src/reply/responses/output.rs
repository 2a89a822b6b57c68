//! Translates a chat response, or the chunks of its stream, to a response object and its events.
//! The output has any reasoning, then a message, then any tool calls.

use super::input::ResponseContext;
use super::tools::{ToolNames, custom_input};
use crate::reply::output::{CHAT_PREFIX, RESPONSE_PREFIX};
use crate::reply::tools::CallPiece;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Builds one response.
pub struct ResponseWriter {
    /// The response object so far.
    response: Value,
    /// The conversation before this response.
    items: Vec<Value>,
    /// The finished items of this response.
    output: Vec<Value>,
    stored_items: BTreeMap<String, String>,
    /// The digits that the ids of the response, its items and its proof share; empty before the
    /// first chunk.
    digits: String,
    /// The reasoning, while its item is open.
    reasoning: Option<String>,
    /// The message's text, once its item has been announced.
    text: Option<String>,
    logprobs: Vec<Value>,
    names: ToolNames,
    /// The calls that arrived whole, in the chat format. They wait for the end, because content may
    /// follow them.
    whole_calls: Vec<Value>,
    /// The call whose item is open.
    call: Option<OpenCall>,
    token_ids: Vec<Value>,
    is_cut_off: bool,
    events: Vec<Value>,
    event_count: u64,
}

struct OpenCall {
    /// Its item, without the arguments and the status.
    item: Value,
    arguments: String,
}

impl OpenCall {
    fn is_custom(&self) -> bool {
        self.item["type"] == "custom_tool_call"
    }

    /// Returns its item. That of a custom tool also has the arguments from which its input comes,
    /// because a receipt signs those.
    fn item(&self, status: &str) -> Value {
        let mut fields = json!({ "arguments": self.arguments, "status": status });
        if self.is_custom() {
            fields["input"] = custom_input(&self.arguments).into();
        }
        merged(self.item.clone(), fields)
    }
}

impl ResponseWriter {
    /// Starts a response.
    pub fn new(context: ResponseContext) -> Self {
        let names = ToolNames::of(&context.settings["tools"]);
        Self::with_names(context, names)
    }

    pub(crate) fn with_names(context: ResponseContext, names: ToolNames) -> Self {
        Self {
            response: context.settings,
            items: context.items,
            output: Vec::new(),
            stored_items: BTreeMap::new(),
            reasoning: None,
            digits: String::new(),
            text: None,
            logprobs: Vec::new(),
            names,
            whole_calls: Vec::new(),
            call: None,
            token_ids: Vec::new(),
            is_cut_off: false,
            events: Vec::new(),
            event_count: 0,
        }
    }

    /// Translates a non-streaming chat response.
    pub fn response(&mut self, chat: &Value) -> Value {
        self.events(chat);
        self.response.take()
    }

    /// Returns the JSON lists of items to which later requests may refer, by their ids. There are
    /// none before the response is complete.
    pub fn take_stored_items(&mut self) -> BTreeMap<String, String> {
        std::mem::take(&mut self.stored_items)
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
        if let Some(text) = message["reasoning"].as_str() {
            self.write_reasoning(text);
        }
        if let Some(text) = message["content"].as_str().filter(|text| !text.is_empty()) {
            self.open_message().push_str(text);
            self.emit_for_part(
                "output_text.delta",
                json!({ "delta": text, "logprobs": logprobs }),
            );
        }
        self.logprobs.extend(logprobs);
        for call in list(&message["tool_calls"]) {
            let piece = CallPiece::of(&call);
            let is_whole = piece.is_first && !piece.arguments.is_empty();
            if is_whole || choice.get("delta").is_none() {
                self.whole_calls.push(call);
            } else {
                self.stream_call(&piece);
            }
        }
        self.token_ids.extend(list(&choice["token_ids"]));
        self.is_cut_off |= choice["finish_reason"] == "length";
        if chunk["usage"].is_object() {
            self.finish(&chunk["usage"]);
        }
        std::mem::take(&mut self.events)
    }

    /// Repeats the event `response.in_progress`, if the response has begun and not ended.
    pub(crate) fn keep_alive(&mut self) -> Option<Value> {
        if self.response["status"] == "in_progress" {
            self.emit_response("in_progress");
        }
        self.events.pop()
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

    /// Emits an event about the open item's only part.
    fn emit_for_part(&mut self, name: &str, event: Value) {
        let id = if self.reasoning.is_some() {
            self.reasoning_id()
        } else {
            self.message_id()
        };
        let place = json!({ "item_id": id, "output_index": self.output.len(), "content_index": 0 });
        self.emit(&format!("response.{name}"), merged(event, place));
    }

    fn emit_item(&mut self, stage: &str, item: &Value) {
        self.emit(
            &format!("response.output_item.{stage}"),
            json!({ "output_index": self.output.len(), "item": item }),
        );
    }

    fn close_item(&mut self, item: Value) {
        self.emit_item("done", &item);
        self.output.push(item);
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

    fn reasoning_id(&self) -> String {
        format!("rs_{}", self.digits)
    }

    fn reasoning_item(&self, parts: &[Value]) -> Value {
        json!({ "id": self.reasoning_id(), "type": "reasoning", "summary": [], "content": parts })
    }

    fn write_reasoning(&mut self, text: &str) {
        let is_new = self.reasoning.is_none();
        self.reasoning.get_or_insert_default().push_str(text);
        if is_new {
            self.emit_item("added", &self.reasoning_item(&[]));
            self.emit_for_part("content_part.added", json!({ "part": reasoning_part("") }));
        }
        self.emit_for_part("reasoning_text.delta", json!({ "delta": text }));
    }

    fn close_reasoning(&mut self) {
        let Some(text) = self.reasoning.clone() else {
            return;
        };
        let part = reasoning_part(&text);
        self.emit_for_part("reasoning_text.done", json!({ "text": text }));
        self.emit_for_part("content_part.done", json!({ "part": part }));
        self.close_item(self.reasoning_item(&[part]));
        self.reasoning = None;
    }

    /// Announces the message if that has not happened yet, and returns its text.
    fn open_message(&mut self) -> &mut String {
        if self.text.is_none() {
            self.close_reasoning();
            self.emit_item("added", &self.message("in_progress", &[]));
            self.emit_for_part("content_part.added", json!({ "part": text_part("", &[]) }));
        }
        self.text.get_or_insert_default()
    }

    fn close_message(&mut self, status: &str) {
        let text = self.open_message().clone();
        let part = text_part(&text, &self.logprobs);
        self.emit_for_part(
            "output_text.done",
            json!({ "text": text, "logprobs": self.logprobs }),
        );
        self.emit_for_part("content_part.done", json!({ "part": part }));
        let item = self.message(status, &[part]);
        self.close_item(item);
    }

    /// Writes a piece of a call at once. The first one ends the reasoning and the message.
    fn stream_call(&mut self, piece: &CallPiece<'_>) {
        if piece.is_first && self.call.is_none() {
            self.close_reasoning();
            if self.text.is_some() {
                self.close_message("completed");
            }
        }
        self.write_call(piece);
    }

    fn write_call(&mut self, piece: &CallPiece<'_>) {
        if piece.is_first {
            self.close_call(false);
            let mut call = OpenCall {
                item: self.names.call_item(piece.name),
                arguments: String::new(),
            };
            let prefix = if call.is_custom() { "ctc" } else { "fc" };
            call.item["id"] = format!("{prefix}_{}_{}", self.digits, self.output.len()).into();
            call.item["call_id"] = piece.id.into();
            self.emit_item("added", &call.item("in_progress"));
            self.call = Some(call);
        }
        let Some(mut call) = self.call.take() else {
            return;
        };
        call.arguments += piece.arguments;
        if !call.is_custom() && !piece.arguments.is_empty() {
            let delta = json!({ "delta": piece.arguments });
            self.emit_for_call(&call, "function_call_arguments.delta", delta);
        }
        self.call = Some(call);
    }

    fn emit_for_call(&mut self, call: &OpenCall, name: &str, event: Value) {
        let place = json!({ "item_id": call.item["id"], "output_index": self.output.len() });
        self.emit(&format!("response.{name}"), merged(event, place));
    }

    /// Ends the open call, if there is one. `is_cut_off` says that the token limit came after it or
    /// inside it.
    fn close_call(&mut self, is_cut_off: bool) {
        let Some(call) = self.call.take() else {
            return;
        };
        let is_incomplete = is_cut_off && !crate::reply::tools::is_json_object(&call.arguments);
        let item = call.item(if is_incomplete {
            "incomplete"
        } else {
            "completed"
        });
        if call.is_custom() {
            // Only complete arguments show whether they wrap the input or are the input.
            let input = &item["input"];
            self.emit_for_call(
                &call,
                "custom_tool_call_input.delta",
                json!({ "delta": input }),
            );
            self.emit_for_call(
                &call,
                "custom_tool_call_input.done",
                json!({ "input": input }),
            );
        } else {
            let event = json!({ "name": item["name"], "arguments": call.arguments });
            self.emit_for_call(&call, "function_call_arguments.done", event);
        }
        self.close_item(item);
    }

    fn finish(&mut self, usage: &Value) {
        let status = if self.is_cut_off {
            "incomplete"
        } else {
            "completed"
        };
        self.close_reasoning();
        if self.call.is_some() {
            // The message was closed before its status and its log-probabilities were known.
            let part = text_part(self.text.as_deref().unwrap_or_default(), &self.logprobs);
            let message = self.message(status, &[part]);
            if let Some(closed) = self
                .output
                .iter_mut()
                .find(|item| item["type"] == "message")
            {
                *closed = message;
            }
        } else if self.text.is_some() || self.whole_calls.is_empty() {
            self.close_message(status);
        }
        for call in std::mem::take(&mut self.whole_calls) {
            self.write_call(&CallPiece::of(&call));
        }
        self.close_call(self.is_cut_off);
        let output = std::mem::take(&mut self.output);
        let reasoning_tokens = usage["completion_tokens_details"]["reasoning_tokens"].as_u64();
        let cached_tokens = usage["prompt_tokens_details"]["cached_tokens"].as_u64();
        self.update(json!({
            "status": status, "output": output,
            "incomplete_details": self.is_cut_off.then(|| json!({ "reason": "max_output_tokens" })),
            "usage": {
                "input_tokens": usage["prompt_tokens"], "output_tokens": usage["completion_tokens"], "total_tokens": usage["total_tokens"],
                "input_tokens_details": { "cached_tokens": cached_tokens.unwrap_or(0), "cache_write_tokens": 0 },
                "output_tokens_details": { "reasoning_tokens": reasoning_tokens.unwrap_or(0) },
            },
        }));
        if !self.token_ids.is_empty() {
            self.response["token_ids"] = json!(self.token_ids);
        }
        if self.response["store"] == true {
            self.stored_items = stored_items(&self.items, &self.response);
        }
        self.emit_response(status);
    }

    /// Ends the stream with an error. OpenAI's schema has its fields at the top of the event, but
    /// clients look for them under `error`.
    fn fail(&mut self, error: &Value) {
        // A receipt signs the calls that the client has begun to get.
        if let Some(call) = self.call.take() {
            self.output.push(call.item("incomplete"));
            self.response["output"] = std::mem::take(&mut self.output).into();
        }
        self.emit("error", merged(error.clone(), json!({ "error": error })));
        self.update(json!({ "status": "failed", "error": { "code": "server_error", "message": error["message"] } }));
        self.emit_response("failed");
    }
}

/// Returns the JSON lists of items that the ids in a response stand for. `earlier` is the
/// conversation before it.
pub fn stored_items(earlier: &[Value], response: &Value) -> BTreeMap<String, String> {
    let id = |owner: &Value| owner["id"].as_str().unwrap_or_default().to_owned();
    let output = response["output"].as_array().into_iter().flatten();
    let alone = |item: &Value| (id(item), json!([item]).to_string());
    let mut stored: BTreeMap<_, _> = output.clone().map(alone).collect();
    let conversation: Vec<&Value> = earlier.iter().chain(output).collect();
    stored.insert(id(response), json!(conversation).to_string());
    stored
}

fn reasoning_part(text: &str) -> Value {
    json!({ "type": "reasoning_text", "text": text })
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
