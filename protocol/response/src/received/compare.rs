//! Compares the JSON that a client received with the JSON that follows from the proofs, or from
//! a receipt. Every received field is compared, rejected or reported as unverified.

use super::added::{Unverified, is_parsed_copy, wraps_answer};
use super::alphabet::FreeBytes;
use crate::verify::{Mismatch, printable, quoted};
use serde_json::{Map, Number, Value, json};

/// The fields that contain answers. Programs act on anything in them, such as an added
/// `function_call`, so nothing may be added.
const ANSWER_FIELDS: [&str; 9] = [
    "choices",
    "output",
    "item",
    "part",
    "data",
    "results",
    "content",
    "content_block",
    "delta",
];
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
/// The request's parameters that a response of the Responses API repeats. Nor does it cover those.
const UNSIGNED_SETTINGS: [&str; 13] = [
    "background",
    "instructions",
    "max_output_tokens",
    "metadata",
    "parallel_tool_calls",
    "previous_response_id",
    "store",
    "temperature",
    "tool_choice",
    "tools",
    "top_p",
    "truncation",
    "user",
];
/// The fields in which the helpers of OpenAI's clients add parsed copies of an answer.
const CLIENT_FIELDS: [&str; 3] = ["output_parsed", "parsed", "parsed_arguments"];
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
    pub unverified: Unverified,
    /// Whether the response is as the server sent it, so that no client has added to it.
    pub is_raw: bool,
    /// Whether it must also have exactly the empty texts and lists that `serve` sends, and no parsed
    /// copies. Some clients append to a text that is missing.
    pub is_exact: bool,
    pub free_bytes: FreeBytes,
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

fn field_path(parent: &str, name: &str) -> String {
    let separator = if parent.is_empty() { "" } else { "." };
    format!("{parent}{separator}{name}")
}

/// Whether a path leads through one of these fields.
fn is_inside(path: &str, fields: &[&str]) -> bool {
    path.split(['.', '[']).any(|name| fields.contains(&name))
}

impl Comparison {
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
                self.unverified.paths.insert(printable(path));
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
            _ if received == proved => Ok(()),
            _ if !self.is_exact && is_absent(path, received) && is_empty(proved) => Ok(()),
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
        let path_of = |name: &str| field_path(path, name);
        let is_answer = is_inside(path, &ANSWER_FIELDS);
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
        let is_response = proved.get("object").is_some_and(|kind| kind == "response");
        let is_setting =
            |name: &str| is_receipt && is_response && UNSIGNED_SETTINGS.contains(&name);
        for (name, value) in received {
            let is_added = is_covered(name) && !is_setting(name) && !proved.contains_key(name);
            if !is_added {
                continue;
            }
            // LiteLLM adds this field, with the message's `refusal` or with nothing.
            let is_blank = !self.is_raw
                && name == "provider_specific_fields"
                && (value.as_object()).is_some_and(|it| it.values().all(Value::is_null));
            let says_nothing =
                value.is_null() || (!self.is_exact && is_absent(&path_of(name), value));
            if !is_blank && !says_nothing {
                self.compare_added(path, name, value, proved)?;
            }
            // A client's parsed copy of an answer is no choice of the server.
            let is_chosen = !CLIENT_FIELDS.contains(&name.as_str()) && name != "output_text";
            let free = &mut self.free_bytes;
            if is_chosen && !(free.admit_text(name) && free.admit_value(value)) {
                self.unverified.paths.insert(printable(&path_of(name)));
                self.unverified.added.insert(printable(&path_of(name)));
            }
        }
        Ok(())
    }

    /// Judges a field of the object at `parent` that its `proved` form does not have.
    fn compare_added(
        &mut self,
        parent: &str,
        name: &str,
        value: &Value,
        proved: &Map<String, Value>,
    ) -> Result<(), Mismatch> {
        let path = field_path(parent, name);
        let field = |name| proved.get(name).unwrap_or(&Value::Null);
        let is_copy = match name {
            // OpenAI's JavaScript client adds this field, and others would pass on the server's.
            "output_text" => return self.compare(&path, value, &output_text(proved)),
            "prompt_tokens_details" if parent == "usage" => {
                return self.compare(&path, value, &json!({ "cached_tokens": null }));
            }
            _ if self.is_exact => false,
            // A client that joins a stream keeps the position of each call.
            "index" => parent.ends_with(&format!("tool_calls[{value}]")),
            "parsed" => {
                is_parsed_copy(value, field("content")) || is_parsed_copy(value, field("text"))
            }
            "parsed_arguments" => is_parsed_copy(value, field("arguments")),
            "output_parsed" => is_parsed_copy(value, &output_text(proved)),
            _ => false,
        };
        if is_copy {
            return Ok(());
        }
        // A client's types may have changed a parsed copy. The keys of `top_logprobs` are tokens.
        let is_from_client =
            CLIENT_FIELDS.contains(&name) && !self.is_raw && !is_inside(parent, &["logprobs"]);
        // No client reads `obelysk`, so later servers can add to it.
        let is_own = OPTIONAL_FIELDS.contains(&name) || is_inside(parent, &["obelysk"]);
        let looks_like_answer = ANSWER_FIELDS.contains(&name)
            || CONTENT_FIELDS.contains(&name)
            || CLIENT_FIELDS.contains(&name)
            || is_inside(parent, &ANSWER_FIELDS)
            || (!is_own && wraps_answer(value));
        if looks_like_answer && !is_from_client {
            self.compare(&path, value, &Value::Null)?;
        }
        let says_nothing = is_empty(value) || value.as_object().is_some_and(Map::is_empty);
        if is_from_client || !(is_own || says_nothing) {
            self.unverified.added.insert(printable(&path));
        }
        self.unverified.paths.insert(printable(&path));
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
