//! Parses batch files of requests: plain text, JSON, JSON Lines, CSV or TSV, in UTF-8 or UTF-16,
//! with any line endings.
//!
//! Parsing does not depend on a model. No line is dropped silently: each yields a request or an
//! error. Unknown keys and columns are ignored and reported.

mod error;
mod pandas;
mod table;

use crate::cli::common::exit::Failure;
use crate::cli::common::home::read_bounded;
use crate::cli::common::output::Out;
use error::{FileError, LineError};
use obelysk_endpoint::messages::{self, Roles};
use obelysk_model::chat::Message;
use serde::Serialize;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::path::Path;
use table::Header;

/// Maximum file size, because the file is parsed in memory.
const MAX_BYTES: u64 = 16 << 20;
/// Maximum number of requests in a batch that is not proved. All results stay in memory until they
/// are printed.
pub const MAX_REQUESTS: usize = 100_000;
/// A request has exactly one of these keys.
const INPUT_KEYS: [&str; 3] = ["prompt", "ids", "messages"];
/// Names of the limit on generated tokens. As in `serve`, the first takes precedence.
const LIMIT_KEYS: [&str; 2] = ["max_completion_tokens", "max_tokens"];
/// Keys that give completions instead of having them generated: token ids, or a list of texts.
const CONTINUATION_KEYS: [&str; 2] = ["completion_ids", "continuations"];
/// Another name of `ids`, which pairs with `completion_ids`.
const PROMPT_IDS_KEY: &str = "prompt_ids";
/// Extensions of files that are expected to be tables, unless they are JSON.
const TABLE_EXTENSIONS: [&str; 3] = ["csv", "tsv", "tab"];

/// The prompt of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum RequestInput {
    /// Plain text.
    Text(String),
    /// Token ids.
    Ids(Vec<u32>),
    /// Chat messages.
    Messages(Vec<Message>),
}

/// A completion that is given instead of generated.
#[derive(Clone, Debug, PartialEq)]
pub enum Continuation {
    /// Token ids.
    Ids(Vec<u32>),
    /// A text, which is tokenised after its prompt.
    Text(String),
}

/// One request from a batch file.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    /// The prompt.
    pub input: RequestInput,
    /// Maximum number of tokens to generate, if the request sets its own limit.
    pub max_tokens: Option<usize>,
    /// The completions that the request gives, if any.
    pub continuations: Vec<Continuation>,
}

/// An unknown key or column that was ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct IgnoredKey {
    /// The key.
    pub key: String,
    /// Number of lines that contain the key.
    pub lines: usize,
}

/// The requests of a batch file.
#[derive(Debug, Default, PartialEq)]
pub struct Batch {
    /// Each request or its error, with its line number (or its position in a JSON array),
    /// counted from 1.
    pub requests: Vec<(usize, Result<Request, LineError>)>,
    /// Unknown keys that were ignored.
    pub ignored: Vec<IgnoredKey>,
    /// Whether the file is named like a table, but has no header.
    lacks_header: bool,
}

/// A request converted to JSON from any file format, or the error for an invalid line.
struct Row {
    line: usize,
    value: Result<Value, LineError>,
}

/// Reads a file of requests.
///
/// # Errors
/// Fails if the file cannot be read, is not text, has several columns but none named `prompt`, or
/// has no requests or more than `max_requests`.
pub fn read(out: &Out, path: &Path, max_requests: usize) -> Result<Batch, Failure> {
    let is_named_table = path.extension().is_some_and(|found| {
        TABLE_EXTENSIONS
            .iter()
            .any(|name| found.eq_ignore_ascii_case(name))
    });
    let batch = parse(&read_text(path)?, is_named_table, max_requests)
        .map_err(|reason| Failure::input(format!("{}: {reason}", path.display())))?;
    if batch.lacks_header {
        out.note(&format!(
            "{} has no header `prompt`, so every row is read as a prompt, including the first",
            path.display()
        ));
    }
    Ok(batch)
}

/// Reads a UTF-8 or UTF-16 text file and converts its line endings to LF.
///
/// # Errors
/// Fails if the file cannot be read, is too large or is not text.
pub fn read_text(path: &Path) -> Result<String, Failure> {
    let remedy = "save it as UTF-8, in a spreadsheet as \"CSV UTF-8\"";
    let invalid_file =
        |problem: &str| Failure::input(format!("{} {problem}: {remedy}", path.display()));
    let text = decode(&read_bounded(path, MAX_BYTES)?)
        .ok_or_else(|| invalid_file("is neither UTF-8 nor UTF-16"))?;
    if text.contains('\0') {
        return Err(invalid_file(
            "contains NUL characters, as UTF-32 and binary files do",
        ));
    }
    Ok(normalise(&text))
}

/// Converts line endings to LF. Also removes the byte-order marks left by concatenating files, and
/// the DOS end-of-file mark.
fn normalise(text: &str) -> String {
    let text = text.trim_start_matches('\u{feff}').trim_end_matches('\x1a');
    text.replace("\r\n", "\n")
        .replace('\r', "\n")
        .replace("\n\u{feff}", "\n")
}

/// Decodes text according to its byte-order mark. Without a mark, UTF-16 is recognised by the zero
/// byte next to a leading ASCII character.
fn decode(bytes: &[u8]) -> Option<String> {
    let decode_utf16 = |bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16| {
        let (pairs, odd_byte) = bytes.as_chunks::<2>();
        odd_byte.is_empty().then(|| {
            String::from_utf16(
                &pairs
                    .iter()
                    .map(|pair| to_code_unit(*pair))
                    .collect::<Vec<_>>(),
            )
            .ok()
        })?
    };
    match bytes {
        [0xef, 0xbb, 0xbf, text @ ..] => String::from_utf8(text.to_vec()).ok(),
        [0xff, 0xfe, text @ ..] => decode_utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => decode_utf16(text, u16::from_be_bytes),
        [1..=255, 0, ..] => decode_utf16(bytes, u16::from_le_bytes),
        [0, 1..=255, ..] => decode_utf16(bytes, u16::from_be_bytes),
        _ => String::from_utf8(bytes.to_vec()).ok(),
    }
}

/// Parses a whole batch. `is_named_table` says whether the file's extension is that of a table.
fn parse(text: &str, is_named_table: bool, max_requests: usize) -> Result<Batch, FileError> {
    let limit = max_requests + 1;
    let first_line = numbered_lines(text).next();
    let header = Header::find(text, is_named_table)
        .filter(|_| !first_line.is_some_and(|(_, line)| starts_like_json(line)));
    let lacks_header = is_named_table && header.is_none() && !is_json(text, limit);
    let rows = match header {
        Some(header) => header.parse_rows(text, limit)?,
        None if lacks_header => table::parse_single_column(text, limit)?,
        None => parse_rows(text, limit),
    };
    if rows.is_empty() {
        return Err(FileError::Empty);
    }
    if rows.len() > max_requests {
        return Err(FileError::TooManyRequests(max_requests));
    }
    let mut ignored = BTreeMap::new();
    let requests = rows
        .into_iter()
        .map(|row| {
            (
                row.line,
                row.value
                    .and_then(|value| parse_request(value, &mut ignored)),
            )
        })
        .collect();
    Ok(Batch {
        requests,
        lacks_header,
        ignored: ignored
            .into_iter()
            .map(|(key, lines)| IgnoredKey { key, lines })
            .collect(),
    })
}

/// Splits JSON or plain text into at most `limit` rows.
fn parse_rows(text: &str, limit: usize) -> Vec<Row> {
    let values = match serde_json::from_str(text) {
        // An array of numbers is one request, of token ids.
        Ok(Value::Array(list)) if !list.iter().all(Value::is_number) || list.is_empty() => list,
        Ok(Value::Object(object)) => {
            pandas::parse_rows(text, &object, limit).unwrap_or_else(|| vec![Value::Object(object)])
        }
        Ok(value @ (Value::Array(_) | Value::String(_))) => vec![value],
        _ => return parse_lines(text, limit),
    };
    (1..)
        .zip(values)
        .take(limit)
        .map(|(line, value)| Row {
            line,
            value: Ok(value),
        })
        .collect()
}

/// Parses one row per line, of JSON or plain text.
fn parse_lines(text: &str, limit: usize) -> Vec<Row> {
    let is_json = is_json(text, limit);
    let not_json = |error: serde_json::Error| LineError::NotJson(error.to_string());
    let rows = numbered_lines(text).take(limit);
    rows.map(|(line, text)| Row {
        line,
        value: if is_json {
            serde_json::from_str(text).map_err(not_json)
        } else {
            Ok(text.into())
        },
    })
    .collect()
}

/// Returns the lines that are not blank, with their numbers.
fn numbered_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..)
        .zip(text.lines())
        .filter(|(_, line)| !line.trim().is_empty())
}

/// Returns whether any of the first `limit` lines is a JSON object, all are JSON strings, or the
/// first starts like JSON. This keeps a malformed JSON line from being used as a prompt.
fn is_json(text: &str, limit: usize) -> bool {
    let lines = || numbered_lines(text).take(limit).map(|(_, line)| line);
    let values = || lines().map(|line| serde_json::from_str::<Value>(line).unwrap_or_default());
    lines().next().is_some_and(starts_like_json)
        || values().any(|value| value.is_object())
        || values().all(|value| value.is_string())
}

/// Returns whether a line starts like a JSON object or array. `[Verse 1]` does not.
fn starts_like_json(line: &str) -> bool {
    let mut chars = line.chars().filter(|c| !c.is_whitespace());
    match (chars.next(), chars.next()) {
        (Some('{'), next) => matches!(next, None | Some('"' | '}')),
        (Some('['), next) => next.is_none_or(|c| "{[\"]-".contains(c) || c.is_ascii_digit()),
        _ => false,
    }
}

fn is_input_key(key: &str) -> bool {
    INPUT_KEYS
        .iter()
        .any(|known| key.eq_ignore_ascii_case(known))
}

/// Converts one row to a request, and counts its unknown keys in `ignored`.
fn parse_request(
    value: Value,
    ignored: &mut BTreeMap<String, usize>,
) -> Result<Request, LineError> {
    let input = match value {
        Value::Object(object) => return parse_request_object(object, ignored),
        Value::String(text) => RequestInput::Text(text),
        // pandas' `values` layout.
        Value::Array(cells) if cells.iter().any(Value::is_string) => match cells.as_slice() {
            [Value::String(text)] => RequestInput::Text(text.clone()),
            _ => {
                return Err(LineError::UnnamedColumns);
            }
        },
        Value::Array(_) => parse_token_ids(value)?,
        other => return Err(LineError::NotARequest(other)),
    };
    Ok(Request {
        input,
        max_tokens: None,
        continuations: Vec::new(),
    })
}

fn parse_request_object(
    object: Map<String, Value>,
    ignored: &mut BTreeMap<String, usize>,
) -> Result<Request, LineError> {
    let mut fields = BTreeMap::new();
    for (key, value) in object {
        match INPUT_KEYS
            .into_iter()
            .chain(LIMIT_KEYS)
            .chain(CONTINUATION_KEYS)
            .chain([PROMPT_IDS_KEY])
            .find(|known| key.eq_ignore_ascii_case(known))
        {
            None => *ignored.entry(key).or_default() += 1,
            Some(_) if value.is_null() => {}
            Some(known) if fields.contains_key(known) => {
                return Err(LineError::DuplicateKey(known));
            }
            Some(known) => drop(fields.insert(known, value)),
        }
    }
    if let Some(ids) = fields.remove(PROMPT_IDS_KEY) {
        // A line that has its prompt in another form too keeps that one.
        if INPUT_KEYS.iter().any(|key| fields.contains_key(key)) {
            *ignored.entry(PROMPT_IDS_KEY.to_owned()).or_default() += 1;
        } else {
            fields.insert("ids", ids);
        }
    }
    let input = match INPUT_KEYS.map(|key| fields.remove(key)) {
        [Some(Value::String(text)), None, None] => RequestInput::Text(text),
        [Some(_), None, None] => return Err(LineError::PromptNotText),
        [None, Some(ids), None] => parse_token_ids(ids)?,
        [None, None, Some(list)] => {
            let list: Vec<_> =
                serde_json::from_value(list).map_err(|_| LineError::MessagesNotList)?;
            RequestInput::Messages(
                messages::read(&list, Roles::Any)
                    .map_err(|error| LineError::InvalidMessage(error.to_string()))?,
            )
        }
        _ => return Err(LineError::NotOneInput),
    };
    let limit = LIMIT_KEYS
        .into_iter()
        .find_map(|key| fields.remove_entry(key));
    // pandas writes 3 as 3.0 in a column that has gaps.
    let parse_limit = |(key, value): (&'static str, Value)| match value.as_f64() {
        Some(number) if number.fract() == 0.0 && (0.0..=f64::from(u32::MAX)).contains(&number) => {
            Ok(number as usize)
        }
        _ => Err(LineError::InvalidLimit(key, value)),
    };
    Ok(Request {
        input,
        max_tokens: limit.map(parse_limit).transpose()?,
        continuations: parse_continuations(CONTINUATION_KEYS.map(|key| fields.remove(key)))?,
    })
}

/// Parses the values of [`CONTINUATION_KEYS`].
fn parse_continuations([ids, texts]: [Option<Value>; 2]) -> Result<Vec<Continuation>, LineError> {
    let ids = ids.map(serde_json::from_value).transpose();
    let ids = ids.map_err(|error| LineError::InvalidCompletionIds(error.to_string()))?;
    let texts: Vec<String> = match texts.map(serde_json::from_value::<Vec<String>>) {
        None => Vec::new(),
        Some(Ok(texts)) if !texts.is_empty() => texts,
        Some(_) => return Err(LineError::ContinuationsNotTexts),
    };
    let texts = texts.into_iter().map(Continuation::Text);
    Ok(ids
        .map(Continuation::Ids)
        .into_iter()
        .chain(texts)
        .collect())
}

fn parse_token_ids(value: Value) -> Result<RequestInput, LineError> {
    serde_json::from_value(value)
        .map(RequestInput::Ids)
        .map_err(|error| LineError::InvalidIds(error.to_string()))
}

#[cfg(test)]
mod tests;
