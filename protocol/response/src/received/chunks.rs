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

/// Joins the chunks of a chat or text completion that has `choice_count` choices. With `is_raw`, no
/// client has added nulls to them.
pub(super) fn join(chunks: &[Value], choice_count: usize, is_raw: bool) -> Result<Value, Mismatch> {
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
            Some([piece]) => add_piece(&mut choices, piece, is_raw)?,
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
        for (name, value) in chunk {
            // The key of a null is kept too, so that it is judged with the others.
            match response.entry(&name).or_insert(Value::Null) {
                _ if value.is_null() => {}
                earlier @ Value::Null => *earlier = value,
                // A program may add up the counts of all chunks.
                earlier if *earlier == value && name != "usage" => {}
                _ => return Err(conflict(&name)),
            }
        }
    }
    if let Some(Value::Object(extension)) = response.get_mut("obelysk") {
        extension.extend(late_claims);
    }
    response.insert("choices".to_owned(), choices.into());
    Ok(response.into())
}

fn add_piece(choices: &mut [Value], piece: &Value, is_raw: bool) -> Result<(), Mismatch> {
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
                // Agents take either field from each chunk, so one could add to the other's text.
                let text = |name: &str| value[name].as_str().unwrap_or_default();
                if text("reasoning") != text("reasoning_content") {
                    return Err(conflict("reasoning"));
                }
                for (name, value) in object(value)? {
                    match value.as_array().filter(|_| name == "tool_calls") {
                        Some(pieces) => add_calls(&mut choice["message"][name], pieces, is_raw)?,
                        None => add_field(&mut choice["message"], name, value)?,
                    }
                }
            }
            _ => add_field(choice, name, value)?,
        }
    }
    Ok(())
}

/// Adds pieces of calls to `calls`, which is a list or null. A piece begins a call, or continues the
/// last one's arguments. Clients would join or replace anything else in different ways.
fn add_calls(calls: &mut Value, pieces: &[Value], is_raw: bool) -> Result<(), Mismatch> {
    if calls.is_null() {
        *calls = json!([]);
    }
    let calls = calls.as_array_mut().ok_or_else(|| conflict("tool_calls"))?;
    let earlier_calls = calls.len();
    for piece in pieces {
        if !piece["index"].is_u64() {
            return Err(malformed("a streamed tool call has no index"));
        }
        // Python's client does not join two pieces of a chunk that begins their call.
        let is_earlier = calls.len() == earlier_calls;
        let last = calls.last_mut().filter(|_| is_earlier);
        let Some(call) = last.filter(|call| call["index"] == piece["index"]) else {
            calls.push(piece.clone());
            continue;
        };
        // Python's client fails on a null that follows a value.
        let arguments = &piece["function"]["arguments"];
        let usual = json!({ "index": piece["index"], "function": { "arguments": arguments } });
        if is_raw && (*piece != usual || !arguments.is_string()) {
            return Err(conflict("tool_calls"));
        }
        for (name, value) in object(piece)?.iter().filter(|(name, _)| *name != "index") {
            if name != "function" || !call[name].is_object() {
                add_null(call, name, value)?;
                continue;
            }
            for (name, value) in object(value)? {
                match (&mut call["function"][name], value) {
                    (Value::String(text), Value::String(more)) if name == "arguments" => {
                        text.push_str(more);
                    }
                    _ => add_null(&mut call["function"], name, value)?,
                }
            }
        }
    }
    Ok(())
}

/// Adds a field that must be null. Its key is kept, so that it is judged with the others.
fn add_null(owner: &mut Value, name: &str, value: &Value) -> Result<(), Mismatch> {
    match value {
        Value::Null => add_field(owner, name, value),
        _ => Err(conflict(name)),
    }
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
pub(crate) fn cut_to_received(proved: &mut Value, received: &Value) {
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
            (Value::Array(list), Value::Array(start)) if is_joined => {
                list.truncate(start.len());
                let path = "/function/arguments";
                if let Some(Value::String(text)) =
                    list.last_mut().and_then(|it| it.pointer_mut(path))
                    && let Some(Value::String(start)) = start.last().and_then(|it| it.pointer(path))
                    && text.starts_with(start.as_str())
                {
                    text.truncate(start.len());
                }
            }
            _ => {}
        }
    }
}

fn object(value: &Value) -> Result<&Map<String, Value>, Mismatch> {
    value
        .as_object()
        .ok_or_else(|| malformed("a part of a chunk is not an object"))
}

fn conflict(name: &str) -> Mismatch {
    malformed(&format!("its chunks conflict in `{}`", printable(name)))
}
