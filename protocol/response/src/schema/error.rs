//! Defines the reasons why an answer cannot follow a schema.

use super::MAX_SCHEMA_BYTES;
use super::stored::{MAX_DEPTH, MAX_SIZE};
use crate::grammar::GrammarError;
use crate::reply::RequestError;

/// The reason why there are no masks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SchemaError {
    /// The schema or a part of it has another type.
    #[error("a schema must be an object, true or false")]
    NotSchema,
    /// A keyword is unsupported or has an invalid value.
    #[error("the schema's keyword `{keyword}` {problem}")]
    Keyword {
        /// The keyword.
        keyword: String,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// The schema's text is too long.
    #[error("the schema has more than {MAX_SCHEMA_BYTES} bytes: shorten it")]
    TooManyBytes,
    /// Its grammar is too large.
    #[error(
        "the schema expands to more than {MAX_SIZE} states: use fewer alternatives, or smaller limits on lengths"
    )]
    TooManyStates,
    /// References form a cycle or a long chain.
    #[error(
        "`$ref`, `anyOf` and `allOf` are nested more than {MAX_DEPTH} deep without an object or array between them"
    )]
    TooDeep,
    /// The schema has no texts.
    #[error("no value satisfies the schema")]
    Unsatisfiable,
    /// Matching exceeds its limit on work.
    #[error(
        "the schema is too ambiguous: let the alternatives of each `anyOf` differ in their first property"
    )]
    TooAmbiguous,
    /// The masks exceed the size of a statement.
    #[error(
        "the answer's allowed tokens do not fit into one proof: remove `minLength` and `maxLength`, or ask for less"
    )]
    TooManyMasks,
    /// No token continues the text.
    #[error("the model lacks an end token, or a token for a character that the schema needs")]
    Vocabulary,
    /// A token is not in its mask.
    #[error("the answer does not follow the schema")]
    Violated,
    /// Grammar 2 refuses the schema, or cannot follow the answer.
    #[error(transparent)]
    Refused(GrammarError),
    /// A logged constraint is not one that a server makes.
    #[error("the constraint is malformed")]
    Malformed,
    /// The logged constraint has an unknown grammar.
    #[error("the schema is for grammar {0}, which this release does not know: use a newer one")]
    Grammar(u32),
    /// The allowed ids of the positions are empty, or exceed a limit.
    #[error("the choices of tokens {0}")]
    TokenChoices(&'static str),
    /// An allowed id is outside the model's vocabulary.
    #[error("the choices have the token id {0}, which the model lacks")]
    UnknownToken(u32),
    /// An id that every position allows is outside the model's vocabulary.
    #[error("`allowed_token_ids` has the token id {0}, which the model lacks")]
    UnknownAllowedToken(u32),
    /// An answer must go on, but every allowed token would end it.
    #[error("every token in `allowed_token_ids` ends an answer, which `min_tokens` forbids")]
    OnlyEndTokens,
    /// At this position of the answer, every allowed token is one that the model never generates.
    #[error(
        "position {0} of the answer allows only tokens that the model suppresses: allow another \
         token there"
    )]
    Suppressed(usize),
}

impl From<GrammarError> for SchemaError {
    fn from(error: GrammarError) -> Self {
        match error {
            GrammarError::Violated => Self::Violated,
            error => Self::Refused(error),
        }
    }
}

impl From<SchemaError> for RequestError {
    fn from(error: SchemaError) -> Self {
        let param = match error {
            SchemaError::Refused(GrammarError::Regex(_) | GrammarError::Choices(_)) => {
                "structured_outputs"
            }
            SchemaError::TokenChoices(_) | SchemaError::UnknownToken(_) => "token_choices",
            SchemaError::UnknownAllowedToken(_) | SchemaError::OnlyEndTokens => "allowed_token_ids",
            _ => "response_format",
        };
        Self::invalid_field("unsupported_value", param, error.to_string())
    }
}
