//! Translates a request of Anthropic's Messages API to a chat request.

use super::arguments::compact;
use super::history::{History, read_text};
use super::output::NO_THREADS;
use crate::json::{member, member_items};
use crate::reply::error::RequestError;
use crate::reply::fields::Fields;
use crate::reply::level::VerifierLevel;
use crate::reply::response_format;
use crate::reply::tools::{chat_tool, leave_out_built_in};
use serde_json::{Map, Value, json};

/// The parameters that can change an answer in this API, and that a chat request would ignore.
pub(crate) const OWN_PARAMETERS: [&str; 5] = [
    "output_config",
    "output_format",
    "stop_sequences",
    "system",
    "thinking",
];
/// The parameters of a chat request for whose results a message has no place.
const REFUSED: [&str; 4] = ["logprobs", "n", "return_token_ids", "top_logprobs"];

/// Rewrites the `fields` of `body` into those of a chat request. Parameters that both APIs have stay
/// as they are.
///
/// # Errors
/// A parameter is invalid or unsupported.
pub fn to_chat_request(fields: &mut Fields, body: &[u8]) -> Result<(), RequestError> {
    // Such a request has only the newest message of its conversation.
    if fields.get("thread").is_some() {
        let text = "`thread` is not supported: send the whole conversation in `messages`";
        return Err(RequestError::invalid_field(NO_THREADS, "thread", text));
    }
    let is_set = |name: &&str| fields.effective(name).is_some_and(|value| *value != false);
    if let Some(name) = REFUSED.into_iter().find(is_set) {
        let hint = "use /v1/chat/completions";
        return Err(RequestError::unsupported_parameter(name, hint));
    }
    // No earlier verifier knows this API.
    VerifierLevel::V0_2_2.require(fields, "messages")?;
    translate_messages(fields, str::from_utf8(body).unwrap_or_default())?;
    translate_tools(fields)?;
    translate_tool_choice(fields)?;
    translate_thinking(fields)?;
    translate_output_config(fields)?;
    if let Some(stops) = fields.take::<Vec<String>>("stop_sequences", "a list of texts")? {
        fields.set("stop", stops.into());
    }
    // The end user decides which requests may share a cache and a proof.
    if let Some(user) = fields.get("metadata").map(|metadata| &metadata["user_id"])
        && user.is_string()
        && fields.get("user").is_none()
    {
        fields.set("user", user.clone());
    }
    fields.remove(["cache_control"]);
    fields.set("stream_options", json!({ "include_usage": true }));
    Ok(())
}

fn translate_messages(fields: &mut Fields, body: &str) -> Result<(), RequestError> {
    let mut history = History::default();
    if let Some(system) = fields.take::<Value>("system", "a text")? {
        let text = read_text(&system, "system")?;
        if !text.is_empty() {
            history.append("system", "content", &text);
        }
    }
    let sent: Vec<Value> = fields.require("messages", "a list of messages")?;
    if sent.is_empty() {
        let problem = "is empty: give at least one";
        return Err(RequestError::invalid_value("messages", problem));
    }
    let texts = member_items(body, "messages");
    for (index, message) in sent.iter().enumerate() {
        let text = texts.get(index).copied().unwrap_or_default();
        history.push(message, text, &format!("messages[{index}]"))?;
    }
    // The answer continues a last message of the assistant.
    let mut messages = history.messages;
    if let Some(last) = messages.pop_if(|last| last["role"] == "assistant") {
        if !last["tool_calls"].is_null() {
            let problem = "must not end with a `tool_use`: add its `tool_result`";
            return Err(RequestError::invalid_value("messages", problem));
        }
        if last["content"] != "" {
            messages.push(last);
            fields.set("continue_final_message", Value::Bool(true));
        }
    }
    fields.set("messages", messages.into());
    Ok(())
}

fn translate_tools(fields: &mut Fields) -> Result<(), RequestError> {
    let Some(sent) = fields.take::<Vec<Value>>("tools", "a list")? else {
        return Ok(());
    };
    let mut functions = Vec::new();
    for (index, tool) in sent.iter().enumerate() {
        if leave_out_built_in(fields, tool) {
            continue;
        }
        let is_custom = tool["type"].is_null() || tool["type"] == "custom";
        if !is_custom || !tool["input_schema"].is_object() {
            let problem = "must have a `name` and an `input_schema`, and no `type` but `custom`";
            return Err(RequestError::invalid_value(
                &format!("tools[{index}]"),
                problem,
            ));
        }
        let text = fields.schemas.written_tools.text(index);
        let mut function = json!({
            "name": tool["name"], "description": tool["description"], "parameters": tool["input_schema"], "strict": tool["strict"],
        });
        // Templates have no place for examples.
        let examples = member_items(text, "input_examples");
        let examples: Vec<String> = examples.into_iter().map(compact).collect();
        if !examples.is_empty() {
            let description = tool["description"].as_str().unwrap_or_default();
            let text = format!(
                "{description}\n\nExamples of arguments:\n{}",
                examples.join("\n")
            );
            function["description"] = text.trim_start().into();
        }
        functions.push(chat_tool(function, member(text, "input_schema")));
    }
    fields.set("tools", functions.into());
    Ok(())
}

fn translate_tool_choice(fields: &mut Fields) -> Result<(), RequestError> {
    let Some(choice) = fields.take::<Value>("tool_choice", "an object")? else {
        return Ok(());
    };
    let translated = match (choice["type"].as_str(), choice["name"].as_str()) {
        (Some(kind @ ("auto" | "none")), _) => json!(kind),
        (Some("any"), _) => json!("required"),
        (Some("tool"), Some(name)) => json!({ "type": "function", "function": { "name": name } }),
        _ => {
            let problem = "must have the `type` `auto`, `any`, `none`, or `tool` with a `name`";
            return Err(RequestError::invalid_value("tool_choice", problem));
        }
    };
    fields.set("tool_choice", translated);
    if let Some(is_disabled) = choice["disable_parallel_tool_use"].as_bool() {
        fields.set("parallel_tool_calls", Value::Bool(!is_disabled));
    }
    Ok(())
}

/// Turns the template's reasoning on or off. `budget_tokens` is only a target in this API, and
/// `max_tokens` is the limit.
fn translate_thinking(fields: &mut Fields) -> Result<(), RequestError> {
    let Some(thinking) = fields.take::<Value>("thinking", "an object")? else {
        return Ok(());
    };
    let is_on = match thinking["type"].as_str() {
        Some("enabled" | "adaptive") => true,
        // This is how clients turn reasoning off for Anthropic's models that refuse `disabled`.
        Some("disabled" | "between_tools") => false,
        _ => {
            let problem =
                "must have the `type` `enabled`, `adaptive`, `between_tools` or `disabled`";
            return Err(RequestError::invalid_value("thinking", problem));
        }
    };
    let name = "chat_template_kwargs";
    let mut variables: Map<String, Value> = fields.take(name, "an object")?.unwrap_or_default();
    // Templates have either name for their switch, and a client may have set one itself.
    let switches = ["enable_thinking", "thinking"];
    if !switches.iter().any(|name| variables.contains_key(*name)) {
        variables.extend(switches.map(|name| (name.to_owned(), is_on.into())));
    }
    fields.set(name, variables.into());
    Ok(())
}

fn translate_output_config(fields: &mut Fields) -> Result<(), RequestError> {
    response_format::restore_vllm_numbers(fields);
    let mut take_object = |name: &str| -> Result<_, RequestError> {
        let sent: Option<Map<String, Value>> = fields.take(name, "an object")?;
        Ok(sent.map(|sent| fields.schemas.field(name, sent.into())))
    };
    // This is the format's earlier name.
    let older_spelling = take_object("output_format")?;
    let config = take_object("output_config")?;
    let config = config.as_ref().and_then(Value::as_object);
    let mut config = config.cloned().unwrap_or_default();
    config.retain(|_, value| !value.is_null());
    if let Some(format) = config.remove("format").or(older_spelling) {
        if format["type"] != "json_schema" || format["schema"].is_null() {
            let problem = "must have the `type` `json_schema` and a `schema`";
            return Err(RequestError::invalid_value("output_config.format", problem));
        }
        let format = json!({ "type": "json_schema", "json_schema": format });
        fields.set(response_format::NAME, format);
    }
    if let Some(effort) = config.remove("effort") {
        fields.set("reasoning_effort", effort);
    }
    // What remains is reported as ignored.
    if !config.is_empty() {
        fields.set("output_config", config.into());
    }
    Ok(())
}
