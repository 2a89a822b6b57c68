//! Reads a reply in which reasoning and tool calls stand between tags, as with all models but
//! gpt-oss.
//!
//! Whatever is neither reasoning nor a complete call of an offered tool is content, so only tags
//! and the white space around them are lost. [`CallWriter`] has the exceptions of level 0.2.2.

use super::calls::CallWriter;
use super::markers::{Trimmer, take_section};
use super::output::Reply;
use super::tools::{CallRules, NoCall, Notation};
use crate::schema::Block;

/// The tags in the replies to one prompt.
#[derive(Clone, Debug, Default)]
pub struct TagSyntax {
    /// The notation of calls, if tools are offered.
    pub notation: Option<&'static Notation>,
    /// The block inside which the prompt ends, if any.
    pub open_block: Option<Block>,
    /// Whether the prompt has some of that block's text.
    pub is_continued: bool,
    /// Whether reasoning stays in the content, with its tags.
    pub is_inline: bool,
}

impl TagSyntax {
    /// Whether the parser needs to see the special token with this name.
    pub(crate) fn is_marker(&self, name: &str) -> bool {
        Block::TAGGED
            .iter()
            .any(|tags| tags.opening().starts_with(name) || tags.closing() == name)
            || self
                .notation
                .is_some_and(|notation| notation.is_marker(name))
    }
}

/// Parses one answer.
pub(crate) struct TagParser {
    notation: Option<&'static Notation>,
    pub calls: CallWriter,
    /// Until the end of an announced call is read, whether it began with a tag.
    announced: Option<bool>,
    is_inline: bool,
    /// Whether the content is JSON, in whose strings tags mean nothing.
    is_structured: bool,
    open_block: Option<Block>,
    reasoning: Trimmer,
    has_content: bool,
    /// Whether a call or separated reasoning has just ended.
    follows_tag: bool,
}

impl TagParser {
    /// Starts an answer.
    pub(crate) fn new(syntax: &TagSyntax, rules: CallRules, is_structured: bool) -> Self {
        Self {
            notation: syntax.notation,
            calls: CallWriter::new(rules),
            announced: None,
            is_inline: syntax.is_inline,
            is_structured,
            open_block: syntax.open_block,
            reasoning: if syntax.is_continued {
                Trimmer::inside()
            } else {
                Trimmer::default()
            },
            has_content: syntax.is_inline && syntax.open_block.is_some(),
            follows_tag: false,
        }
    }

    /// Moves what is certain from `rest` to `reply`. Of the last text, that is everything.
    pub(crate) fn read(&mut self, rest: &mut &str, is_last: bool, reply: &mut Reply) {
        loop {
            if !self.finish_call(rest, is_last, reply) {
                return;
            }
            if let Some(tags) = self.open_block {
                let section = take_section(rest, &[tags.closing()], is_last);
                // A tag inside the content may be a quotation, so its block stays there. It is
                // still not searched for calls.
                if self.has_content {
                    let content = self.calls.text(&mut reply.content);
                    content.extend([section.text].into_iter().chain(section.marker));
                } else {
                    let reasoning = self.calls.text(&mut reply.reasoning);
                    self.reasoning.write(&section, reasoning);
                    self.follows_tag = true;
                }
                if section.marker.is_none() {
                    return;
                }
                self.open_block = None;
            }
            let trimmed = rest.trim_start();
            // The white space after a tag is dropped, unless it separates two texts.
            if self.follows_tag && (!self.has_content || (is_last && trimmed.is_empty())) {
                *rest = trimmed;
            }
            if rest.is_empty() {
                return;
            }
            let mut after = trimmed;
            let content_length = match self.read_tag(&mut after, is_last, reply) {
                Ok(true) => {
                    *rest = after;
                    continue;
                }
                Ok(false) => rest.len() - after.len(),
                Err(NoCall::Incomplete) if !is_last => return,
                // The arguments of a call that is cut off may quote another call.
                Err(NoCall::Incomplete) => rest.len(),
                Err(NoCall::Text) if self.notation.is_none() => rest.len(),
                Err(NoCall::Text) => text_length(rest),
            };
            *self.calls.text(&mut reply.content) += &rest[..content_length];
            *rest = &rest[content_length..];
            self.has_content = true;
            self.follows_tag = false;
        }
    }

    /// Reads the rest of an announced call. Returns false if that needs more text.
    fn finish_call(&mut self, rest: &mut &str, is_last: bool, reply: &mut Reply) -> bool {
        let Some((notation, has_tag)) = self.notation.zip(self.announced) else {
            return true;
        };
        self.calls.read_arguments(rest, is_last, reply);
        if self.calls.is_open() {
            return false;
        }
        match notation.read_closing(rest, has_tag) {
            Ok(()) => {}
            Err(NoCall::Incomplete) if !is_last => return false,
            // The arguments may only seem to have ended, and quote another call.
            Err(_) => self.calls.rules.forbid_calls(),
        }
        self.announced = None;
        true
    }

    /// Removes the calls or the opening tag of reasoning with which `text` begins. Returns false if
    /// the removed text belongs to the content.
    fn read_tag(
        &mut self,
        text: &mut &str,
        is_last: bool,
        reply: &mut Reply,
    ) -> Result<bool, NoCall> {
        if self.has_content && (self.is_structured || self.notation.is_none()) {
            return Err(NoCall::Text);
        }
        for tags in Block::TAGGED {
            if let Some(after) = text.strip_prefix(tags.opening()) {
                *text = after;
                self.open_block = Some(tags);
                return Ok(!self.has_content && !self.is_inline);
            }
            if tags.opening().starts_with(*text) {
                return Err(NoCall::Incomplete);
            }
        }
        let notation = self.notation.ok_or(NoCall::Text)?;
        let may_be_bare = !(self.has_content || (self.is_structured && notation.is_tagged()));
        if self.calls.rules.streams_arguments() {
            match notation.read_header(text, may_be_bare) {
                Ok(header) if self.calls.rules.may_announce(header.name, header.has_tag) => {
                    self.calls.announce(header.name, header.reader, reply);
                    self.announced = Some(header.has_tag);
                    self.follows_tag = true;
                    *text = header.rest;
                    return Ok(true);
                }
                Err(NoCall::Incomplete) if !is_last => return Err(NoCall::Incomplete),
                _ => {}
            }
        }
        let calls = notation.read(text, &self.calls.rules, may_be_bare, is_last)?;
        self.follows_tag = self.calls.admit(calls, reply);
        Ok(self.follows_tag)
    }
}

/// Returns the length of the text that precedes the next possible tag and the white space before
/// it. It includes at least the first character that is not white space.
fn text_length(text: &str) -> usize {
    let mut visible = text
        .char_indices()
        .filter(|(_, letter)| !letter.is_whitespace());
    let Some(first) = visible.next() else {
        return text.len();
    };
    let (offset, last) = visible
        .take_while(|(_, letter)| !matches!(letter, '<' | '['))
        .last()
        .unwrap_or(first);
    offset + last.len_utf8()
}
