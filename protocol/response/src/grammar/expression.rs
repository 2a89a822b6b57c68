//! Compiles an expression to a nondeterministic automaton, some of whose steps are JSON values.

use super::budget::Budget;
use super::rules::{Rules, ValueId};
use super::text::{Languages, StringRule, TextRule};
use super::{GrammarError, Result, schema};
use std::sync::Arc;

/// Maximum number of bytes in [`Expression::Space`].
const MAX_SPACE_BYTES: usize = 8;
/// Maximum nesting of expressions, which bounds the recursion.
const MAX_EXPRESSION_DEPTH: usize = 64;

/// A set of replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expression {
    /// Exactly these bytes.
    Text(String),
    /// A JSON text that is valid under this schema, which is the root of its own references.
    /// Read a schema's text with [`parse_exactly`](super::parse_exactly).
    Json(serde_json::Value),
    /// Exactly this token, which may be a special one. It matches only between tokens.
    Token(u32),
    /// Up to eight bytes of JSON's white space.
    Space,
    /// Any UTF-8 text up to and including the first occurrence of this string.
    TextWithout(String),
    /// Each part in turn.
    Sequence(Vec<Expression>),
    /// One of the alternatives.
    Choice(Vec<Expression>),
    /// Zero or more repetitions.
    Repeat(Box<Expression>),
}

/// An index into a grammar's nodes.
pub(super) type NodeId = u32;
/// The node after a whole reply.
pub(super) const END: NodeId = 0;

/// One step of a reply, with the node that follows it.
pub(super) enum Node {
    End,
    Byte(u8, NodeId),
    Token(u32, NodeId),
    Json(ValueId, NodeId),
    Until(Delimiter, NodeId),
    /// A plain text, which ends the reply.
    Text(Box<StringRule>),
    Choice(Vec<NodeId>),
}

/// A string that is searched for, after Knuth, Morris and Pratt.
pub(super) struct Delimiter {
    pub bytes: Vec<u8>,
    /// For each number of matched bytes, the length of their longest proper border.
    borders: Vec<u32>,
}

impl Delimiter {
    fn new(text: &str) -> Self {
        let mut delimiter = Self {
            bytes: text.into(),
            borders: vec![0, 0],
        };
        let mut matched = 0;
        for byte in text.bytes().skip(1) {
            matched = delimiter.advance(matched, byte);
            delimiter.borders.push(matched);
        }
        delimiter
    }

    /// Returns the number of matched bytes after another byte of the text.
    pub fn advance(&self, mut matched: u32, byte: u8) -> u32 {
        while matched > 0 && self.bytes[matched as usize] != byte {
            matched = self.borders[matched as usize];
        }
        matched + u32::from(self.bytes[matched as usize] == byte)
    }
}

/// A compiled expression, which any number of cursors can share.
pub struct Grammar {
    pub(super) nodes: Vec<Node>,
    pub(super) start: NodeId,
    pub(super) rules: Rules,
}

impl std::fmt::Debug for Grammar {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Grammar").finish_non_exhaustive()
    }
}

impl Grammar {
    /// Compiles an expression. Alternatives that have no replies are left out.
    ///
    /// # Errors
    /// A schema is invalid or cannot be enforced, a limit is exceeded, or there are no replies.
    pub fn compile(expression: &Expression) -> std::result::Result<Arc<Self>, GrammarError> {
        let mut builder = Builder::new();
        let start = builder.part(expression, END, 0)?;
        Ok(builder.finish(start.ok_or(GrammarError::Unsatisfiable)?))
    }

    /// Compiles the replies that are `before` and then a text of `rule`, and the `others`. If tags
    /// are `reserved`, the text begins with none of them, and not with white space.
    pub(crate) fn ending_in_text(
        before: &Expression,
        rule: &TextRule,
        reserved: &[&str],
        others: Option<&Expression>,
    ) -> Result<Arc<Self>> {
        let mut builder = Builder::new();
        let rule = rule.compile(reserved, &mut builder.budget)?;
        let text = builder.add(Node::Text(rule.into()))?;
        let mut starts = Vec::from_iter(builder.part(before, text, 0)?);
        if let Some(others) = others {
            starts.extend(builder.part(others, END, 0)?);
        }
        let start = builder.add(Node::Choice(starts))?;
        Ok(builder.finish(start))
    }
}

struct Builder {
    nodes: Vec<Node>,
    rules: Rules,
    languages: Languages,
    budget: Budget,
}

impl Builder {
    fn new() -> Self {
        Self {
            nodes: vec![Node::End],
            rules: Rules::default(),
            languages: Languages::new(),
            budget: Budget::for_compiling(),
        }
    }

    fn finish(self, start: NodeId) -> Arc<Grammar> {
        Arc::new(Grammar {
            nodes: self.nodes,
            start,
            rules: self.rules,
        })
    }

    fn add(&mut self, node: Node) -> Result<NodeId> {
        self.budget.spend(8)?;
        self.nodes.push(node);
        Ok(self.nodes.len() as NodeId - 1)
    }

    /// Adds an expression before the node `next`. Returns its first node, unless it has no replies.
    fn part(&mut self, part: &Expression, next: NodeId, depth: usize) -> Result<Option<NodeId>> {
        if depth > MAX_EXPRESSION_DEPTH {
            return Err(GrammarError::TooDeep);
        }
        self.budget.spend(1)?;
        let mut first = next;
        match part {
            Expression::Text(text) => {
                for byte in text.bytes().rev() {
                    first = self.add(Node::Byte(byte, first))?;
                }
            }
            Expression::Json(schema) => {
                let value = schema::compile(
                    schema,
                    &mut self.rules,
                    &mut self.languages,
                    &mut self.budget,
                )?;
                return value.map(|id| self.add(Node::Json(id, next))).transpose();
            }
            Expression::Token(id) => first = self.add(Node::Token(*id, next))?,
            Expression::Space => {
                for _ in 0..MAX_SPACE_BYTES {
                    let mut alternatives = vec![next];
                    for byte in *b" \t\n\r" {
                        alternatives.push(self.add(Node::Byte(byte, first))?);
                    }
                    first = self.add(Node::Choice(alternatives))?;
                }
            }
            Expression::TextWithout(text) if text.is_empty() => return Ok(None),
            Expression::TextWithout(text) => {
                self.budget.spend(text.len())?;
                first = self.add(Node::Until(Delimiter::new(text), next))?;
            }
            Expression::Sequence(parts) => {
                for part in parts.iter().rev() {
                    let Some(node) = self.part(part, first, depth + 1)? else {
                        return Ok(None);
                    };
                    first = node;
                }
            }
            Expression::Choice(parts) => {
                let mut alternatives = Vec::new();
                for part in parts {
                    alternatives.extend(self.part(part, next, depth + 1)?);
                }
                if alternatives.is_empty() {
                    return Ok(None);
                }
                first = self.add(Node::Choice(alternatives))?;
            }
            Expression::Repeat(part) => {
                first = self.add(Node::End)?;
                let more = self.part(part, first, depth + 1)?;
                self.nodes[first as usize] = Node::Choice(more.into_iter().chain([next]).collect());
            }
        }
        Ok(Some(first))
    }
}
