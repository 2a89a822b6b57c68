//! Lists and reads the notations in which model families write tool calls.

use super::arguments::{ArgumentReader, ArgumentTags};
use super::cursor::{Cursor, NoCall, is_json_object};
use super::literal::{self, GEMMA_QUOTE};
use super::rules::CallRules;
use crate::reply::output::ToolCall;
use crate::schema::CallFormat;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

/// The text between a notation's tags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Body {
    /// `{"name": "pay", "arguments": {"euros": 5}}`, also with `parameters`, or a list of these.
    Json,
    /// `<function=pay><parameter=euros>5</parameter></function>`
    Xml,
    /// `pay<arg_key>euros</arg_key><arg_value>5</arg_value>`
    Pairs,
    /// `pay[ARGS]{"euros": 5}`
    Args,
    /// `call:pay{euros:5}`
    Braces,
    /// `[pay(euros=5)]`
    Python,
}

/// One way of writing calls.
#[derive(Debug)]
pub struct Notation {
    opening: &'static str,
    body: Body,
    /// The closing tag, or an empty text.
    closing: &'static str,
    /// Whether the template writes the tags. If not, they are still read.
    is_tagged: bool,
}

const fn tagged(opening: &'static str, body: Body, closing: &'static str) -> Notation {
    Notation {
        opening,
        body,
        closing,
        is_tagged: true,
    }
}

const fn bare(opening: &'static str, body: Body, closing: &'static str) -> Notation {
    Notation {
        is_tagged: false,
        ..tagged(opening, body, closing)
    }
}

/// The notations, in the order in which they are tried.
pub static NOTATIONS: [Notation; 9] = [
    // Qwen2.5, Qwen3, SmolLM3 and Granite 4.
    tagged("<tool_call>", Body::Json, "</tool_call>"),
    // Qwen3-Coder and Qwen3.5.
    tagged("<tool_call>", Body::Xml, "</tool_call>"),
    // GLM.
    tagged("<tool_call>", Body::Pairs, "</tool_call>"),
    // Earlier and later Mistral models.
    tagged("[TOOL_CALLS]", Body::Json, ""),
    tagged("[TOOL_CALLS]", Body::Args, ""),
    // Granite 3.
    tagged("<|tool_call|>", Body::Json, ""),
    // Gemma 4.
    tagged("<|tool_call>", Body::Braces, "<tool_call|>"),
    // Llama 3 and 4.
    bare("<tool_call>", Body::Json, "</tool_call>"),
    bare("<|python_start|>", Body::Python, "<|python_end|>"),
];

/// The beginning of a call.
pub struct Header<'a> {
    pub name: &'a str,
    pub has_tag: bool,
    pub reader: ArgumentReader,
    /// The text from its arguments on.
    pub rest: &'a str,
}

/// Returns the texts at which a program that parses an answer's text could find a call.
pub fn call_openings() -> impl Iterator<Item = &'static str> {
    let others = [
        // The special tokens of Harmony, Llama and DeepSeek, and Harmony's recipient.
        "<|",
        "<\u{ff5c}",
        "=functions.",
        // Calls in XML, with or without a tag around them.
        "<function",
        "<invoke",
        "<minimax:",
        "<seed:",
        "<tool_",
        // Calls in a code block.
        "```json",
        "```tool",
    ];
    NOTATIONS.iter().map(|it| it.opening).chain(others)
}

#[derive(Deserialize)]
struct JsonCall<'a> {
    name: String,
    #[serde(borrow, alias = "parameters")]
    arguments: &'a RawValue,
}

impl Notation {
    /// Whether the parser needs to see the special token with this name.
    pub(crate) fn is_marker(&self, name: &str) -> bool {
        let inner: &[&str] = match self.body {
            Body::Pairs => &["<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"],
            Body::Args => &["[CALL_ID]", "[ARGS]"],
            Body::Braces => &[GEMMA_QUOTE],
            Body::Json | Body::Xml | Body::Python => &[],
        };
        name == self.opening || name == self.closing || inner.contains(&name)
    }

    /// Whether the notation's tag occurs in a text.
    pub(crate) fn is_tagged_in(&self, text: &str) -> bool {
        self.is_tagged && text.contains(self.opening)
    }

    /// Whether a template with this notation could have written a text with a call.
    pub(crate) fn may_have_written(&self, text: &str) -> bool {
        !self.is_tagged || self.is_tagged_in(text)
    }

    /// Returns the beginning of a call of the tool `name`, or of any tool. It ends where a token
    /// usually does.
    pub(crate) fn call_prefix(&self, name: Option<&str>) -> String {
        let [start, before_name, after_name] = match self.body {
            Body::Json if !self.is_tagged => ["{\"name\": \"", "", "\","],
            Body::Json if self.closing.is_empty() => ["[{\"name\": \"", "", "\","],
            Body::Json => ["\n{\"name\": \"", "", "\","],
            Body::Xml => ["\n<function", "=", ">\n"],
            Body::Pairs | Body::Args => ["", "", ""],
            Body::Braces => ["call:", "", ""],
            Body::Python => ["[", "", ""],
        };
        let opening = if self.is_tagged { self.opening } else { "" };
        let name = name.map(|name| [before_name, name, after_name].concat());
        [opening, start, &name.unwrap_or_default()].concat()
    }

    /// Returns the notation's name in a constraint, or `None` if it quotes strings in a way that no
    /// grammar of JSON describes.
    pub fn format(&self) -> Option<CallFormat> {
        Some(match self.body {
            Body::Json if !self.is_tagged => CallFormat::BareJson,
            Body::Json => [
                CallFormat::TaggedJson,
                CallFormat::MistralList,
                CallFormat::GraniteList,
            ]
            .into_iter()
            .find(|format| format.opening() == self.opening)?,
            Body::Xml => CallFormat::Xml,
            Body::Pairs => CallFormat::Pairs,
            Body::Args => CallFormat::Args,
            Body::Braces | Body::Python => return None,
        })
    }

    /// Whether the template writes the tags.
    pub(crate) const fn is_tagged(&self) -> bool {
        self.is_tagged
    }

    /// Writes the `tool_calls` of a message. Returns `None` unless the notation uses JSON.
    pub fn write(&self, calls: &[Value]) -> Option<String> {
        let Self {
            opening, closing, ..
        } = self;
        let objects = calls.iter().map(|call| {
            let function = &call["function"];
            // A text is the JSON that the model wrote.
            let arguments = match &function["arguments"] {
                Value::String(written) => written.clone(),
                parsed => parsed.to_string(),
            };
            literal::object(&[
                literal::member("name", &function["name"].to_string()),
                literal::member("arguments", &arguments),
            ])
        });
        let text = if closing.is_empty() {
            format!("{opening}[{}]", objects.collect::<Vec<_>>().join(", "))
        } else {
            let tagged = objects.map(|object| format!("{opening}\n{object}\n{closing}"));
            tagged.collect::<Vec<_>>().join("\n")
        };
        (self.body == Body::Json).then_some(text)
    }

    /// Removes the calls with which `text` begins. JSON and Python need no tags if `is_first`, that
    /// is, if no content precedes them. A malformed call is removed as far as it was read, and
    /// gives no calls, because its arguments may quote another.
    pub fn read(
        &self,
        text: &mut &str,
        rules: &CallRules,
        is_first: bool,
        is_last: bool,
    ) -> Result<Vec<ToolCall>, NoCall> {
        let mut cursor = Cursor(text);
        let has_tag = self.read_opening(&mut cursor, is_first)?;
        let calls = self.read_body(&mut cursor, rules).and_then(|calls| {
            // Models sometimes end the answer without the closing tag.
            let is_at_end = is_last && cursor.0.trim_start().is_empty();
            if has_tag && !self.closing.is_empty() && !is_at_end {
                cursor.require(self.closing)?;
            }
            Ok(calls)
        });
        *text = cursor.0;
        match calls {
            Err(NoCall::Text) if has_tag => Ok(Vec::new()),
            calls => calls,
        }
    }

    /// Consumes what precedes the body of calls, and returns whether that is a tag.
    fn read_opening(&self, cursor: &mut Cursor<'_>, is_first: bool) -> Result<bool, NoCall> {
        let has_tag = cursor.accept(self.opening)?;
        let may_be_bare = is_first && matches!(self.body, Body::Json | Body::Python);
        if !has_tag && !may_be_bare {
            return Err(NoCall::Text);
        }
        // Llama 3 separates parallel calls by semicolons.
        if !has_tag && !self.is_tagged {
            cursor.accept(";")?;
        }
        Ok(has_tag)
    }

    /// Reads a call up to its arguments, with `is_first` as in [`Self::read`]. A list of calls, and
    /// arguments that precede the name or are not JSON's literals, can only be read whole.
    pub fn read_header<'a>(&self, text: &'a str, is_first: bool) -> Result<Header<'a>, NoCall> {
        let mut cursor = Cursor(text);
        let has_tag = self.read_opening(&mut cursor, is_first)?;
        let (name, tags) = match self.body {
            Body::Json => (read_json_name(&mut cursor)?, None),
            Body::Args => (read_args_name(&mut cursor)?, None),
            Body::Xml => (read_xml_name(&mut cursor)?, Some(ArgumentTags::Xml)),
            Body::Pairs => (cursor.word()?, Some(ArgumentTags::Pairs)),
            Body::Braces | Body::Python => return Err(NoCall::Text),
        };
        let mut rest = cursor.0;
        if tags.is_none() {
            rest = rest.trim_start();
            cursor.require("{")?;
        }
        Ok(Header {
            name,
            has_tag,
            reader: tags.map_or_else(ArgumentReader::json, ArgumentReader::tagged),
            rest,
        })
    }

    /// Removes what follows the arguments of a call that began with a [`Header`].
    pub(crate) fn read_closing(&self, text: &mut &str, has_tag: bool) -> Result<(), NoCall> {
        let mut cursor = Cursor(text);
        if self.body == Body::Json {
            cursor.require("}")?;
        }
        if has_tag && !self.closing.is_empty() {
            cursor.require(self.closing)?;
        }
        *text = cursor.0;
        Ok(())
    }

    fn read_body(
        &self,
        cursor: &mut Cursor<'_>,
        rules: &CallRules,
    ) -> Result<Vec<ToolCall>, NoCall> {
        let calls = match self.body {
            Body::Json => read_json(cursor)?,
            Body::Xml => {
                let name = read_xml_name(cursor)?;
                vec![ArgumentTags::Xml.read_call(cursor, name, rules)?]
            }
            Body::Pairs => {
                let name = cursor.word()?;
                vec![ArgumentTags::Pairs.read_call(cursor, name, rules)?]
            }
            Body::Args => vec![read_args(cursor)?],
            Body::Braces => {
                cursor.require("call:")?;
                vec![read_literals(cursor, "{", ":", "}")?]
            }
            Body::Python => {
                cursor.require("[")?;
                cursor.list("]", |cursor| read_literals(cursor, "(", "=", ")"))?
            }
        };
        Ok(calls)
    }
}

/// Returns no calls for JSON of another shape.
fn read_json(cursor: &mut Cursor<'_>) -> Result<Vec<ToolCall>, NoCall> {
    let value = cursor.json()?;
    let objects: Vec<&RawValue> = serde_json::from_str(value.get()).unwrap_or_else(|_| vec![value]);
    let read = |object: &RawValue| {
        let JsonCall { name, arguments } = serde_json::from_str(object.get()).ok()?;
        let are_objects = is_json_object(object.get()) && is_json_object(arguments.get());
        are_objects.then(|| ToolCall::new(name, arguments.get()))
    };
    let calls: Option<_> = objects.into_iter().map(read).collect();
    Ok(calls.unwrap_or_default())
}

/// Consumes the object of a call up to the value of its arguments.
fn read_json_name<'a>(cursor: &mut Cursor<'a>) -> Result<&'a str, NoCall> {
    for token in ["{", "\"name\"", ":", "\""] {
        cursor.require(token)?;
    }
    let name = cursor.until("\"")?;
    cursor.require(",")?;
    if !cursor.accept("\"arguments\"")? {
        cursor.require("\"parameters\"")?;
    }
    cursor.require(":")?;
    Ok(name)
}

fn read_xml_name<'a>(cursor: &mut Cursor<'a>) -> Result<&'a str, NoCall> {
    cursor.require("<function=")?;
    let name = cursor.word()?;
    cursor.require(">")?;
    Ok(name)
}

fn read_args_name<'a>(cursor: &mut Cursor<'a>) -> Result<&'a str, NoCall> {
    let name = cursor.word()?;
    if cursor.accept("[CALL_ID]")? {
        cursor.word()?;
    }
    cursor.require("[ARGS]")?;
    Ok(name)
}

fn read_args(cursor: &mut Cursor<'_>) -> Result<ToolCall, NoCall> {
    let name = read_args_name(cursor)?;
    let arguments = cursor.json()?.get();
    is_json_object(arguments)
        .then(|| ToolCall::new(name, arguments))
        .ok_or(NoCall::Text)
}

fn read_literals(
    cursor: &mut Cursor<'_>,
    start: &str,
    separator: &str,
    end: &str,
) -> Result<ToolCall, NoCall> {
    let name = cursor.word()?;
    cursor.require(start)?;
    Ok(ToolCall::new(
        name,
        literal::members(cursor, separator, end, 0)?,
    ))
}
