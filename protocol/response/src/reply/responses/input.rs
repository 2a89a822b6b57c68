//! Translates a request of the Responses API to a chat request.

use super::tools::{self, ToolNames};
use crate::reply::error::RequestError;
use crate::reply::fields::{Fields, MAX_BODY_BYTES};
use crate::reply::level::VerifierLevel;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Parameters that are refused on this route, each with a hint.
const REFUSED: [(&str, &str); 5] = [
    (
        "context_management",
        "shorten the conversation in the client",
    ),
    (
        "conversation",
        "use `previous_response_id`, or repeat the messages in `input`",
    ),
    (
        "messages",
        "send them as `input`, or use /v1/chat/completions",
    ),
    ("n", "a response has one answer: use /v1/chat/completions"),
    (
        "prompt",
        "there are no stored prompts: use `instructions` and `input`",
    ),
];

/// Returns the JSON list of items that is stored under an id.
type Lookup<'a> = dyn Fn(&str) -> Option<String> + 'a;

/// The parts of a request that its response needs.
#[derive(Clone)]
pub struct ResponseContext {
    /// The parameters that a response object repeats.
    pub settings: Value,
    /// The conversation so far, with references resolved and without the instructions.
    pub items: Vec<Value>,
}

/// Rewrites `fields` into those of a chat request. Parameters that both APIs have stay as they are.
///
/// # Errors
/// A parameter is invalid or unsupported, or `lookup` does not know an id.
pub fn to_chat_request(
    fields: &mut Fields,
    lookup: &Lookup<'_>,
) -> Result<ResponseContext, RequestError> {
    if let Some((name, hint)) = REFUSED.iter().find(|(name, _)| fields.get(name).is_some()) {
        return Err(RequestError::unsupported_parameter(name, hint));
    }
    let sent = |name: &str, default: Value| fields.get(name).cloned().unwrap_or(default);
    let mut settings = json!({
        "metadata": sent("metadata", json!({})), "parallel_tool_calls": sent("parallel_tool_calls", json!(true)),
        "store": sent("store", json!(true)), "tool_choice": sent("tool_choice", json!("auto")), "tools": sent("tools", json!([])),
        "text": { "format": { "type": "text" } }, "truncation": "disabled", "background": false,
    });
    for name in [
        "instructions",
        "max_output_tokens",
        "previous_response_id",
        "temperature",
        "top_p",
        "user",
    ] {
        settings[name] = sent(name, Value::Null);
    }

    if let format @ Value::Object(_) = &sent("text", Value::Null)["format"]
        && format["type"] != "text"
    {
        settings["text"]["format"] = format.clone();
    }

    let instructions: Option<String> = fields.take("instructions", "a text")?;
    let mut history = History {
        lookup,
        // With `tool_choice: none`, the tools are not read, so calls keep their names.
        names: match settings["tool_choice"].as_str() {
            Some("none") => ToolNames::default(),
            _ => ToolNames::of(&settings["tools"]),
        },
        call_ids: BTreeSet::new(),
        stored_bytes: 0,
        reasoning: Vec::new(),
        items: Vec::new(),
        messages: instructions
            .iter()
            .map(|text| json!({ "role": "system", "content": text }))
            .collect(),
    };
    if let Some(id) = fields.take::<String>("previous_response_id", "a text")? {
        history.push_stored(&id, "previous_response_id")?;
    }
    let expected = "a text or a list of items";
    match fields.require("input", expected)? {
        Value::String(text) => history.push(json!({ "role": "user", "content": text }), "input")?,
        Value::Array(items) if !items.is_empty() => {
            for (index, item) in items.into_iter().enumerate() {
                history.push(item, &format!("input[{index}]"))?;
            }
        }
        _ => {
            return Err(RequestError::invalid_value(
                "input",
                &format!("must be {expected}"),
            ));
        }
    }
    fields.set("messages", Value::Array(history.messages));
    if history
        .items
        .iter()
        .any(|item| item["type"] == "custom_tool_call")
    {
        VerifierLevel::V0_2_2.require(fields, "input")?;
    }
    tools::translate(fields)?;
    translate_options(fields)?;
    Ok(ResponseContext {
        settings,
        items: history.items,
    })
}

/// Restates the parameters that earlier levels report as ignored. This is not a part of
/// [`to_chat_request`], which does not know the level.
pub(crate) fn restate_parameters(fields: &mut Fields) {
    // Codex describes itself here.
    fields.remove(["client_metadata"]);
    let Some(Value::Object(mut reasoning)) = fields.get("reasoning").cloned() else {
        return;
    };
    // A response has the whole reasoning in place of a summary.
    let is_summary = |name: &str| matches!(name, "summary" | "generate_summary");
    reasoning.retain(|name, value| !value.is_null() && !is_summary(name));
    if fields.get("reasoning_effort").is_none()
        && let Some(effort) = reasoning.remove("effort")
    {
        fields.set("reasoning_effort", effort);
    }
    fields.set("reasoning", reasoning.into());
}

fn translate_options(fields: &mut Fields) -> Result<(), RequestError> {
    if let Some(limit) = fields.take("max_output_tokens", "a number")? {
        fields.set("max_completion_tokens", limit);
    }
    crate::reply::response_format::restore_vllm_numbers(fields);
    let text: Value = fields.take("text", "an object")?.unwrap_or_default();
    let text = fields.schemas.field("text", text);
    let format = &text["format"];
    if !format.is_null() && format["type"] != "text" {
        fields.set(
            "response_format",
            json!({ "type": format["type"], "json_schema": format, "schema": format["schema"] }),
        );
    }
    if !text["verbosity"].is_null() {
        fields.set("verbosity", text["verbosity"].clone());
    }
    // The other values of `include` concern items that no response of this server has.
    let include: Vec<String> = fields
        .take("include", "a list of texts")?
        .unwrap_or_default();
    if include
        .iter()
        .any(|name| name == "message.output_text.logprobs")
        || fields.get("top_logprobs").is_some_and(|count| *count != 0)
    {
        fields.set("logprobs", json!(true));
    }
    fields.take::<Value>("stream_options", "an object")?;
    fields.set("stream_options", json!({ "include_usage": true }));
    Ok(())
}

/// A conversation, both as items and as chat messages.
struct History<'a> {
    lookup: &'a Lookup<'a>,
    names: ToolNames,
    call_ids: BTreeSet<String>,
    /// The size of the stored items that were inserted. A short request could otherwise name a long
    /// item thousands of times.
    stored_bytes: usize,
    /// The texts of the reasoning items since the last message or call.
    reasoning: Vec<String>,
    items: Vec<Value>,
    messages: Vec<Value>,
}

impl History<'_> {
    fn push_stored(&mut self, id: &str, path: &str) -> Result<(), RequestError> {
        let text = (self.lookup)(id).ok_or_else(|| {
            let text = format!(
                "`{path}` refers to `{}`, which is not stored here: repeat the whole conversation \
                 in `input`. With Vercel's AI SDK, set the provider option `store` to false",
                crate::verify::printable(id)
            );
            RequestError::invalid_field("previous_response_not_found", path, text)
        })?;
        self.stored_bytes += text.len();
        if self.stored_bytes > MAX_BODY_BYTES {
            return Err(RequestError::invalid_value(
                path,
                "makes the conversation too long",
            ));
        }
        let items: Vec<Value> = serde_json::from_str(&text)
            .map_err(|_| RequestError::invalid_value(path, "refers to malformed items"))?;
        items.into_iter().try_for_each(|item| self.push(item, path))
    }

    fn push(&mut self, item: Value, path: &str) -> Result<(), RequestError> {
        let invalid =
            |field: &str, problem| RequestError::invalid_value(&format!("{path}.{field}"), problem);
        let text_field = |name: &str| {
            item[name]
                .as_str()
                .ok_or_else(|| invalid(name, "must be a text"))
        };
        let content = |name: &str| {
            to_chat_content(&item[name]).ok_or_else(|| {
                invalid(
                    name,
                    "must be a text or a list of text parts: this model reads text only",
                )
            })
        };
        let is_reference = item["role"].is_null() && !item["id"].is_null();
        let default_type = if is_reference {
            "item_reference"
        } else {
            "message"
        };
        match item["type"].as_str().unwrap_or(default_type) {
            "item_reference" => return self.push_stored(text_field("id")?, path),
            "reasoning" => {
                // A summary or encrypted reasoning is from another server, and is left out.
                for part in item["content"].as_array().into_iter().flatten() {
                    let text = part["text"]
                        .as_str()
                        .ok_or_else(|| invalid("content", "must be a list of text parts"))?;
                    self.reasoning.push(text.to_owned());
                }
                self.items.push(item);
                return Ok(());
            }
            "message" => {
                let role = item["role"].as_str().unwrap_or_default();
                if !["system", "developer", "user", "assistant"].contains(&role) {
                    return Err(invalid(
                        "role",
                        "must be `system`, `developer`, `user` or `assistant`",
                    ));
                }
                self.messages
                    .push(json!({ "role": role, "content": content("content")? }));
            }
            kind @ ("function_call" | "custom_tool_call") => {
                let arguments = match &item["arguments"] {
                    written if kind == "custom_tool_call" => {
                        tools::custom_arguments(text_field("input")?, written).into()
                    }
                    arguments @ (Value::String(_) | Value::Object(_)) => arguments.clone(),
                    _ => return Err(invalid("arguments", "must be a text")),
                };
                let name = self
                    .names
                    .chat_name(&item["namespace"], text_field("name")?);
                let function = json!({ "name": name, "arguments": arguments });
                let id = text_field("call_id")?;
                self.call_ids.insert(id.to_owned());
                self.push_call(json!({ "id": id, "type": "function", "function": function }));
            }
            "function_call_output" | "custom_tool_call_output" => {
                let id = text_field("call_id")?;
                if !self.call_ids.contains(id) {
                    return Err(invalid("call_id", "must be that of an earlier call"));
                }
                self.messages.push(
                    json!({ "role": "tool", "tool_call_id": id, "content": content("output")? }),
                );
            }
            _ => {
                return Err(invalid(
                    "type",
                    "must be `message`, `reasoning`, `function_call`, `custom_tool_call`, the \
                     output of such a call, or `item_reference`",
                ));
            }
        }
        let reasoning = std::mem::take(&mut self.reasoning).join("\n");
        if let Some(last) = self.messages.last_mut()
            && last["role"] == "assistant"
            && !reasoning.is_empty()
        {
            last["reasoning_content"] = json!(reasoning);
        }
        self.items.push(item);
        Ok(())
    }

    /// Adds a call to the assistant's last message, since a chat has a turn's text and calls in
    /// one.
    fn push_call(&mut self, call: Value) {
        match self
            .messages
            .last_mut()
            .filter(|last| last["role"] == "assistant")
        {
            Some(last) => match &mut last["tool_calls"] {
                Value::Array(calls) => calls.push(call),
                absent => *absent = json!([call]),
            },
            None => self
                .messages
                .push(json!({ "role": "assistant", "tool_calls": [call] })),
        }
    }
}

fn to_chat_content(content: &Value) -> Option<Value> {
    if content.is_string() {
        return Some(content.clone());
    }
    let to_chat_part = |part: &Value| {
        let is_text = matches!(
            part["type"].as_str()?,
            "input_text" | "output_text" | "text"
        );
        Some(json!({ "type": "text", "text": part["text"].as_str().filter(|_| is_text)? }))
    };
    content.as_array()?.iter().map(to_chat_part).collect()
}
