//! Compiles a JSON Schema to rules.
//!
//! A value must satisfy a list of *terms*, each of which is a schema or its negation. The terms
//! expand to a union of *shapes*, which have one type and name the terms of their items and
//! members. Each shape becomes a rule, and the rules that have no text are removed.

mod algebra;
mod build;
mod document;
mod keywords;
mod prune;
mod shape;
mod typed_keywords;

use super::budget::Budget;
use super::rules::{Rules, ValueId};
use super::text::Languages;
use super::{GrammarError, Result};
use serde_json::Value;

/// Adds the rules of a schema. Returns its value, unless nothing satisfies it.
pub fn compile(
    schema: &Value,
    rules: &mut Rules,
    languages: &mut Languages,
    budget: &mut Budget,
) -> Result<Option<ValueId>> {
    let mut document = document::Document::new(schema, budget)?;
    match build::build(algebra::Algebra::new(&document, languages, budget), rules) {
        Err(refusal) if refusal != GrammarError::TooLarge => {
            // Grammar 1 accepts anything in the parts that it never reads. No value refers to the
            // rules of the first attempt.
            document.is_narrow = true;
            let algebra = algebra::Algebra::new(&document, languages, budget);
            build::build(algebra, rules)
                .ok()
                .flatten()
                .map(Some)
                .ok_or(refusal)
        }
        result => result,
    }
}
