//! Checks what surrounds the answers of a response: its time, ids and roles. Clients and the server
//! build later prompts from these, so a receipt allows only one value for each.

use super::classifiers::has_signed_envelope;
use super::delivered::{events, list};
use super::{Api, Receipt};
use crate::id::{CHAT_PREFIX, COMPLETION_PREFIX, RESPONSE_PREFIX};
use obelysk_response::reply::{EncoderTask, call_id};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Whether a response has the signed time and ids, and no content that the receipt does not cover.
pub(super) fn matches(receipt: &Receipt, response: &Value) -> bool {
    match receipt.api {
        Api::Embeddings => true,
        Api::Classify => has_signed_envelope(EncoderTask::Classify, receipt, response),
        Api::Rerank => has_signed_envelope(EncoderTask::Rerank, receipt, response),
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
    call_id(
        &format!("{CHAT_PREFIX}{}", receipt.id),
        answer as usize,
        call,
    )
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
            && has_only(
                message,
                &[
                    "role",
                    "reasoning",
                    "reasoning_content",
                    "content",
                    "tool_calls",
                ],
            )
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
    let has_reasoning = response["output"][0]["type"] == "reasoning";
    // A finished response has an empty message exactly if it has no calls.
    let has_expected_items = match &output[usize::from(has_reasoning)..] {
        [] => response["status"] == "in_progress" || response["status"] == "failed",
        [_] => true,
        [first, ..] => first["content"][0]["text"] != "",
    };
    has_expected_items
        && has_id_and_time(receipt, response, RESPONSE_PREFIX, "created_at")
        && output
            .iter()
            .enumerate()
            .all(|(position, item)| item_matches(receipt, item, &output[..position]))
}

/// Checks the item that follows the items `earlier`. The order is reasoning, message, calls.
fn item_matches(receipt: &Receipt, item: &Value, earlier: &[Value]) -> bool {
    let position = earlier.len();
    let has_own_parts = items(&item["content"])
        .iter()
        .all(|part| is_part_of(item, part));
    match item["type"].as_str() {
        Some("reasoning") => {
            earlier.is_empty()
                && item["id"] == format!("rs_{}", receipt.id)
                && has_only(item, &["type", "id", "content"])
                && has_own_parts
        }
        Some("message") => {
            earlier.iter().all(|other| other["type"] == "reasoning")
                && item["id"] == format!("msg_{}", receipt.id)
                && item["role"] == "assistant"
                && has_only(item, &["type", "id", "status", "role", "content"])
                && has_own_parts
        }
        Some("function_call") => {
            let first_call = earlier.partition_point(|other| other["type"] != "function_call");
            item["id"] == format!("fc_{}_{position}", receipt.id)
                && item["call_id"] == signed_call_id(receipt, 0, position - first_call)
                && has_only(
                    item,
                    &["type", "id", "status", "call_id", "name", "arguments"],
                )
        }
        _ => false,
    }
}

/// Returns the name of an item's text, with which the names of its delta events begin.
fn text_name(item: &Value) -> &'static str {
    match item["type"].as_str() {
        Some("reasoning") => "reasoning_text",
        Some("message") => "output_text",
        _ => "function_call_arguments",
    }
}

fn is_part_of(item: &Value, part: &Value) -> bool {
    part["type"] == text_name(item) && has_only(part, &["type", "text", "logprobs"])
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
            "output_item.added" => announced.push(event["item"].clone()),
            _ => {}
        }
        let Some((item, earlier)) = announced.split_last() else {
            return false;
        };
        let names_item = if name.starts_with("output_item.") {
            event["item"]["id"] == item["id"] && item_matches(receipt, &event["item"], earlier)
        } else {
            event["item_id"] == item["id"]
                && (name.starts_with("content_part.") || name.starts_with(text_name(item)))
        };
        names_item
            && event["output_index"] == earlier.len()
            && (event["part"].is_null() || is_part_of(item, &event["part"]))
    })
}
