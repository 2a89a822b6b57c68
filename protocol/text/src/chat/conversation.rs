//! Renders conversations that need more than roles and texts: tools, tool calls and their results,
//! template variables, and replies that the caller has begun.

use super::written::{self, Keep};
use super::{ChatError, Template};
use minijinja::value::{Serde, Value};
use serde_json::Value as Json;
use std::collections::BTreeMap;

/// Templates print tools and arguments as JSON, so the order of keys is part of the prompt. These
/// keys come first, in the order in which tools are usually written, and all others follow sorted.
/// Only [`Conversation::has_json_texts`] can keep another order.
const LEADING_KEYS: [&str; 6] = [
    "type",
    "function",
    "name",
    "description",
    "parameters",
    "arguments",
];
/// Marks the end of a message that is continued, in the rendered text. Its last character shows
/// whether the template trims messages.
const CONTINUATION_MARK: &str = "OBELYSK_CONTINUES_HERE ";

/// The place where a rendered conversation ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum PromptEnd {
    /// At the start of a new reply by the assistant.
    #[default]
    NewReply,
    /// After the last message (`add_generation_prompt` is false).
    AfterLastMessage,
    /// Inside the last message, after its text (`continue_final_message`).
    InsideLastMessage,
}

/// The inputs of a chat template, in the forms that `transformers` uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Conversation {
    /// Objects with `role` and `content`, and for example `tool_calls`.
    pub messages: Vec<Json>,
    /// The tools that the model may call.
    pub tools: Vec<Json>,
    /// Extra template variables, such as Qwen3's `enable_thinking`.
    pub variables: BTreeMap<String, Json>,
    /// The place where the prompt ends.
    pub end: PromptEnd,
    /// Whether a continued message keeps trailing white space that the template trims from other
    /// messages, as in release 7ca264fa.
    pub keeps_trailing_space: bool,
    /// Whether a tool's `parameters` and a call's `arguments` may be the text of JSON. The template
    /// gets their values with the keys in that order, and `tojson` repeats the bytes of arguments.
    pub has_json_texts: bool,
}

impl Template {
    /// Renders a conversation. If it has tools and the model has a template named `tool_use`, that
    /// template is used. A template that knows no tools may leave them out without an error.
    ///
    /// # Errors
    /// Same as [`Self::render`]. Also fails if the template drops a message that is continued.
    pub fn render_conversation(&self, conversation: &Conversation) -> Result<String, ChatError> {
        let is_continued = conversation.end == PromptEnd::InsideLastMessage;
        let mut messages = conversation.messages.clone();
        let last_text = messages.last_mut().and_then(|last| last.get_mut("content"));
        if let Some(Json::String(text)) = last_text.filter(|_| is_continued) {
            text.push_str(CONTINUATION_MARK);
        }
        let mut variables: BTreeMap<&str, Value> = conversation
            .variables
            .iter()
            .map(|(name, value)| Ok((name.as_str(), in_key_order(value, None)?)))
            .collect::<Result<_, ChatError>>()?;
        let text_at = |at: TextAt| conversation.has_json_texts.then_some(at);
        let mut template = self;
        if !conversation.tools.is_empty() {
            variables.insert(
                "tools",
                list_in_key_order(&conversation.tools, text_at(PARAMETERS))?,
            );
            template = self.tool_use.as_deref().unwrap_or(self);
        }
        let starts_reply = conversation.end == PromptEnd::NewReply;
        let messages = list_in_key_order(&messages, text_at(ARGUMENTS))?;
        let mut text = template.run(messages, variables, starts_reply)?;
        if is_continued {
            let dropped =
                || ChatError::Refused("it leaves out the message to be continued".to_owned());
            let end = text.rfind(CONTINUATION_MARK.trim_end());
            let rest = text.split_off(end.ok_or_else(dropped)?);
            if !rest.starts_with(CONTINUATION_MARK) && !conversation.keeps_trailing_space {
                text.truncate(text.trim_end().len());
            }
        }
        Ok(text)
    }
}

/// The members of a message or a tool that may have the text of JSON.
#[derive(Clone, Copy)]
struct TextAt {
    /// Their keys, from the outermost. Lists on the way do not count.
    path: &'static [&'static str],
    keep: Keep,
}

const ARGUMENTS: TextAt = TextAt {
    path: &["tool_calls", "function", "arguments"],
    keep: Keep::Bytes,
};
const PARAMETERS: TextAt = TextAt {
    path: &["function", "parameters"],
    keep: Keep::Order,
};

fn list_in_key_order(items: &[Json], text_at: Option<TextAt>) -> Result<Value, ChatError> {
    let items = items.iter().map(|item| in_key_order(item, text_at));
    Ok(Value::from(items.collect::<Result<Vec<_>, _>>()?))
}

/// Converts JSON to a template value whose keys are ordered as [`LEADING_KEYS`] describes, except
/// in the texts at `text_at`.
fn in_key_order(value: &Json, text_at: Option<TextAt>) -> Result<Value, ChatError> {
    match (value, text_at) {
        (Json::String(text), Some(TextAt { path: [], keep })) => written::parse(text, keep)
            .map_err(|error| ChatError::Refused(format!("a tool or a call is not JSON: {error}"))),
        (Json::Array(items), _) => list_in_key_order(items, text_at),
        (Json::Object(object), _) => {
            let mut entries: Vec<_> = object.iter().collect();
            entries.sort_by_key(|&(key, _)| {
                let rank = LEADING_KEYS.iter().position(|leading| leading == key);
                (rank.unwrap_or(LEADING_KEYS.len()), key)
            });
            let mut pairs = Vec::new();
            for (key, value) in entries {
                let below = text_at.and_then(|at| {
                    let (first, path) = at.path.split_first()?;
                    (first == key).then_some(TextAt { path, ..at })
                });
                pairs.push((key.as_str(), in_key_order(value, below)?));
            }
            Ok(Value::from_pairs(pairs))
        }
        (scalar, _) => Ok(Value::from(Serde(scalar))),
    }
}
