//! Reads the text of JSON into a template value that keeps the order of its keys, and perhaps its
//! bytes. `serde_json`'s own values sort their keys.

use minijinja::value::{Enumerator, Object, ObjectRepr, Serde, Value, ValueKind};
use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;
use std::sync::Arc;

/// Maximum nesting of lists and objects. It is that of `serde_json`, and bounds the recursion.
const MAX_DEPTH: usize = 128;

/// How much of its original text a template value retains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// The order of keys.
    Order,
    /// That, and the bytes of each list and object, for `tojson`.
    Bytes,
}

/// A list or an object, with the text that it was read from.
#[derive(Debug)]
pub(crate) struct Written {
    pub text: String,
    value: Value,
}

impl Object for Written {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        match self.value.kind() {
            ValueKind::Seq => ObjectRepr::Seq,
            _ => ObjectRepr::Map,
        }
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.value.as_object()?.get_value(key)
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        (self.value.as_object()).map_or(Enumerator::Empty, |object| object.enumerate())
    }
}

/// The members of an object, in their order.
struct Members<'a>(Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Members<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

/// Parses JSON. As in Python, a repeated key has its first position and its last value.
pub fn parse(text: &str, keep: Keep) -> serde_json::Result<Value> {
    convert(serde_json::from_str(text)?, keep, 0)
}

fn convert(json: &RawValue, keep: Keep, depth: usize) -> serde_json::Result<Value> {
    if depth > MAX_DEPTH {
        return Err(serde_json::Error::custom("it is nested too deeply"));
    }
    let text = json.get();
    let inner = |json: &RawValue| convert(json, keep, depth + 1);
    let value = if text.starts_with('{') {
        let Members(members) = serde_json::from_str(text)?;
        let pairs = (members.into_iter()).map(|(key, json)| Ok((key, inner(json)?)));
        Value::from_pairs(pairs.collect::<serde_json::Result<Vec<_>>>()?)
    } else if text.starts_with('[') {
        let items: Vec<&RawValue> = serde_json::from_str(text)?;
        let items = items.into_iter().map(inner);
        Value::from(items.collect::<serde_json::Result<Vec<_>>>()?)
    } else {
        let scalar: serde_json::Value = serde_json::from_str(text)?;
        // Unlike `serde_json`, the standard library always finds the nearest double.
        return Ok(match text.parse::<f64>() {
            Ok(double) if scalar.is_f64() => Value::from(double),
            _ => Value::from(Serde(&scalar)),
        });
    };
    Ok(match keep {
        Keep::Order => value,
        Keep::Bytes => Value::from_object(Written {
            text: text.to_owned(),
            value,
        }),
    })
}
