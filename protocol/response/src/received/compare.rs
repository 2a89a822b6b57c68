//! Compares the JSON that a client received with the JSON that follows from the proofs, or from
//! a receipt. Every received field is compared, rejected or reported as unverified.

use super::chunks::split_like;
use crate::reply::{ResponseContext, ResponseWriter};
use crate::verify::{Mismatch, printable, quoted};
use serde_json::{Map, Number, Value, json};
use std::collections::BTreeSet;

/// The fields that contain answers. Programs act on anything in them, such as an added
/// `function_call`, so nothing may be added.
const ANSWER_FIELDS: [&str; 6] = ["choices", "output", "item", "part", "data", "results"];
/// The fields in which programs look for an answer of any API. None may be added anywhere.
const CONTENT_FIELDS: [&str; 9] = [
    "arguments",
    "content",
    "delta",
    "error",
    "function_call",
    "message",
    "response",
    "text",
    "tool_calls",
];
/// The fields that a receipt does not cover.
const UNSIGNED_FIELDS: [&str; 6] = [
    "logprobs",
    "model",
    "obelysk",
    "prompt_token_ids",
    "token_ids",
    "usage",
];
/// The fields that the helpers of OpenAI's clients add to answers.
const CLIENT_FIELDS: [&str; 2] = ["parsed", "parsed_arguments"];
/// The fields that may be an empty text instead of null.
const TEXT_FIELDS: [&str; 4] = ["content", "reasoning", "reasoning_content", "output_text"];
/// The fields that may be an empty list instead of null. JavaScript takes an empty list for true.
const LIST_FIELDS: [&str; 2] = ["tool_calls", "annotations"];
/// The fields that some clients drop. No check depends on them.
const OPTIONAL_FIELDS: [&str; 2] = ["obelysk", "system_fingerprint"];
/// The last digits of a logarithm depend on the platform and on the JSON parser.
const MAX_ROUNDING_ERROR: f64 = 1e-9;

/// The source of the expected response.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Coverage {
    #[default]
    Proofs,
    /// It lacks the [`UNSIGNED_FIELDS`], and has fractions as 32-bit floats.
    Receipt,
}

/// The state of a comparison.
#[derive(Default)]
pub struct Comparison {
    pub coverage: Coverage,
    /// The length of the prompts, any part of which the server may have had in its cache.
    pub max_cached_tokens: u64,
    /// The paths of the received fields about which the proofs say nothing.
    pub unverified: BTreeSet<String>,
    /// Whether the response is as the server sent it, so that no client has added to it.
    pub is_raw: bool,
}

/// Whether a value is null, an empty text or an empty list.
pub(super) fn is_empty(value: &Value) -> bool {
    value.is_null() || value == "" || value.as_array().is_some_and(Vec::is_empty)
}

/// Whether the field at `path` says nothing, in one of the ways in which streams and clients do so.
fn is_absent(path: &str, value: &Value) -> bool {
    let name = path.rsplit('.').next().unwrap_or_default();
    match value {
        Value::String(text) => text.is_empty() && TEXT_FIELDS.contains(&name),
        Value::Array(list) => list.is_empty() && LIST_FIELDS.contains(&name),
        _ => value.is_null(),
    }
}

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
        self.compare("events", &json!(events), &proved.collect())
    }

    /// Compares the values at `path`. The depth of `proved` bounds the recursion.
    pub fn compare(
        &mut self,
        path: &str,
        received: &Value,
        proved: &Value,
    ) -> Result<(), Mismatch> {
        match (received, proved) {
            (Value::Object(received), Value::Object(proved)) => {
                self.compare_objects(path, received, proved)
            }
            (Value::Array(received), Value::Array(proved)) if received.len() == proved.len() => {
                let mut pairs = received.iter().zip(proved).enumerate();
                pairs.try_for_each(|(index, (received, proved))| {
                    self.compare(&format!("{path}[{index}]"), received, proved)
                })
            }
            (Value::Number(cached), _) if path.ends_with("tokens_details.cached_tokens") => {
                self.unverified.insert(printable(path));
                let max = self.max_cached_tokens;
                if cached.as_u64().is_some_and(|cached| cached <= max) {
                    return Ok(());
                }
                Err(Mismatch::Field {
                    path: printable(path),
                    received: quoted(received),
                    proved: format!("at most {max}"),
                })
            }
            (Value::Number(received), Value::Number(proved)) if self.is_close(received, proved) => {
                Ok(())
            }
            _ if received == proved || (is_absent(path, received) && is_empty(proved)) => Ok(()),
            _ => Err(Mismatch::Field {
                path: printable(path),
                received: quoted(received),
                proved: quoted(proved),
            }),
        }
    }

    fn compare_objects(
        &mut self,
        path: &str,
        received: &Map<String, Value>,
        proved: &Map<String, Value>,
    ) -> Result<(), Mismatch> {
        let separator = if path.is_empty() { "" } else { "." };
        let path_of = |name: &str| format!("{path}{separator}{name}");
        let is_answer = path
            .split(['.', '['])
            .any(|name| ANSWER_FIELDS.contains(&name));
        // Release 7ca264fa sends no `bytes` for a token that is part of a character.
        let token = proved.get("token").and_then(Value::as_str);
        let is_fragment = token.is_some_and(|token| token.contains(char::REPLACEMENT_CHARACTER));
        let is_receipt = self.coverage == Coverage::Receipt;
        let is_covered = |name: &str| !(is_receipt && UNSIGNED_FIELDS.contains(&name));
        for (name, proved) in proved.iter().filter(|(name, _)| is_covered(name)) {
            let received = received.get(name).unwrap_or(&Value::Null);
            let is_optional = (!is_answer && OPTIONAL_FIELDS.contains(&name.as_str()))
                || (is_fragment && name == "bytes");
            if !(is_optional && received.is_null()) {
                self.compare(&path_of(name), received, proved)?;
            }
        }
        for (name, value) in received.iter().filter(|(name, _)| is_covered(name)) {
            if proved.contains_key(name) || is_absent(&path_of(name), value) {
                continue;
            }
            // OpenAI's JavaScript client adds this field, and others would pass on the server's.
            if name == "output_text" {
                self.compare(&path_of(name), value, &output_text(proved))?;
                continue;
            }
            if name == "prompt_tokens_details" && path == "usage" {
                let cached = json!({ "cached_tokens": null });
                self.compare(&path_of(name), value, &cached)?;
                continue;
            }
            // A client that joins a stream keeps the position of each call.
            if name == "index" && path.ends_with(&format!("tool_calls[{value}]")) {
                continue;
            }
            // The keys of a text completion's `top_logprobs` are tokens.
            let is_from_client = CLIENT_FIELDS.contains(&name.as_str())
                && !self.is_raw
                && !path.contains("logprobs");
            let looks_like_answer =
                ANSWER_FIELDS.contains(&name.as_str()) || CONTENT_FIELDS.contains(&name.as_str());
            if looks_like_answer || (is_answer && !is_from_client) {
                self.compare(&path_of(name), value, &Value::Null)?;
            }
            self.unverified.insert(printable(&path_of(name)));
        }
        Ok(())
    }

    fn is_close(&self, received: &Number, proved: &Number) -> bool {
        let pair = received.as_f64().zip(proved.as_f64());
        pair.is_some_and(|(a, b)| match self.coverage {
            _ if !proved.is_f64() => a == b,
            Coverage::Proofs => (a - b).abs() <= MAX_ROUNDING_ERROR,
            Coverage::Receipt => a as f32 == b as f32,
        })
    }
}

/// Returns the text of the message in a response of the Responses API, or null.
fn output_text(response: &Map<String, Value>) -> Value {
    let mut items = response
        .get("output")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    let message = items.find(|item| item["type"] == "message");
    message.map_or(Value::Null, |message| message["content"][0]["text"].clone())
}
