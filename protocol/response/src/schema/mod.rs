//! Computes the tokens that a request's constraint allows at each position of a reply
//! (`docs/specification/structured-output.md`).
//!
//! Verifiers compare a proof's masks with these, so any change to them needs a new grammar number.

mod budget;
mod calls;
mod error;
mod matcher;
mod plain_text;
mod reasoning;
mod scanner;
mod stored;
mod strict_tools;
mod syntax;
mod tagged_arguments;
mod token_choices;
mod token_filter;
mod validator;
mod vocabulary;

pub(crate) use calls::{CallCount, CallFormat, Calls};
pub use error::SchemaError;
pub use matcher::Matcher;
pub(crate) use reasoning::{Block, Reasoning};
pub(crate) use strict_tools::StrictTools;
pub(crate) use validator::Validator;
pub use vocabulary::Vocabulary;

use crate::grammar::{Expression, Grammar, TextRule, is_same_schema, parse_exactly};
use obelysk_protocol::circuit::lists::{SequenceLists, TokenMask};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::Arc;
use syntax::{Markers, choice, optional, sequence, text};
use token_choices::TokenChoices;
pub(crate) use token_filter::TokenFilter;

/// The number of the rules by which this release turns schemas into masks.
const GRAMMAR: u32 = 2;
/// Maximum size of the content's schema as compact JSON, and of the strict tools' schemas together.
/// The log has a copy for each answer.
const MAX_SCHEMA_BYTES: usize = 64 << 10;

/// The rules that an answer follows, in the form that the log stores. With the model's tokens, they
/// determine its masks. An unknown key is an error, so no release misreads a later one's constraint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Constraint {
    grammar: u32,
    /// The schema of the content. Without it and without `text`, the content is free.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    schema: String,
    /// The rule of a content that is not JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    text: Option<TextRule>,
    /// The ids that each position allows. They stand in for all other rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tokens: Option<TokenChoices>,
    /// The ids that all positions allow, and a minimum length. They too stand in for all other rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    filter: Option<TokenFilter>,
    /// The beginning of the answer, if the prompt has it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) prefix: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reasoning: Option<Reasoning>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) calls: Option<Calls>,
    /// Whether grammar 1 constrains the same request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_grammar_1: bool,
    /// Whether the masks may exceed the limits of the levels before 0.2.2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_long_masks: bool,
    /// Whether the masks have no limit at all. The log does not store this.
    #[serde(skip)]
    is_unlimited: bool,
}

impl Constraint {
    /// Constrains an answer that is one JSON value, and continues `prefix`.
    ///
    /// # Errors
    /// The schema is invalid, unsupported or too large, or no value satisfies it.
    pub fn new(schema: Value, prefix: &str) -> Result<Self, SchemaError> {
        let mut constraint = Self::of_text(canonical(schema)?);
        prefix.clone_into(&mut constraint.prefix);
        constraint.compile(None)?;
        constraint.has_grammar_1 = constraint.in_grammar_1().is_ok();
        Ok(constraint)
    }

    /// Constrains an answer that is exactly one of these texts, without quotes.
    ///
    /// # Errors
    /// The list is empty or too large.
    pub fn choices(choices: &[String]) -> Result<Self, SchemaError> {
        let constraint = Self::of_choices(choices);
        constraint.compile(None).map(|_| constraint)
    }

    /// Constrains an answer that a regular expression matches as a whole.
    ///
    /// # Errors
    /// The expression is invalid, unsupported or too large, or matches nothing.
    pub fn regex(source: &str) -> Result<Self, SchemaError> {
        let constraint = Self::of_regex(source);
        constraint.compile(None).map(|_| constraint)
    }

    /// Constrains an answer whose token `i` is one of `positions[i]`. A position without ids is
    /// free, as is any later one.
    ///
    /// # Errors
    /// There is no id, or there are more than 128 ids or 64 positions. An id that a model lacks is
    /// refused with the first mask.
    pub fn tokens(positions: Vec<Vec<u32>>) -> Result<Self, SchemaError> {
        Ok(Self {
            tokens: Some(TokenChoices::new(positions)?),
            ..Self::of_text(String::new())
        })
    }

    pub(crate) fn of_filter(filter: TokenFilter) -> Self {
        Self {
            filter: Some(filter),
            ..Self::of_text(String::new())
        }
    }

    /// Like [`Self::choices`], but nothing is compiled yet.
    pub(crate) fn of_choices(choices: &[String]) -> Self {
        Self {
            text: Some(plain_text::choices(choices)),
            ..Self::of_text(String::new())
        }
    }

    /// Like [`Self::regex`], but nothing is compiled yet.
    pub(crate) fn of_regex(source: &str) -> Self {
        Self {
            text: Some(TextRule::Regex(source.to_owned())),
            ..Self::of_text(String::new())
        }
    }

    /// Constrains the content by a [`canonical`] schema, or not at all if that is empty. Nothing is
    /// compiled yet.
    pub(crate) const fn of_text(schema: String) -> Self {
        Self {
            grammar: GRAMMAR,
            schema,
            text: None,
            tokens: None,
            filter: None,
            prefix: String::new(),
            reasoning: None,
            calls: None,
            has_grammar_1: false,
            has_long_masks: false,
            is_unlimited: false,
        }
    }

    /// Lets the answer have any number of masks, as in a continued proof, whose limits bound only
    /// each link. No mask changes. Grammar 1 keeps its own limit.
    #[must_use]
    pub const fn without_mask_limit(mut self) -> Self {
        self.is_unlimited = true;
        self
    }

    /// Lets the answer have as many masks as level 0.2.2 allows. No mask changes.
    /// Grammar 1 keeps its own limit.
    #[must_use]
    pub const fn with_long_masks(mut self) -> Self {
        self.has_long_masks = !self.is_released();
        self
    }

    /// Whether [`Self::with_long_masks`] has lifted the limits.
    #[must_use]
    pub const fn has_long_masks(&self) -> bool {
        self.has_long_masks
    }

    /// Whether this constraint needs level 0.2.2.
    #[must_use]
    pub const fn is_new(&self) -> bool {
        self.text.is_some() || self.names_tokens() || self.has_long_masks
    }

    /// Whether the content has a schema, a list of choices, a regular expression or allowed ids.
    #[must_use]
    pub const fn has_content(&self) -> bool {
        !self.schema.is_empty() || self.text.is_some() || self.names_tokens()
    }

    /// Whether both constrain their content alike, apart from the drift of doubles.
    #[must_use]
    pub fn has_same_content(&self, other: &Self) -> bool {
        self.text == other.text
            && (&self.tokens, &self.filter) == (&other.tokens, &other.filter)
            && is_same_schema(&self.schema, &other.schema)
    }

    /// Returns the distinct choices of the content in ascending order, if it has a list of them.
    #[must_use]
    pub fn choice_list(&self) -> Option<&[String]> {
        match self.text.as_ref()? {
            TextRule::Choices(choices) => Some(choices),
            TextRule::Regex(_) => None,
        }
    }

    /// Returns the allowed ids of each position, if this was made by [`Self::tokens`].
    #[must_use]
    pub fn token_choices(&self) -> Option<&[Vec<u32>]> {
        self.tokens.as_ref().map(TokenChoices::positions)
    }

    /// Returns the JSON of the allowed ids and the minimum length, if there are any.
    #[must_use]
    pub fn filter_json(&self) -> Option<Value> {
        self.filter.as_ref().map(|filter| serde_json::json!(filter))
    }

    /// Whether the rules name token ids instead of texts.
    #[must_use]
    pub const fn names_tokens(&self) -> bool {
        self.tokens.is_some() || self.filter.is_some()
    }

    /// Returns the regular expression of the content, if it has one.
    #[must_use]
    pub fn pattern(&self) -> Option<&str> {
        match self.text.as_ref()? {
            TextRule::Regex(source) => Some(source),
            TextRule::Choices(_) => None,
        }
    }

    /// Returns the schema of the content as compact JSON, or an empty text. In grammar 1, this may
    /// be the schema of a call.
    #[must_use]
    pub fn schema(&self) -> &str {
        &self.schema
    }

    /// Returns the text that the answer continues.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the name of each tool that may be called, and the schema of its arguments if they
    /// must follow one.
    pub fn tools(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        let tools = self.calls.iter().flat_map(|calls| &calls.tools);
        tools.map(|(name, schema)| (name.as_str(), schema.as_deref()))
    }

    /// Returns the mask of each token of a completion, or no masks if all are free.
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
        let masks = completion.iter().enumerate().map(mask);
        Ok(SequenceLists::masked(masks.collect::<Result<_, _>>()?).masks)
    }

    /// Whether no proof has room for the mask of a token after this completion.
    #[must_use]
    pub fn is_exhausted_by(&self, vocabulary: &Arc<Vocabulary>, completion: &[u32]) -> bool {
        let next = Matcher::new(self, vocabulary.clone())
            .and_then(|mut matcher| matcher.mask_after(completion));
        next == Err(SchemaError::TooManyMasks)
    }

    /// Takes the schema of `logged`, if it is the same apart from the drift of doubles.
    pub(crate) fn restore_numbers(&mut self, logged: &Self) {
        if is_same_schema(&self.schema, &logged.schema) {
            self.schema.clone_from(&logged.schema);
        }
    }

    /// Checks that the allowed ids, if there are any, are tokens of this vocabulary.
    pub(crate) fn check_tokens(&self, vocabulary: &Vocabulary) -> Result<(), SchemaError> {
        if let Some(filter) = &self.filter {
            filter.masks(vocabulary)?;
        }
        (self.tokens.as_ref()).map_or(Ok(()), |choices| choices.check_for(vocabulary))
    }

    /// Whether this has nothing beside its allowed ids, which no other rule can accompany.
    const fn has_only_tokens(&self) -> bool {
        let is_free = self.schema.is_empty() && self.text.is_none() && self.prefix.is_empty();
        let has_one_rule = self.tokens.is_some() != self.filter.is_some();
        self.grammar == GRAMMAR
            && has_one_rule
            && is_free
            && self.reasoning.is_none()
            && self.calls.is_none()
    }

    /// Returns the room that the masks of an answer have, if that is limited.
    fn budget(&self) -> Option<budget::Budget> {
        (!self.is_unlimited).then(|| budget::Budget::new(self.has_long_masks))
    }

    const fn has_free_content(&self) -> bool {
        !self.has_content() && self.prefix.is_empty()
    }

    /// Compiles the grammar of the whole reply. If the content is free, it has only the calls.
    pub(crate) fn compile(
        &self,
        vocabulary: Option<&Vocabulary>,
    ) -> Result<Arc<Grammar>, SchemaError> {
        if self.grammar != GRAMMAR {
            return Err(SchemaError::Grammar(self.grammar));
        }
        if self.prefix.len() > MAX_SCHEMA_BYTES || (self.text.is_some() && !self.schema.is_empty())
        {
            return Err(SchemaError::Malformed);
        }
        let markers = Markers(vocabulary);
        let demands_call = self.calls.is_some() && !self.prefix.is_empty();
        if let Some(rule) = self.text.as_ref().filter(|_| !demands_call) {
            let block = self.reasoning.map(|start| start.block);
            return plain_text::compile(rule, block, self.calls.as_ref(), markers);
        }
        let calls = self.calls.as_ref().map(|calls| calls.expression(markers));
        let reply = match calls.transpose()? {
            Some(calls) if self.schema.is_empty() || demands_call => calls,
            calls => self.reply(calls, markers)?,
        };
        Ok(Grammar::compile(&reply)?)
    }

    /// Returns optional reasoning, followed by the calls or else the content.
    fn reply(
        &self,
        calls: Option<Expression>,
        markers: Markers<'_>,
    ) -> Result<Expression, SchemaError> {
        let block = self.reasoning.map(|start| start.block);
        let format = self.calls.as_ref().map(|calls| calls.format);
        let mut content = Expression::Json(with_implied_type(parse(&self.schema)?));
        let has_channels = block == Some(Block::Analysis) || format == Some(CallFormat::Harmony);
        if has_channels {
            let channel = [markers.of("<|channel|>"), text("final")];
            content = sequence([sequence(channel), calls::end_of_header(markers), content]);
        }
        // Without tools, an answer begins as in grammar 1, so that it usually has the same tokens.
        let space = (calls.is_some() && !has_channels).then_some(Expression::Space);
        let reasoning = block.map(|block| optional(block.expression(markers)));
        let answer = choice(calls.into_iter().chain([content]));
        Ok(sequence(space.into_iter().chain(reasoning).chain([answer])))
    }
}

/// Whether a stricter root allows only fewer values. It may allow more if a negated part refers to it.
fn can_narrow_root(schema: &Value) -> bool {
    let text = schema.to_string();
    let has_key = |key: &str| text.contains(&format!("\"{key}\":"));
    !(has_key("$ref") && ["not", "oneOf", "if"].into_iter().any(has_key))
}

/// Makes a root that names properties, and has no `type`, describe only objects. JSON Schema also
/// allows every other value there, but no client expects one.
fn with_implied_type(mut schema: Value) -> Value {
    if can_narrow_root(&schema)
        && let Some(root) = schema.as_object_mut()
        && root.contains_key("properties")
    {
        root.entry("type").or_insert_with(|| "object".into());
    }
    schema
}

/// Returns a schema as compact JSON that does not depend on how a client wrote it.
pub(crate) fn canonical(mut schema: Value) -> Result<String, SchemaError> {
    normalise_numbers(&mut schema);
    // A program that links this crate may have turned on serde_json's `preserve_order`.
    schema.sort_all_objects();
    let text = schema.to_string();
    (text.len() <= MAX_SCHEMA_BYTES)
        .then_some(text)
        .ok_or(SchemaError::TooManyBytes)
}

fn parse(schema: &str) -> Result<Value, SchemaError> {
    if schema.len() > MAX_SCHEMA_BYTES {
        return Err(SchemaError::TooManyBytes);
    }
    parse_exactly(schema).map_err(|_| SchemaError::NotSchema)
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
