//! Edits a JSON object without parsing the members that stay. Their numbers and the order of their
//! keys reach the prompt and the masks, and would change if they were written anew.

use obelysk_response::json::check_unmarked;
use obelysk_response::reply::RequestError;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use std::collections::BTreeMap;

/// An object whose members are JSON texts.
pub struct RawObject(BTreeMap<String, Box<RawValue>>);

impl RawObject {
    pub fn parse(json: &[u8]) -> Result<Self, RequestError> {
        let parsed = check_unmarked(json).and_then(|()| serde_json::from_slice(json));
        parsed.map(Self).map_err(|error| {
            let text = format!("the body is not a JSON object: {error}");
            RequestError::invalid_field("invalid_json", "body", text)
        })
    }

    /// Returns a member, or null.
    pub fn get(&self, name: &str) -> Value {
        let parsed = self.0.get(name).and_then(|raw| raw.get().parse().ok());
        parsed.unwrap_or_default()
    }

    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.insert(name, to_raw_value(&value.into()));
    }

    /// Removes a member, and returns whether it had a value.
    pub fn remove(&mut self, name: &str) -> bool {
        self.0.remove(name).is_some_and(|raw| raw.get() != "null")
    }

    /// Changes a member that is an object.
    pub(crate) fn edit_object(&mut self, name: &str, edit: impl FnOnce(&mut Self)) {
        let raw = self.0.get(name);
        if let Some(mut object) = raw.and_then(|raw| Self::parse(raw.get().as_bytes()).ok()) {
            edit(&mut object);
            self.insert(name, to_raw_value(&object.0));
        }
    }

    /// Changes a member that is a list of objects. `keep` gets each with its position.
    pub(crate) fn retain_objects(
        &mut self,
        name: &str,
        mut keep: impl FnMut(usize, &mut Self) -> bool,
    ) {
        let raw = self.0.get(name);
        let Some(list) = raw.and_then(|raw| serde_json::from_str::<Vec<_>>(raw.get()).ok()) else {
            return;
        };
        let mut kept = Vec::new();
        for (position, mut object) in list.into_iter().map(Self).enumerate() {
            if keep(position, &mut object) {
                kept.push(object.0);
            }
        }
        self.insert(name, to_raw_value(&kept));
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(&self.0).unwrap_or_default();
        // A file of receipts has these exact bytes on one line. JSON has line breaks only between its tokens.
        for byte in bytes.iter_mut().filter(|byte| b"\r\n".contains(byte)) {
            *byte = b' ';
        }
        bytes
    }

    /// Writing JSON cannot fail, since all keys are texts.
    fn insert(&mut self, name: &str, written: serde_json::Result<Box<RawValue>>) {
        self.0.extend(written.map(|raw| (name.to_owned(), raw)));
    }
}
