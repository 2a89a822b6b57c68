//! Defines the reasons why a reply cannot follow a grammar.

use crate::verify::printable;

/// The reason why there is no grammar or no mask.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GrammarError {
    /// A schema or a part of it has another type.
    #[error(
        "the schema at `#{}` must be an object, true or false",
        printable(pointer)
    )]
    NotSchema {
        /// Its place, as a JSON pointer.
        pointer: String,
    },
    /// A keyword cannot be enforced or has an invalid value.
    #[error(
        "the schema's keyword `{}` at `#{}` {problem}",
        printable(keyword),
        printable(pointer)
    )]
    Keyword {
        /// The keyword.
        keyword: String,
        /// The place of its value, as a JSON pointer.
        pointer: String,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// The regular expression of a whole text is refused for this reason.
    #[error("the regular expression {0}")]
    Regex(&'static str),
    /// The choices of a whole text are refused for this reason.
    #[error("the list of choices {0}")]
    Choices(&'static str),
    /// Compiling exceeds its limit on work.
    #[error(
        "the schema is too large or complex: use fewer alternatives, or smaller counts in patterns"
    )]
    TooLarge,
    /// Schemas or expressions are nested too deeply, or references form a cycle.
    #[error("the schema is nested too deeply, or refers to itself outside an object or array")]
    TooDeep,
    /// The grammar has no replies.
    #[error("no value satisfies the schema")]
    Unsatisfiable,
    /// Matching exceeds its limit on work.
    #[error("the schema is too ambiguous: use fewer alternatives that begin alike")]
    TooAmbiguous,
    /// No token continues the text, or the grammar names a token that does not exist.
    #[error("the model lacks a token that the reply needs")]
    Vocabulary,
    /// A token or text is not allowed at its position.
    #[error("the answer does not follow the schema")]
    Violated,
}
