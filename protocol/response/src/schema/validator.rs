//! Checks a finished text against a schema.
//!
//! Masks make a model write valid texts. But free text can also have the form of a call, and a
//! stop sequence can cut JSON off, so the reply's decoder checks what it has read.

use super::calls::{CallFormat, object_schema};
use super::syntax::Markers;
use super::{SchemaError, Vocabulary, parse};
use crate::grammar::{Cursor, Expression, Grammar, TokenTrie};
use std::sync::Arc;

/// A compiled schema.
#[derive(Clone, Debug)]
pub struct Validator(Arc<Grammar>);

/// Validators are equal if one is a clone of the other.
impl PartialEq for Validator {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Validator {}

impl Validator {
    /// Compiles a schema that is given as compact JSON.
    pub fn new(schema: &str) -> Result<Self, SchemaError> {
        Ok(Self(Grammar::compile(&Expression::Json(parse(schema)?))?))
    }

    /// Compiles a tool's schema, if a notation's arguments can be made to follow it.
    pub fn of_arguments(
        schema: &str,
        format: CallFormat,
        vocabulary: &Vocabulary,
    ) -> Result<Self, SchemaError> {
        let schema = object_schema(parse(schema)?).ok_or(SchemaError::Malformed)?;
        let arguments = format.arguments(Some(schema.clone()), Markers(Some(vocabulary)));
        arguments.ok_or(SchemaError::Malformed)?;
        Ok(Self(Grammar::compile(&Expression::Json(schema))?))
    }

    /// Whether a text is one of the schema's.
    pub fn accepts(&self, text: &str) -> bool {
        Cursor::new(self.0.clone(), TokenTrie::new(&[], &[])).is_ok_and(|mut cursor| {
            cursor.read(text.trim_ascii().as_bytes()).is_ok() && cursor.is_complete()
        })
    }
}
