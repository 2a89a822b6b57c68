//! Describes the calls of a reply as an expression, in each notation whose arguments can be
//! constrained.

use super::syntax::{Markers, choice, optional, repeat, sequence, spaced, text, text_through};
use super::tagged_arguments::ArgumentTags;
use super::{MAX_SCHEMA_BYTES, SchemaError, Vocabulary, can_narrow_root, parse};
use crate::grammar::Expression::{self, Json, Space};
use crate::reply::{MAX_NAME_BYTES, MAX_TOOLS};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The special token with which Llama 3 may announce a call.
pub(crate) const PYTHON_TAG: &str = "<|python_tag|>";

/// A notation of calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallFormat {
    /// `<tool_call>{"name": "pay", "arguments": {"euros": 5}}</tool_call>`
    TaggedJson,
    /// `[TOOL_CALLS][{"name": "pay", "arguments": {"euros": 5}}]`
    MistralList,
    /// `<|tool_call|>[{"name": "pay", "arguments": {"euros": 5}}]`
    GraniteList,
    /// `{"name": "pay", "parameters": {"euros": 5}}`
    BareJson,
    /// `[TOOL_CALLS]pay[ARGS]{"euros": 5}`
    Args,
    /// `<tool_call><function=pay><parameter=euros>5</parameter></function></tool_call>`
    Xml,
    /// `<tool_call>pay<arg_key>euros</arg_key><arg_value>5</arg_value></tool_call>`
    Pairs,
    /// `<|channel|>commentary to=functions.pay<|message|>{"euros": 5}`
    Harmony,
}

/// The number of calls in a reply that has any.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallCount {
    Any,
    One,
    /// One demanded call in JSON, after which the answer ends without a closing tag. Grammar 1 has no
    /// other kind of call.
    Unclosed,
}

/// The calls that a reply may make.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Calls {
    pub format: CallFormat,
    pub count: CallCount,
    /// The schema of each tool's arguments, as compact JSON. Without one, they are any object.
    pub tools: BTreeMap<String, Option<String>>,
}

impl CallFormat {
    /// Returns the tag with which calls begin, or an empty text.
    pub const fn opening(self) -> &'static str {
        match self {
            Self::TaggedJson | Self::Xml | Self::Pairs => "<tool_call>",
            Self::MistralList | Self::Args => "[TOOL_CALLS]",
            Self::GraniteList => "<|tool_call|>",
            Self::BareJson | Self::Harmony => "",
        }
    }

    /// Returns the tag that ends each call, if there is one.
    pub const fn closing(self) -> Option<&'static str> {
        match self {
            Self::TaggedJson | Self::Xml | Self::Pairs => Some("</tool_call>"),
            _ => None,
        }
    }

    /// Returns the usual key of the arguments, if a call is a JSON object.
    pub(crate) const fn arguments_key(self) -> Option<&'static str> {
        match self {
            Self::TaggedJson | Self::MistralList | Self::GraniteList => Some("arguments"),
            Self::BareJson => Some("parameters"),
            Self::Args | Self::Xml | Self::Pairs | Self::Harmony => None,
        }
    }

    /// Whether a grammar can follow the notation with these tokens.
    pub fn suits(self, vocabulary: &Vocabulary) -> bool {
        match self {
            Self::Xml => ArgumentTags::Xml.are_texts(vocabulary),
            Self::Pairs => ArgumentTags::Pairs.are_texts(vocabulary),
            _ => true,
        }
    }

    /// Returns the arguments of a call, or `None` if the notation cannot follow the schema.
    pub(super) fn arguments(
        self,
        schema: Option<Value>,
        markers: Markers<'_>,
    ) -> Option<Expression> {
        match self {
            Self::Xml => ArgumentTags::Xml.expression(schema.as_ref(), markers),
            Self::Pairs => ArgumentTags::Pairs.expression(schema.as_ref(), markers),
            _ => Some(Json(schema.map_or_else(
                || Some(json!({ "type": "object" })),
                object_schema,
            )?)),
        }
    }

    /// Returns one call, without what stands between calls.
    fn call(self, name: &str, arguments: Expression, markers: Markers<'_>) -> Expression {
        match self {
            Self::TaggedJson | Self::MistralList | Self::GraniteList | Self::BareJson => {
                json_call(name, arguments)
            }
            Self::Args => {
                let letters = ('0'..='9').chain('A'..='Z').chain('a'..='z');
                let letter = choice(letters.map(|letter| Expression::Text(letter.into())));
                let id = sequence([markers.of("[CALL_ID]"), letter.clone(), repeat(letter)]);
                spaced([
                    sequence([text(name), optional(id), markers.of("[ARGS]")]),
                    arguments,
                ])
            }
            Self::Xml => sequence([
                text(&format!("<function={name}>")),
                arguments,
                Space,
                text("</function>"),
            ]),
            Self::Pairs => sequence([text(name), arguments]),
            Self::Harmony => {
                let channel = sequence([markers.of("<|channel|>"), text("commentary")]);
                let recipient = text(&format!(" to=functions.{name}"));
                sequence([
                    choice([
                        sequence([channel.clone(), recipient.clone()]),
                        sequence([recipient, channel]),
                    ]),
                    end_of_header(markers),
                    arguments,
                ])
            }
        }
    }

    /// Returns what precedes the first call, separates two, and follows the last.
    fn frame(self, markers: Markers<'_>) -> [Expression; 3] {
        let opening = || sequence([markers.of(self.opening()), Space]);
        match self {
            Self::TaggedJson | Self::Xml | Self::Pairs => {
                let closing = sequence([markers.of("</tool_call>"), Space]);
                [
                    opening(),
                    sequence([Space, closing.clone(), opening()]),
                    // Without its tag, a call in pairs could always have another argument.
                    match self {
                        Self::Pairs => sequence([Space, closing]),
                        _ => sequence([Space, optional(closing)]),
                    },
                ]
            }
            Self::MistralList | Self::GraniteList => [
                sequence([opening(), text("["), Space]),
                sequence([Space, text(","), Space]),
                sequence([Space, text("]"), Space]),
            ],
            Self::BareJson => [
                optional(sequence(markers.special(PYTHON_TAG))),
                sequence([Space, optional(sequence([text(";"), Space]))]),
                Space,
            ],
            Self::Args => [opening(), sequence([Space, opening()]), Space],
            Self::Harmony => {
                let end = choice(["<|call|>", "<|end|>"].map(|name| markers.of(name)));
                let start = [end.clone(), markers.of("<|start|>"), text("assistant")];
                [sequence([]), sequence(start), optional(end)]
            }
        }
    }
}

/// Returns a tool's schema as one that only objects satisfy.
pub(crate) fn object_schema(mut schema: Value) -> Option<Value> {
    if schema.get("type").is_none() && !can_narrow_root(&schema) {
        return None;
    }
    let kind = schema.as_object_mut()?.entry("type");
    (*kind.or_insert(json!("object")) == "object").then_some(schema)
}

/// Returns what follows the channel and the recipient of a message of gpt-oss that has JSON.
pub(crate) fn end_of_header(markers: Markers<'_>) -> Expression {
    let constrain = sequence([optional(text(" ")), markers.of("<|constrain|>")]);
    let kind = sequence([choice([text(" "), constrain]), text("json")]);
    sequence([optional(kind), markers.of("<|message|>")])
}

/// Returns a call as a JSON object, with the additions that Llama and Mistral write.
fn json_call(name: &str, arguments: Expression) -> Expression {
    let kind = ["\"type\"", ":", "\"function\"", ","].map(text);
    let id = Json(json!({ "type": "string" }));
    sequence([
        text("{"),
        Space,
        optional(sequence([spaced(kind), Space])),
        spaced([
            text("\"name\""),
            text(":"),
            text(&format!("\"{name}\"")),
            text(","),
            choice(["\"arguments\"", "\"parameters\""].map(text)),
            text(":"),
            arguments,
            optional(sequence([
                spaced([text(","), text("\"id\""), text(":"), id]),
                Space,
            ])),
        ]),
        text("}"),
    ])
}

impl Calls {
    /// Returns one or more calls.
    pub(super) fn expression(&self, markers: Markers<'_>) -> Result<Expression, SchemaError> {
        let bytes: usize = self.tools.values().flatten().map(String::len).sum();
        let has_long_name = self.tools.keys().any(|name| name.len() > MAX_NAME_BYTES);
        if bytes > MAX_SCHEMA_BYTES || self.tools.len() > MAX_TOOLS || has_long_name {
            return Err(SchemaError::Malformed);
        }
        let mut tools = Vec::new();
        for (name, schema) in &self.tools {
            let schema = schema.as_deref().map(parse).transpose()?;
            let arguments = self.format.arguments(schema, markers);
            tools.push((name.as_str(), arguments.ok_or(SchemaError::Malformed)?));
        }
        if self.count == CallCount::Unclosed {
            return self.unclosed(tools).ok_or(SchemaError::Malformed);
        }
        let call = |(name, arguments)| self.format.call(name, arguments, markers);
        let call = choice(tools.into_iter().map(call));
        let [start, separator, end] = self.format.frame(markers);
        let more = (self.count == CallCount::Any).then(|| sequence([separator, call.clone()]));
        Ok(sequence([start, call, sequence(more.map(repeat)), end]))
    }

    /// Returns the call whose beginning the prompt has, with no freedom outside its arguments that
    /// grammar 1 lacks.
    fn unclosed(&self, tools: Vec<(&str, Expression)>) -> Option<Expression> {
        let key = self.format.arguments_key()?;
        let call = |(name, arguments)| {
            sequence([
                text(&format!("{name}\",")),
                optional(text(" ")),
                text(&format!("\"{key}\":")),
                optional(text(" ")),
                arguments,
            ])
        };
        let end = match self.format {
            CallFormat::MistralList | CallFormat::GraniteList => "}]",
            _ => "}",
        };
        Some(sequence([
            text_through("{\"name\": \""),
            choice(tools.into_iter().map(call)),
            text(end),
        ]))
    }
}
