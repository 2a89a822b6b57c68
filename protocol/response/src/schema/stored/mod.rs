//! Implements grammar 1, by which release 0.2.0 constrains one JSON value from the first token on.
//! Stored logs and proofs depend on every bit of its masks.

mod automaton;
mod compile;
mod grammar;
mod matcher;
mod scalars;

pub use compile::MAX_DEPTH;
pub(crate) use compile::MAX_SIZE;
pub use matcher::Matcher;

use super::calls::{CallFormat, Calls};
use super::{Constraint, SchemaError, canonical};
use serde_json::{Value, json};

/// The number of this grammar.
pub(crate) const GRAMMAR: u32 = 1;

impl Constraint {
    /// Whether this is a constraint of grammar 1, which forbids some valid answers.
    #[must_use]
    pub const fn is_released(&self) -> bool {
        self.grammar == GRAMMAR
    }

    /// Returns the constraint that grammar 1 applies to the same request, if it applies one.
    #[must_use]
    pub fn released(&self) -> Option<Self> {
        if self.is_released() {
            return Some(self.clone());
        }
        self.has_grammar_1.then(|| translate(self))?
    }

    /// Returns the content's schema, or the demanded call, as a constraint of grammar 1.
    pub(crate) fn in_grammar_1(&self) -> Result<Self, SchemaError> {
        let earlier = translate(self).ok_or(SchemaError::Malformed)?;
        compile(&earlier).map(|_| earlier)
    }
}

/// Returns the constraint that release 0.2.0 puts on the content or on the demanded call of
/// `current`. The result has not been compiled.
fn translate(current: &Constraint) -> Option<Constraint> {
    let (schema, prefix) = match &current.calls {
        _ if current.text.is_some() || current.tokens.is_some() => return None,
        None => (canonical(parse(&current.schema).ok()?).ok()?, ""),
        Some(calls) => {
            let prefix = current.prefix.trim_start_matches(calls.format.opening());
            (canonical(call_schema(calls)?).ok()?, prefix.trim_start())
        }
    };
    Some(Constraint {
        grammar: GRAMMAR,
        prefix: prefix.to_owned(),
        ..Constraint::of_text(schema)
    })
}

/// Reads numbers as release 0.2.0 does, which may miss the nearest double of a long one.
fn parse(schema: &str) -> Result<Value, SchemaError> {
    super::parse(schema)?;
    crate::json::parse(schema.as_bytes()).map_err(|_| SchemaError::NotSchema)
}

/// Returns the schema of one call in JSON.
fn call_schema(calls: &Calls) -> Option<Value> {
    let key = calls.format.arguments_key()?;
    let call = |(name, schema): (&String, &Option<String>)| {
        let mut arguments = parse(schema.as_ref()?).ok()?;
        (arguments["type"] == "object").then_some(())?;
        // References then still start at the tool's own schema.
        arguments["$id"] = json!(name);
        let properties = json!({ "name": { "const": name }, key: arguments });
        Some(json!({ "properties": properties, "required": ["name", key] }))
    };
    let call = json!({ "anyOf": calls.tools.iter().map(call).collect::<Option<Value>>()? });
    Some(match calls.format {
        CallFormat::MistralList | CallFormat::GraniteList => {
            json!({ "type": "array", "items": call, "maxItems": 1 })
        }
        _ => call,
    })
}

/// Compiles a constraint of this grammar.
pub fn compile(constraint: &Constraint) -> Result<grammar::Grammar, SchemaError> {
    compile::compile(&parse(&constraint.schema)?)
}
