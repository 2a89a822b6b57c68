//! Writes JSON by hand. Verdicts hold only numbers, hex digits and simple strings, which does not
//! justify shipping a JSON library with every web page that verifies.

use crate::warnings::{RefusedWarnings, WarningCode};
use std::fmt::{Display, Write as _};

/// Begins a JSON object with its first field.
pub(crate) fn open_object(key: &str, value: impl Display) -> String {
    format!("{{\"{key}\":{value}")
}

pub(crate) fn add_field(out: &mut String, key: &str, value: impl Display) {
    // Writing to a string does not fail.
    let _ = write!(out, ",\"{key}\":{value}");
}

pub(crate) fn close_object(mut out: String) -> String {
    out.push('}');
    out
}

pub(crate) fn message_object(key: &str, value: &impl Display) -> String {
    close_object(open_object(key, json_string(&value.to_string())))
}

/// Formats the outcome for a proof that needs the checkpoint with this id. It is no rejection.
pub(crate) fn needs_checkpoint_object(id: &[u8], message: &impl Display) -> String {
    let mut out = open_object("unusable", json_string(&message.to_string()));
    add_field(&mut out, "needs_checkpoint", json_string(&hex::encode(id)));
    close_object(out)
}

/// Formats the rejection by a strict verifier.
pub(crate) fn refusal_object(refused: &RefusedWarnings) -> String {
    let mut out = open_object("reason", json_string(&refused.to_string()));
    add_codes(&mut out, refused.codes());
    close_object(out)
}

pub(crate) fn add_codes(out: &mut String, codes: &[WarningCode]) {
    let codes = codes.iter().map(|code| json_string(code.as_str()));
    add_field(out, "warning_codes", json_array(codes));
}

pub(crate) fn json_array<T: Display>(values: impl IntoIterator<Item = T>) -> String {
    let mut out = String::from("[");
    for (i, value) in values.into_iter().enumerate() {
        let _ = write!(out, "{}{value}", if i == 0 { "" } else { "," });
    }
    out.push(']');
    out
}

#[cfg(feature = "proofs")]
pub(crate) fn json_object<K: Display, V: Display>(
    fields: impl IntoIterator<Item = (K, V)>,
) -> String {
    let mut out = String::from("{");
    for (i, (key, value)) in fields.into_iter().enumerate() {
        let _ = write!(out, "{}\"{key}\":{value}", if i == 0 { "" } else { "," });
    }
    close_object(out)
}

pub(crate) fn json_string(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if c < ' ' => {
                let _ = write!(out, "\\u{:04x}", u32::from(c));
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}
