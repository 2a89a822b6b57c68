//! Writes and reads server-sent events. Only the lines that `serve` sends are accepted, because
//! clients disagree on the rest of the standard.

use super::compare::is_empty;
use super::strict;
use crate::receipt::SIGNATURE_COMMENT;
use crate::verify::{Mismatch, malformed, printable};
use serde_json::Value;

/// The characters that JSON allows in a text, but at which Python's `splitlines` and others end a
/// line.
const LINE_SEPARATORS: [char; 3] = ['\u{85}', '\u{2028}', '\u{2029}'];
/// The fields of an event that have a client's or the model's texts.
const TEXT_FIELDS: [&str; 8] = [
    "choices",
    "delta",
    "text",
    "arguments",
    "logprobs",
    "part",
    "item",
    "response",
];
/// The comment that keeps an idle connection open.
const KEEP_ALIVE: &str = ":";
const DONE: &str = "data: [DONE]";

/// The content of a streamed body.
pub(super) struct Stream {
    pub events: Vec<Value>,
    /// Whether a text has one of the [`LINE_SEPARATORS`] without an escape, as a saved stream may.
    pub has_line_separator: bool,
    /// Whether no empty line ends the last event, which has no part of an answer.
    pub has_open_event: bool,
}

/// Writes an event as JSON that every client takes for one line.
#[must_use]
pub fn event_data(event: &Value) -> String {
    let mut data = String::new();
    for character in event.to_string().chars() {
        if LINE_SEPARATORS.contains(&character) {
            data += &format!("\\u{:04x}", u32::from(character));
        } else {
            data.push(character);
        }
    }
    data
}

/// Whether a body begins like a stream.
pub(super) fn is_stream(body: &str) -> bool {
    let start = body.trim_ascii_start();
    ["data:", "event:", "id:", "retry:", ":"]
        .iter()
        .any(|field| start.starts_with(field))
}

/// Whether a line is the comment with a stream's signature. Every client skips it, whatever its digits.
#[must_use]
pub fn is_signature(line: &str) -> bool {
    let digits = line.strip_prefix(SIGNATURE_COMMENT);
    digits.is_some_and(|it| it.len() == 128 && it.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Parses a stream, from whose start a byte order mark may have been removed.
pub(super) fn read(body: &str, had_mark: bool) -> Result<Stream, Mismatch> {
    // A file that was saved on Windows has both characters at the end of every line.
    let line_end = if body.contains('\r') { "\r\n" } else { "\n" };
    let lines: Vec<&str> = body.split(line_end).collect();
    if lines.iter().any(|line| line.contains(['\r', '\n'])) {
        return Err(malformed("its lines end in different ways"));
    }
    let mut stream = Stream {
        events: Vec::new(),
        has_line_separator: false,
        has_open_event: false,
    };
    let mut is_done = false;
    for block in lines.split(|line| line.is_empty()) {
        match *block {
            [] => {}
            _ if is_done => return Err(malformed("it goes on after `[DONE]`")),
            [KEEP_ALIVE] => {}
            [comment] if is_signature(comment) => {}
            [DONE] => is_done = true,
            [data] => stream.add(None, data)?,
            [name, data] => stream.add(Some(field(name, "event: ")?), data)?,
            _ => {
                return Err(malformed(
                    "an event has more than a name and one line of data",
                ));
            }
        }
    }
    // Some clients drop an event that follows a byte order mark, or that no empty line ends.
    let is_open = !is_done && !matches!(lines[..], [.., "", ""] | [.., KEEP_ALIVE, ""]);
    let first = stream.events.first().filter(|_| had_mark);
    let last = stream.events.last().filter(|_| is_open);
    if first.into_iter().chain(last).any(adds_to_answer) {
        return Err(malformed(
            "a part of the answer follows a byte order mark, or lacks the empty line that ends it",
        ));
    }
    stream.has_open_event = last.is_some();
    Ok(stream)
}

impl Stream {
    fn add(&mut self, name: Option<&str>, line: &str) -> Result<(), Mismatch> {
        let data = field(line, "data: ")?;
        let is_object = data.starts_with('{') && data.ends_with('}');
        let event = strict::parse(data)?
            .filter(|_| is_object)
            .ok_or_else(|| malformed("an event's data is not one JSON object"))?;
        if name != event["type"].as_str() || name.is_some_and(|name| !name.is_ascii()) {
            return Err(malformed("an event's name is not its `type`"));
        }
        if data.contains(LINE_SEPARATORS) {
            self.has_line_separator = true;
            let mut fields = event.as_object().into_iter().flatten();
            let is_outside_text = fields.any(|(name, value)| {
                !TEXT_FIELDS.contains(&name.as_str())
                    && format!("{name}{value}").contains(LINE_SEPARATORS)
            });
            let mut other_lines = data.split(LINE_SEPARATORS).skip(1);
            if is_outside_text || other_lines.any(|line| line.trim_start().starts_with("data:")) {
                return Err(malformed("some clients would read one of its lines as two"));
            }
        }
        self.events.push(event);
        Ok(())
    }
}

fn field<'a>(line: &'a str, prefix: &str) -> Result<&'a str, Mismatch> {
    line.strip_prefix(prefix)
        .ok_or_else(|| malformed(&format!("it has the line `{}`", printable(line))))
}

/// Whether a client that drops this event gets another answer.
fn adds_to_answer(event: &Value) -> bool {
    let choice = &event["choices"][0];
    let mut pieces = choice["delta"].as_object().into_iter().flatten();
    let mut fields = choice.as_object().into_iter().flatten();
    let is_envelope = |name: &str| ["index", "delta", "prompt_token_ids"].contains(&name);
    !is_empty(&event["delta"])
        || fields.any(|(name, value)| !is_envelope(name) && !is_empty(value))
        || pieces.any(|(name, piece)| name != "role" && !is_empty(piece))
}
