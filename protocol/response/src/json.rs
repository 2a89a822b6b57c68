//! Refuses JSON that a verifier would read differently from a client.
//!
//! serde_json replaces an object whose key is one of its private markers by the value in that key's
//! string. Other parsers keep the object, so a server could show text to the verifier alone.

use serde::de::Error as _;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

const MARKER_PREFIX: &str = "$serde_json::private::";

/// Checks that no key in a sequence of JSON values is such a marker, however it is escaped. Other
/// faults are left to the parser.
///
/// # Errors
/// A key is a marker.
pub fn check_keys(mut bytes: &[u8]) -> serde_json::Result<()> {
    while let Some(start) = bytes.iter().position(|&byte| byte == b'"') {
        let mut end = start + 1;
        while let Some(&byte) = bytes.get(end).filter(|&&byte| byte != b'"') {
            end += if byte == b'\\' { 2 } else { 1 };
        }
        let Some(literal) = bytes.get(start..=end) else {
            break;
        };
        bytes = bytes[end + 1..].trim_ascii_start();
        let is_marker = |key: String| key.starts_with(MARKER_PREFIX);
        if bytes.starts_with(b":") && serde_json::from_slice(literal).is_ok_and(is_marker) {
            return Err(serde_json::Error::custom(format!(
                "a key starts with `{MARKER_PREFIX}`"
            )));
        }
    }
    Ok(())
}

/// Parses one value whose keys pass [`check_keys`].
pub(crate) fn parse(bytes: &[u8]) -> serde_json::Result<serde_json::Value> {
    check_keys(bytes)?;
    serde_json::from_slice(bytes)
}

/// Returns the text of each member of an object. Any other text has none.
pub(crate) fn members(object: &str) -> BTreeMap<String, &RawValue> {
    serde_json::from_str(object).unwrap_or_default()
}

/// Returns the text of one member of an object.
pub(crate) fn member<'a>(object: &'a str, name: &str) -> Option<&'a str> {
    members(object).remove(name).map(RawValue::get)
}

/// Returns the text of each item in the list that is a member of an object.
pub(crate) fn member_items<'a>(object: &'a str, name: &str) -> Vec<&'a str> {
    let items = member(object, name).and_then(|list| serde_json::from_str(list).ok());
    let items: Vec<&RawValue> = items.unwrap_or_default();
    items.into_iter().map(RawValue::get).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_are_refused_as_keys_but_not_as_text() {
        for text in [
            r#"{"$serde_json::private::RawValue":"1"}"#,
            r#"["\"", "\\", {"\u0024serde_json::private::Number" : "1"}]"#,
        ] {
            assert!(check_keys(text.as_bytes()).is_err(), "{text}");
        }
        for text in [
            r#"{"a":"$serde_json::private::RawValue"}"#,
            r#"{"a":"{\"$serde_json::private::RawValue\":1}"}"#,
            r#"{"cut off\"#,
        ] {
            assert!(check_keys(text.as_bytes()).is_ok(), "{text}");
        }
    }
}
