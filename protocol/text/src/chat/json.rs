//! Implements the `tojson` filter as published chat templates expect it: like Python's
//! `json.dumps`, with the same arguments and without HTML escaping.

use super::written::Written;
use minijinja::value::{Kwargs, Value, ValueKind};
use minijinja::{Error, ErrorKind};
use std::fmt::Write as _;

/// Maximum indentation width. Anything wider would not be readable.
const MAX_INDENT: usize = 16;
/// Maximum nesting depth of a value. Tool definitions have about ten levels.
const MAX_DEPTH: usize = 128;

/// Formatting options, taken from the arguments of `tojson`.
struct JsonStyle {
    indent: Option<usize>,
    comma: String,
    colon: String,
    sort_keys: bool,
    ensure_ascii: bool,
    /// Whether the template asks for no other style than the default.
    is_default: bool,
}

/// Serialises a value as JSON, on one line or indented.
///
/// # Errors
/// Fails if the value has no JSON representation, or on arguments other than `indent`,
/// `separators`, `sort_keys` and `ensure_ascii`.
pub fn tojson(value: Value, kwargs: Kwargs) -> Result<String, Error> {
    let indent: Option<usize> = kwargs.get("indent")?;
    if let Some(width) = indent.filter(|&width| width > MAX_INDENT) {
        return Err(invalid_operation(format!(
            "tojson: an indentation of {width} is too wide"
        )));
    }
    let flag = |name: &str| Ok::<_, Error>(kwargs.get::<Option<bool>>(name)?.unwrap_or(false));
    let separators: Option<Vec<String>> = kwargs.get("separators")?;
    let (sort_keys, ensure_ascii) = (flag("sort_keys")?, flag("ensure_ascii")?);
    let is_default = indent.is_none() && separators.is_none() && !sort_keys && !ensure_ascii;
    let [comma, colon] = match separators {
        None => [
            if indent.is_some() { "," } else { ", " }.to_owned(),
            ": ".to_owned(),
        ],
        Some(given) => given.try_into().map_err(|_| {
            invalid_operation("tojson: `separators` must have exactly two entries".to_owned())
        })?,
    };
    let style = JsonStyle {
        indent,
        comma,
        colon,
        sort_keys,
        ensure_ascii,
        is_default,
    };
    kwargs.assert_all_used()?;
    let mut out = String::new();
    style.write(&mut out, &value, 1)?;
    Ok(out)
}

fn invalid_operation(message: String) -> Error {
    Error::new(ErrorKind::InvalidOperation, message)
}

impl JsonStyle {
    fn write(&self, out: &mut String, value: &Value, depth: usize) -> Result<(), Error> {
        if depth > MAX_DEPTH {
            return Err(invalid_operation(format!(
                "tojson: the value is nested more than {MAX_DEPTH} levels deep"
            )));
        }
        if let Some(written) = value.downcast_object_ref::<Written>()
            && self.is_default
        {
            out.push_str(&written.text);
            return Ok(());
        }
        match value.kind() {
            ValueKind::Seq | ValueKind::Iterable => {
                self.write_collection(out, ['[', ']'], depth, value.try_iter()?, |out, item| {
                    self.write(out, &item, depth + 1)
                })
            }
            ValueKind::Map => {
                let mut keys: Vec<Value> = value.try_iter()?.collect();
                if self.sort_keys {
                    keys.sort();
                }
                self.write_collection(out, ['{', '}'], depth, keys, |out, key| {
                    self.write_string(out, &key.to_string());
                    out.push_str(&self.colon);
                    self.write(out, &value.get_item(&key)?, depth + 1)
                })
            }
            ValueKind::String => {
                self.write_string(out, value.as_str().unwrap_or_default());
                Ok(())
            }
            _ => {
                out.push_str(
                    &serde_json::to_string(value).map_err(|e| invalid_operation(e.to_string()))?,
                );
                Ok(())
            }
        }
    }

    fn write_collection(
        &self,
        out: &mut String,
        [open, close]: [char; 2],
        depth: usize,
        items: impl IntoIterator<Item = Value>,
        mut write_item: impl FnMut(&mut String, Value) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let line_break = |depth: usize| {
            self.indent
                .map(|width| format!("\n{}", " ".repeat(width * depth)))
                .unwrap_or_default()
        };
        out.push(open);
        let mut has_items = false;
        for item in items {
            out.push_str(if std::mem::replace(&mut has_items, true) {
                &self.comma
            } else {
                ""
            });
            out.push_str(&line_break(depth));
            write_item(out, item)?;
        }
        if has_items {
            out.push_str(&line_break(depth - 1));
        }
        out.push(close);
        Ok(())
    }

    fn write_string(&self, out: &mut String, value: &str) {
        let quoted = serde_json::Value::from(value).to_string();
        if !self.ensure_ascii {
            return out.push_str(&quoted);
        }
        for character in quoted.chars() {
            if character < '\x7f' {
                out.push(character);
                continue;
            }
            for unit in character.encode_utf16(&mut [0; 2]) {
                // Writing to a string cannot fail.
                let _ = write!(out, "\\u{unit:04x}");
            }
        }
    }
}
