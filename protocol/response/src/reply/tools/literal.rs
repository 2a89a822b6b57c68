//! Translates values in Python's or Gemma's notation to the text of JSON. Numbers keep their digits,
//! and keys their order.

use super::cursor::{Cursor, NoCall, is_json};
use serde_json::Value;

/// The special token that Gemma 4 writes around a string. Nothing inside is escaped.
pub(crate) const GEMMA_QUOTE: &str = "<|\"|>";
/// Maximum nesting of lists and objects, which bounds the recursion.
const MAX_DEPTH: usize = 32;

/// Writes one member of an object, given the JSON of its value.
pub fn member(key: &str, value: &str) -> String {
    format!("{}: {value}", Value::from(key))
}

/// Writes an object with these members.
pub fn object(members: &[String]) -> String {
    format!("{{{}}}", members.join(", "))
}

/// Translates a value whose strings have no quotation marks, so that only the schema's `types` tell
/// the text `5` from the number.
pub(crate) fn unquoted(text: &str, types: &[&str]) -> String {
    let trimmed = text.trim();
    let translated = if is_json(trimmed) {
        Some(trimmed.to_owned())
    } else {
        let padded = format!("{trimmed} ");
        let mut cursor = Cursor(&padded);
        value(&mut cursor, 0).ok().filter(|_| cursor.0 == " ")
    };
    let has_named_type = |json: &String| match json.bytes().next() {
        Some(b'"') => false,
        Some(b'n') => types.contains(&"null"),
        Some(b't' | b'f') => types.contains(&"boolean"),
        Some(b'[') => types.contains(&"array"),
        Some(b'{') => types.contains(&"object"),
        _ => types.contains(&"number") || (types.contains(&"integer") && !json.contains('.')),
    };
    translated
        .filter(|json| !types.contains(&"string") || has_named_type(json))
        .unwrap_or_else(|| Value::from(text).to_string())
}

/// Reads keys and values, with `separator` between each pair, up to `end`.
pub fn members(
    cursor: &mut Cursor<'_>,
    separator: &str,
    end: &str,
    depth: usize,
) -> Result<String, NoCall> {
    let members = cursor.list(end, |cursor| {
        let key = match string(cursor)? {
            Some(key) => key,
            None => cursor.word()?.to_owned(),
        };
        cursor.require(separator)?;
        Ok(member(&key, &value(cursor, depth + 1)?))
    })?;
    Ok(object(&members))
}

fn value(cursor: &mut Cursor<'_>, depth: usize) -> Result<String, NoCall> {
    if depth > MAX_DEPTH {
        return Err(NoCall::Text);
    }
    if let Some(text) = string(cursor)? {
        return Ok(Value::from(text).to_string());
    }
    if cursor.accept("{")? {
        return members(cursor, ":", "}", depth);
    }
    if cursor.accept("[")? {
        let items = cursor.list("]", |cursor| value(cursor, depth + 1))?;
        return Ok(format!("[{}]", items.join(", ")));
    }
    let json = match cursor.word()? {
        "True" => "true",
        "False" => "false",
        "None" => "null",
        word if is_json(word) => word,
        _ => return Err(NoCall::Text),
    };
    Ok(json.to_owned())
}

/// Reads a string, if one comes next.
fn string(cursor: &mut Cursor<'_>) -> Result<Option<String>, NoCall> {
    if cursor.accept(GEMMA_QUOTE)? {
        return Ok(Some(cursor.until(GEMMA_QUOTE)?.to_owned()));
    }
    let mut letters = cursor.0.chars();
    let Some(quote @ ('"' | '\'')) = letters.next() else {
        return Ok(None);
    };
    let mut next = || letters.next().ok_or(NoCall::Incomplete);
    let mut text = String::new();
    loop {
        match next()? {
            '\\' => unescape(&mut next, &mut text)?,
            letter if letter == quote => break,
            letter => text.push(letter),
        }
    }
    cursor.0 = letters.as_str();
    Ok(Some(text))
}

/// Reads what follows a backslash. Rare escapes are refused, so that none is misread.
fn unescape(
    next: &mut dyn FnMut() -> Result<char, NoCall>,
    text: &mut String,
) -> Result<(), NoCall> {
    let escape = next()?;
    let mut hexadecimal = |digits: usize| {
        let code = (0..digits).try_fold(0, |code: u32, _| {
            Ok((code << 4) | next()?.to_digit(16).ok_or(NoCall::Text)?)
        })?;
        char::from_u32(code).ok_or(NoCall::Text)
    };
    let letter = match escape {
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'x' => hexadecimal(2)?,
        'u' => hexadecimal(4)?,
        'U' => hexadecimal(8)?,
        '\\' | '"' | '\'' => escape,
        'a' | 'b' | 'f' | 'v' | 'N' | '0'..='7' | '\n' => return Err(NoCall::Text),
        _ => {
            text.push('\\');
            escape
        }
    };
    text.push(letter);
    Ok(())
}
