//! Computes the tokens that grammar 2 allows at each position of a reply
//! (`docs/specification/grammar.md`).
//!
//! Verifiers compare a proof's masks with these, so any change to them needs a new grammar number.

mod budget;
mod decimal;
mod error;
mod exact;
mod expression;
mod matcher;
mod number;
mod rules;
mod schema;
mod text;

pub use error::GrammarError;
pub use exact::{is_same_schema, parse_exactly};
pub use expression::{Expression, Grammar};
pub use matcher::{Cursor, TokenTrie};
pub(crate) use text::TextRule;

type Result<T> = std::result::Result<T, GrammarError>;
