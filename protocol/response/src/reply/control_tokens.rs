//! Finds the control tokens in a request's texts, and has them encoded as ordinary text.
//!
//! A tokenizer finds `<|im_start|>` wherever it stands, so a web page in a tool's result could open a
//! system turn. Each such token gets a mark after its first character. The mark passes through the
//! template, and the rendered text is tokenised in pieces that end there.

use super::channels;
use super::tags::TagSyntax;
use super::tools::NOTATIONS;
use obelysk_text::chat::{Conversation, Template};
use obelysk_text::tokenizer::{AddedToken, Tokenize};
use serde_json::{Value, json};

/// Breaking a token can reveal a shorter one inside it. No real vocabulary nests deeper than this.
const MAX_NESTING: usize = 4;
/// Some tokenizers put a space before a text. This is tokenised before each piece to absorb that.
const ANCHOR: &str = "\n";
/// The keys that lead to the text of JSON in a message and in a tool. Lists do not count.
const ARGUMENTS: &[&str] = &["tool_calls", "function", "arguments"];
const PARAMETERS: &[&str] = &["function", "parameters"];
/// The variables that may have another party's text. Any other is the client's own setting.
const TEXT_VARIABLES: [&str; 2] = ["documents", "reasoning_effort"];

/// Returns a text that a conversation cannot contain, because it is its hash. It has only digits,
/// which no filter of a template changes.
pub(super) fn unique_mark(conversation: &Conversation, purpose: &str) -> String {
    let Conversation {
        messages,
        tools,
        variables,
        ..
    } = conversation;
    let whole = json!([purpose, messages, tools, variables]).to_string();
    let digest = blake3::hash(whole.as_bytes());
    let digit = |byte: &u8| char::from(b'0' + byte % 10);
    digest.as_bytes().iter().map(digit).collect()
}

/// The author of a text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Author {
    /// The model, whose text keeps the tokens with which it marks reasoning and calls.
    Model,
    Other,
}

/// A model's control tokens: those that are special, and the tags that its template writes.
#[derive(Clone, Copy)]
pub(super) struct ControlTokens<'a> {
    pub tokenizer: &'a dyn Tokenize,
    pub template: &'a Template,
}

impl ControlTokens<'_> {
    /// Returns those that the tokenizer finds in a text.
    pub fn find(self, text: &str, author: Author) -> Vec<AddedToken> {
        let mut tokens = self.tokenizer.added_tokens(text);
        let has_channels =
            author == Author::Model && !tokens.is_empty() && channels::are_used(self.tokenizer);
        tokens.retain(|token| {
            let name = token.name.trim();
            // GLM's `/nothink` is a special token, with which a user turns reasoning off.
            if name.is_empty() || name.starts_with('/') {
                return false;
            }
            match author {
                Author::Model => token.is_special && !marks_reply(name, has_channels),
                // Other added tokens are runs of spaces, words and tags of HTML.
                Author::Other => {
                    token.is_special || (name.starts_with(['<', '[']) && self.template.has(name))
                }
            }
        });
        tokens
    }

    /// Puts `mark` into each of them in the messages, the tools and the [`TEXT_VARIABLES`].
    pub(crate) fn mark_all(self, conversation: &mut Conversation, mark: &str) {
        let marker = |author| Marker {
            tokens: self,
            author,
            mark,
        };
        for message in &mut conversation.messages {
            let author = match message["role"].as_str() {
                Some("assistant") => Author::Model,
                _ => Author::Other,
            };
            marker(author).mark_value(message, Some(ARGUMENTS));
        }
        for tool in &mut conversation.tools {
            marker(Author::Other).mark_value(tool, Some(PARAMETERS));
        }
        for (name, value) in &mut conversation.variables {
            if TEXT_VARIABLES.contains(&name.as_str()) {
                marker(Author::Other).mark_value(value, None);
            }
        }
    }
}

/// Whether a model may write this special token in its reply.
fn marks_reply(name: &str, has_channels: bool) -> bool {
    TagSyntax::default().is_marker(name)
        || NOTATIONS.iter().any(|notation| notation.is_marker(name))
        || (has_channels && channels::is_marker(name))
}

/// Marks the control tokens in one author's texts.
struct Marker<'a> {
    tokens: ControlTokens<'a>,
    author: Author,
    mark: &'a str,
}

impl Marker<'_> {
    /// Marks all texts and keys in a value. The one at `json_path` is the text of JSON.
    fn mark_value(&self, value: &mut Value, json_path: Option<&[&str]>) {
        match value {
            Value::String(json) if json_path.is_some_and(<[_]>::is_empty) => {
                *json = self.mark_json(json);
            }
            Value::String(text) => {
                self.mark_text(text);
            }
            Value::Array(items) => {
                for item in items {
                    self.mark_value(item, json_path);
                }
            }
            Value::Object(members) => {
                for (mut key, mut member) in std::mem::take(members) {
                    let step = json_path.and_then(<[_]>::split_first);
                    let below = step
                        .filter(|(first, _)| **first == key)
                        .map(|(_, rest)| rest);
                    self.mark_value(&mut member, below);
                    self.mark_text(&mut key);
                    members.insert(key, member);
                }
            }
            _ => {}
        }
    }

    /// Marks the strings in valid JSON. A template may print them without the escapes that hide a token.
    fn mark_json(&self, json: &str) -> String {
        let mut marked = String::new();
        let mut rest = json;
        while let Some(start) = rest.find('"') {
            marked += &rest[..start];
            rest = &rest[start..];
            let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
            let Some(Ok(mut text)) = strings.next() else {
                break;
            };
            let (literal, after) = rest.split_at(strings.byte_offset());
            if self.mark_text(&mut text) {
                marked += &Value::from(text).to_string();
            } else {
                marked += literal;
            }
            rest = after;
        }
        marked + rest
    }

    /// Returns whether the text had a control token.
    fn mark_text(&self, text: &mut String) -> bool {
        let length = text.len();
        for _ in 0..MAX_NESTING {
            let mut marked = String::new();
            let mut copied = 0;
            for token in self.tokens.find(text, self.author) {
                // A token may take the white space before it.
                let found = text.get(token.range.clone()).unwrap_or_default();
                let first = found.char_indices().find(|(_, it)| !it.is_whitespace());
                let end = first.map(|(offset, it)| token.range.start + offset + it.len_utf8());
                if let Some(end) = end.filter(|&end| end > copied) {
                    marked.extend([&text[copied..end], self.mark]);
                    copied = end;
                }
            }
            if copied == 0 {
                break;
            }
            *text = marked + &text[copied..];
        }
        text.len() > length
    }
}

/// Tokenises a rendered text without its marks, so that no token spans one.
pub(super) fn encode_marked(tokenizer: &dyn Tokenize, text: &str, mark: &str) -> Option<Vec<u32>> {
    let mut pieces = text.split(mark);
    let mut ids = tokenizer.to_ids(pieces.next()?, false)?;
    for piece in pieces {
        let anchor = tokenizer.to_ids(ANCHOR, false)?;
        let anchored = tokenizer.to_ids(&[ANCHOR, piece].concat(), false)?;
        match anchored.strip_prefix(&anchor[..]) {
            Some(own) => ids.extend(own),
            None => ids.extend(tokenizer.to_ids(piece, false)?),
        }
    }
    Some(ids)
}
