//! Judges the fields of a response that `serve` does not send. No list can name every field that some
//! client reads, so each one that is not empty and not known to be harmless gives a warning.

use super::alphabet::is_harmless;
use crate::warnings::{WarningCode, Warnings};
use serde_json::Value;
use std::collections::BTreeSet;

/// The fields by which a client could take an added object for a response or a chunk.
const WRAPPED_FIELDS: [&str; 4] = ["choices", "delta", "output", "tool_calls"];
/// The number of paths that a warning names.
const MAX_NAMED_PATHS: usize = 3;

/// The paths of the received fields about which the proofs or the receipt say nothing.
#[derive(Default)]
pub struct Unverified {
    pub paths: BTreeSet<String>,
    /// Those of them that `serve` does not send.
    pub added: BTreeSet<String>,
}

impl Extend<String> for Unverified {
    fn extend<T: IntoIterator<Item = String>>(&mut self, paths: T) {
        self.paths.extend(paths);
    }
}

impl Unverified {
    /// Returns the warning about added fields, if there are any.
    pub fn warnings(&self) -> Warnings {
        let named = self.added.iter().take(MAX_NAMED_PATHS);
        let named: Vec<&str> = named.map(String::as_str).collect();
        let mut warnings = Warnings::default();
        if !named.is_empty() {
            let more = if self.added.len() > named.len() {
                " and more"
            } else {
                ""
            };
            warnings.add(
                WarningCode::ADDED_FIELD,
                format!(
                    "the response has the unverified `{}`{more}, which `obelysk serve` does not \
                     send and a client may read: act on the verified message",
                    named.join("`, `")
                ),
            );
        }
        warnings
    }
}

/// Whether an added value contains something like an answer. The parser bounds its depth.
pub(super) fn wraps_answer(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(wraps_answer),
        Value::Object(fields) => fields.iter().any(|(name, value)| {
            let has_parts = value.is_object() || value.get(0).is_some_and(Value::is_object);
            (has_parts && WRAPPED_FIELDS.contains(&name.as_str())) || wraps_answer(value)
        }),
        _ => false,
    }
}

/// Whether `copy` is what a client gets by parsing the JSON in `text`.
pub(super) fn is_parsed_copy(copy: &Value, text: &Value) -> bool {
    let parsed = text
        .as_str()
        .map(|text| crate::json::parse(text.as_bytes()));
    matches!(parsed, Some(Ok(parsed)) if is_same(copy, &parsed))
}

/// Compares JSON. A client's types may turn 5 into 5.0, and add or drop null fields.
fn is_same(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) if a.is_f64() || b.is_f64() => {
            a.as_f64() == b.as_f64()
        }
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_same(a, b))
        }
        (Value::Object(left), Value::Object(right)) => {
            let is_known = |name: &str| right.contains_key(name) || is_harmless(name);
            left.iter()
                .all(|(name, value)| is_known(name) && is_same(value, &b[name]))
                && right
                    .iter()
                    .all(|(name, value)| value.is_null() || left.contains_key(name))
        }
        _ => a == b,
    }
}
