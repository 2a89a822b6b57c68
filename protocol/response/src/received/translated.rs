//! Compares a response of a translated API with the chat completion that it must come from.
//!
//! The whole response must be the completion's translation. A server may divide texts as it likes, so
//! the events must be the translation of chunks that have the received deltas.

use super::compare::{Comparison, is_empty};
use crate::reply::anthropic::arguments::tokens;
use crate::reply::{Context, ToolNames, Translation, VerifierLevel};
use crate::verify::Mismatch;
use serde_json::{Value, json};

impl Comparison {
    /// Compares a response, and the events from which it was joined, with the translation of a chat
    /// completion of this level.
    pub(crate) fn compare_translated(
        &mut self,
        translation: &Translation,
        received: &Value,
        events: Option<&[Value]>,
        mut chat: Value,
        level: VerifierLevel,
    ) -> Result<(), Mismatch> {
        if matches!(translation.context, Context::Messages) {
            self.allow_cached_tokens(received, &mut chat);
        }
        // A stream that failed has no other output than its events.
        if chat["error"].is_null() {
            let mut proved = translation.writer().response(&chat);
            if events.is_none() {
                self.allow_printed_inputs(received, &mut proved);
            }
            self.compare("", received, &proved)?;
        }
        let Some(events) = events else {
            return Ok(());
        };
        let names = match &translation.context {
            Context::Responses(_, names) => names.clone(),
            _ => ToolNames::default(),
        };
        let chunks = split_like(chat, events, &names, level.streams_arguments());
        let mut writer = translation.writer();
        let proved = chunks.iter().flat_map(|chunk| writer.events(chunk));
        let mut proved: Vec<Value> = proved.collect();
        // The stream helpers of OpenAI's clients give each delta the text so far.
        let mut snapshot = String::new();
        for (proved, received) in proved.iter_mut().zip(events) {
            let Some(delta) = proved["delta"].as_str() else {
                snapshot.clear();
                continue;
            };
            snapshot.push_str(delta);
            if received["snapshot"] == snapshot {
                proved["snapshot"] = json!(snapshot);
            }
        }
        self.compare("events", &json!(events), &proved.into())
    }

    /// Gives a chat completion the cached tokens of a received message. No proof shows how the prompt's
    /// tokens divide into cached ones and others, so only their sum is verified.
    fn allow_cached_tokens(&mut self, received: &Value, chat: &mut Value) {
        let cached = received["usage"]["cache_read_input_tokens"].as_u64();
        if let Some(cached) = cached.filter(|count| (1..=self.max_cached_tokens).contains(count)) {
            chat["usage"]["prompt_tokens_details"] = json!({ "cached_tokens": cached });
            let paths = ["usage.cache_read_input_tokens", "usage.input_tokens"];
            self.unverified.extend(paths.map(str::to_owned));
        }
    }

    /// Gives the calls in a `proved` message the received inputs, if a client can have parsed the
    /// proved ones and printed them like that.
    fn allow_printed_inputs(&mut self, received: &Value, proved: &mut Value) {
        let blocks = proved.get_mut("content").and_then(Value::as_array_mut);
        for (index, block) in blocks.into_iter().flatten().enumerate() {
            let Some(Value::String(input)) = block.get_mut("input") else {
                continue;
            };
            let printed = received["content"][index]["input"]
                .as_str()
                .unwrap_or_default();
            let (ours, theirs) = (tokens(input), tokens(printed));
            let mut pairs = ours.iter().zip(&theirs);
            // JavaScript prints 5.0 as 5, which other languages read as another type.
            let is_same = |(ours, theirs): (&String, &String)| {
                ours == theirs || ours.strip_suffix(".0") == Some(theirs)
            };
            if self.is_raw || ours.len() != theirs.len() || !pairs.all(is_same) {
                *input = input.trim_ascii().to_owned();
                continue;
            }
            if ours != theirs {
                let path = format!("content[{index}].input");
                self.unverified.added.insert(path);
            }
            printed.clone_into(input);
        }
    }
}

/// The part of an answer that an event begins or continues.
#[derive(Clone, Copy)]
enum Piece<'a> {
    Reasoning(&'a Value),
    Content(&'a Value),
    Call,
    Arguments(&'a Value),
}

impl<'a> Piece<'a> {
    fn of(event: &'a Value) -> Option<Self> {
        let delta = &event["delta"];
        let begins_call = || match event["item"]["type"].as_str() {
            Some(kind) => kind.ends_with("_call"),
            None => event["content_block"]["type"] == "tool_use",
        };
        Some(match (event["type"].as_str()?, delta["type"].as_str()) {
            ("response.reasoning_text.delta", _) => Self::Reasoning(delta),
            ("response.output_text.delta", _) => Self::Content(delta),
            ("response.function_call_arguments.delta", _) => Self::Arguments(delta),
            ("content_block_delta", Some("thinking_delta")) => Self::Reasoning(&delta["thinking"]),
            ("content_block_delta", Some("text_delta")) => Self::Content(&delta["text"]),
            ("content_block_delta", Some("input_json_delta")) => {
                Self::Arguments(&delta["partial_json"])
            }
            ("response.output_item.added" | "content_block_start", _) if begins_call() => {
                Self::Call
            }
            _ => return None,
        })
    }
}

/// Splits a chat completion into chunks whose texts are the deltas of `events`. These are its own
/// texts if the events are also joined to its translation. A delta that is out of place gets no chunk.
fn split_like(
    mut last: Value,
    events: &[Value],
    names: &ToolNames,
    streams_calls: bool,
) -> Vec<Value> {
    let mut first = last.clone();
    if let Some(fields) = first.as_object_mut() {
        let late_fields = ["choices", "usage", "obelysk", "error"];
        fields.retain(|name, _| !late_fields.contains(&name.as_str()));
    }
    let choice = &mut last["choices"][0];
    let calls = choice["message"]["tool_calls"].take();
    choice["message"] = json!({ "tool_calls": (!streams_calls).then_some(&calls) });
    let mut streamed_calls = calls
        .as_array()
        .filter(|_| streams_calls)
        .into_iter()
        .flatten();
    let mut chunks = vec![first];
    let mut has_content = false;
    let mut has_call = false;
    let more = |arguments: &Value| json!({ "function": { "arguments": arguments } });
    for event in events {
        let delta = match Piece::of(event) {
            Some(Piece::Reasoning(text)) if !has_content && !has_call => {
                json!({ "reasoning": text, "reasoning_content": text })
            }
            Some(Piece::Content(text)) if !has_call => {
                has_content = true;
                json!({ "content": text })
            }
            Some(Piece::Call) => {
                let Some(call) = streamed_calls.next() else {
                    continue;
                };
                has_call = true;
                let function = &call["function"];
                let name = function["name"].as_str().unwrap_or_default();
                let mut pieces = vec![json!({ "id": call["id"], "function": { "name": name } })];
                // No deltas have the arguments of a custom tool.
                if names.call_item(name)["type"] == "custom_tool_call" {
                    pieces.push(more(&function["arguments"]));
                }
                json!({ "tool_calls": pieces })
            }
            Some(Piece::Arguments(text)) if has_call => json!({ "tool_calls": [more(text)] }),
            _ => continue,
        };
        let logprobs = (!is_empty(&event["logprobs"])).then(|| choice["logprobs"].take());
        chunks.push(json!({ "choices": [{ "delta": delta, "logprobs": logprobs }] }));
    }
    chunks.push(last);
    chunks
}

/// Joins the deltas of one type of event of the Responses API.
pub(crate) fn delta_text(events: &[Value], event_type: &str) -> String {
    let events = events.iter().filter(|event| event["type"] == event_type);
    events.filter_map(|event| event["delta"].as_str()).collect()
}
