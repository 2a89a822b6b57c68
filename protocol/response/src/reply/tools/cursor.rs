//! Reads the pieces of a call from text that may still be incomplete. Every result other than
//! [`NoCall::Incomplete`] stays the same when text is appended.

use serde_json::value::RawValue;

/// The reason why a text does not begin with calls.
#[derive(Clone, Copy)]
pub enum NoCall {
    /// More text may complete one.
    Incomplete,
    /// It begins with something else.
    Text,
}

/// The text that remains to be read. All methods but [`Self::until`] first skip white space.
pub struct Cursor<'a>(pub &'a str);

impl<'a> Cursor<'a> {
    /// Consumes `expected` if it comes next, and returns whether it did.
    pub fn accept(&mut self, expected: &str) -> Result<bool, NoCall> {
        self.0 = self.0.trim_start();
        match self.0.strip_prefix(expected) {
            Some(after) => self.0 = after,
            None if expected.starts_with(self.0) => return Err(NoCall::Incomplete),
            None => return Ok(false),
        }
        Ok(true)
    }

    /// Consumes `expected`.
    pub fn require(&mut self, expected: &str) -> Result<(), NoCall> {
        self.accept(expected)?.then_some(()).ok_or(NoCall::Text)
    }

    /// Returns the text before `end`, and consumes both.
    pub fn until(&mut self, end: &str) -> Result<&'a str, NoCall> {
        let (text, after) = self.0.split_once(end).ok_or(NoCall::Incomplete)?;
        self.0 = after;
        Ok(text)
    }

    /// Consumes a name or a number.
    pub fn word(&mut self) -> Result<&'a str, NoCall> {
        let text = self.0.trim_start();
        let end = text.find(|letter: char| !letter.is_alphanumeric() && !"_-+.$".contains(letter));
        let (word, after) = text.split_at(end.ok_or(NoCall::Incomplete)?);
        self.0 = after;
        (!word.is_empty()).then_some(word).ok_or(NoCall::Text)
    }

    /// Consumes a JSON object or list.
    pub fn json(&mut self) -> Result<&'a RawValue, NoCall> {
        let text = self.0.trim_start();
        if !text.is_empty() && !text.starts_with(['{', '[']) {
            return Err(NoCall::Text);
        }
        // The JSON parser calls a number invalid if it is cut off before a digit.
        let lacks_digit = || {
            serde_json::from_str::<&RawValue>(&format!("{text}0"))
                .is_err_and(|error| error.is_eof())
        };
        let mut values = serde_json::Deserializer::from_str(text).into_iter::<&RawValue>();
        match values.next().ok_or(NoCall::Incomplete)? {
            Ok(value) => {
                self.0 = &text[values.byte_offset()..];
                Ok(value)
            }
            Err(error) if error.is_eof() || lacks_digit() => Err(NoCall::Incomplete),
            Err(_) => Err(NoCall::Text),
        }
    }

    /// Consumes items that commas separate, and the `end` after them.
    pub fn list<T>(
        &mut self,
        end: &str,
        mut item: impl FnMut(&mut Self) -> Result<T, NoCall>,
    ) -> Result<Vec<T>, NoCall> {
        let mut items = Vec::new();
        while !self.accept(end)? {
            items.push(item(self)?);
            if !self.accept(",")? {
                self.require(end)?;
                break;
            }
        }
        Ok(items)
    }
}

/// Whether a text is one JSON value.
pub fn is_json(text: &str) -> bool {
    serde_json::from_str::<&RawValue>(text).is_ok()
}

/// Whether a text is one JSON object.
pub(crate) fn is_json_object(text: &str) -> bool {
    text.starts_with('{') && is_json(text)
}
