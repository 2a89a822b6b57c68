//! Finds the text of each tool's schema as the client sent it, since a parsed value has sorted keys.

use crate::grammar::is_same_schema;
use crate::json::member;
use serde_json::Value;
use serde_json::value::RawValue;

/// The member in which that text passes through a parsed value: from another API to a chat
/// request, and into the log.
const ATTACHED: &str = "written_parameters";
/// The schema of a tool that has none.
const NO_PARAMETERS: &str = r#"{"type":"object","properties":{}}"#;

/// The text of each tool in a request.
#[derive(Default)]
pub(crate) struct WrittenTools(Vec<Box<RawValue>>);

/// Attaches the text of a tool's schema, unless printing the tool gives that text anyway.
pub fn attach(tool: &mut Value, text: &str) {
    let printed = tool["function"]["parameters"].to_string();
    if printed != text {
        tool[ATTACHED] = text.into();
    }
}

impl WrittenTools {
    /// Reads a request's field `tools`.
    pub(crate) fn read(tools: &RawValue) -> Self {
        Self(serde_json::from_str(tools.get()).unwrap_or_default())
    }

    /// Returns the text of the tool with this index, or an empty one.
    pub(crate) fn text(&self, index: usize) -> &str {
        self.0.get(index).map_or("", |tool| tool.get())
    }

    /// Returns the text of the schema of a chat request's `tool`, which has this index.
    pub(crate) fn parameters(&self, index: usize, tool: &Value) -> String {
        let schema = &tool["function"]["parameters"];
        if schema.is_null() {
            return NO_PARAMETERS.to_owned();
        }
        let printed = schema.to_string();
        let sent = || member(member(self.text(index), "function")?, "parameters");
        // A client could attach another schema than the one that the masks follow.
        let mut texts = tool[ATTACHED].as_str().into_iter().chain(sent());
        let text = texts.find(|text| is_same_schema(text, &printed));
        text.map_or(printed, str::to_owned)
    }
}
