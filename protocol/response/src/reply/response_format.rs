//! Reads the constraint on the content of a request's answers, from OpenAI's `response_format` or
//! from the fields of vLLM and llama.cpp.

use super::error::RequestError;
use super::exact_schemas::VLLM_SCHEMAS;
use super::fields::Fields;
use crate::grammar::parse_exactly;
use crate::schema::{Constraint, canonical};
use serde_json::{Value, json};

/// The parameter's name.
pub const NAME: &str = "response_format";

/// The parameter in which vLLM has all its kinds of constraints.
const STRUCTURED_OUTPUTS: &str = "structured_outputs";
/// The parameters of vLLM and llama.cpp that constrain the content. Where a level ignores them, they
/// must be removed before anything here reads the fields.
pub(crate) const VLLM_PARAMETERS: [&str; 7] = [
    STRUCTURED_OUTPUTS,
    "guided_json",
    "guided_choice",
    "guided_regex",
    "guided_grammar",
    "json_schema",
    "grammar",
];
const NO_GRAMMAR: &str = "describe the answer with a JSON Schema, a regular expression or a list of \
                          choices, in `structured_outputs`";
const NO_TAGS: &str = "use `tools` with `\"strict\": true`";
const FIXED_SPACE: &str = "remove it. JSON may have one space after `:` and `,`, and has no other";
const CLOSE_OBJECTS: &str = "set `additionalProperties` to false in the schema";

/// Whether the request constrains its content.
pub(crate) fn is_structured(fields: &Fields) -> bool {
    has_format(fields) || has_vllm_constraint(fields)
}

/// Whether `response_format` asks for another format than text.
pub(crate) fn has_format(fields: &Fields) -> bool {
    fields
        .get(NAME)
        .is_some_and(|format| format["type"] != "text")
}

/// Consumes the constraint of a request that [has one](is_structured). It is compiled later, by
/// `Request::constrain`.
pub fn take(fields: &mut Fields) -> Result<Constraint, RequestError> {
    if has_vllm_constraint(fields) {
        return take_vllm(fields);
    }
    let format: Value = fields.require(NAME, "an object")?;
    let format = fields.schemas.field(NAME, format);
    let schema = match format["type"].as_str() {
        // llama.cpp's clients send a schema with this type.
        Some("json_object") if format["schema"].is_null() => json!({ "type": "object" }),
        Some("json_object") => format["schema"].clone(),
        Some("json_schema") if !format["json_schema"]["schema"].is_null() => {
            format["json_schema"]["schema"].clone()
        }
        _ => {
            let problem =
                "must have the `type` `text`, `json_object`, or `json_schema` with a `schema`";
            return Err(RequestError::invalid_value(NAME, problem));
        }
    };
    Ok(Constraint::of_text(canonical(schema)?))
}

/// Returns those of the [`VLLM_PARAMETERS`] that the request has.
fn vllm_names(fields: &Fields) -> impl Iterator<Item = &'static str> {
    // llama.cpp's clients send an empty grammar for none.
    let is_set = |name: &str, value: &Value| name != "grammar" || *value != "";
    let has = move |name: &&str| fields.get(name).is_some_and(|value| is_set(name, value));
    VLLM_PARAMETERS.into_iter().filter(has)
}

/// Whether the request has one of the [`VLLM_PARAMETERS`].
pub(crate) fn has_vllm_constraint(fields: &Fields) -> bool {
    vllm_names(fields).next().is_some()
}

/// Gives the schemas in the [`VLLM_PARAMETERS`] their correctly rounded numbers.
pub(crate) fn restore_vllm_numbers(fields: &mut Fields) {
    for name in VLLM_SCHEMAS {
        if let Some(value) = fields.get(name).cloned() {
            let exact = fields.schemas.field(name, value);
            fields.set(name, exact);
        }
    }
}

/// Like [`take`], for a request that [has one of those](has_vllm_constraint).
pub(crate) fn take_vllm(fields: &mut Fields) -> Result<Constraint, RequestError> {
    restore_vllm_numbers(fields);
    let mut names: Vec<&str> = vllm_names(fields).collect();
    names.extend(has_format(fields).then_some(NAME));
    let name = only_constraint(names)?;
    let value = fields.require(name, "a constraint")?;
    let constraint = match name {
        STRUCTURED_OUTPUTS => read_structured_outputs(value)?,
        "json_schema" => read_kind("json", name, value)?,
        _ => read_kind(name.trim_start_matches("guided_"), name, value)?,
    };
    // Earlier releases of vLLM have these two at the top level.
    if fields.get("structural_tag").is_some() {
        return Err(RequestError::unsupported_parameter(
            "structural_tag",
            NO_TAGS,
        ));
    }
    let option = "guided_whitespace_pattern";
    if fields.take::<Value>(option, "a text")?.is_some() {
        check_json_option(&constraint, option, FIXED_SPACE)?;
    }
    Ok(constraint)
}

/// Returns the name of a request's constraint, if it has exactly one.
fn only_constraint(names: Vec<&str>) -> Result<&str, RequestError> {
    match names[..] {
        [name] => Ok(name),
        [] => Err(RequestError::invalid_value(
            STRUCTURED_OUTPUTS,
            "must have one of `json`, `json_object`, `choice` and `regex`",
        )),
        [first, second, ..] => Err(RequestError::invalid_value(
            first,
            &format!("cannot be combined with `{second}`: an answer has one constraint"),
        )),
    }
}

fn read_structured_outputs(value: Value) -> Result<Constraint, RequestError> {
    let Value::Object(members) = value else {
        return Err(invalid_type(STRUCTURED_OUTPUTS, "an object"));
    };
    let mut kinds = Vec::new();
    let mut json_options = Vec::new();
    // Clients send all members of vLLM's class, with null or false for those that are not set.
    for (key, value) in members.into_iter().filter(|(_, value)| !value.is_null()) {
        let path = format!("{STRUCTURED_OUTPUTS}.{key}");
        match key.as_str() {
            "json_object" | "disable_any_whitespace" | "disable_additional_properties"
                if value == false => {}
            "json" | "json_object" | "choice" | "regex" | "grammar" | "structural_tag" => {
                kinds.push((key, path, value));
            }
            "disable_any_whitespace" | "whitespace_pattern" => {
                json_options.push((path, FIXED_SPACE))
            }
            "disable_additional_properties" => json_options.push((path, CLOSE_OBJECTS)),
            // There is only one implementation, so nothing ever falls back to another.
            "disable_fallback" | "_backend_was_auto" if value.is_boolean() => {}
            _ => return Err(RequestError::unsupported_parameter(&path, "remove it")),
        }
    }
    only_constraint(kinds.iter().map(|(_, path, _)| path.as_str()).collect())?;
    let (kind, path, value) = kinds.remove(0);
    let constraint = read_kind(&kind, &path, value)?;
    for (path, hint) in json_options {
        check_json_option(&constraint, &path, hint)?;
    }
    Ok(constraint)
}

/// Refuses an option that would change the texts of a schema. It means nothing for other content.
fn check_json_option(constraint: &Constraint, path: &str, hint: &str) -> Result<(), RequestError> {
    if constraint.schema().is_empty() {
        return Ok(());
    }
    Err(RequestError::unsupported_parameter(path, hint))
}

/// Reads the constraint at `path`, of the kind that `structured_outputs` has under the key `kind`.
fn read_kind(kind: &str, path: &str, value: Value) -> Result<Constraint, RequestError> {
    let schema = match (kind, value) {
        ("json", Value::String(text)) => parse_exactly(&text).map_err(|error| {
            RequestError::invalid_value(path, &format!("is a text that is not JSON: {error}"))
        })?,
        ("json", schema @ (Value::Object(_) | Value::Bool(_))) => schema,
        ("json", _) => return Err(invalid_type(path, "a JSON Schema, or the text of one")),
        ("json_object", Value::Bool(true)) => json!({ "type": "object" }),
        ("json_object", _) => return Err(invalid_type(path, "true or false")),
        ("choice", choices) => {
            let choices: Vec<String> = serde_json::from_value(choices)
                .map_err(|_| invalid_type(path, "a list of texts"))?;
            return Ok(Constraint::of_choices(&choices));
        }
        ("regex", Value::String(source)) => return Ok(Constraint::of_regex(&source)),
        ("regex", _) => return Err(invalid_type(path, "a text")),
        ("structural_tag", _) => return Err(RequestError::unsupported_parameter(path, NO_TAGS)),
        _ => return Err(RequestError::unsupported_parameter(path, NO_GRAMMAR)),
    };
    Ok(Constraint::of_text(canonical(schema)?))
}

fn invalid_type(path: &str, expected: &str) -> RequestError {
    RequestError::invalid_field("invalid_type", path, format!("`{path}` must be {expected}"))
}

/// Returns the error for a constraint together with `other`.
pub fn conflict(other: &str) -> RequestError {
    let text = format!("structured output cannot be combined with {other}: remove one of them");
    RequestError::invalid_field("unsupported_value", NAME, text)
}
