//! Checks a finished text against a schema, a list of choices or a regular expression.
//!
//! Masks make a model write valid texts. But free text can also have the form of a call, and a
//! stop sequence can cut JSON off, so the reply's decoder checks what it has read.

use super::calls::object_schema;
use super::syntax::{Markers, choice, sequence, text};
use super::{Constraint, SchemaError, parse, plain_text};
use crate::grammar::{Cursor, Expression, Grammar, TokenTrie};
use serde::de::IgnoredAny;
use std::sync::Arc;

/// The bytes that get as much work as one token does.
const BYTES_PER_READ: usize = 2048;

/// One compiled schema, or those of several tools.
#[derive(Clone, Debug)]
pub(crate) struct Validator {
    grammar: Arc<Grammar>,
    tools: Arc<[String]>,
    /// Whether the texts are JSON, around which white space means nothing.
    is_json: bool,
}

/// Validators are equal if one is a clone of the other.
impl PartialEq for Validator {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.grammar, &other.grammar)
    }
}

impl Eq for Validator {}

impl Validator {
    /// Compiles the rule of a constraint's content.
    pub(crate) fn of_content(constraint: &Constraint) -> Result<Self, SchemaError> {
        Ok(Self {
            grammar: match &constraint.text {
                Some(rule) => plain_text::compile(rule, None, None, Markers(None))?,
                None => Grammar::compile(&Expression::Json(parse(&constraint.schema)?))?,
            },
            tools: Arc::default(),
            is_json: constraint.text.is_none(),
        })
    }

    /// Compiles the schemas of tools, given with their names, under one limit on work.
    pub(crate) fn of_tools<'a>(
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
            is_json: true,
        })
    }

    /// Whether a text is one of the schema's.
    pub(crate) fn accepts(&self, text: &str) -> bool {
        let text = if self.is_json {
            text.trim_ascii()
        } else {
            text
        };
        Cursor::new(self.grammar.clone(), TokenTrie::new(&[], &[])).is_ok_and(|mut cursor| {
            let mut parts = text.as_bytes().chunks(BYTES_PER_READ);
            parts.all(|part| cursor.read(part).is_ok()) && cursor.is_complete()
        })
    }

    /// Whether a call has valid arguments, or is of none of the tools. They must begin with `{`.
    pub(crate) fn accepts_call(&self, name: &str, arguments: &str) -> bool {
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
