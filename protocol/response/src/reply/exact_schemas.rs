//! Keeps a request's schemas with correctly rounded numbers, for its masks.
//!
//! Prompts and receipts keep the doubles that serde_json reads, because stored proofs have those.

use super::tools::WrittenTools;
use crate::grammar::parse_exactly;
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// The member in which a tool's schema passes, as text, from another API to a chat request.
const ATTACHED: &str = "exact_parameters";

/// The fields of vLLM and llama.cpp that may have a schema.
pub(crate) const VLLM_SCHEMAS: [&str; 3] = ["structured_outputs", "guided_json", "json_schema"];

/// The fields of a request that may have schemas.
pub(crate) struct ExactSchemas {
    fields: BTreeMap<String, Value>,
    pub written_tools: WrittenTools,
}

/// Attaches the exact form of a translated tool's schema, which the client wrote as `text`.
pub(crate) fn attach_exact_schema(tool: &mut Value, text: &str) {
    if let Ok(schema) = parse_exactly(text)
        && schema != tool["function"]["parameters"]
    {
        tool[ATTACHED] = schema.to_string().into();
    }
}

impl ExactSchemas {
    pub(crate) fn read(body: &[u8]) -> Self {
        let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(body).unwrap_or_default();
        let read = |name: &str| Some((name.into(), parse_exactly(fields.get(name)?.get()).ok()?));
        let names = [
            "output_config",
            "output_format",
            "response_format",
            "text",
            "tools",
        ]
        .into_iter();
        let tools = fields.get("tools").copied();
        Self {
            fields: names.chain(VLLM_SCHEMAS).filter_map(read).collect(),
            written_tools: tools.map(WrittenTools::read).unwrap_or_default(),
        }
    }

    /// Takes the exact form of a field that was read as `value`.
    pub(crate) fn field(&mut self, name: &str, value: Value) -> Value {
        self.fields.remove(name).unwrap_or(value)
    }

    /// Gives the definitions of the tools that were `sent` their exact schemas.
    pub(crate) fn restore_parameters(&mut self, sent: &[Value], definitions: &mut [Value]) {
        let exact = self.field("tools", Value::Null);
        for (index, (tool, definition)) in sent.iter().zip(definitions).enumerate() {
            let schema = &exact[index]["function"]["parameters"];
            // A client could attach another schema than the prompt shows.
            let is_same = |text: &&str| text.parse().is_ok_and(|read: Value| read == *schema);
            let attached = tool[ATTACHED].as_str().filter(is_same);
            let attached = attached.and_then(|text| parse_exactly(text).ok());
            if schema.is_object() {
                definition["function"]["parameters"] = attached.unwrap_or_else(|| schema.clone());
            }
        }
    }
}
