//! Follows one answer token by token, and gives each position its mask.

use super::budget::Budget;
use super::reasoning::Block;
use super::scanner::{Recent, Scanner};
use super::{
    CallCount, Calls, Constraint, SchemaError, Vocabulary, stored, token_choices, token_filter,
};
use crate::grammar::{Cursor, Grammar};
use obelysk_protocol::circuit::lists::TokenMask;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most white space that may follow a call of a reply with a schema.
const MAX_SPACE_BYTES: usize = 32;

/// Computes the masks of one answer.
pub struct Matcher(Version);

enum Version {
    Earlier(Box<stored::Matcher>),
    Current(Box<ReplyMatcher>),
    Tokens(token_choices::Matcher),
    Filter(token_filter::Matcher),
}

impl Matcher {
    /// Starts an answer.
    ///
    /// # Errors
    /// As [`Constraint::new`] and [`Self::mask_after`].
    pub fn new(constraint: &Constraint, vocabulary: Arc<Vocabulary>) -> Result<Self, SchemaError> {
        if (constraint.is_released() && constraint.is_new())
            || (constraint.names_tokens() && !constraint.has_only_tokens())
        {
            return Err(SchemaError::Malformed);
        }
        Ok(Self(if let Some(choices) = &constraint.tokens {
            Version::Tokens(token_choices::Matcher::new(choices, vocabulary)?)
        } else if let Some(filter) = &constraint.filter {
            Version::Filter(token_filter::Matcher::new(
                filter,
                &vocabulary,
                constraint.budget(),
            )?)
        } else if constraint.is_released() {
            Version::Earlier(stored::Matcher::new(constraint, vocabulary)?.into())
        } else {
            Version::Current(ReplyMatcher::new(constraint, vocabulary)?.into())
        }))
    }

    /// Returns the mask of the token that follows `completion`, which must begin with the
    /// completion of the previous call. It is [free](TokenMask::free) in free text.
    ///
    /// # Errors
    /// [`SchemaError::TooManyMasks`] if no proof has room for this mask, so that the answer must
    /// end before it. Otherwise the completion has ended or violates the constraint, no token can
    /// continue it, or it takes too much work. The matcher is then unusable.
    pub fn mask_after(&mut self, completion: &[u32]) -> Result<TokenMask, SchemaError> {
        match &mut self.0 {
            Version::Earlier(matcher) => matcher.mask_after(completion),
            Version::Current(matcher) => matcher.mask_after(completion),
            Version::Tokens(matcher) => matcher.mask_after(completion),
            Version::Filter(matcher) => matcher.mask_after(completion),
        }
    }

    /// Like [`Self::mask_after`], for generation with a model that has these suppressed tokens.
    ///
    /// # Errors
    /// Also fails if the mask allows no other token.
    pub fn usable_mask_after(
        &mut self,
        completion: &[u32],
        suppressed: &[u32],
    ) -> Result<TokenMask, SchemaError> {
        let mask = self.mask_after(completion)?;
        if mask.allows_only(suppressed) {
            return Err(SchemaError::Suppressed(completion.len()));
        }
        Ok(mask)
    }
}

/// The part of a reply in which the next token stands.
enum Stage {
    /// Free text, which a call may follow.
    Text(Scanner),
    /// Free reasoning, which calls or valid content must follow.
    Reasoning(Block, Recent),
    /// Text that the grammar decides.
    Masked(Box<Cursor>),
    /// The free text after a call of a reply with a schema, while it may still begin another call.
    AfterCall(Vec<u8>),
    /// The model wrote something other than a call there, so only an end token follows.
    End,
}

/// Computes the masks of grammar 2. No cursor reads free text, so its length costs nothing.
struct ReplyMatcher {
    vocabulary: Arc<Vocabulary>,
    grammar: Arc<Grammar>,
    stage: Stage,
    /// The block that the first masked tokens may still open, with their text.
    opening: Option<(Block, Vec<u8>)>,
    /// The calls, if several may follow each other.
    repeated_calls: Option<Calls>,
    /// Whether the content is constrained.
    has_content: bool,
    /// The last bytes that are not white space.
    visible: Recent,
    /// The masks in reasoning, by the number of bytes of its closing tag that precede them.
    reasoning_masks: BTreeMap<usize, TokenMask>,
    /// The number of tokens that led to `stage`.
    tokens: usize,
    mask: TokenMask,
    budget: Option<Budget>,
}

impl ReplyMatcher {
    fn new(constraint: &Constraint, vocabulary: Arc<Vocabulary>) -> Result<Self, SchemaError> {
        let grammar = constraint.compile(Some(&vocabulary))?;
        let reasoning = constraint.reasoning;
        let open_block = reasoning.and_then(|start| start.is_open.then_some(start.block));
        let stage = match (&constraint.calls, open_block) {
            (Some(calls), _) if constraint.has_free_content() => {
                Stage::Text(Scanner::new(calls, open_block))
            }
            (_, Some(block)) => Stage::Reasoning(block, Recent::default()),
            _ => Stage::Masked(start(
                &grammar,
                &vocabulary,
                &[constraint.prefix.as_bytes()],
            )?),
        };
        let may_open = matches!(stage, Stage::Masked(_));
        let mut matcher = Self {
            vocabulary,
            grammar,
            stage,
            opening: reasoning
                .filter(|_| may_open)
                .map(|start| (start.block, Vec::new())),
            repeated_calls: (constraint.calls.clone())
                .filter(|calls| calls.count == CallCount::Any),
            has_content: constraint.has_content(),
            visible: Recent::default(),
            reasoning_masks: BTreeMap::new(),
            tokens: 0,
            mask: TokenMask::default(),
            budget: constraint.budget(),
        };
        matcher.update_mask()?;
        Ok(matcher)
    }

    fn mask_after(&mut self, completion: &[u32]) -> Result<TokenMask, SchemaError> {
        for &id in completion.iter().skip(self.tokens) {
            if !self.mask.allows(id) || self.vocabulary.end_tokens.contains(&id) {
                return Err(SchemaError::Violated);
            }
            self.push(id)?;
            self.release_after_call(id);
            self.tokens += 1;
            self.update_mask()?;
        }
        Ok(self.mask.clone())
    }

    fn push(&mut self, id: u32) -> Result<(), SchemaError> {
        let vocabulary = self.vocabulary.clone();
        let bytes = vocabulary.spelling(id);
        match &mut self.stage {
            Stage::Text(scanner) => {
                // If the token's own rest spoils a call, the text stays free, and is read as content.
                let call = bytes.iter().enumerate().find_map(|(index, &byte)| {
                    let call = scanner.push(byte)?;
                    let texts = [call.as_bytes(), &bytes[index + 1..]];
                    start(&self.grammar, &vocabulary, &texts).ok()
                });
                if let Some(cursor) = call {
                    self.stage = Stage::Masked(cursor);
                }
                Ok(())
            }
            Stage::Reasoning(..) => self.reason(bytes),
            Stage::AfterCall(text) => {
                text.extend_from_slice(bytes);
                let tag = self
                    .repeated_calls
                    .as_ref()
                    .map_or("", |calls| calls.format.opening());
                let visible = text.trim_ascii_start();
                if visible.starts_with(tag.as_bytes()) {
                    let cursor = start(&self.grammar, &vocabulary, &[visible]);
                    self.stage = cursor.map_or(Stage::End, Stage::Masked);
                } else if !tag.as_bytes().starts_with(visible)
                    || text.len() - visible.len() > MAX_SPACE_BYTES
                {
                    self.stage = Stage::End;
                }
                Ok(())
            }
            Stage::End => Err(SchemaError::Violated),
            Stage::Masked(cursor) => {
                cursor.push(id)?;
                let Some((block, mut text)) = self.opening.take() else {
                    return Ok(());
                };
                text.extend_from_slice(bytes);
                let (tag, visible) = (block.opening().as_bytes(), text.trim_ascii_start());
                if let Some(rest) = visible.strip_prefix(tag) {
                    self.stage = Stage::Reasoning(block, Recent::default());
                    return self.reason(rest);
                }
                self.opening = tag.starts_with(visible).then_some((block, text));
                Ok(())
            }
        }
    }

    /// Lifts the masks once a token has closed a call. A model that wants to go on with text would
    /// otherwise be forced into another call, again and again.
    fn release_after_call(&mut self, id: u32) {
        let bytes = self.vocabulary.spelling(id).iter();
        for &byte in bytes.filter(|byte| !byte.is_ascii_whitespace()) {
            self.visible.push(byte);
        }
        if let (Stage::Masked(cursor), Some(calls)) = (&self.stage, &self.repeated_calls)
            && calls
                .format
                .closing()
                .is_some_and(|tag| self.visible.ends_with(tag))
            && cursor.is_complete()
            && !cursor.is_in_text()
        {
            self.stage = if self.has_content {
                Stage::AfterCall(Vec::new())
            } else {
                Stage::Text(Scanner::new(calls, None))
            };
        }
    }

    /// Reads reasoning, and what follows its closing tag.
    fn reason(&mut self, bytes: &[u8]) -> Result<(), SchemaError> {
        let Stage::Reasoning(block, recent) = &mut self.stage else {
            return Ok(());
        };
        let closes = |&byte: &u8| {
            recent.push(byte);
            recent.ends_with(block.closing())
        };
        if let Some(last) = bytes.iter().position(closes) {
            let tags = [block.opening(), block.closing()].concat();
            let texts = [tags.as_bytes(), &bytes[last + 1..]];
            self.stage = Stage::Masked(start(&self.grammar, &self.vocabulary, &texts)?);
        }
        Ok(())
    }

    fn update_mask(&mut self) -> Result<(), SchemaError> {
        self.mask = match &mut self.stage {
            Stage::Text(_) | Stage::AfterCall(_) => TokenMask::free(),
            Stage::End => self.vocabulary.end_tokens.iter().copied().collect(),
            Stage::Masked(cursor) => cursor.mask()?,
            Stage::Reasoning(block, recent) => {
                let (block, matched) = (*block, recent.matched(block.closing()));
                self.reasoning_mask(block, matched)?
            }
        };
        (self.budget.as_mut()).map_or(Ok(()), |budget| budget.spend(&self.mask))
    }

    /// Reasoning is free, except where one token could both close it and begin the answer.
    fn reasoning_mask(&mut self, block: Block, matched: usize) -> Result<TokenMask, SchemaError> {
        if let Some(mask) = self.reasoning_masks.get(&matched) {
            return Ok(mask.clone());
        }
        let closing = block.closing().as_bytes();
        let mask = if self.vocabulary.can_run_past(closing, matched) {
            let texts = [block.opening().as_bytes(), &closing[..matched]];
            start(&self.grammar, &self.vocabulary, &texts)?.mask()?
        } else {
            TokenMask::free()
        };
        self.reasoning_masks.insert(matched, mask.clone());
        Ok(mask)
    }
}

/// Returns a cursor that has read these texts.
fn start(
    grammar: &Arc<Grammar>,
    vocabulary: &Vocabulary,
    texts: &[&[u8]],
) -> Result<Box<Cursor>, SchemaError> {
    let mut cursor = Cursor::new(grammar.clone(), vocabulary.trie())?;
    cursor.read(&texts.concat())?;
    Ok(Box::new(cursor))
}
