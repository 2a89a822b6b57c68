//! Reads a message of Anthropic's Messages API, or its events, into the form that
//! [`ApiWriter::response`](crate::reply::ApiWriter::response) writes.

use super::Joined;
use crate::json::{member, member_items};
use crate::reply::anthropic::arguments::to_input;
use crate::verify::{Mismatch, malformed};
use serde_json::{Value, json};

/// Replaces each `input` in a message's content by the text of its JSON, and leaves any other body as
/// it is. Its keys and numbers are the model's, and their order and spelling must be compared.
pub(super) fn with_inputs_as_texts(body: &str) -> String {
    let mut replaced = String::new();
    let mut copied = 0;
    let blocks = member_items(body, "content").into_iter();
    for input in blocks.filter_map(|block| member(block, "input")) {
        // The input is a slice of the body.
        let start = input.as_ptr().addr() - body.as_ptr().addr();
        replaced += &body[copied..start];
        replaced += &json!(input).to_string();
        copied = start + input.len();
    }
    replaced + &body[copied..]
}

/// Joins events into their message. This checks little, because the events are then compared with
/// those that give this message.
pub(super) fn join(events: &[Value]) -> Result<Joined, Mismatch> {
    let mut message = json!({ "stop_reason": null });
    let mut blocks: Vec<Value> = Vec::new();
    let mut usage = &Value::Null;
    for event in events {
        let delta = &event["delta"];
        match (event["type"].as_str(), blocks.last_mut()) {
            (Some("message_start"), _) => {
                for name in ["id", "type", "role", "model", "created"] {
                    message[name] = event["message"][name].clone();
                }
            }
            (Some("content_block_start"), _) => blocks.push(start_block(&event["content_block"])?),
            (Some("content_block_delta"), Some(block)) => add_delta(block, delta),
            (Some("message_delta"), _) => {
                for name in ["stop_reason", "stop_sequence"] {
                    message[name] = delta[name].clone();
                }
                usage = &event["usage"];
            }
            // Without this event, the message has no counts, and so is unfinished.
            (Some("message_stop"), _) => message["usage"] = usage.clone(),
            _ => {}
        }
    }
    for input in blocks.iter_mut().filter_map(|block| block.get_mut("input")) {
        *input = to_input(input.as_str().unwrap_or_default()).into();
    }
    let last = events.last().unwrap_or(&Value::Null);
    message["content"] = blocks.into();
    message["obelysk"] = last["obelysk"].clone();
    Ok(Joined {
        response: message,
        events: Some(events.to_vec()),
        has_failed: last["type"] == "error",
    })
}

fn start_block(start: &Value) -> Result<Value, Mismatch> {
    if start["type"] != "tool_use" {
        return Ok(json!({ "type": start["type"] }));
    }
    // Some clients keep this input, in which even a null would count.
    if start["input"] != json!({}) {
        return Err(malformed("a streamed call begins with an input"));
    }
    Ok(json!({ "type": "tool_use", "id": start["id"], "name": start["name"], "input": "" }))
}

fn add_delta(block: &mut Value, delta: &Value) {
    let (field, piece) = match delta["type"].as_str() {
        Some("text_delta") => ("text", &delta["text"]),
        Some("thinking_delta") => ("thinking", &delta["thinking"]),
        Some("signature_delta") => ("signature", &delta["signature"]),
        Some("input_json_delta") => ("input", &delta["partial_json"]),
        _ => return,
    };
    let piece = piece.as_str().unwrap_or_default();
    match &mut block[field] {
        Value::String(text) => text.push_str(piece),
        absent => *absent = piece.into(),
    }
}
