//! Handles tools and calls for the APIs that are translated to and from Chat Completions.

use super::key_order;
use crate::reply::exact_schemas::attach_exact_schema;
use crate::reply::fields::Fields;
use serde_json::{Value, json};

/// The beginnings of the types of tools that OpenAI and Anthropic run themselves, or whose schema
/// only their models know.
const BUILT_IN: [&str; 16] = [
    "advisor",
    "apply_patch",
    "bash",
    "code_execution",
    "code_interpreter",
    "computer",
    "file_search",
    "image_generation",
    "local_shell",
    "mcp",
    "memory",
    "shell",
    "text_editor",
    "tool_search",
    "web_fetch",
    "web_search",
];
/// The part of a custom tool that gives the grammar of its input.
pub const FORMAT: &str = "format";

/// Returns a tool of a chat request. `schema` is the text of the function's `parameters`, whose
/// order and numbers reach the prompt and the masks as the client wrote them.
pub(crate) fn chat_tool(function: Value, schema: Option<&str>) -> Value {
    let mut tool = json!({ "type": "function", "function": function });
    if let Some(text) = schema {
        attach_exact_schema(&mut tool, text);
        key_order::attach(&mut tool, text);
    }
    tool
}

fn field_name(part: &str) -> String {
    format!("tools.{part}")
}

/// Notes that a part of the tools is left out. No server knows the field that this adds, so every
/// server and verifier reports it as ignored.
pub(crate) fn leave_out(fields: &mut Fields, part: &str) {
    fields.set(&field_name(part), Value::Bool(true));
}

/// Leaves a tool out if it is built in, and returns whether it is.
pub(crate) fn leave_out_built_in(fields: &mut Fields, tool: &Value) -> bool {
    let kind = tool["type"].as_str().unwrap_or_default();
    let part = BUILT_IN.iter().find(|start| kind.starts_with(**start));
    part.inspect(|part| leave_out(fields, part)).is_some()
}

/// Returns the names of the fields that [`leave_out`] has added.
pub fn left_out(fields: &Fields) -> Vec<String> {
    let names = BUILT_IN.into_iter().chain([FORMAT]).map(field_name);
    names.filter(|name| fields.get(name).is_some()).collect()
}

/// A call in a chat response, or a piece of one in a chunk.
pub(crate) struct CallPiece<'a> {
    /// Whether it begins a call, and so has the id and the name.
    pub is_first: bool,
    pub id: &'a str,
    pub name: &'a str,
    pub arguments: &'a str,
}

impl<'a> CallPiece<'a> {
    /// Reads an item of `tool_calls`.
    pub(crate) fn of(call: &'a Value) -> Self {
        let text = |value: &'a Value| value.as_str().unwrap_or_default();
        let function = &call["function"];
        Self {
            is_first: function["name"].is_string(),
            id: text(&call["id"]),
            name: text(&function["name"]),
            arguments: text(&function["arguments"]),
        }
    }
}
