//! Decides which of a choice's text may reach the client before its proof.
//!
//! Some agents look for calls in text, so a server must not get one past the proxy by sending it as
//! content or reasoning. Whatever follows the first sign of a call waits too.

use obelysk_response::reply::call_openings;

/// An answer whose first word follows one of these may be a call without a tag, or with one that no
/// known model uses.
const BRACKETS: [char; 3] = ['{', '[', '<'];

/// The two texts of a choice.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Reasoning,
    Content,
}

#[derive(Default)]
struct Text {
    released: String,
    /// An ending that could become a tag.
    pending: String,
    has_word: bool,
}

/// The progress of one choice.
#[derive(Default)]
pub struct HoldBack {
    is_holding: bool,
    reasoning: Text,
    content: Text,
}

impl HoldBack {
    /// Lets nothing more pass.
    pub const fn hold(&mut self) {
        self.is_holding = true;
    }

    /// Adds a piece of text, and returns what may be sent now.
    pub fn push(&mut self, part: Part, piece: &str) -> String {
        // All reasoning precedes the content, so none may be left behind.
        self.is_holding |= part == Part::Content && !self.reasoning.pending.is_empty();
        if self.is_holding {
            return String::new();
        }
        let text = match part {
            Part::Reasoning => &mut self.reasoning,
            Part::Content => &mut self.content,
        };
        text.pending += piece;
        let mut length = text.pending.len();
        for (offset, letter) in text.pending.char_indices() {
            let tail = &text.pending.as_bytes()[offset..];
            let is_bare = !text.has_word && BRACKETS.contains(&letter);
            self.is_holding = is_bare || begins_call(tail);
            if self.is_holding || call_openings().any(|tag| begins(tag.as_bytes(), tail)) {
                length = offset;
                break;
            }
            text.has_word |= letter.is_alphanumeric();
        }
        let released: String = text.pending.drain(..length).collect();
        text.released += &released;
        released
    }

    /// Returns all that has been sent of a text.
    pub fn released(&self, part: Part) -> &str {
        match part {
            Part::Reasoning => &self.reasoning.released,
            Part::Content => &self.content.released,
        }
    }
}

fn begins_call(text: &[u8]) -> bool {
    call_openings().any(|tag| begins(text, tag.as_bytes()))
}

fn begins(text: &[u8], start: &[u8]) -> bool {
    let found = text.get(..start.len());
    found.is_some_and(|found| found.eq_ignore_ascii_case(start))
}
