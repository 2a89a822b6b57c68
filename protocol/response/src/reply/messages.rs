//! Parses chat messages in the formats that OpenAI's clients send. `serve` and batch files share
//! this parser.

use obelysk_text::chat::Message;
use serde_json::{Map, Value};

/// The roles that a conversation may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Roles {
    /// `system`, `user` and `assistant`, as in the API.
    Standard,
    /// Any role: the chat template decides.
    Any,
}

/// An invalid field in a conversation.
#[derive(Debug, thiserror::Error)]
#[error("`{field}` {problem}")]
pub struct MessageError {
    field: String,
    problem: &'static str,
}

impl MessageError {
    /// The field's path, such as `messages[0].role`.
    #[must_use]
    pub fn field(&self) -> &str {
        &self.field
    }
}

/// Reads a conversation. The role `developer` becomes `system`, and text parts are joined by a
/// newline.
///
/// # Errors
/// No messages, a missing or unsupported role, tool calls, or content other than text. With
/// [`Roles::Any`], also a name or reasoning.
pub fn read(messages: &[Map<String, Value>], roles: Roles) -> Result<Vec<Message>, MessageError> {
    if messages.is_empty() {
        return Err(MessageError {
            field: "messages".to_owned(),
            problem: "is empty: give at least one",
        });
    }
    let read_whole = |(index, message): (usize, &Map<String, Value>)| {
        // A template may print these, and a `Message` has no room for them. The API keeps them itself.
        let is_given = |field: &&str| {
            message
                .get(*field)
                .is_some_and(|it| !it.is_null() && it != "")
        };
        match ["name", "reasoning_content", "reasoning"]
            .into_iter()
            .find(is_given)
        {
            Some(field) if roles == Roles::Any => {
                invalid(index, field, "is supported only by `obelysk serve`")
            }
            _ => read_message(index, message, roles),
        }
    };
    messages.iter().enumerate().map(read_whole).collect()
}

/// Whether a role is a standard one in another spelling, such as `User`. Many templates would
/// silently drop its message.
fn is_misspelt(role: &str) -> bool {
    let role = role.trim_matches(|letter: char| !letter.is_alphanumeric());
    ["system", "developer", "user", "assistant"]
        .iter()
        .any(|standard| role.eq_ignore_ascii_case(standard))
}

/// Whether a message has tool calls, or is the result of one.
pub(crate) fn is_about_tools(message: &Map<String, Value>) -> bool {
    has_tool_calls(message) || message.get("role").is_some_and(|role| role == "tool")
}

/// Returns the reasoning in a message of the assistant.
pub(crate) fn reasoning(message: &Map<String, Value>) -> Option<&str> {
    let text = |name: &str| message.get(name)?.as_str().filter(|text| !text.is_empty());
    text("reasoning_content")
        .or_else(|| text("reasoning"))
        .filter(|_| text("role") == Some("assistant"))
}

fn has_tool_calls(message: &Map<String, Value>) -> bool {
    message.get("tool_calls").is_some_and(|calls| {
        !calls.is_null() && calls.as_array().is_none_or(|calls| !calls.is_empty())
    })
}

fn invalid<T>(index: usize, field: &str, problem: &'static str) -> Result<T, MessageError> {
    Err(MessageError {
        field: format!("messages[{index}].{field}"),
        problem,
    })
}

pub(crate) fn read_message(
    index: usize,
    message: &Map<String, Value>,
    roles: Roles,
) -> Result<Message, MessageError> {
    let role = match message.get("role").and_then(Value::as_str) {
        Some("developer") => "system",
        Some(role @ ("system" | "user" | "assistant")) => role,
        Some(role) if roles == Roles::Any && !is_misspelt(role) => role,
        Some("function") => {
            return invalid(
                index,
                "role",
                "is obsolete: use `tools` and the role `tool`",
            );
        }
        _ => return invalid(index, "role", "must be `system`, `user` or `assistant`"),
    };
    if has_tool_calls(message) {
        return invalid(index, "tool_calls", "is supported only by `obelysk serve`");
    }
    Ok(Message::new(role, &read_content(index, message)?))
}

/// Returns the text of each part, if all parts are texts.
fn texts_of(parts: &[Value]) -> Option<Vec<&str>> {
    parts
        .iter()
        .map(|part| part["text"].as_str().filter(|_| part["type"] == "text"))
        .collect()
}

/// Replaces a message's text parts by their concatenation.
pub(crate) fn concatenate_parts(message: &mut Map<String, Value>) {
    if let Some(content) = message.get_mut("content")
        && let Some(text) = content
            .as_array()
            .and_then(|parts| Some(texts_of(parts)?.concat()))
    {
        *content = text.into();
    }
}

pub(crate) fn read_content(
    index: usize,
    message: &Map<String, Value>,
) -> Result<String, MessageError> {
    match message.get("content") {
        Some(Value::String(text)) => Ok(text.clone()),
        // An answer that ended while the model reasoned has no content, and clients send it back.
        None | Some(Value::Null) if message.get("role").is_some_and(|it| it == "assistant") => {
            let is_given = |name: &&str| message.get(*name).is_some_and(|it| !it.is_null());
            match ["audio", "function_call", "refusal"]
                .into_iter()
                .find(is_given)
            {
                Some(name) => invalid(
                    index,
                    name,
                    "is not supported: use `content` or `tool_calls`",
                ),
                None => Ok(String::new()),
            }
        }
        Some(Value::Array(parts)) => match texts_of(parts) {
            Some(texts) => Ok(texts.join("\n")),
            None => invalid(
                index,
                "content",
                "has a part that is not text: this model reads text only",
            ),
        },
        _ => invalid(
            index,
            "content",
            "must be a text, or a list of parts of type `text`",
        ),
    }
}
