//! Has short names for the parts of a grammar's expression.

use super::Vocabulary;
use crate::grammar::Expression;

/// Writes markers, which may be special tokens. Without a vocabulary they are only texts.
#[derive(Clone, Copy)]
pub struct Markers<'a>(pub Option<&'a Vocabulary>);

impl Markers<'_> {
    /// Returns the special token with this name, if there is one.
    pub fn special(self, name: &str) -> Option<Expression> {
        self.0?.special(name).map(Expression::Token)
    }

    /// Returns a marker as a special token or spelled out. A reply's decoder reads both alike.
    pub fn of(self, name: &str) -> Expression {
        choice(self.special(name).into_iter().chain([text(name)]))
    }
}

pub fn text(text: &str) -> Expression {
    Expression::Text(text.to_owned())
}

/// Returns any text up to and including the first `end`.
pub(crate) fn text_through(end: &str) -> Expression {
    Expression::TextWithout(end.to_owned())
}

pub fn sequence(parts: impl IntoIterator<Item = Expression>) -> Expression {
    Expression::Sequence(parts.into_iter().collect())
}

/// Returns a sequence with optional white space between its parts.
pub fn spaced(parts: impl IntoIterator<Item = Expression>) -> Expression {
    let after_space = |part| [Expression::Space, part];
    sequence(parts.into_iter().flat_map(after_space).skip(1))
}

pub fn choice(alternatives: impl IntoIterator<Item = Expression>) -> Expression {
    Expression::Choice(alternatives.into_iter().collect())
}

pub fn optional(part: Expression) -> Expression {
    choice([sequence([]), part])
}

pub fn repeat(part: Expression) -> Expression {
    Expression::Repeat(Box::new(part))
}
