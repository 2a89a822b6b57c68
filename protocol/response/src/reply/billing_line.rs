//! Removes the line of billing data with which Claude Code begins its system prompt. The line differs in
//! every request, so no prompt that has it could reuse a cache or continue a proof.

use serde_json::Value;

const PREFIX: &str = "x-anthropic-billing-header:";
/// Claude Code's line has about 80 bytes.
const MAX_LINE_BYTES: usize = 256;

/// Whether a text is one name, version or hash.
fn is_word(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let word = text.trim_matches(' ');
    !word.is_empty() && word.bytes().all(is_allowed)
}

/// Whether a line is the prefix and fields of the form `NAME=VALUE;`. Any sentence after the prefix keeps
/// the line in the prompt.
fn is_billing_line(line: &str) -> bool {
    let is_field = |field: &str| {
        (field.split_once('=')).is_some_and(|(name, value)| is_word(name) && is_word(value))
    };
    let fields = line
        .strip_prefix(PREFIX)
        .and_then(|it| it.strip_suffix(';'));
    line.len() <= MAX_LINE_BYTES && fields.is_some_and(|it| it.split(';').all(is_field))
}

/// Removes the first line of a conversation's first message, if that is a system message and others follow.
/// The message goes too if it has nothing else.
pub(super) fn remove(messages: &mut Vec<Value>) {
    let [first, _, ..] = &mut messages[..] else {
        return;
    };
    let text = first["content"].as_str().unwrap_or_default();
    let (line, rest) = text.split_once('\n').unwrap_or((text, ""));
    if first["role"] != "system" || !is_billing_line(line) {
        return;
    }
    if rest.is_empty() && first["name"].is_null() {
        messages.remove(0);
    } else {
        first["content"] = rest.into();
    }
}
