//! Checks what surrounds the answers of a response: its time, ids and roles. Clients and the server
//! build later prompts from these, so a receipt allows only one value for each.

use super::delivered::{events, list};
use super::{Api, Receipt};
use crate::id::{CHAT_PREFIX, COMPLETION_PREFIX, RESPONSE_PREFIX};
use crate::tools::call_id;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Whether a response has the signed time and ids, and no content that the receipt does not cover.
pub(super) fn matches(receipt: &Receipt, response: &Value) -> bool {
    match receipt.api {
        Api::Embeddings => true,
        Api::Completions => chunks_match(receipt, response, COMPLETION_PREFIX),
        Api::Chat => {
            chunks_match(receipt, response, CHAT_PREFIX) && messages_match(receipt, response)
        }
        Api::Responses if response.is_array() => events_match(receipt, events(response)),
        Api::Responses => response_matches(receipt, response),
    }
}

fn items(value: &Value) -> &[Value] {
    list(value).unwrap_or_default()
}

/// Whether all fields of an object other than `names` are null or empty lists.
fn has_only(object: &Value, names: &[&str]) -> bool {
    object.as_object().is_some_and(|fields| {
        fields
            .iter()
            .all(|(name, value)| names.contains(&name.as_str()) || matches!(list(value), Some([])))
    })
}

fn has_id_and_time(receipt: &Receipt, object: &Value, prefix: &str, time_field: &str) -> bool {
    // Some clients save the time as a float.
    object["id"] == format!("{prefix}{}", receipt.id)
        && object[time_field].as_f64() == Some(receipt.created as f64)
}

fn signed_call_id(receipt: &Receipt, answer: u64, call: usize) -> String {
    call_id(&json!(format!("{CHAT_PREFIX}{}", receipt.id)), answer, call)
}

fn chunks_match(receipt: &Receipt, response: &Value, prefix: &str) -> bool {
    events(response).iter().all(|event| {
        has_only(event, &["error", "obelysk"]) || has_id_and_time(receipt, event, prefix, "created")
    })
}

fn messages_match(receipt: &Receipt, response: &Value) -> bool {
    let is_stream = response.is_array();
    let mut call_counts = BTreeMap::<u64, usize>::new();
    let mut choices = events(response)
        .iter()
        .flat_map(|event| items(&event["choices"]));
    choices.all(|choice| {
        let index = choice["index"].as_u64().unwrap_or_default();
        let message = &choice[if is_stream { "delta" } else { "message" }];
        // Clients concatenate the deltas, so only the first has the role.
        let role = (!call_counts.contains_key(&index)).then_some("assistant");
        let count = call_counts.entry(index).or_default();
        message["role"] == json!(role)
            && has_only(message, &["role", "content", "tool_calls"])
            && items(&message["tool_calls"]).iter().all(|call| {
                let position = *count;
                *count += 1;
                call["index"] == json!(is_stream.then_some(position))
                    && call["id"] == signed_call_id(receipt, index, position)
                    && call["type"] == "function"
                    && has_only(call, &["index", "id", "type", "function"])
                    && has_only(&call["function"], &["name", "arguments"])
            })
    })
}

/// Checks a response object of the Responses API.
fn response_matches(receipt: &Receipt, response: &Value) -> bool {
    let output = items(&response["output"]);
    // A finished response has an empty message exactly if it has nothing else.
    let has_expected_items = match output {
        [] => response["status"] == "in_progress" || response["status"] == "failed",
        [_] => true,
        [first, ..] => first["content"][0]["text"] != "",
    };
    has_expected_items
        && has_id_and_time(receipt, response, RESPONSE_PREFIX, "created_at")
        && output
            .iter()
            .enumerate()
            .all(|(position, item)| item_matches(receipt, item, position, &output[0]))
}

/// Checks the item at `position` of an output that begins with `first`.
fn item_matches(receipt: &Receipt, item: &Value, position: usize, first: &Value) -> bool {
    match position.checked_sub(usize::from(first["type"] == "message")) {
        None => {
            item["type"] == "message"
                && item["id"] == format!("msg_{}", receipt.id)
                && item["role"] == "assistant"
                && has_only(item, &["type", "id", "status", "role", "content"])
                && items(&item["content"]).iter().all(is_text_part)
        }
        Some(call) => {
            item["type"] == "function_call"
                && item["id"] == format!("fc_{}_{position}", receipt.id)
                && item["call_id"] == signed_call_id(receipt, 0, call)
                && has_only(
                    item,
                    &["type", "id", "status", "call_id", "name", "arguments"],
                )
        }
    }
}

fn is_text_part(part: &Value) -> bool {
    part["type"] == "output_text" && has_only(part, &["type", "text", "logprobs"])
}

/// Checks a stream of the Responses API. Events about an item must name the last one announced.
fn events_match(receipt: &Receipt, events: &[Value]) -> bool {
    let mut announced = Vec::new();
    events.iter().all(|event| {
        let name = event["type"].as_str().unwrap_or_default();
        let name = name.trim_start_matches("response.");
        match name {
            "error" => return event["response"].is_null(),
            "created" | "in_progress" | "completed" | "incomplete" | "failed" => {
                return response_matches(receipt, &event["response"]);
            }
            "output_item.added" => announced.push(&event["item"]),
            _ => {}
        }
        let Some(position) = announced.len().checked_sub(1) else {
            return false;
        };
        let names_item = if name.starts_with("output_item.") {
            item_matches(receipt, &event["item"], position, announced[0])
        } else {
            event["item_id"] == announced[position]["id"]
        };
        names_item
            && event["output_index"] == position
            && (event["part"].is_null() || is_text_part(&event["part"]))
    })
}
