//! Reads the tools that a request offers, and its `tool_choice`.

use super::rules::CallRules;
use crate::reply::error::RequestError;
use crate::reply::fields::Fields;
use crate::reply::level::VerifierLevel;
use serde_json::{Value, json};

/// Maximum number of tools in a request, as at OpenAI.
pub(crate) const MAX_TOOLS: usize = 128;
/// Maximum length of a tool's name. OpenAI allows 64, and the Model Context Protocol 128.
pub const MAX_NAME_BYTES: usize = 128;

/// The name under which `ignored` says that arguments need not follow their schema.
pub const STRICT: &str = "tools.strict";

/// The tools that a request offers to the model.
#[derive(Default)]
pub(crate) struct ToolOffer {
    /// The definitions for the chat template.
    pub tools: Vec<Value>,
    /// The text of each definition's `parameters`, if the level keeps their order.
    pub written_parameters: Vec<String>,
    /// The calls that an answer may make.
    pub rules: CallRules,
    /// The `tool_choice`, if it demands a call.
    pub demand: Option<Value>,
    /// The parameters that are not obeyed.
    pub ignored: Vec<String>,
    /// Whether a call is demanded, and all its candidates are strict.
    pub has_strict_call: bool,
}

/// Consumes `tools`, `tool_choice` and `parallel_tool_calls`.
///
/// # Errors
/// A definition is invalid, or `tool_choice` demands a tool that is not offered.
pub(crate) fn take_offer(
    fields: &mut Fields,
    level: VerifierLevel,
) -> Result<ToolOffer, RequestError> {
    let sent: Vec<Value> = fields.take("tools", "a list")?.unwrap_or_default();
    let allows_several = fields.take("parallel_tool_calls", "true or false")?;
    let choice: Value = fields.take("tool_choice", "JSON")?.unwrap_or(json!("auto"));
    let chosen_name = choice["function"]["name"]
        .as_str()
        .filter(|_| choice["type"] == "function");
    let demands_call = choice == "required" || chosen_name.is_some();
    if !demands_call && choice != "auto" && choice != "none" {
        let problem = "must be `auto`, `none`, `required`, or a function with a `name`";
        return Err(RequestError::invalid_value("tool_choice", problem));
    }
    let mut offer = ToolOffer::default();
    if choice == "none" || (sent.is_empty() && !demands_call) {
        return Ok(offer);
    }
    if sent.len() > MAX_TOOLS {
        return Err(RequestError::invalid_value(
            "tools",
            &format!("must have at most {MAX_TOOLS} tools"),
        ));
    }
    let mut names = Vec::new();
    for (index, tool) in sent.iter().enumerate() {
        let (name, definition) = read_definition(index, tool)?;
        if names.contains(&name) {
            return Err(RequestError::invalid_value(
                &format!("tools[{index}]"),
                "has the name of an earlier tool",
            ));
        }
        names.push(name);
        offer.tools.push(definition);
        if level.keeps_written_json() {
            let text = fields.schemas.written_tools.parameters(index, tool);
            offer.written_parameters.push(text);
        }
    }
    // Only `Request::constrain` makes arguments follow their schema.
    let is_strict = |tool: &Value| tool["function"]["strict"] == true;
    if sent.iter().any(is_strict) {
        offer.ignored.push(STRICT.to_owned());
    }
    let is_allowed = |tool: &Value| chosen_name.is_none_or(|name| tool["function"]["name"] == name);
    offer.has_strict_call =
        demands_call && sent.iter().filter(|tool| is_allowed(tool)).all(is_strict);
    let mut allowed = offer.tools.clone();
    fields.schemas.restore_parameters(&sent, &mut allowed);
    allowed.retain(is_allowed);
    if allowed.is_empty() {
        let text = "`tool_choice` demands a tool that is not in `tools`";
        return Err(RequestError::invalid_field(
            "unsupported_value",
            "tool_choice",
            text,
        ));
    }
    offer.rules = CallRules::of(&allowed);
    offer.rules.level = level;
    offer.rules.demands_call = demands_call;
    offer.rules.asks_for_several = allows_several == Some(true);
    let named_tools = sent.iter().zip(names).enumerate();
    offer.rules.strict = named_tools
        .filter(|(_, (tool, _))| is_strict(tool) && is_allowed(tool))
        .map(|(position, (_, name))| (position, name))
        .collect();
    if allows_several == Some(false) {
        offer.rules.remaining_calls = 1;
    }
    offer.demand = demands_call.then_some(choice);
    Ok(offer)
}

/// Returns a tool's name, and its definition with only the fields that templates know.
fn read_definition(index: usize, tool: &Value) -> Result<(String, Value), RequestError> {
    let invalid = |problem: &str| RequestError::invalid_value(&format!("tools[{index}]"), problem);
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
pub(crate) fn read_arguments(arguments: &Value, path: &str) -> Result<Value, RequestError> {
    let parsed = match arguments {
        Value::String(text) if text.trim().is_empty() => Some(json!({})),
        Value::String(text) => serde_json::from_str(text).ok(),
        other => Some(other.clone()),
    };
    parsed
        .filter(Value::is_object)
        .ok_or_else(|| RequestError::invalid_value(path, "must be the text of a JSON object"))
}
