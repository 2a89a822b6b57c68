//! Joins the chunks of a stream into one response. It refuses any stream that two clients could
//! join differently, because only the joined response is compared with proofs and receipts.

use super::compare::is_empty;
use crate::verify::{Mismatch, malformed, printable};
use serde_json::{Map, Value, json};

/// The fields that arrive in pieces. Every other field of a choice arrives once.
const JOINED_FIELDS: [&str; 6] = [
    "content",
    "reasoning",
    "reasoning_content",
    "text",
    "token_ids",
    "tool_calls",
];
/// The fields of `obelysk` that only the last chunks have.
const LATE_CLAIMS: [&str; 2] = ["receipt", "cached_tokens"];

/// Joins the chunks of a chat or text completion that has `choice_count` choices.
pub(super) fn join(chunks: &[Value], choice_count: usize) -> Result<Value, Mismatch> {
    let mut response = Map::new();
    let mut choices: Vec<Value> = (0..choice_count)
        .map(|index| json!({ "index": index }))
        .collect();
    let mut late_claims = Map::new();
    for chunk in chunks {
        let mut chunk = object(chunk)?.clone();
        // Some clients skip a chunk that lacks one of these.
        if ["id", "object"]
            .iter()
            .any(|name| chunk.get(*name).is_none_or(is_empty))
        {
            return Err(malformed("a chunk lacks `id` or `object`"));
        }
        // Some clients take such a chunk for an event of another kind.
        if chunk.contains_key("type") {
            return Err(malformed("a chunk has a `type`"));
        }
        let is_chat = chunk["object"] == "chat.completion.chunk";
        // Most programs read only the first choice of a chunk.
        match chunk
            .remove("choices")
            .as_ref()
            .and_then(Value::as_array)
            .map(Vec::as_slice)
        {
            Some([]) => {}
            // Some clients skip such a piece, with its finish reason.
            Some([piece]) if is_chat && !piece["delta"].is_object() => {
                return Err(malformed("a chunk's choice has no `delta`"));
            }
            Some([piece]) => add_piece(&mut choices, piece)?,
            _ => return Err(malformed("a chunk must list at most one choice")),
        }
        if let Some(Value::Object(extension)) = chunk.get_mut("obelysk") {
            for name in LATE_CLAIMS {
                if let Some(claim) = extension.remove(name)
                    && *late_claims.entry(name).or_insert_with(|| claim.clone()) != claim
                {
                    return Err(conflict(name));
                }
            }
        }
        for (name, value) in chunk.into_iter().filter(|(_, value)| !value.is_null()) {
            // A program may add up the counts of all chunks.
            if response
                .get(&name)
                .is_some_and(|earlier| *earlier != value || name == "usage")
            {
                return Err(conflict(&name));
            }
            response.insert(name, value);
        }
    }
    if let Some(Value::Object(extension)) = response.get_mut("obelysk") {
        extension.extend(late_claims);
    }
    response.insert("choices".to_owned(), choices.into());
    Ok(response.into())
}

fn add_piece(choices: &mut [Value], piece: &Value) -> Result<(), Mismatch> {
    let choice = piece["index"]
        .as_u64()
        .and_then(|index| choices.get_mut(usize::try_from(index).ok()?))
        .filter(|choice| choice["finish_reason"].is_null())
        .ok_or_else(|| malformed("a chunk's choice is finished, or was not requested"))?;
    for (name, value) in object(piece)? {
        match name.as_str() {
            "index" => {}
            "message" => return Err(conflict(name)),
            // A program may stop reading at any finish reason that is not null.
            "finish_reason" if !value.is_null() && is_empty(value) => return Err(conflict(name)),
            "delta" => {
                let mut calls = value["tool_calls"].as_array().into_iter().flatten();
                if calls.any(|call| !call["index"].is_u64()) {
                    return Err(malformed("a streamed tool call has no index"));
                }
                for (name, value) in object(value)? {
                    add_field(&mut choice["message"], name, value)?;
                }
            }
            _ => add_field(choice, name, value)?,
        }
    }
    Ok(())
}

/// Adds a piece of a field to `owner`, which is an object or null.
fn add_field(owner: &mut Value, name: &str, piece: &Value) -> Result<(), Mismatch> {
    let is_joined = JOINED_FIELDS.contains(&name);
    match (&mut owner[name], piece) {
        (_, Value::Null) => {}
        (field @ Value::Null, _) => *field = piece.clone(),
        (Value::String(text), Value::String(more)) if is_joined => text.push_str(more),
        (Value::Array(list), Value::Array(more)) if is_joined => list.extend_from_slice(more),
        _ => return Err(conflict(name)),
    }
    Ok(())
}

/// Shortens a proved choice to the part that an unfinished stream has delivered, if that part is
/// its beginning.
pub fn cut_to_received(proved: &mut Value, received: &Value) {
    for (name, proved) in proved.as_object_mut().into_iter().flatten() {
        let received = &received[name];
        let is_joined = JOINED_FIELDS.contains(&name.as_str());
        match (&mut *proved, received) {
            (_, Value::Null) => *proved = Value::Null,
            (Value::Object(_), _) if name == "message" => cut_to_received(proved, received),
            (Value::String(text), Value::String(start))
                if is_joined && text.starts_with(start.as_str()) =>
            {
                text.truncate(start.len());
            }
            (Value::Array(list), Value::Array(start)) if is_joined => list.truncate(start.len()),
            _ => {}
        }
    }
}

/// Splits a chat completion into chunks whose texts are the deltas of `events`. These are its own
/// texts if they lead to the same last event, which has the whole response.
pub(super) fn split_like(mut last: Value, events: &[Value]) -> Vec<Value> {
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

fn object(value: &Value) -> Result<&Map<String, Value>, Mismatch> {
    value
        .as_object()
        .ok_or_else(|| malformed("a part of a chunk is not an object"))
}

fn conflict(name: &str) -> Mismatch {
    malformed(&format!("its chunks conflict in `{}`", printable(name)))
}
