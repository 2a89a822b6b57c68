//! Escapes the characters with which a name or text from somebody else could move a terminal's
//! cursor, reorder what it shows, or begin a line of its own.

use std::fmt::{self, Display};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

/// Whether this is a control character, a line separator or a bidirectional control.
pub(crate) fn controls_display(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes a text that must stay on one line.
pub(crate) fn one_line(text: impl Display) -> String {
    replace(&text.to_string(), |character| {
        character.escape_default().to_string()
    })
}

/// Escapes a text, except for its newlines and tabs.
pub(crate) fn lines(text: impl Display) -> String {
    replace(&text.to_string(), |character| match character {
        '\n' | '\t' => character.to_string(),
        _ => character.escape_default().to_string(),
    })
}

/// Escapes compact JSON, without changing its value.
pub(crate) fn json(text: &str) -> String {
    replace(text, |character| format!("\\u{:04x}", u32::from(character)))
}

fn replace(text: &str, replacement: fn(char) -> String) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if controls_display(character) {
            escaped += &replacement(character);
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Formats the fields of a log event on one line.
pub(crate) struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&one_line(text))
    }
}
