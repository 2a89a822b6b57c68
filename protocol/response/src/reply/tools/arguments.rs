//! Reads the arguments of one call while they are written, as the text of JSON. The result does not
//! depend on how the text is divided.

use super::cursor::{Cursor, NoCall};
use super::literal;
use super::rules::CallRules;
use crate::reply::markers::take_section;
use crate::reply::output::ToolCall;
use serde_json::Value;

/// The tags of a notation that has each argument between tags of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArgumentTags {
    /// `<parameter=euros>5</parameter>`, and `</function>` after the last.
    Xml,
    /// `<arg_key>euros</arg_key><arg_value>5</arg_value>`
    Pairs,
}

impl ArgumentTags {
    /// Consumes all that precedes the next value and returns its key, or consumes the arguments' end.
    fn read_key<'a>(self, cursor: &mut Cursor<'a>) -> Result<Option<&'a str>, NoCall> {
        match self {
            Self::Xml if cursor.accept("<parameter=")? => cursor.until(">").map(Some),
            Self::Xml => cursor.require("</function>").map(|()| None),
            Self::Pairs if cursor.accept("<arg_key>")? => {
                let key = cursor.until("</arg_key>")?;
                cursor.require("<arg_value>").map(|()| Some(key))
            }
            Self::Pairs => Ok(None),
        }
    }

    /// Returns the ways in which a value ends, the bare tag first.
    const fn value_ends(self) -> &'static [&'static str] {
        match self {
            Self::Xml => &["</parameter>", "\n</parameter>"],
            Self::Pairs => &["</arg_value>"],
        }
    }

    /// Consumes a value, and returns it as JSON of one of these types.
    fn read_value(self, cursor: &mut Cursor<'_>, types: &[&str]) -> Result<String, NoCall> {
        let mut text = cursor.until(self.value_ends()[0])?;
        // The tags are on lines of their own. Any other white space belongs to the value.
        if self == Self::Xml {
            text = text.strip_prefix('\n').unwrap_or(text);
            text = text.strip_suffix('\n').unwrap_or(text);
        }
        Ok(literal::unquoted(text, types))
    }

    /// Consumes all arguments of a call. With [`Self::Pairs`], they are incomplete at the end of the
    /// text, because another could follow.
    pub(crate) fn read_call(
        self,
        cursor: &mut Cursor<'_>,
        name: &str,
        rules: &CallRules,
    ) -> Result<ToolCall, NoCall> {
        let mut members = Vec::new();
        while let Some(key) = self.read_key(cursor)? {
            let value = self.read_value(cursor, &rules.types_of(name, key))?;
            members.push(literal::member(key, &value));
        }
        Ok(ToolCall::new(name, literal::object(&members)))
    }
}

/// The state of reading one call's arguments.
pub enum ArgumentReader {
    /// They are a JSON object, whose bytes are kept.
    Json(JsonScanner),
    /// They stand between tags, and are translated.
    Tagged {
        tags: ArgumentTags,
        is_in_string: bool,
    },
}

/// Finds the end of a JSON object, also of an invalid one.
#[derive(Default)]
pub struct JsonScanner {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl ArgumentReader {
    /// Starts before the opening brace of an object.
    pub fn json() -> Self {
        Self::Json(JsonScanner::default())
    }

    /// Starts before the first argument's tag.
    pub const fn tagged(tags: ArgumentTags) -> Self {
        Self::Tagged {
            tags,
            is_in_string: false,
        }
    }

    /// Moves what is certain from `rest` to the call's arguments, and returns whether they have ended.
    pub fn read(
        &mut self,
        rest: &mut &str,
        is_last: bool,
        rules: &CallRules,
        call: &mut ToolCall,
    ) -> bool {
        let (tags, is_in_string) = match self {
            Self::Json(scanner) => {
                let end = scanner.find_end(rest);
                let (arguments, after) = rest.split_at(end.unwrap_or(rest.len()));
                call.arguments += arguments;
                *rest = after;
                return end.is_some();
            }
            Self::Tagged { tags, is_in_string } => (*tags, is_in_string),
        };
        if call.arguments.is_empty() {
            call.arguments.push('{');
        }
        loop {
            if *is_in_string {
                let section = take_section(rest, tags.value_ends(), is_last);
                let quoted = Value::from(section.text).to_string();
                // JSON escapes each character by itself, so the pieces of a string can be joined.
                call.arguments += &quoted[1..quoted.len() - 1];
                if section.marker.is_none() {
                    return false;
                }
                call.arguments.push('"');
            }
            *is_in_string = false;
            let mut cursor = Cursor(rest);
            match read_member(tags, &mut cursor, rules, call) {
                Ok(Some(opens_string)) => *is_in_string = opens_string,
                Ok(None) => {
                    call.arguments.push('}');
                    *rest = cursor.0;
                    return true;
                }
                Err(NoCall::Incomplete) => return false,
                // The object stays open, because the client must not take a part for the whole.
                Err(NoCall::Text) => return true,
            }
            *rest = cursor.0;
        }
    }
}

/// Adds the next argument to a call, or only its beginning if it is a string. Returns whether it is,
/// or `None` after the last argument.
fn read_member(
    tags: ArgumentTags,
    cursor: &mut Cursor<'_>,
    rules: &CallRules,
    call: &mut ToolCall,
) -> Result<Option<bool>, NoCall> {
    let Some(key) = tags.read_key(cursor)? else {
        return Ok(None);
    };
    // With any other type, only the whole value tells whether it is a string.
    let types = rules.types_of(&call.name, key);
    let is_string = !types.is_empty() && types.iter().all(|&name| name == "string");
    let value = if !is_string {
        tags.read_value(cursor, &types)?
    } else if cursor.0.is_empty() {
        return Err(NoCall::Incomplete);
    } else {
        if tags == ArgumentTags::Xml {
            cursor.0 = cursor.0.strip_prefix('\n').unwrap_or(cursor.0);
        }
        "\"".to_owned()
    };
    if call.arguments != "{" {
        call.arguments += ", ";
    }
    call.arguments += &literal::member(key, &value);
    Ok(Some(is_string))
}

impl JsonScanner {
    /// Reads more text, and returns the length of its part in the object if that ends there.
    fn find_end(&mut self, text: &str) -> Option<usize> {
        for (offset, byte) in text.bytes().enumerate() {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_in_string = !self.is_in_string,
                b'\\' if self.is_in_string => self.is_escaped = true,
                _ if self.is_in_string => {}
                b'{' => self.depth += 1,
                b'}' if self.depth <= 1 => return Some(offset + 1),
                b'}' => self.depth -= 1,
                // The closing tag has come before the last brace.
                b'<' => return Some(offset),
                _ => {}
            }
        }
        None
    }
}
