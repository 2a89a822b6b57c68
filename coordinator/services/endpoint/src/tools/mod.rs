//! Tool calling. The model's own chat template describes the tools, and calls are read from the
//! text of the answer. The log and the proof have that text, so a call is as proved as any answer.

mod parser;
mod reply;

pub use parser::{CallParser, CallRules};
pub use reply::{CallExtractor, call_id};

use crate::error::ApiError;
use crate::fields::Fields;
use obelysk_model::chat::{ChatTemplate, Conversation, PromptEnd};
use obelysk_model::import::TextTokenizer;
use serde_json::{Value, json};

/// Maximum number of tools in a request, as at OpenAI.
const MAX_TOOLS: usize = 128;
/// Maximum length of a tool's name. OpenAI allows 64, and the Model Context Protocol 128.
const MAX_NAME_BYTES: usize = 128;

/// The tools that a request offers to the model.
#[derive(Default)]
pub struct ToolOffer {
    /// The definitions for the chat template.
    pub tools: Vec<Value>,
    /// The calls that an answer may make; `None` without tools.
    pub call_rules: Option<CallRules>,
    /// The parameters that are not obeyed.
    pub ignored: Vec<String>,
}

/// The reason why a chat template cannot be used for tool calling.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    /// The template fails on a minimal conversation with a tool.
    #[error("fails on them")]
    Fails,
    /// The template ignores `tools`.
    #[error("does not describe tools")]
    NoDefinitions,
    /// The template drops calls, or writes them in a format that the parser does not know.
    #[error("does not write calls as JSON, alone or between <tool_call> tags")]
    UnknownCallFormat,
    /// The template drops messages of the role `tool`.
    #[error("leaves out the results of calls")]
    NoResults,
}

/// Consumes `tools`, `tool_choice` and `parallel_tool_calls`.
///
/// # Errors
/// A definition is invalid, or the request demands a call.
pub fn take_offer(fields: &mut Fields) -> Result<ToolOffer, ApiError> {
    let sent: Vec<Value> = fields.take("tools", "a list")?.unwrap_or_default();
    let allows_several = fields.take("parallel_tool_calls", "true or false")?;
    let choice: Value = fields.take("tool_choice", "JSON")?.unwrap_or(json!("auto"));
    if choice == "required" || choice.is_object() {
        let text = "`tool_choice` can only be `auto` or `none`: a proof shows that the model \
                    chose its tokens, so a call cannot be forced";
        return Err(ApiError::invalid_field(
            "unsupported_value",
            "tool_choice",
            text,
        ));
    }
    if choice != "auto" && choice != "none" {
        return Err(ApiError::invalid_value(
            "tool_choice",
            "must be `auto` or `none`",
        ));
    }
    let mut offer = ToolOffer::default();
    if sent.is_empty() {
        return Ok(offer);
    }
    if choice == "none" {
        offer.ignored.push("tools".to_owned());
        return Ok(offer);
    }
    if sent.len() > MAX_TOOLS {
        return Err(ApiError::invalid_value(
            "tools",
            &format!("must have at most {MAX_TOOLS} tools"),
        ));
    }
    let mut names = Vec::new();
    for (index, tool) in sent.iter().enumerate() {
        let (name, definition) = read_definition(index, tool)?;
        if names.contains(&name) {
            return Err(ApiError::invalid_value(
                &format!("tools[{index}]"),
                "has the name of an earlier tool",
            ));
        }
        names.push(name);
        offer.tools.push(definition);
    }
    // Nothing forces the arguments to follow the schema.
    if sent.iter().any(|tool| tool["function"]["strict"] == true) {
        offer.ignored.push("tools.strict".to_owned());
    }
    offer.call_rules = Some(CallRules {
        names,
        allows_several: allows_several.unwrap_or(true),
    });
    Ok(offer)
}

/// Returns a tool's name, and its definition with only the fields that templates know.
fn read_definition(index: usize, tool: &Value) -> Result<(String, Value), ApiError> {
    let invalid = |problem: &str| ApiError::invalid_value(&format!("tools[{index}]"), problem);
    if tool["type"] != "function" {
        return Err(invalid(
            "must have the `type` `function`: this server runs no tools itself",
        ));
    }
    let function = &tool["function"];
    let is_name = |name: &&str| {
        (1..=MAX_NAME_BYTES).contains(&name.len())
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
    };
    let name = function["name"].as_str().filter(is_name).ok_or_else(|| {
        invalid(&format!(
            "must have a `name` of 1 to {MAX_NAME_BYTES} letters, digits, `_`, `-` or `.`"
        ))
    })?;
    // Many templates fail unless both optional fields are there.
    let description = match &function["description"] {
        Value::Null => "",
        Value::String(text) => text,
        _ => return Err(invalid("must have a text as its `description`")),
    };
    let parameters = match &function["parameters"] {
        Value::Null => json!({ "type": "object", "properties": {} }),
        schema @ Value::Object(_) => schema.clone(),
        _ => {
            return Err(invalid(
                "must have a JSON Schema object as its `parameters`",
            ));
        }
    };
    let function = json!({ "name": name, "description": description, "parameters": parameters });
    Ok((
        name.to_owned(),
        json!({ "type": "function", "function": function }),
    ))
}

/// Reads the arguments of an earlier call. Clients send them as a text of JSON, and templates
/// expect an object.
///
/// # Errors
/// They are not a JSON object. The error names `path`.
pub fn read_arguments(arguments: &Value, path: &str) -> Result<Value, ApiError> {
    let parsed = match arguments {
        Value::String(text) if text.trim().is_empty() => Some(json!({})),
        Value::String(text) => serde_json::from_str(text).ok(),
        other => Some(other.clone()),
    };
    parsed
        .filter(Value::is_object)
        .ok_or_else(|| ApiError::invalid_value(path, "must be the text of a JSON object"))
}

/// Checks by experiment that a template supports tools: it must describe a tool, write a call that
/// the parser reads back, and show the call's result. `offers_tools` is false for a conversation
/// that only has earlier calls.
///
/// # Errors
/// The first of these that fails.
pub fn check_support(
    template: &ChatTemplate,
    tokenizer: &TextTokenizer,
    offers_tools: bool,
) -> Result<(), Unsupported> {
    const NAME: &str = "probe_tool";
    const RESULT: &str = "probe_result";
    // Mistral's templates demand nine letters or digits.
    const CALL_ID: &str = "probecall";
    let arguments = json!({ "city": "Oslo" });
    let messages = [
        json!({ "role": "user", "content": "Hello" }),
        json!({
            "role": "assistant", "content": "",
            "tool_calls": [{ "id": CALL_ID, "type": "function", "function": { "name": NAME, "arguments": arguments } }],
        }),
        json!({ "role": "tool", "content": RESULT, "tool_call_id": CALL_ID, "name": NAME }),
    ];
    let city = json!({ "type": "string", "description": "A city." });
    let schema = json!({ "type": "object", "properties": { "city": city }, "required": ["city"] });
    let function = json!({ "name": NAME, "description": "A tool.", "parameters": schema });
    let render = |message_count: usize, end| {
        let mut conversation = Conversation::default();
        conversation.messages = messages[..message_count].to_vec();
        conversation.end = end;
        if offers_tools {
            conversation.tools = vec![json!({ "type": "function", "function": function })];
        }
        template
            .render_conversation(&conversation)
            .map_err(|_| Unsupported::Fails)
    };
    let prompt = render(1, PromptEnd::NewReply)?;
    if offers_tools && !prompt.contains(NAME) {
        return Err(Unsupported::NoDefinitions);
    }
    // The answer is what follows the prompt, without special tokens, as the server would decode it.
    let encode = |text: &str| tokenizer.encode_plain(text).map_err(|_| Unsupported::Fails);
    let prompt_ids = encode(&prompt)?;
    let all_ids = encode(&render(2, PromptEnd::AfterLastMessage)?)?;
    let shared = prompt_ids
        .iter()
        .zip(&all_ids)
        .take_while(|(a, b)| a == b)
        .count();
    let answer = tokenizer
        .decode(&all_ids[shared..], false)
        .map_err(|_| Unsupported::Fails)?;
    let rules = CallRules {
        names: vec![NAME.to_owned()],
        allows_several: true,
    };
    let calls = CallParser::new(rules).push(&answer, true).calls;
    let is_probe =
        |text: &str| serde_json::from_str(text).is_ok_and(|read: Value| read == arguments);
    if !matches!(&calls[..], [call] if is_probe(&call.arguments)) {
        return Err(Unsupported::UnknownCallFormat);
    }
    if !render(3, PromptEnd::NewReply)?.contains(RESULT) {
        return Err(Unsupported::NoResults);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
