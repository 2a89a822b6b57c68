//! Parses contract ABIs, checks that an entry point exists with the expected arguments, and decodes
//! events.
//!
//! The ABI comes from a Starknet node, so it is used only to fail early and to decode events. The
//! contract performs its own checks.

use crate::ChainError;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use starknet_rust_core::types::{Event, Felt};
use starknet_rust_core::utils::get_selector_from_name;

/// Maximum number of entry point names listed in an error.
const MAX_LISTED_ENTRY_POINTS: usize = 24;

/// Functions and events of a contract.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Abi {
    functions: Vec<Function>,
    events: Vec<EventType>,
}

/// A callable function of a contract.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Function {
    /// Name of the function.
    pub name: String,
    /// Argument types, as the Cairo compiler names them.
    pub inputs: Vec<String>,
    /// Whether the ABI declares the function as read-only.
    pub view: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct EventType {
    /// Last segment of the event's path. The event's first key is the selector of this name.
    name: String,
    members: Vec<Member>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Member {
    name: String,
    type_name: String,
    is_key: bool,
}

/// A decoded event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecodedEvent {
    /// Name of the event.
    pub name: String,
    /// Field names and values, in declaration order. A number is one felt; an array is the felts of
    /// all its elements.
    pub fields: Vec<(String, Vec<Felt>)>,
}

impl DecodedEvent {
    /// Returns the felts of the field with this name.
    pub fn field(&self, name: &str) -> Option<&[Felt]> {
        self.fields
            .iter()
            .find(|(field_name, _)| field_name == name)
            .map(|(_, felts)| felts.as_slice())
    }
}

impl Abi {
    /// Parses an ABI in the JSON format that compilers and nodes produce.
    ///
    /// # Errors
    /// Fails if the text is not a JSON array, or if a function or event lacks its name or fields.
    pub fn parse(text: &str) -> Result<Self, ChainError> {
        let entries: Vec<Value> =
            serde_json::from_str(text).map_err(|e| ChainError::Abi(e.to_string()))?;
        let mut abi = Self::default();
        for entry in &entries {
            abi.add_entry(entry)?;
        }
        Ok(abi)
    }

    fn add_entry(&mut self, entry: &Value) -> Result<(), ChainError> {
        match entry["type"].as_str() {
            Some("function") => {
                let inputs = array_field(entry, "inputs")?
                    .iter()
                    .map(|input| string_field(input, "type"))
                    .collect::<Result<_, _>>()?;
                let view = entry["state_mutability"].as_str() == Some("view");
                self.functions.push(Function {
                    name: string_field(entry, "name")?,
                    inputs,
                    view,
                });
            }
            // An interface contains only functions, so the recursion is one level deep.
            Some("interface") => {
                for item in array_field(entry, "items")?
                    .iter()
                    .filter(|item| item["type"].as_str() == Some("function"))
                {
                    self.add_entry(item)?;
                }
            }
            Some("event") if entry["kind"].as_str() == Some("struct") => {
                let parse_member = |member_json: &Value| {
                    Ok(Member {
                        name: string_field(member_json, "name")?,
                        type_name: string_field(member_json, "type")?,
                        is_key: member_json["kind"].as_str() == Some("key"),
                    })
                };
                let members = array_field(entry, "members")?
                    .iter()
                    .map(parse_member)
                    .collect::<Result<_, ChainError>>()?;
                let path = string_field(entry, "name")?;
                self.events.push(EventType {
                    name: path.rsplit("::").next().unwrap_or_default().to_owned(),
                    members,
                });
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the functions in ABI order.
    pub(crate) fn functions(&self) -> &[Function] {
        &self.functions
    }

    /// Checks that an entry point exists and takes arguments of exactly these types, such as
    /// `core::array::Array::<core::felt252>`.
    ///
    /// # Errors
    /// Returns `NoEntryPoint` if it is missing, or `Arguments` if its argument types differ.
    pub fn require(&self, name: &str, inputs: &[&str]) -> Result<(), ChainError> {
        let Some(function) = self.functions.iter().find(|function| function.name == name) else {
            let mut available: Vec<&str> = self
                .functions
                .iter()
                .take(MAX_LISTED_ENTRY_POINTS)
                .map(|function| function.name.as_str())
                .collect();
            if self.functions.len() > MAX_LISTED_ENTRY_POINTS {
                available.push("and more");
            }
            return Err(ChainError::NoEntryPoint {
                name: name.to_owned(),
                has: available.join(", "),
            });
        };
        if function.inputs == inputs {
            return Ok(());
        }
        let found = function.inputs.join(", ");
        let expected = inputs.join(", ");
        Err(ChainError::Arguments {
            name: name.to_owned(),
            found,
            expected,
        })
    }

    /// Decodes the first event with this name that `contract` emitted, among the events of one
    /// transaction. Returns `Ok(None)` if there is no such event.
    ///
    /// # Errors
    /// Fails if the ABI does not declare the event, or if the event's fields do not match the ABI.
    pub fn event(
        &self,
        name: &str,
        contract: Felt,
        events: &[Event],
    ) -> Result<Option<DecodedEvent>, ChainError> {
        let event_error = |reason: String| ChainError::Event {
            name: name.to_owned(),
            reason,
        };
        let event_type = self
            .events
            .iter()
            .find(|e| e.name == name)
            .ok_or_else(|| event_error("it is not in the contract's ABI".to_owned()))?;
        let selector = get_selector_from_name(name).map_err(|e| event_error(e.to_string()))?;
        let Some(event) = events
            .iter()
            .find(|e| e.from_address == contract && e.keys.first() == Some(&selector))
        else {
            return Ok(None);
        };
        let mut keys = &event.keys[1..];
        let mut data = event.data.as_slice();
        let mut fields = Vec::new();
        for member in &event_type.members {
            let felts = take_value(
                &member.type_name,
                if member.is_key { &mut keys } else { &mut data },
            );
            fields.push((
                member.name.clone(),
                felts.map_err(|e| event_error(format!("{}: {e}", member.name)))?,
            ));
        }
        if !keys.is_empty() || !data.is_empty() {
            return Err(event_error(format!(
                "{} felts are left over",
                keys.len() + data.len()
            )));
        }
        Ok(Some(DecodedEvent {
            name: name.to_owned(),
            fields,
        }))
    }
}

/// The reason why an event's field cannot be decoded.
#[derive(Debug, thiserror::Error)]
enum DecodeError {
    #[error("the data ends too early")]
    Truncated,
    #[error("the data declares a length above 2^32")]
    InvalidLength,
    #[error("the value is too long")]
    TooLong,
    #[error("decoding values of type {0} is not supported")]
    UnsupportedType(String),
}

/// Removes the felts of one value from the front of `input` and returns them.
fn take_value(type_name: &str, input: &mut &[Felt]) -> Result<Vec<Felt>, DecodeError> {
    let mut take_felts = |n: usize| {
        let (head, tail) = input.split_at_checked(n).ok_or(DecodeError::Truncated)?;
        *input = tail;
        Ok(head.to_vec())
    };
    let element = ["core::array::Array::<", "core::array::Span::<"]
        .iter()
        .find_map(|prefix| type_name.strip_prefix(prefix)?.strip_suffix('>'));
    if let Some(element) = element {
        let size = felts_per_value(element)?;
        let length = take_felts(1)?[0];
        let length: usize = u32::try_from(length)
            .map_err(|_| DecodeError::InvalidLength)?
            .try_into()
            .map_err(|_| DecodeError::TooLong)?;
        return take_felts(length.checked_mul(size).ok_or(DecodeError::TooLong)?);
    }
    let size = felts_per_value(type_name)?;
    take_felts(size)
}

fn felts_per_value(type_name: &str) -> Result<usize, DecodeError> {
    let unqualified_name = type_name.rsplit("::").next().unwrap_or_default();
    match unqualified_name {
        "felt252" | "bool" | "u8" | "u16" | "u32" | "u64" | "u128" | "ContractAddress"
        | "ClassHash" | "bytes31" => Ok(1),
        "u256" => Ok(2),
        _ => Err(DecodeError::UnsupportedType(type_name.to_owned())),
    }
}

fn array_field<'a>(entry: &'a Value, name: &str) -> Result<&'a Vec<Value>, ChainError> {
    entry[name]
        .as_array()
        .ok_or_else(|| ChainError::Abi(format!("an entry without {name}")))
}

fn string_field(entry: &Value, name: &str) -> Result<String, ChainError> {
    entry[name]
        .as_str()
        .map(str::to_owned)
        .ok_or_else(|| ChainError::Abi(format!("an entry without {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABI: &str = r#"[
        {"type": "impl", "name": "I", "interface_name": "a::I"},
        {"type": "interface", "name": "a::I", "items": [{"type": "function", "name": "step", "inputs": [
            {"name": "index", "type": "core::integer::u32"}, {"name": "data", "type": "core::array::Array::<core::felt252>"}],
            "outputs": [], "state_mutability": "external"}]},
        {"type": "event", "name": "a::C::Done", "kind": "struct", "members": [
            {"name": "owner", "type": "core::starknet::contract_address::ContractAddress", "kind": "key"},
            {"name": "ids", "type": "core::array::Span::<core::integer::u32>", "kind": "key"},
            {"name": "wide", "type": "core::integer::u256", "kind": "data"},
            {"name": "list", "type": "core::array::Array::<core::felt252>", "kind": "data"}]},
        {"type": "event", "name": "a::C::Event", "kind": "enum", "variants": []}]"#;

    fn felts(values: &[u64]) -> Vec<Felt> {
        values.iter().map(|v| Felt::from(*v)).collect()
    }

    fn event(keys: &[u64], data: &[u64]) -> Event {
        let mut all_keys = vec![get_selector_from_name("Done").expect("ASCII")];
        all_keys.extend(felts(keys));
        Event {
            from_address: Felt::ONE,
            keys: all_keys,
            data: felts(data),
        }
    }

    #[test]
    fn require_checks_entry_point_names_and_arguments() {
        let abi = Abi::parse(ABI).expect("an interface");
        abi.require(
            "step",
            &["core::integer::u32", "core::array::Array::<core::felt252>"],
        )
        .expect("is there");
        let error = abi
            .require("step", &["core::integer::u64"])
            .expect_err("others")
            .to_string();
        assert!(
            error.contains(
                "takes (core::integer::u32, core::array::Array::<core::felt252>), not \
                 (core::integer::u64)"
            ),
            "{error}"
        );
        let error = abi.require("leap", &[]).expect_err("none").to_string();
        assert!(
            error.contains("no entry point leap") && error.contains("it has step"),
            "{error}"
        );
        for bad in [
            "",
            "{}",
            r#"[{"type": "function"}]"#,
            r#"[{"type": "interface", "items": 3}]"#,
        ] {
            assert!(Abi::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn events_are_decoded_field_by_field() {
        let abi = Abi::parse(ABI).expect("an interface");
        let valid_event = event(&[7, 2, 3, 4], &[1, 0, 1, 9]);
        let foreign_event = Event {
            from_address: Felt::TWO,
            ..valid_event.clone()
        };
        let decoded = abi
            .event("Done", Felt::ONE, &[foreign_event.clone(), valid_event])
            .expect("reads")
            .expect("is there");
        assert_eq!(decoded.field("owner"), Some(felts(&[7]).as_slice()));
        assert_eq!(decoded.field("ids"), Some(felts(&[3, 4]).as_slice()));
        assert_eq!(decoded.field("wide"), Some(felts(&[1, 0]).as_slice()));
        assert_eq!(decoded.field("list"), Some(felts(&[9]).as_slice()));
        assert_eq!(decoded.field("none"), None);
        assert_eq!(
            abi.event("Done", Felt::ONE, &[foreign_event])
                .expect("reads"),
            None,
            "another contract's event"
        );
        assert!(abi.event("Gone", Felt::ONE, &[]).is_err());
    }

    #[test]
    fn events_with_unexpected_fields_are_rejected() {
        let abi = Abi::parse(ABI).expect("an interface");
        let cases: [(&[u64], &[u64]); 5] = [
            (&[7, 2, 3], &[1, 0, 0]),
            (&[7, 0, 1], &[1, 0, 0]),
            (&[7, 0], &[1, 0, u64::MAX]),
            (&[7, 0], &[1]),
            (&[], &[]),
        ];
        for (keys, data) in cases {
            assert!(
                abi.event("Done", Felt::ONE, &[event(keys, data)]).is_err(),
                "{keys:?} {data:?}"
            );
        }
    }
}
