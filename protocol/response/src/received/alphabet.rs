//! Limits the bytes of a response that no proof fixes.
//!
//! No list can name every way in which some client misreads a body. In UTF-7, for example, a key can
//! hide a second answer. So the server gets no room: few bytes, and none that mean anything to a parser.

use serde_json::Value;
use std::collections::BTreeSet;

/// The longest text that `serve` chooses is a seed's signature, with 192 digits.
const MAX_TEXT_BYTES: usize = 256;
/// The limit on all keys and values together. A receipt needs half of it.
const BASE_BYTES: usize = 2048;
/// A receipt has three digests and two numbers for each answer, and a reranker a score.
const BYTES_PER_ANSWER: usize = 512;

/// Whether a text is short, and has only letters, digits and the punctuation of names, paths and a
/// receipt's default sampling.
pub(super) fn is_harmless(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-./:[]=,".contains(&byte);
    text.len() <= MAX_TEXT_BYTES && text.bytes().all(is_allowed)
}

/// The keys and values that a server has chosen so far.
#[derive(Default)]
pub struct FreeBytes {
    /// Texts that the request has, and that may therefore be anything.
    request_texts: BTreeSet<String>,
    answers: usize,
    /// A stream repeats them in every event, which gives the server no more room.
    texts: BTreeSet<String>,
    bytes: usize,
}

impl FreeBytes {
    /// Starts a response with this many answers, which may list these parameters as ignored.
    pub fn new(answers: usize, ignored: &[String]) -> Self {
        Self {
            request_texts: ignored.iter().cloned().collect(),
            answers,
            ..Self::default()
        }
    }

    /// Counts a key or a text, and returns whether it is harmless and within the limits.
    pub(crate) fn admit_text(&mut self, text: &str) -> bool {
        if self.request_texts.contains(text) {
            return true;
        }
        if !is_harmless(text) {
            return false;
        }
        if self.texts.insert(text.to_owned()) {
            self.bytes += text.len();
        }
        self.bytes <= BASE_BYTES + self.answers * BYTES_PER_ANSWER
    }

    /// Like [`Self::admit_text`], for all of a value. The parser bounds its depth.
    pub(crate) fn admit_value(&mut self, value: &Value) -> bool {
        match value {
            Value::String(text) => self.admit_text(text),
            // Their number counts too, or a list could spell anything with a few texts.
            Value::Array(items) => {
                self.bytes += items.len();
                items.iter().all(|item| self.admit_value(item)) && self.admit_text("")
            }
            Value::Object(fields) => {
                self.bytes += fields.len();
                (fields.iter())
                    .all(|(name, value)| self.admit_text(name) && self.admit_value(value))
            }
            scalar => self.admit_text(&scalar.to_string()),
        }
    }
}
