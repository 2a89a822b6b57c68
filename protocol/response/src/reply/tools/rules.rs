//! Decides which calls an answer may make, and what types their arguments have.

use crate::grammar::{is_same_schema, parse_exactly};
use crate::reply::level::VerifierLevel;
use crate::reply::output::ToolCall;
use crate::schema::Validator;
use serde_json::Value;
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
    /// Whether the request sets `parallel_tool_calls` to true itself.
    pub(super) asks_for_several: bool,
    /// The position in the request and the name of each allowed tool that is strict.
    pub(super) strict: Arc<[(usize, String)]>,
    /// The schemas of the tools whose calls count only with valid arguments.
    validator: Option<Validator>,
    pub(super) level: VerifierLevel,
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
            ..Self::default()
        }
    }

    /// Whether any tool is allowed.
    pub fn has_tools(&self) -> bool {
        !self.schemas.is_empty()
    }

    /// Whether the answer must begin with a call.
    pub(crate) const fn demands_call(&self) -> bool {
        self.demands_call
    }

    /// Whether the answer may make more than one call.
    pub const fn allows_several(&self) -> bool {
        self.remaining_calls > 1
    }

    /// Whether the request says so, instead of leaving it to the default.
    pub(crate) const fn asks_for_several(&self) -> bool {
        self.asks_for_several
    }

    /// Returns the names of the allowed tools.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.schemas.keys().map(String::as_str)
    }

    /// Returns the position in the request, the name and the schema of each strict tool.
    pub(crate) fn strict_tools(&self) -> impl Iterator<Item = (usize, &str, &Value)> {
        self.strict
            .iter()
            .filter_map(|(position, name)| Some((*position, &**name, self.schemas.get(name)?)))
    }

    /// Replaces a tool's schema by `exact`, if they are the same apart from the drift of doubles.
    pub fn restore_numbers(&mut self, name: &str, exact: &str) {
        if let Some(schema) = Arc::make_mut(&mut self.schemas).get_mut(name)
            && is_same_schema(&schema.to_string(), exact)
            && let Ok(exact) = parse_exactly(exact)
        {
            *schema = exact;
        }
    }

    /// Admits calls of a validator's tools only with valid arguments.
    pub(crate) fn validate_with(&mut self, validator: Option<Validator>) {
        self.validator = validator;
    }

    /// Returns the tool's name, if only one is allowed.
    pub(crate) fn only_name(&self) -> Option<&str> {
        let first = self.schemas.keys().next()?;
        (self.schemas.len() == 1).then_some(first)
    }

    /// Whether calls are announced before their arguments.
    pub(crate) fn streams_arguments(&self) -> bool {
        self.level.streams_arguments()
    }

    /// Whether a call of this tool counts before its arguments are known. If they must be valid, only
    /// masks can promise that, and those begin at a tag.
    pub(crate) fn may_announce(&self, name: &str, has_tag: bool) -> bool {
        let is_checked = self.validator.is_some() && self.strict.iter().any(|(_, it)| it == name);
        self.streams_arguments()
            && self.remaining_calls > 0
            && self.schemas.contains_key(name)
            && (has_tag || !is_checked)
    }

    /// Counts an announced call.
    pub const fn count_call(&mut self) {
        self.remaining_calls = self.remaining_calls.saturating_sub(1);
    }

    /// Allows no further calls.
    pub(crate) const fn forbid_calls(&mut self) {
        self.remaining_calls = 0;
    }

    /// Whether a call's arguments follow its tool's schema, or need not.
    pub(crate) fn accepts_arguments(&self, call: &ToolCall) -> bool {
        let validator = self.validator.as_ref();
        validator.is_none_or(|validator| validator.accepts_call(&call.name, &call.arguments))
    }

    /// Returns whether there are calls and all are allowed. If so, they are counted.
    pub fn admit(&mut self, calls: &[ToolCall]) -> bool {
        let is_valid =
            |call: &ToolCall| self.schemas.contains_key(&call.name) && self.accepts_arguments(call);
        let is_allowed =
            (1..=self.remaining_calls).contains(&calls.len()) && calls.iter().all(is_valid);
        if is_allowed {
            self.remaining_calls -= calls.len();
        }
        is_allowed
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
