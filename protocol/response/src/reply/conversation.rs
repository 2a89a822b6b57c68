//! Reads the prompt of a chat request, with its tools, reasoning and template options.

use super::error::RequestError;
use super::fields::{Fields, MAX_BODY_BYTES};
use super::level::{OLDEST_VERIFIER, VerifierLevel};
use super::messages::{self, MessageError, Roles};
use super::prompt::{Chat, Preamble, Prompt};
use super::stored::Dialect;
use super::{billing_line, response_format, tools};
use obelysk_text::chat::{Conversation, PromptEnd};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// Template variables that come from other parameters of the request.
const RESERVED_VARIABLES: [&str; 3] = ["messages", "tools", "add_generation_prompt"];
/// The variables with which templates turn reasoning on and off.
const SWITCHES: [&str; 2] = ["enable_thinking", "thinking"];
const EFFORT: &str = "reasoning_effort";
/// The key under which a template gets an earlier call's arguments, if they are no JSON object.
const INVALID_ARGUMENTS: &str = "invalid_arguments";

/// The prompt of a chat request.
pub struct ChatPrompt {
    /// The parsed prompt.
    pub prompt: Prompt,
    /// The log's copy: the messages as they were sent, or an object with all parameters that
    /// determine the prompt if there are others.
    pub original: Value,
    /// The parameters that were consumed but are not obeyed.
    pub ignored: Vec<String>,
    /// Whether a call is demanded, and all its candidates are strict.
    pub has_strict_call: bool,
}

/// Consumes the parameters that determine a chat's prompt.
///
/// # Errors
/// One of them is invalid; the error names it.
pub fn take(
    fields: &mut Fields,
    dialect: Dialect,
    level: VerifierLevel,
) -> Result<ChatPrompt, RequestError> {
    let mut sent: Vec<Map<String, Value>> = fields.require("messages", "a list of messages")?;
    let offer = tools::take_offer(fields, level)?;
    let mut conversation = Conversation::default();
    conversation.tools = offer.tools;
    conversation.variables = take_variables(fields, level)?;
    conversation.end = take_end(fields)?;
    let mut original = json!(sent);
    if dialect == Dialect::ConcatenatedParts {
        sent.iter_mut().for_each(messages::concatenate_parts);
    }
    let is_structured = response_format::is_structured(fields);
    let has_tools = !conversation.tools.is_empty() || sent.iter().any(messages::is_about_tools);
    conversation.has_json_texts = has_tools && level.keeps_written_json();
    let has_options = is_structured || conversation != Conversation::default();
    if has_options {
        original = json!({
            "messages": original, "tools": conversation.tools, "chat_template_kwargs": conversation.variables,
            "add_generation_prompt": conversation.end == PromptEnd::NewReply,
            "continue_final_message": conversation.end == PromptEnd::InsideLastMessage,
        });
    }
    if conversation.has_json_texts {
        original[OLDEST_VERIFIER] = level.into();
        for (index, text) in offer.written_parameters.into_iter().enumerate() {
            tools::attach_key_order(&mut original["tools"][index], &text);
            conversation.tools[index]["function"]["parameters"] = text.into();
        }
    }
    if is_structured {
        if conversation.end != PromptEnd::NewReply {
            return Err(response_format::conflict(
                "`continue_final_message` or `add_generation_prompt`",
            ));
        }
        // The prompt does not depend on the schema, which is logged with the decoding.
        original[response_format::NAME] = json!({ "type": "json_object" });
    }
    if let Some(choice) = offer.demand {
        if conversation.end != PromptEnd::NewReply {
            let problem = "can demand a call only in a new reply: remove `continue_final_message` \
                           and `add_generation_prompt`";
            return Err(RequestError::invalid_value("tool_choice", problem));
        }
        original["tool_choice"] = choice;
    }
    let is_current = dialect.separates_reasoning();
    conversation.keeps_trailing_space =
        !is_current && conversation.end == PromptEnd::InsideLastMessage;
    let has_reasoning = is_current && sent.iter().find_map(messages::reasoning).is_some();
    let is_plain = !has_options && !has_reasoning && !has_tools && !level.keeps_whole_request();
    let prompt = if !sent.is_empty() && !is_plain {
        conversation.messages = read_messages(&sent, conversation.has_json_texts)?;
        if has_reasoning {
            add_reasoning(&sent, &mut conversation.messages);
        }
        if dialect == Dialect::Current && level.keeps_whole_request() {
            add_names(&sent, &mut conversation.messages);
            billing_line::remove(&mut conversation.messages);
        }
        let preamble = match turns_reasoning_on(&conversation.variables) {
            // Earlier dialects have reasoning in the content, which would then not be JSON.
            _ if !is_current => Preamble::Skipped,
            Some(true) => Preamble::Requested,
            None if offer.rules.has_tools() => Preamble::Allowed,
            _ => Preamble::Skipped,
        };
        Prompt::Conversation(Chat {
            conversation,
            rules: offer.rules,
            structured: is_structured.then_some(preamble),
            level,
        })
    } else {
        Prompt::Messages(messages::read(&sent, Roles::Standard).map_err(invalid_message)?)
    };
    Ok(ChatPrompt {
        prompt,
        original,
        ignored: offer.ignored,
        has_strict_call: offer.has_strict_call,
    })
}

/// Returns whether the template's variables turn reasoning on or off, if they do either.
fn turns_reasoning_on(variables: &BTreeMap<String, Value>) -> Option<bool> {
    let mut switches = SWITCHES.into_iter();
    let switch = switches.find_map(|name| variables.get(name)?.as_bool());
    switch.or_else(|| Some(variables.get(EFFORT)?.as_str()? != "none"))
}

/// Copies the `name` of each sent message. A tool's result has the name of its call instead.
fn add_names(sent: &[Map<String, Value>], converted: &mut [Value]) {
    for (sent, message) in sent.iter().zip(converted) {
        if let Some(name) = sent
            .get("name")
            .filter(|it| !it.is_null() && message["role"] != "tool")
        {
            message["name"] = name.clone();
        }
    }
}

/// Copies the reasoning of each sent message, under every name that templates use.
fn add_reasoning(sent: &[Map<String, Value>], converted: &mut [Value]) {
    for (sent, message) in sent.iter().zip(converted) {
        let Some(reasoning) = messages::reasoning(sent) else {
            continue;
        };
        message["reasoning"] = json!(reasoning);
        message["reasoning_content"] = json!(reasoning);
        // The template of gpt-oss refuses a call that has both content and `thinking`.
        if message["tool_calls"].is_null() || message["content"] == "" {
            message["thinking"] = json!(reasoning);
        }
    }
}

fn take_variables(
    fields: &mut Fields,
    level: VerifierLevel,
) -> Result<BTreeMap<String, Value>, RequestError> {
    let name = "chat_template_kwargs";
    let mut variables: BTreeMap<String, Value> =
        fields.take(name, "an object")?.unwrap_or_default();
    if level.obeys_reasoning()
        && let Some(effort) = fields.take::<String>(EFFORT, "a text")?
    {
        // Most templates only have a switch. Whatever the request sets for the template comes first.
        if turns_reasoning_on(&variables).is_none() {
            variables.extend(SWITCHES.map(|name| (name.to_owned(), json!(effort != "none"))));
        }
        variables.entry(EFFORT.to_owned()).or_insert(effort.into());
    }
    match RESERVED_VARIABLES
        .iter()
        .find(|reserved| variables.contains_key(**reserved))
    {
        Some(reserved) => Err(RequestError::invalid_value(
            &format!("{name}.{reserved}"),
            "belongs at the top level of the request",
        )),
        None => Ok(variables),
    }
}

fn take_end(fields: &mut Fields) -> Result<PromptEnd, RequestError> {
    let starts_reply = fields.take("add_generation_prompt", "true or false")?;
    let continues = fields.take("continue_final_message", "true or false")?;
    match (starts_reply, continues) {
        (Some(true), Some(true)) => Err(RequestError::invalid_value(
            "continue_final_message",
            "contradicts `add_generation_prompt`: set only one of them to true",
        )),
        (_, Some(true)) => Ok(PromptEnd::InsideLastMessage),
        (Some(false), _) => Ok(PromptEnd::AfterLastMessage),
        _ => Ok(PromptEnd::NewReply),
    }
}

fn invalid_message(error: MessageError) -> RequestError {
    RequestError::invalid_field("invalid_value", error.field(), error.to_string())
}

/// Whether the history has a call whose arguments are no JSON object.
pub(super) fn has_malformed_call(fields: &Fields) -> bool {
    let messages = fields.get("messages").and_then(Value::as_array);
    let lists = (messages.into_iter().flatten()).filter_map(|it| it["tool_calls"].as_array());
    let mut arguments = lists.flatten().map(|call| &call["function"]["arguments"]);
    arguments.any(|arguments| tools::read_arguments(arguments, "").is_err())
}

/// Returns an earlier call's arguments as an object, or with `keeps_text` as the text of one. A
/// client repeats a malformed call in every request, so refusing it would end the conversation.
fn read_arguments(sent: &Value, keeps_text: bool) -> Value {
    let text = sent.as_str().map(str::trim);
    match tools::read_arguments(sent, "") {
        Ok(object) => {
            (text.filter(|text| keeps_text && !text.is_empty())).map_or(object, Value::from)
        }
        Err(_) if sent.is_null() => json!({}),
        Err(_) => json!({ INVALID_ARGUMENTS: sent }),
    }
}

/// Converts OpenAI's messages to the form that chat templates expect. With `keeps_texts`, the
/// arguments of calls stay the texts that they were sent as.
fn read_messages(
    sent: &[Map<String, Value>],
    keeps_texts: bool,
) -> Result<Vec<Value>, RequestError> {
    // Some templates want the tool's name beside its result.
    let mut tool_names = BTreeMap::<&str, &str>::new();
    let mut copied_bytes = 0;
    let mut converted = Vec::new();
    for (index, message) in sent.iter().enumerate() {
        if !messages::is_about_tools(message) {
            let plain = messages::read_message(index, message, Roles::Standard);
            converted.push(json!(plain.map_err(invalid_message)?));
            continue;
        }
        let path = |field: &str| format!("messages[{index}].{field}");
        let field = |name: &str| message.get(name).unwrap_or(&Value::Null);
        let content = || messages::read_content(index, message).map_err(invalid_message);
        converted.push(match (field("role").as_str(), field("tool_calls").as_array()) {
            (Some("tool"), _) => {
                let id = field("tool_call_id");
                let name = id.as_str().and_then(|id| tool_names.get(id)).ok_or_else(|| {
                    RequestError::invalid_value(&path("tool_call_id"), "must be the `id` of an earlier tool call")
                })?;
                // A short request could otherwise repeat a long name thousands of times.
                copied_bytes += name.len();
                if copied_bytes > MAX_BODY_BYTES {
                    return Err(RequestError::invalid_value(&path("tool_call_id"), "names a call whose name is too long"));
                }
                json!({ "role": "tool", "content": content()?, "tool_call_id": id, "name": name })
            }
            (Some("assistant"), Some(sent_calls)) => {
                let mut calls = Vec::new();
                for (position, call) in sent_calls.iter().enumerate() {
                    let path = path(&format!("tool_calls[{position}]"));
                    let function = &call["function"];
                    let (Some(id), Some(name)) = (call["id"].as_str(), function["name"].as_str()) else {
                        return Err(RequestError::invalid_value(&path, "must have an `id` and a `function` with a `name`"));
                    };
                    let arguments = read_arguments(&function["arguments"], keeps_texts);
                    tool_names.insert(id, name);
                    calls.push(json!({ "id": id, "type": "function", "function": { "name": name, "arguments": arguments } }));
                }
                json!({ "role": "assistant", "content": content()?, "tool_calls": calls })
            }
            _ => return Err(RequestError::invalid_value(&path("tool_calls"), "must be a list, in a message of the `assistant`")),
        });
    }
    Ok(converted)
}
