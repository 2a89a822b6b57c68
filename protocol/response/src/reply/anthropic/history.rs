//! Translates the messages of a request to Anthropic's API to those of a chat request.

use super::arguments::{compact, from_input};
use crate::json::{member, member_items};
use crate::reply::error::RequestError;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The beginning of a result that has `is_error`, for which chat templates have no field.
const ERROR_PREFIX: &str = "Error: ";

/// A conversation, as chat messages.
#[derive(Default)]
pub struct History {
    pub messages: Vec<Value>,
    call_ids: BTreeSet<String>,
}

/// Reads a text, or joins a list of text blocks as a chat request joins its parts.
pub fn read_text(content: &Value, path: &str) -> Result<String, RequestError> {
    let text_of = |block: &Value| {
        Some(
            block["text"]
                .as_str()
                .filter(|_| block["type"] == "text")?
                .to_owned(),
        )
    };
    let texts: Option<Vec<String>> = match content {
        Value::String(text) => return Ok(text.clone()),
        Value::Array(blocks) => blocks.iter().map(text_of).collect(),
        _ => None,
    };
    let problem = "must be a text or a list of text blocks: this model reads text only";
    Ok(texts
        .ok_or_else(|| RequestError::invalid_value(path, problem))?
        .join("\n"))
}

impl History {
    /// Adds a message, which the client wrote as `text`.
    pub fn push(&mut self, message: &Value, text: &str, path: &str) -> Result<(), RequestError> {
        let invalid =
            |field, problem| RequestError::invalid_value(&format!("{path}.{field}"), problem);
        let Some(role @ ("user" | "assistant" | "system")) = message["role"].as_str() else {
            return Err(invalid("role", "must be `user` or `assistant`"));
        };
        if !message["tool_calls"].is_null() {
            return Err(invalid(
                "tool_calls",
                "belongs to /v1/chat/completions: use `tool_use` blocks",
            ));
        }
        match &message["content"] {
            Value::String(content) => self.append(role, "content", content),
            Value::Array(blocks) => {
                let texts = member_items(text, "content");
                for (index, block) in blocks.iter().enumerate() {
                    let text = texts.get(index).copied().unwrap_or_default();
                    self.push_block(role, block, text, &format!("{path}.content[{index}]"))?;
                }
            }
            _ => return Err(invalid("content", "must be a text or a list of blocks")),
        }
        Ok(())
    }

    fn push_block(
        &mut self,
        role: &str,
        block: &Value,
        text: &str,
        path: &str,
    ) -> Result<(), RequestError> {
        let invalid =
            |field: &str, problem| RequestError::invalid_value(&format!("{path}.{field}"), problem);
        let text_field = |name: &str| {
            block[name]
                .as_str()
                .ok_or_else(|| invalid(name, "must be a text"))
        };
        match (role, block["type"].as_str()) {
            (_, Some("text")) => self.append(role, "content", text_field("text")?),
            ("assistant", Some("thinking")) => {
                self.append(role, "reasoning_content", text_field("thinking")?)
            }
            // It is from another server, and encrypted.
            ("assistant", Some("redacted_thinking")) => {}
            ("assistant", Some("tool_use")) => {
                let input = member(text, "input").filter(|_| block["input"].is_object());
                let input = input.ok_or_else(|| invalid("input", "must be an object"))?;
                let id = text_field("id")?;
                let function = json!({ "name": text_field("name")?, "arguments": from_input(&compact(input)) });
                let call = json!({ "id": id, "type": "function", "function": function });
                self.call_ids.insert(id.to_owned());
                match &mut self.turn(role)["tool_calls"] {
                    Value::Array(calls) => calls.push(call),
                    absent => *absent = json!([call]),
                }
            }
            ("user", Some("tool_result")) => {
                let id = text_field("tool_use_id")?;
                if !self.call_ids.contains(id) {
                    return Err(invalid(
                        "tool_use_id",
                        "must be the `id` of an earlier `tool_use`",
                    ));
                }
                let mut content = match &block["content"] {
                    Value::Null => String::new(),
                    content => read_text(content, &format!("{path}.content"))?,
                };
                if block["is_error"] == true {
                    content.insert_str(0, ERROR_PREFIX);
                }
                self.messages
                    .push(json!({ "role": "tool", "tool_call_id": id, "content": content }));
            }
            _ => {
                return Err(invalid(
                    "type",
                    "must be `text`, the user's `tool_result`, or the assistant's `tool_use`, \
                     `thinking` or `redacted_thinking`: this model reads text only",
                ));
            }
        }
        Ok(())
    }

    /// Returns the current message of a role. In this API, consecutive ones are one turn.
    fn turn(&mut self, role: &str) -> &mut Value {
        let last = self.messages.pop_if(|last| last["role"] == role);
        let message = last.unwrap_or_else(|| json!({ "role": role, "content": "" }));
        let index = self.messages.len();
        self.messages.push(message);
        &mut self.messages[index]
    }

    /// Adds a text to a field of the current message, on a new line if it has one already.
    pub fn append(&mut self, role: &str, field: &str, text: &str) {
        match &mut self.turn(role)[field] {
            Value::String(earlier) if !earlier.is_empty() => earlier.extend(["\n", text]),
            other => *other = text.into(),
        }
    }
}
