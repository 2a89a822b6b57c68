//! Decides which calls an answer may make, and what types their arguments have.

use crate::reply::output::ToolCall;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most schemas that are visited to find one parameter's types. References can form cycles.
const MAX_VISITED_SCHEMAS: usize = 64;

/// The calls that an answer may still make. By default, it may make none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallRules {
    /// The JSON Schema of each allowed tool's parameters, by the tool's name.
    schemas: Arc<BTreeMap<String, Value>>,
    pub(super) remaining_calls: usize,
    pub(super) demands_call: bool,
}

impl CallRules {
    /// Allows any number of calls of these tools, given as chat templates expect them.
    pub fn of(tools: &[Value]) -> Self {
        let entry = |tool: &Value| {
            let function = &tool["function"];
            Some((
                function["name"].as_str()?.to_owned(),
                function["parameters"].clone(),
            ))
        };
        Self {
            schemas: Arc::new(tools.iter().filter_map(entry).collect()),
            remaining_calls: usize::MAX,
            demands_call: false,
        }
    }

    /// Whether any tool is allowed.
    pub fn has_tools(&self) -> bool {
        !self.schemas.is_empty()
    }

    /// Whether the answer must begin with a call.
    pub const fn demands_call(&self) -> bool {
        self.demands_call
    }

    /// Returns the tool's name, if only one is allowed.
    pub fn only_name(&self) -> Option<&str> {
        let first = self.schemas.keys().next()?;
        (self.schemas.len() == 1).then_some(first)
    }

    /// Returns whether there are calls and all are allowed. If so, they are counted.
    pub fn admit(&mut self, calls: &[ToolCall]) -> bool {
        let is_allowed = (1..=self.remaining_calls).contains(&calls.len())
            && calls
                .iter()
                .all(|call| self.schemas.contains_key(&call.name));
        if is_allowed {
            self.remaining_calls -= calls.len();
        }
        is_allowed
    }

    /// Returns the schema of one call in JSON, whose arguments are under `key`.
    pub(super) fn call_schema(&self, key: &str) -> Option<Value> {
        let call = |(name, parameters): (&String, &Value)| {
            let mut arguments = (parameters["type"] == "object").then(|| parameters.clone())?;
            // References then still start at the tool's own schema.
            arguments["$id"] = json!(name);
            Some(
                json!({ "properties": { "name": { "const": name }, key: arguments }, "required": ["name", key] }),
            )
        };
        let calls: Value = self.schemas.iter().map(call).collect::<Option<_>>()?;
        Some(json!({ "anyOf": calls }))
    }

    /// Returns the JSON types that a tool's schema names for one of its parameters.
    pub(super) fn types_of(&self, tool: &str, parameter: &str) -> Vec<&str> {
        let root = self.schemas.get(tool).unwrap_or(&Value::Null);
        let mut pending = vec![&root["properties"][parameter]];
        let mut types = Vec::new();
        for _ in 0..MAX_VISITED_SCHEMAS {
            let Some(schema) = pending.pop() else { break };
            let list = |keyword: &str| {
                schema[keyword]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .take(MAX_VISITED_SCHEMAS)
            };
            types.extend(
                list("type")
                    .chain([&schema["type"]])
                    .filter_map(Value::as_str),
            );
            if list("enum").chain([&schema["const"]]).any(Value::is_string) {
                types.push("string");
            }
            pending.extend(["anyOf", "oneOf", "allOf"].into_iter().flat_map(list));
            pending.extend(
                schema["$ref"]
                    .as_str()
                    .and_then(|path| root.pointer(path.strip_prefix('#')?)),
            );
        }
        types
    }
}
