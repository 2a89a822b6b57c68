//! Checks a finished text against a schema.
//!
//! Masks make a model write valid texts. But free text can also have the form of a call, and a
//! stop sequence can cut JSON off, so the reply's decoder checks what it has read.

use super::calls::object_schema;
use super::syntax::{choice, sequence, text};
use super::{SchemaError, parse};
use crate::grammar::{Cursor, Expression, Grammar, TokenTrie};
use serde::de::IgnoredAny;
use std::sync::Arc;

/// The bytes that get as much work as one token does.
const BYTES_PER_READ: usize = 2048;

/// One compiled schema, or those of several tools.
#[derive(Clone, Debug)]
pub struct Validator {
    grammar: Arc<Grammar>,
    tools: Arc<[String]>,
}

/// Validators are equal if one is a clone of the other.
impl PartialEq for Validator {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.grammar, &other.grammar)
    }
}

impl Eq for Validator {}

impl Validator {
    /// Compiles a schema that is given as compact JSON.
    pub fn of_content(schema: &str) -> Result<Self, SchemaError> {
        Ok(Self {
            grammar: Grammar::compile(&Expression::Json(parse(schema)?))?,
            tools: Arc::default(),
        })
    }

    /// Compiles the schemas of tools, given with their names, under one limit on work.
    pub fn of_tools<'a>(
        tools: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<Self, SchemaError> {
        let mut names = Vec::new();
        let mut calls = Vec::new();
        for (name, schema) in tools {
            let schema = object_schema(parse(schema)?).ok_or(SchemaError::Malformed)?;
            calls.push(sequence([text(name), Expression::Json(schema)]));
            names.push(name.to_owned());
        }
        Ok(Self {
            grammar: Grammar::compile(&choice(calls))?,
            tools: names.into(),
        })
    }

    /// Whether a text is one of the schema's.
    pub fn accepts(&self, text: &str) -> bool {
        Cursor::new(self.grammar.clone(), TokenTrie::new(&[], &[])).is_ok_and(|mut cursor| {
            let mut parts = text.trim_ascii().as_bytes().chunks(BYTES_PER_READ);
            parts.all(|part| cursor.read(part).is_ok()) && cursor.is_complete()
        })
    }

    /// Whether a call has valid arguments, or is of none of the tools. They must begin with `{`.
    pub fn accepts_call(&self, name: &str, arguments: &str) -> bool {
        !self.tools.iter().any(|tool| tool == name)
            || compact(arguments).is_some_and(|json| self.accepts(&[name, &json].concat()))
    }
}

/// Removes the white space between the tokens of valid JSON. A call that no mask has guided may
/// have more of it than the grammar allows.
fn compact(json: &str) -> Option<String> {
    serde_json::from_str::<IgnoredAny>(json).ok()?;
    let (mut is_quoted, mut is_escaped) = (false, false);
    let is_kept = |letter: &char| {
        is_quoted ^= *letter == '"' && !is_escaped;
        is_escaped = *letter == '\\' && !is_escaped;
        is_quoted || !letter.is_ascii_whitespace()
    };
    Some(json.chars().filter(is_kept).collect())
}
