//! Translates the tools of the Responses API to functions, and their calls back.
//!
//! A tool in a namespace becomes the function `NAMESPACE__NAME`. A custom tool, whose input is free
//! text, becomes a function whose one argument is that text.

use crate::json::{member, member_items};
use crate::reply::error::RequestError;
use crate::reply::fields::Fields;
use crate::reply::level::VerifierLevel;
use crate::reply::tools::{FORMAT, MAX_NAME_BYTES, chat_tool, leave_out, leave_out_built_in};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The schema of the function that stands for a custom tool.
const CUSTOM_SCHEMA: &str =
    r#"{"type":"object","properties":{"input":{"type":"string"}},"required":["input"]}"#;

/// Maps the name of each function that stands for a custom tool, or for one in a namespace, to the
/// fields by which its calls' items name that tool.
#[derive(Clone, Default)]
pub(crate) struct ToolNames(BTreeMap<String, Value>);

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the name of a tool's function. `namespace` is null for a tool that has none.
fn qualified(namespace: &Value, name: &str) -> String {
    match namespace.as_str() {
        // Codex ends the namespaces of some tools with the separator.
        Some(namespace) => format!("{}__{name}", namespace.trim_end_matches('_')),
        None => name.to_owned(),
    }
}

/// Whether a namespace has a name that is short enough to be copied for each of its tools.
fn has_valid_name(namespace: &Value) -> bool {
    let name = namespace["name"].as_str();
    name.is_some_and(|name| name.len() <= MAX_NAME_BYTES)
}

impl ToolNames {
    /// Reads a request's field `tools`.
    pub(crate) fn of(tools: &Value) -> Self {
        let mut names = Self::default();
        for tool in list(tools) {
            if tool["type"] == "namespace" && has_valid_name(tool) {
                for inner in list(&tool["tools"]) {
                    names.add(&tool["name"], inner);
                }
            } else if tool["type"] == "custom" {
                names.add(&Value::Null, tool);
            }
        }
        names
    }

    fn add(&mut self, namespace: &Value, tool: &Value) {
        let name = tool["name"].as_str().unwrap_or_default();
        let kind = match tool["type"].as_str() {
            Some("custom") => "custom_tool_call",
            _ => "function_call",
        };
        let mut item = json!({ "type": kind, "name": name });
        if namespace.is_string() {
            item["namespace"] = namespace.clone();
        }
        self.0.insert(qualified(namespace, name), item);
    }

    /// Returns the name of the function that a call's item names. Its namespace counts only if the
    /// request has custom or namespaced tools.
    pub(crate) fn chat_name(&self, namespace: &Value, name: &str) -> String {
        if self.0.is_empty() {
            return name.to_owned();
        }
        qualified(namespace, name)
    }

    /// Returns the type, the name and any namespace of an item that calls this function.
    pub(crate) fn call_item(&self, name: &str) -> Value {
        let plain = || json!({ "type": "function_call", "name": name });
        self.0.get(name).cloned().unwrap_or_else(plain)
    }
}

/// Returns the input of a custom tool whose function was called with these arguments. A model that
/// does not follow the schema has written the input itself.
pub(crate) fn custom_input(arguments: &str) -> String {
    let input = member(arguments, "input").and_then(|text| serde_json::from_str(text).ok());
    input.unwrap_or_else(|| arguments.to_owned())
}

/// Returns the arguments for a custom tool's input. They are the `written` ones if the client has
/// kept them, and else have the space that models write.
pub(crate) fn custom_arguments(input: &str, written: &Value) -> String {
    match written.as_str() {
        Some(written) if custom_input(written) == input => written.to_owned(),
        _ => format!("{{\"input\": {}}}", json!(input)),
    }
}

/// Rewrites `tools` and `tool_choice` into those of a chat request.
pub fn translate(fields: &mut Fields) -> Result<(), RequestError> {
    if let Some(choice) = fields.get("tool_choice")
        && let Some(name) = choice["name"].as_str()
    {
        let names = ToolNames::of(fields.get("tools").unwrap_or(&Value::Null));
        let function = json!({ "name": names.chat_name(&choice["namespace"], name) });
        let is_custom = choice["type"] == "custom";
        let kind = if is_custom {
            json!("function")
        } else {
            choice["type"].clone()
        };
        fields.set("tool_choice", json!({ "type": kind, "function": function }));
        if is_custom {
            VerifierLevel::V0_2_2.require(fields, "tool_choice")?;
        }
    }
    // No release reads the tools of such a request, so they can have any type at every level.
    if fields
        .get("tool_choice")
        .is_some_and(|choice| choice == "none")
    {
        return Ok(());
    }
    let Some(sent) = fields.take::<Vec<Value>>("tools", "a list")? else {
        return Ok(());
    };
    if sent.iter().any(|tool| tool["type"] != "function") {
        VerifierLevel::V0_2_2.require(fields, "tools")?;
    }
    let mut functions = Vec::new();
    for (index, tool) in sent.iter().enumerate() {
        let text = fields.schemas.written_tools.text(index).to_owned();
        let path = format!("tools[{index}]");
        if tool["type"] == "namespace" {
            functions.extend(flatten(fields, tool, &text, &path)?);
        } else if !leave_out_built_in(fields, tool) {
            functions.push(to_function(fields, tool, &text, &path)?);
        }
    }
    fields.set("tools", functions.into());
    Ok(())
}

/// Returns the functions of a namespace, which the client wrote as `text`.
fn flatten(
    fields: &mut Fields,
    namespace: &Value,
    text: &str,
    path: &str,
) -> Result<Vec<Value>, RequestError> {
    if !has_valid_name(namespace) || !namespace["tools"].is_array() {
        let problem =
            format!("must have a `name` of at most {MAX_NAME_BYTES} bytes, and a list of `tools`");
        return Err(RequestError::invalid_value(path, &problem));
    }
    let mut functions = Vec::new();
    let tools = list(&namespace["tools"]).iter();
    for (index, (tool, text)) in tools.zip(member_items(text, "tools")).enumerate() {
        let mut translated = to_function(fields, tool, text, &format!("{path}.tools[{index}]"))?;
        let function = &mut translated["function"];
        if let Some(name) = tool["name"].as_str() {
            function["name"] = qualified(&namespace["name"], name).into();
        }
        // Templates have no place for the namespace's description, and once is enough.
        if index == 0 {
            function["description"] =
                paragraphs(&[&namespace["description"], &function["description"]]);
        }
        functions.push(translated);
    }
    Ok(functions)
}

/// Translates a function or a custom tool, which the client wrote as `text`.
fn to_function(
    fields: &mut Fields,
    tool: &Value,
    text: &str,
    path: &str,
) -> Result<Value, RequestError> {
    match tool["type"].as_str() {
        Some("function") => Ok(chat_tool(tool.clone(), member(text, "parameters"))),
        Some("custom") => {
            // The model reads the grammar, but no mask enforces it.
            let grammar = tool[FORMAT]["definition"].as_str().map(|definition| {
                leave_out(fields, FORMAT);
                format!("The text in `input` must follow this grammar:\n{definition}")
            });
            let function = json!({
                "name": tool["name"], "description": paragraphs(&[&tool["description"], &grammar.into()]),
                "parameters": CUSTOM_SCHEMA.parse::<Value>().ok(),
            });
            Ok(chat_tool(function, Some(CUSTOM_SCHEMA)))
        }
        _ => Err(RequestError::invalid_value(
            path,
            "must have the `type` `function` or `custom`, or be a `namespace` of such tools",
        )),
    }
}

/// Joins those values that are texts.
fn paragraphs(values: &[&Value]) -> Value {
    let texts = values.iter().filter_map(|value| value.as_str());
    let texts: Vec<&str> = texts.filter(|text| !text.is_empty()).collect();
    texts.join("\n\n").into()
}
