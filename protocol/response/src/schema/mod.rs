//! Computes the tokens that a JSON Schema allows at each position of an answer
//! (`docs/specification/structured-output.md`).
//!
//! Verifiers compare a proof's masks with these, so any change to them needs a new grammar number.

mod automaton;
mod compile;
mod error;
mod grammar;
mod matcher;
mod scalars;

pub use error::SchemaError;
pub use matcher::{Matcher, Vocabulary};

use grammar::Grammar;
use obelysk_protocol::circuit::lists::TokenMask;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::Arc;

/// The number of the rules by which this release turns a schema into masks.
const GRAMMAR: u32 = 1;
/// Maximum size of a schema as compact JSON. The log has a copy for each answer.
const MAX_SCHEMA_BYTES: usize = 64 << 10;

/// The schema of an answer, in the form that the log stores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Constraint {
    grammar: u32,
    schema: String,
    /// The beginning of the JSON text, if the prompt has it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    prefix: String,
}

impl Constraint {
    /// Constrains an answer that continues `prefix`.
    ///
    /// # Errors
    /// The schema is invalid, unsupported or too large, or no value satisfies it.
    pub fn new(mut schema: Value, prefix: &str) -> Result<Self, SchemaError> {
        normalise_numbers(&mut schema);
        // A program that links this crate may have turned on serde_json's `preserve_order`.
        schema.sort_all_objects();
        let constraint = Self {
            grammar: GRAMMAR,
            schema: schema.to_string(),
            prefix: prefix.to_owned(),
        };
        constraint.compile().map(|_| constraint)
    }

    /// Returns the schema as compact JSON.
    #[must_use]
    pub fn schema(&self) -> &str {
        &self.schema
    }

    /// Returns the text that the answer continues.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the constraint that release 0.2.0 applies to the same request, if it applies one.
    #[must_use]
    pub fn released(&self) -> Option<Self> {
        Some(self.clone())
    }

    /// Returns the mask of each token of a completion.
    ///
    /// # Errors
    /// A token is not in its mask, or as for [`Matcher::mask_after`].
    pub fn masks(
        &self,
        vocabulary: &Arc<Vocabulary>,
        completion: &[u32],
    ) -> Result<Vec<TokenMask>, SchemaError> {
        let mut matcher = Matcher::new(self, vocabulary.clone())?;
        let mask = |(index, &id): (usize, &u32)| {
            let mask = matcher.mask_after(&completion[..index])?;
            mask.allows(id).then_some(mask).ok_or(SchemaError::Violated)
        };
        completion.iter().enumerate().map(mask).collect()
    }

    fn compile(&self) -> Result<Grammar, SchemaError> {
        if self.grammar != GRAMMAR {
            return Err(SchemaError::Grammar(self.grammar));
        }
        if self.schema.len() > MAX_SCHEMA_BYTES {
            return Err(SchemaError::TooManyBytes);
        }
        let schema = crate::json::parse(self.schema.as_bytes());
        compile::compile(&schema.map_err(|_| SchemaError::NotSchema)?)
    }
}

/// Turns `1.0` into `1`, as JavaScript does when a client saves its request.
fn normalise_numbers(value: &mut Value) {
    let is_whole = |number: &f64| number.fract() == 0.0 && number.abs() < i64::MAX as f64;
    match value {
        Value::Array(items) => items.iter_mut().for_each(normalise_numbers),
        Value::Object(members) => members.values_mut().for_each(normalise_numbers),
        Value::Number(number) if number.is_f64() => {
            if let Some(whole) = number.as_f64().filter(is_whole) {
                *number = (whole as i64).into();
            }
        }
        _ => {}
    }
}
