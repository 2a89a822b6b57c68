//! Compares a response of a translated API with the chat completion that it must come from.

use super::compare::{Comparison, is_empty};
use crate::reply::{ResponseContext, ResponseWriter};
use crate::verify::Mismatch;
use serde_json::{Value, json};

impl Comparison {
    /// Compares a response of the Responses API, and its events, with the translation of a chat
    /// completion.
    pub fn compare_translated(
        &mut self,
        context: &ResponseContext,
        received: &Value,
        events: Option<&[Value]>,
        chat: Value,
    ) -> Result<(), Mismatch> {
        // A stream that failed has no other output than its deltas.
        if chat["error"].is_null() {
            let object = ResponseWriter::new(context.clone()).response(&chat);
            self.compare("", received, &object)?;
        }
        let Some(events) = events else {
            return Ok(());
        };
        let mut writer = ResponseWriter::new(context.clone());
        let chunks = split_like(chat, events);
        let proved = chunks.iter().flat_map(|chunk| writer.events(chunk));
        let mut proved: Vec<Value> = proved.collect();
        // The stream helpers of OpenAI's clients give each delta the text so far.
        let mut snapshot = String::new();
        for (proved, received) in proved.iter_mut().zip(events) {
            match proved["delta"].as_str() {
                Some(delta) => snapshot.push_str(delta),
                None => snapshot.clear(),
            }
            if received["snapshot"] == snapshot {
                proved["snapshot"] = json!(snapshot);
            }
        }
        self.compare("events", &json!(events), &proved.into())
    }
}

/// Splits a chat completion into chunks whose texts are the deltas of `events`. These are its own
/// texts if they lead to the same last event, which has the whole response.
fn split_like(mut last: Value, events: &[Value]) -> Vec<Value> {
    let mut first = last.clone();
    if let Some(fields) = first.as_object_mut() {
        let late_fields = ["choices", "usage", "obelysk", "error"];
        fields.retain(|name, _| !late_fields.contains(&name.as_str()));
    }
    let choice = &mut last["choices"][0];
    choice["message"] = json!({ "tool_calls": choice["message"]["tool_calls"] });
    let mut chunks = vec![first];
    let mut has_content = false;
    for event in events {
        let text = &event["delta"];
        let delta = match event["type"].as_str() {
            Some("response.output_text.delta") => {
                has_content = true;
                json!({ "content": text })
            }
            Some("response.reasoning_text.delta") if !has_content => {
                json!({ "reasoning": text, "reasoning_content": text })
            }
            _ => continue,
        };
        let logprobs = (!is_empty(&event["logprobs"])).then(|| choice["logprobs"].take());
        chunks.push(json!({ "choices": [{ "delta": delta, "logprobs": logprobs }] }));
    }
    chunks.push(last);
    chunks
}

/// Joins the deltas of one type of event of the Responses API.
pub fn delta_text(events: &[Value], event_type: &str) -> String {
    let events = events.iter().filter(|event| event["type"] == event_type);
    events.filter_map(|event| event["delta"].as_str()).collect()
}
