//! Reads the schema that a request's `response_format` gives its answers.

use super::error::RequestError;
use super::fields::Fields;
use crate::schema::{Constraint, canonical};
use serde_json::{Value, json};

/// The parameter's name.
pub const NAME: &str = "response_format";

/// Whether the request asks for another format than text.
pub fn is_structured(fields: &Fields) -> bool {
    fields
        .get(NAME)
        .is_some_and(|format| format["type"] != "text")
}

/// Consumes the parameter, which must ask for JSON. The schema is compiled later, by
/// `Request::constrain`.
pub fn take(fields: &mut Fields) -> Result<Constraint, RequestError> {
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

/// Returns the error for a schema together with `other`.
pub fn conflict(other: &str) -> RequestError {
    let text = format!("structured output cannot be combined with {other}: remove one of them");
    RequestError::invalid_field("unsupported_value", NAME, text)
}
