//! Edits a `tokenizer.json` part by part. The vocabulary is never parsed here, so its bytes are
//! preserved.

use indexmap::IndexMap;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

/// A JSON object with its keys in file order and its values unparsed.
pub(super) type RawObject = IndexMap<String, Box<RawValue>>;

/// Returns the value of a key, or `null` if it is absent.
pub(super) fn get(object: &RawObject, key: &str) -> Value {
    object
        .get(key)
        .and_then(|raw| serde_json::from_str(raw.get()).ok())
        .unwrap_or_default()
}

/// Sets a key.
pub(super) fn set(object: &mut RawObject, key: &str, value: &Value) {
    // A JSON value always serialises.
    object.insert(key.to_owned(), to_raw_value(value).unwrap_or_default());
}

/// An editable `tokenizer.json` in format 1.0.
pub(super) struct TokenizerFile {
    parts: RawObject,
    model: RawObject,
    changed: bool,
}

impl TokenizerFile {
    pub(super) fn parse(text: &str) -> Result<Self, serde_json::Error> {
        let parts: RawObject = serde_json::from_str(text)?;
        let model = serde_json::from_str(parts.get("model").map_or("{}", |model| model.get()))?;
        Ok(Self {
            parts,
            model,
            changed: false,
        })
    }

    /// Returns a top-level part such as `normalizer`.
    pub(super) fn part(&self, name: &str) -> Value {
        get(&self.parts, name)
    }

    /// Replaces a part, unless it has the same effect already. Returns whether it was replaced.
    pub(super) fn set_part(&mut self, name: &str, desired: &Value) -> bool {
        let differs = !has_same_effect(&self.part(name), desired);
        if differs {
            set(&mut self.parts, name, desired);
            self.changed = true;
        }
        differs
    }

    /// Sets an option of the model, such as `dropout`. An absent option counts as `false`.
    pub(super) fn set_model_option(&mut self, name: &str, desired: &Value) {
        let actual = get(&self.model, name);
        if actual != *desired && !(actual.is_null() && *desired == false) {
            set(&mut self.model, name, desired);
            self.changed = true;
        }
    }

    /// Returns the bytes of the edited file, or `None` if nothing was changed.
    pub(super) fn into_bytes_if_changed(mut self) -> Result<Option<Vec<u8>>, serde_json::Error> {
        if !self.changed {
            return Ok(None);
        }
        self.parts
            .insert("model".to_owned(), to_raw_value(&self.model)?);
        serde_json::to_vec(&self.parts).map(Some)
    }
}

/// Returns whether `actual` has all fields of `desired`. Offsets do not affect token ids, and older
/// files omit `use_regex`.
fn has_same_effect(actual: &Value, desired: &Value) -> bool {
    match (actual, desired) {
        (Value::Object(_), Value::Object(fields)) => {
            fields.iter().all(|(key, value)| match key.as_str() {
                "trim_offsets" => true,
                "use_regex" => *value == actual[key].as_bool().unwrap_or(true),
                _ => has_same_effect(&actual[key], value),
            })
        }
        (Value::Array(actual), Value::Array(desired)) => {
            actual.len() == desired.len()
                && actual
                    .iter()
                    .zip(desired)
                    .all(|(actual, desired)| has_same_effect(actual, desired))
        }
        _ => actual == desired,
    }
}
