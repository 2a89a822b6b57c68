//! Refuses JSON that a verifier would read differently from a client, and repairs a request that
//! only clients can read.
//!
//! serde_json replaces an object whose key is one of its private markers by the value in that key's
//! string. Other parsers keep the object, so a server could show text to the verifier alone.

use serde::de::Error as _;
use serde_json::value::RawValue;
use std::borrow::Cow;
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

/// Refuses a request's body that begins with a byte order mark, which the parser would report only as
/// an unexpected character. JSON forbids sending one, and a receipt covers the body as it was sent.
///
/// # Errors
/// The body has the mark of UTF-8 or of UTF-16.
pub fn check_unmarked(body: &[u8]) -> serde_json::Result<()> {
    match body {
        [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => Err(
            serde_json::Error::custom("it begins with a byte order mark: send UTF-8 without one"),
        ),
        _ => Ok(()),
    }
}

/// Parses one value whose keys pass [`check_keys`].
pub(crate) fn parse(bytes: &[u8]) -> serde_json::Result<serde_json::Value> {
    check_keys(bytes)?;
    serde_json::from_slice(bytes)
}

/// Like [`parse`], for a request as its client sent it.
pub(crate) fn parse_request(bytes: &[u8]) -> serde_json::Result<serde_json::Value> {
    check_unmarked(bytes)?;
    parse(&repair_surrogates(bytes))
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

/// Replaces each escape that is half of a surrogate pair by that of U+FFFD. JavaScript leaves such a
/// half when it shortens a text, and an agent then repeats it in every request.
#[must_use]
pub fn repair_surrogates(json: &[u8]) -> Cow<'_, [u8]> {
    const REPLACEMENT: &[u8] = br"\ufffd";
    const LENGTH: usize = REPLACEMENT.len();
    let unit_at = |offset: usize| {
        let digits = json.get(offset..offset + LENGTH)?.strip_prefix(br"\u")?;
        u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    };
    let mut repaired = Cow::Borrowed(json);
    let mut offset = 0;
    while let Some(&byte) = json.get(offset) {
        offset += match unit_at(offset) {
            Some(0xd800..=0xdbff) if matches!(unit_at(offset + LENGTH), Some(0xdc00..=0xdfff)) => {
                2 * LENGTH
            }
            Some(0xd800..=0xdfff) => {
                repaired.to_mut()[offset..offset + LENGTH].copy_from_slice(REPLACEMENT);
                LENGTH
            }
            // An escaped backslash begins no escape.
            _ if byte == b'\\' => 2,
            _ => 1,
        };
    }
    repaired
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_halves_of_pairs_are_replaced() {
        for (json, text) in [
            (r#""a\ud83d""#, "a\u{fffd}"),
            (r#""\uDE00\uD83D\uD83D\uDE00""#, "\u{fffd}\u{fffd}\u{1f600}"),
            (
                r#""\ud83d\n\\ud83d\\\ud83d""#,
                "\u{fffd}\n\\ud83d\\\u{fffd}",
            ),
        ] {
            let repaired = repair_surrogates(json.as_bytes());
            assert_eq!(serde_json::from_slice::<String>(&repaired).unwrap(), text);
        }
    }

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
