//! Separates tool calls from the text of an answer, as it streams. A call is a JSON object with a
//! tool's `name` and its `arguments` or `parameters`. It stands between `<tool_call>` tags (Qwen,
//! Hermes), or opens the answer, alone or in a list (Llama 3, Mistral).
//!
//! Whatever is not a complete call of an offered tool stays text, so nothing but the whitespace
//! around calls is lost.

use serde::Deserialize;
use serde_json::value::RawValue;

const OPENING_TAG: &str = "<tool_call>";
const CLOSING_TAG: &str = "</tool_call>";

/// The calls that an answer may make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallRules {
    /// The names of the offered tools.
    pub names: Vec<String>,
    /// Whether an answer may make more than one call. If not, later calls stay text.
    pub allows_several: bool,
}

/// One call of a tool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToolCall {
    /// The tool's name.
    pub name: String,
    /// A JSON object, exactly as the model wrote it.
    pub arguments: String,
}

/// The text and the calls in a part of an answer.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Parsed {
    /// The text outside calls.
    pub text: String,
    /// The complete calls.
    pub calls: Vec<ToolCall>,
}

#[derive(Deserialize)]
struct WrittenCall<'a> {
    name: String,
    #[serde(borrow, alias = "parameters")]
    arguments: &'a RawValue,
}

/// The reason why a text does not begin with calls.
enum NoCall {
    /// More text may complete one.
    Incomplete,
    /// It begins with something else.
    Text,
}

/// Parses one answer. The result does not depend on how the answer is split into chunks.
pub struct CallParser {
    rules: CallRules,
    /// Text that may still turn out to be a call, or the whitespace before one.
    buffer: String,
    has_text: bool,
    call_count: usize,
    follows_call: bool,
}

impl CallParser {
    /// Starts an answer.
    pub const fn new(rules: CallRules) -> Self {
        Self {
            rules,
            buffer: String::new(),
            has_text: false,
            call_count: 0,
            follows_call: false,
        }
    }

    /// Adds text, and returns what is certain by now. After the last chunk, that is everything.
    pub fn push(&mut self, text: &str, is_last: bool) -> Parsed {
        let buffer = std::mem::take(&mut self.buffer) + text;
        let mut rest = buffer.as_str();
        let mut parsed = Parsed::default();
        loop {
            let trimmed = rest.trim_start();
            // The whitespace after a call is dropped, unless it separates two texts.
            if self.follows_call && (!self.has_text || (is_last && trimmed.is_empty())) {
                rest = trimmed;
            }
            if rest.is_empty() {
                break;
            }
            match self.read_calls(trimmed, is_last) {
                Ok((calls, after)) => {
                    self.call_count += calls.len();
                    self.follows_call = true;
                    parsed.calls.extend(calls);
                    rest = after;
                }
                Err(NoCall::Incomplete) if !is_last => break,
                Err(_) => {
                    let (text, after) = rest.split_at(text_length(rest));
                    self.has_text = true;
                    self.follows_call = false;
                    parsed.text += text;
                    rest = after;
                }
            }
        }
        self.buffer = rest.to_owned();
        parsed
    }

    /// Reads the calls with which `text` begins, and returns them with the text that follows.
    fn read_calls<'a>(
        &self,
        text: &'a str,
        is_last: bool,
    ) -> Result<(Vec<ToolCall>, &'a str), NoCall> {
        let Some(inside) = text.strip_prefix(OPENING_TAG) else {
            return if OPENING_TAG.starts_with(text) {
                Err(NoCall::Incomplete)
            } else if self.has_text {
                Err(NoCall::Text)
            } else {
                self.read_json(text)
            };
        };
        let (calls, after) = self.read_json(inside.trim_start())?;
        let after = after.trim_start();
        match after.strip_prefix(CLOSING_TAG) {
            Some(after) => Ok((calls, after)),
            // Models sometimes end the answer without the closing tag.
            None if is_last && after.is_empty() => Ok((calls, after)),
            None if CLOSING_TAG.starts_with(after) => Err(NoCall::Incomplete),
            None => Err(NoCall::Text),
        }
    }

    fn read_json<'a>(&self, text: &'a str) -> Result<(Vec<ToolCall>, &'a str), NoCall> {
        if !text.is_empty() && !text.starts_with(['{', '[']) {
            return Err(NoCall::Text);
        }
        let mut values = serde_json::Deserializer::from_str(text).into_iter::<&RawValue>();
        let value = match values.next().ok_or(NoCall::Incomplete)? {
            Ok(value) => value,
            // The JSON parser calls a number that is cut off invalid, so any error at the very end
            // may yet go away.
            Err(error) if error.is_eof() || text.ends_with(['-', '+', '.', 'e', 'E']) => {
                return Err(NoCall::Incomplete);
            }
            Err(_) => return Err(NoCall::Text),
        };
        let objects: Vec<&RawValue> =
            serde_json::from_str(value.get()).unwrap_or_else(|_| vec![value]);
        let calls: Option<Vec<ToolCall>> = objects
            .into_iter()
            .map(|object| self.read_call(object))
            .collect();
        let is_allowed = |calls: &Vec<ToolCall>| {
            !calls.is_empty() && (self.rules.allows_several || self.call_count + calls.len() == 1)
        };
        let calls = calls.filter(is_allowed).ok_or(NoCall::Text)?;
        Ok((calls, &text[values.byte_offset()..]))
    }

    fn read_call(&self, object: &RawValue) -> Option<ToolCall> {
        let is_object = |value: &RawValue| value.get().starts_with('{');
        let call: WrittenCall<'_> = serde_json::from_str(object.get()).ok()?;
        (is_object(object) && is_object(call.arguments) && self.rules.names.contains(&call.name))
            .then(|| ToolCall {
                name: call.name,
                arguments: call.arguments.get().to_owned(),
            })
    }
}

/// Returns the length of the text that precedes the next possible tag and the whitespace before it.
/// It includes at least the first character that is not whitespace.
fn text_length(text: &str) -> usize {
    let mut visible = text
        .char_indices()
        .filter(|(_, letter)| !letter.is_whitespace());
    let Some(first) = visible.next() else {
        return text.len();
    };
    let (offset, last) = visible
        .take_while(|(_, letter)| *letter != '<')
        .last()
        .unwrap_or(first);
    offset + last.len_utf8()
}
