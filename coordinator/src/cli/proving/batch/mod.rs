//! Parses batch files of requests: plain text, JSON, JSON Lines, CSV or TSV, in UTF-8 or UTF-16,
//! with any line endings.
//!
//! Parsing does not depend on a model. No line is dropped silently: each yields a request or an
//! error. A key or column that could change the answer is an error too, and others are reported.

mod error;
mod invalid;
mod pandas;
mod table;

use crate::cli::common::exit::Failure;
use crate::cli::common::home::read_bounded_text;
use crate::cli::common::output::Out;
use error::{FileError, LineError};
pub(crate) use invalid::{InvalidLine, InvalidLineArgs, Numbering};
use obelysk_endpoint::messages::{self, Roles};
use obelysk_model::chat::Message;
use obelysk_response::reply::changes_answer;
use serde::Serialize;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::path::Path;
use table::Header;

/// Maximum file size, because the file is parsed in memory.
const MAX_BYTES: u64 = 16 << 20;
/// Maximum number of requests in a batch that is not proved. All results stay in memory until they
/// are printed.
pub(crate) const MAX_REQUESTS: usize = 100_000;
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
/// Extensions of files that must be JSON or JSON Lines.
const JSON_EXTENSIONS: [&str; 3] = ["json", "jsonl", "ndjson"];

/// The format that a file's extension announces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Extension {
    Json,
    Table,
    Other,
}

impl Extension {
    fn of(path: &Path) -> Self {
        let found = path.extension().unwrap_or_default();
        let is_among = |names: [&str; 3]| names.iter().any(|name| found.eq_ignore_ascii_case(name));
        if is_among(JSON_EXTENSIONS) {
            Self::Json
        } else if is_among(TABLE_EXTENSIONS) {
            Self::Table
        } else {
            Self::Other
        }
    }
}

/// The prompt of a request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RequestInput {
    /// Plain text.
    Text(String),
    /// Token ids.
    Ids(Vec<u32>),
    /// Chat messages.
    Messages(Vec<Message>),
}

/// A completion that is given instead of generated.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Continuation {
    /// Token ids.
    Ids(Vec<u32>),
    /// A text, which is tokenised after its prompt.
    Text(String),
}

/// One request from a batch file.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Request {
    /// The prompt.
    pub input: RequestInput,
    /// Maximum number of tokens to generate, if the request sets its own limit.
    pub max_tokens: Option<usize>,
    /// The completions that the request gives, if any.
    pub continuations: Vec<Continuation>,
}

/// An unknown key or column that was ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct IgnoredKey {
    /// The key.
    pub key: String,
    /// Number of lines that contain the key.
    pub lines: usize,
}

/// The requests of a batch file.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Batch {
    /// Each request or its error, with its number, counted from 1.
    pub requests: Vec<(usize, Result<Request, LineError>)>,
    /// What those numbers count.
    pub numbering: Numbering,
    /// Unknown keys that were ignored.
    pub ignored: Vec<IgnoredKey>,
    /// Whether the file is named like a table, but has no header.
    lacks_header: bool,
    /// The lines of a table that repeat its header, as concatenated tables do.
    repeated_headers: Vec<usize>,
}

/// A request converted to JSON from any file format, or the error for an invalid line.
struct Row {
    line: usize,
    value: Result<Value, LineError>,
}

/// The rows of a file, in any format.
#[derive(Default)]
struct Rows {
    rows: Vec<Row>,
    numbering: Numbering,
    repeated_headers: Vec<usize>,
}

/// Reads a file of requests.
///
/// # Errors
/// Fails if the file cannot be read or is not text, or with a [`FileError`].
pub(crate) fn read(out: &Out, path: &Path, max_requests: usize) -> Result<Batch, Failure> {
    let batch = parse(&read_text(path)?, Extension::of(path), max_requests)
        .map_err(|reason| Failure::input(format!("{}: {reason}", path.display())))?;
    if batch.lacks_header {
        out.note(&format!(
            "{} has no header `prompt`, so every row is read as a prompt, including the first",
            path.display()
        ));
    }
    for line in &batch.repeated_headers {
        out.note(&format!(
            "line {line} repeats the header, so it is no request"
        ));
    }
    Ok(batch)
}

/// Reads a UTF-8 or UTF-16 text file and converts its line endings to LF.
///
/// # Errors
/// Fails if the file cannot be read, is too large or is not text.
pub(crate) fn read_text(path: &Path) -> Result<String, Failure> {
    Ok(normalise(&read_bounded_text(path, MAX_BYTES)?))
}

/// Converts line endings to LF. Also removes the byte-order marks left by concatenating files, and
/// the DOS end-of-file mark.
fn normalise(text: &str) -> String {
    let text = text.trim_start_matches('\u{feff}').trim_end_matches('\x1a');
    text.replace("\r\n", "\n")
        .replace('\r', "\n")
        .replace("\n\u{feff}", "\n")
}

/// Parses a whole batch.
fn parse(text: &str, extension: Extension, max_requests: usize) -> Result<Batch, FileError> {
    let limit = max_requests + 1;
    let first_line = numbered_lines(text).next();
    let must_be_json =
        extension == Extension::Json || first_line.is_some_and(|(_, line)| starts_like_json(line));
    let header = match must_be_json {
        true => None,
        false => Header::find(text, extension == Extension::Table)?,
    };
    let is_json = must_be_json || (header.is_none() && has_json(text, limit));
    let lacks_header = extension == Extension::Table && header.is_none() && !is_json;
    let Rows {
        rows,
        numbering,
        repeated_headers,
    } = match header {
        Some(header) => header.parse_rows(text, limit)?,
        None if is_json => parse_json(text, limit)?,
        None if lacks_header => table::parse_single_column(text, limit)?,
        None => parse_lines(text, limit, |line| Ok(line.into())),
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
        numbering,
        lacks_header,
        repeated_headers,
        ignored: ignored
            .into_iter()
            .map(|(key, lines)| IgnoredKey { key, lines })
            .collect(),
    })
}

/// Splits JSON or JSON Lines into at most `limit` rows.
fn parse_json(text: &str, limit: usize) -> Result<Rows, FileError> {
    let values = match serde_json::from_str(text) {
        // An array of numbers is one request, of token ids.
        Ok(Value::Array(list)) if !list.iter().all(Value::is_number) || list.is_empty() => list,
        Ok(Value::Object(object)) if let Some(rows) = pandas::parse_rows(text, &object, limit) => {
            rows
        }
        Ok(value) => {
            let line = numbered_lines(text).next().map_or(1, |(line, _)| line);
            let value = Ok(value);
            return Ok(Rows {
                rows: vec![Row { line, value }],
                ..Rows::default()
            });
        }
        // Some lines of indented JSON are valid alone, but are no requests.
        Err(error) if text.lines().any(only_opens_json) => return Err(FileError::NotJson(error)),
        Err(_) => {
            let not_json = |error: serde_json::Error| {
                // The parser has seen only this line, so its own line number is always 1.
                LineError::NotJson(error.to_string().replace("line 1 column", "column"))
            };
            let parse_line = |line: &str| serde_json::from_str(line).map_err(not_json);
            return Ok(parse_lines(text, limit, parse_line));
        }
    };
    let row = |(line, value)| Row {
        line,
        value: Ok(value),
    };
    Ok(Rows {
        rows: (1..).zip(values).take(limit).map(row).collect(),
        numbering: Numbering::Requests,
        ..Rows::default()
    })
}

/// Parses one row per line, for at most `limit` lines.
fn parse_lines(
    text: &str,
    limit: usize,
    parse_line: impl Fn(&str) -> Result<Value, LineError>,
) -> Rows {
    let row = |(line, text)| Row {
        line,
        value: parse_line(text),
    };
    Rows {
        rows: numbered_lines(text).take(limit).map(row).collect(),
        ..Rows::default()
    }
}

/// Returns the lines that are not blank, with their numbers.
fn numbered_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..)
        .zip(text.lines())
        .filter(|(_, line)| !line.trim().is_empty())
}

/// Returns whether any of the first `limit` lines begins a JSON request or a list of them, or all
/// are JSON strings. This keeps JSON after a comment or a Markdown fence from being used as prompts.
fn has_json(text: &str, limit: usize) -> bool {
    let lines = || numbered_lines(text).take(limit).map(|(_, line)| line);
    let begins_request = |line: &str| {
        let start: String = line
            .chars()
            .filter(|c| !c.is_whitespace())
            .take(2)
            .collect();
        ["{", "[", "{\"", "{}", "[{", "[\""].contains(&start.as_str())
    };
    lines().any(begins_request) || lines().all(|line| serde_json::from_str::<String>(line).is_ok())
}

/// Returns whether a line has nothing but opening brackets.
fn only_opens_json(line: &str) -> bool {
    let line = line.trim();
    !line.is_empty() && line.chars().all(|c| "[{ ".contains(c))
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

/// Returns whether a key has a meaning in `serve` that a batch cannot give it.
fn is_unsupported_key(key: &str, value: &Value) -> bool {
    let key = key.to_ascii_lowercase();
    // Data sets often have this name, although no API does.
    let key = if key == "system_prompt" {
        "system"
    } else {
        &key
    };
    changes_answer(key, value)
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
            None if is_unsupported_key(&key, &value) => return Err(LineError::UnsupportedKey(key)),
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
